"""Builds and resumes the worker of a network with secure aggregation. Other networks never load this module."""

from p2pnode.node.repetition import SumRecorder, has_only_masks
from p2pnode.node.rounds.masked.driver import MaskedDriver
from p2pnode.node.rounds.masked.member import MaskingMember
from p2pnode.node.rounds.masked.updates import MaskedUpdates, masked_updates
from p2pnode.node.rounds.masked.work import MaskedWork
from p2pnode.node.rounds.round_worker import RoundWorker
from p2pnode.node.runtime.resume import Resumed, driving
from p2pnode.node.runtime.startup.member import AdmittedMember
from p2pnode.node.runtime.startup.preparation import Prepared
from p2pnode.node.runtime.startup.stores import Stores
from p2pnode.node.runtime.worker import WorkerContext


def resume_masked_rounds(context: WorkerContext, prepared: Prepared, stores: Stores) -> Resumed:
    """Builds and resumes the worker of a `consensus` network whose members mask their updates.

    Raises:
        ConfigError: if the model is too large for shared noise.
    """
    member = context.member
    masked = masked_updates_of(member, prepared.learner.length)
    worker = RoundWorker(context, prepared, stores.checkpoint(member), masked)
    rounds = MaskedWork(worker, stores.round_log, masked, stores.kept, member.home.path)
    if has_only_masks(genesis := member.genesis):
        is_new = genesis.previous is None and genesis.network not in stores.used_steps
        rounds.before_sum = SumRecorder(member.home, genesis, is_new=is_new)
    return Resumed(worker, worker.first_step, rounds, [driving(MaskedDriver, rounds)])


def masked_updates_of(member: AdmittedMember, length: int) -> MaskedUpdates:
    """Returns the member's part in masking the updates of a model with so many exchanged parameters."""
    if member.genesis.training.newton and (schema := member.genesis.training.data) is not None:
        from p2pnode.node.rounds.newton.masked import masked_length

        length = masked_length(schema)
    masking = MaskingMember.of(member.genesis, member.me, member.key, length)
    assert masking is not None
    return masked_updates(masking, member.genesis.training)
