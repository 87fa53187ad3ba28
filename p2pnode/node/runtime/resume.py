"""Resumes the worker of a recipe from the home, and names the drivers that it needs."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import torch

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import VerificationCache
from p2pnode.config.site.home import Home
from p2pnode.monitoring.log import Log
from p2pnode.node.assembly import Assembly
from p2pnode.node.rounds.certified.closing import ClosingReplica
from p2pnode.node.rounds.certified.final_model import FinalModel
from p2pnode.node.rounds.masked.driver import MaskedDriver
from p2pnode.node.rounds.masked.work import MaskedWork
from p2pnode.node.rounds.payloads import RoundWork
from p2pnode.node.rounds.round_driver import ConsensusDriver, RoundDriver
from p2pnode.node.rounds.round_worker import RoundWorker
from p2pnode.node.runtime.driver import Driver, Shell
from p2pnode.node.runtime.worker import Worker
from p2pnode.node.steps.step_driver import StepDriver
from p2pnode.node.steps.step_worker import ComputeWorker
from p2pnode.protocols.header import Digest, Slot
from p2pnode.protocols.rounds.effects import Kept
from p2pnode.storage.checkpoint import Checkpoint
from p2pnode.storage.round_log import RoundLog


@dataclass(frozen=True, slots=True)
class Resumed:
    """All in which nodes of different recipes differ.

    Args:
        first_step, proposed: as in `CoreStart`.
        rounds: handles the bytes of rounds, if the recipe has any.
    """

    worker: Worker
    first_step: int
    rounds: RoundWork | None
    proposed: dict[Slot, Digest] = field(default_factory=dict)

    def drivers(self, engines: Assembly, keys: VerificationCache) -> list[Callable[[Shell], Driver]]:
        """One for each engine of the node."""
        drivers: list[Callable[[Shell], Driver]] = []
        if engines.rounds is not None and isinstance(self.rounds, MaskedWork):
            drivers.append(partial(MaskedDriver, self.rounds, engines.rounds))
        elif engines.rounds is not None:
            assert self.rounds is not None
            drivers.append(partial(RoundDriver if engines.steps else ConsensusDriver, self.rounds, engines.rounds))
        if engines.steps is not None:
            assert isinstance(self.worker, ComputeWorker)
            drivers.append(partial(StepDriver, self.worker, engines.steps, keys))
        return drivers


def resume_rounds(
    worker: RoundWorker, checkpoint: Checkpoint | None, home: Home, genesis: Genesis, round_log: RoundLog, kept: Kept
) -> Resumed:
    """Of `consensus`. The checkpoint is of this network, or of one that it continues."""
    if checkpoint is not None:
        worker.restore(checkpoint)
    if (masked := worker.masked) is None:
        rounds = RoundWork(worker, round_log, genesis.network, home.path)
    else:
        rounds = MaskedWork(worker, round_log, masked, kept, home.path)
    return Resumed(worker, max(genesis.first_step, worker.model_step), rounds)


def resume_steps(
    worker: ComputeWorker,
    checkpoint: Checkpoint | None,
    home: Home,
    genesis: Genesis,
    round_log: RoundLog,
    min_step: int,
    log: Log,
) -> Resumed:
    """Of an asynchronous recipe.

    It resumes in the last step in which the node proposed, the checkpoint's, or `min_step`, the first in which the
    signer may sign: whichever is latest. An older checkpoint gives a stale model, which the step's exchanges replace.
    """
    # Peers must not wait for a proposal that the signer refuses to sign again.
    proposed = {slot: digest for slot, digest in worker.proposals.recover().items() if slot.step >= min_step}
    last_proposed = max((slot.step for slot in proposed if slot == Slot(slot.step)), default=genesis.first_step)
    if checkpoint is not None:
        worker.stepper.restore({name: torch.from_numpy(array) for name, array in checkpoint.tensors.items()})
        worker.model_step = worker.saved_step = checkpoint.step
    first_step = max(last_proposed, min_step, worker.model_step)
    if not genesis.certify:
        return Resumed(worker, first_step, None, proposed)
    worker.final = FinalModel(home, genesis, worker.trainer, log)
    worker.replica = closing = ClosingReplica(worker, worker.final, genesis)
    if checkpoint is not None:
        closing.restore(checkpoint)
    rounds = RoundWork(closing, round_log, genesis.network, home.path)
    return Resumed(worker, first_step, rounds, proposed)
