"""Builds and resumes the worker of a network with secure aggregation. Other networks never load this module."""

from collections.abc import Callable

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.site.home import Home
from p2pnode.node.rounds.masked.driver import MaskedDriver
from p2pnode.node.rounds.masked.member import MaskingMember
from p2pnode.node.rounds.masked.updates import masked_updates
from p2pnode.node.rounds.masked.work import MaskedWork
from p2pnode.node.rounds.round_worker import RoundWorker
from p2pnode.node.runtime.resume import Resumed, driving, restore
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.rounds.effects import Kept
from p2pnode.storage.checkpoint import Checkpoint
from p2pnode.storage.round_log import RoundLog


def resume_masked_rounds(
    make_worker: Callable[..., RoundWorker],
    checkpoint: Checkpoint | None,
    home: Home,
    genesis: Genesis,
    round_log: RoundLog,
    kept: Kept,
    me: PeerId,
    key: NodeKey,
    length: int,
) -> Resumed:
    """Builds and resumes the worker of a `consensus` network whose members mask their updates.

    Args:
        make_worker: builds the worker, given its keyword argument `masked`.
        kept: what the log of rounds held when the node started.
        length: the number of exchanged parameters.

    Raises:
        ConfigError: if the model is too large for shared noise.
    """
    member = MaskingMember.of(genesis, me, key, length)
    assert member is not None
    masked = masked_updates(member, genesis.training)
    worker = make_worker(masked=masked)
    first_step = restore(worker, checkpoint, genesis)
    rounds = MaskedWork(worker, round_log, masked, kept, home.path)
    return Resumed(worker, first_step, rounds, [driving(MaskedDriver, rounds)])
