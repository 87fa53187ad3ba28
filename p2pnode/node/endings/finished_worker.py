"""Resumes a finished node from its checkpoint alone. It has no model and no data, so it runs no code of the user."""

from collections.abc import Callable, Mapping, Sequence
from typing import NoReturn, cast

import numpy as np
import torch

from p2pnode.arrays.vectors import Vector, digest_of_parts
from p2pnode.config.genesis import Genesis
from p2pnode.node.endings.final_state import FinalRounds, FinalState
from p2pnode.node.rounds.certified.final_model import Signed
from p2pnode.node.rounds.payloads import RoundWork, sent_state
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.round_driver import RoundDriver
from p2pnode.node.runtime.resume import Resumed, driving
from p2pnode.node.runtime.startup.stores import Stores
from p2pnode.node.runtime.worker import Worker, WorkerContext
from p2pnode.protocols.header import DIGEST_BYTES, Digest, PeerId, Slot
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.storage.checkpoint import Checkpoint
from p2pnode.storage.vector_store import VectorStore
from p2pnode.training.learner import Learner


class FinalReplica:
    """A `Replica` that holds the state after the last round. The protocol asks it for no further round."""

    is_all_common = True

    def __init__(self, rounds: FinalRounds, checkpoint: Checkpoint) -> None:
        self.plan = rounds.plan
        self.position = self.saved = rounds.plan.final
        self._model = bytes.fromhex(rounds.model)
        stored = {name: tensor.reshape(-1).view(np.uint8) for name, tensor in checkpoint.tensors.items()}
        self._state = [stored[name][first:] for name, first in rounds.parts.items() if name in stored]

    def state(self) -> Sequence[Payload]:
        return self._state

    def model_digest(self) -> Digest:
        return self._model

    def is_valid(self, slot: Slot, update: Payload) -> bool:
        return False

    def save(self) -> None:
        """The state is that of the checkpoint."""

    def propose(self, slot: Slot, hurry: Callable[[], bool], out: Payload | None = None) -> NoReturn:
        raise AssertionError(slot)

    def apply(self, slot: Slot, updates: Mapping[PeerId, Payload], trains_next: bool = False) -> NoReturn:
        raise AssertionError(slot)

    def adopt(self, slot: Slot, state: Payload) -> NoReturn:
        raise AssertionError(slot)


class _AbsentLearner:
    """Has those parts of a `Learner` that a node reads even if it takes no step."""

    scripted, private, exchanged = True, None, ()

    def __init__(self, model: Vector) -> None:
        self._model, self.length = model, len(model)

    @property
    def vector(self) -> torch.Tensor:
        return torch.from_numpy(self._model)

    def local_state(self) -> dict[str, torch.Tensor]:
        return {}

    def overlap(self, overlap: None) -> None:
        """It takes no steps that could overlap."""


class FinishedWorker(Worker):
    """The worker of a node that only serves. It computes nothing, and changes none of the run's results."""

    def __init__(self, context: WorkerContext, final: FinalState, checkpoint: Checkpoint) -> None:
        self._model: Vector = checkpoint.tensors["model"].view(np.float32)
        super().__init__(context, cast(Learner, _AbsentLearner(self._model)))
        self.model_step = self.saved_step = checkpoint.step
        self.replica = None if final.rounds is None else FinalReplica(final.rounds, checkpoint)

    @property
    def exchanged_model(self) -> Vector:
        return self._model

    def save_checkpoint(self) -> None:
        """The checkpoint is final."""

    def finish(self, signed: Signed = lambda: None) -> None:
        """The run has its result already."""

    def _check_kept_models(self) -> None:
        """A command that reads a kept model checks it."""

    def _score_earlier(self, steps: int) -> None:
        """A node without its task can score nothing."""


def is_servable(final: FinalState, checkpoint: Checkpoint, genesis: Genesis) -> bool:
    """Returns whether the checkpoint has exactly the state with which the node has finished this network."""
    if final.network != genesis.network.hex() or checkpoint.step != genesis.training.steps:
        return False
    if final.rounds is None:
        return not genesis.ends_certified
    state = sent_state(FinalReplica(final.rounds, checkpoint), genesis.network)
    return digest_of_parts(state).hex() == final.rounds.state


def empty_state(genesis: Genesis, step: int) -> tuple[FinalState, Checkpoint]:
    """Returns the smallest state from which a node can be built. Such a node serves only its dashboard."""
    parameters, none = genesis.resolved_recipe.slices, bytes(DIGEST_BYTES).hex()
    plan = Plan(genesis.first_step, genesis.training.steps, {TRAINING: 1}, 1, 0.0)
    rounds = FinalRounds(plan=plan, parts={}, state=none, model=none) if genesis.ends_certified else None
    final = FinalState(network=genesis.network.hex(), parameters=parameters, rounds=rounds)
    return final, Checkpoint(step, {"model": np.zeros(parameters, np.float32)})


def resume_finished(
    final: FinalState, checkpoint: Checkpoint, context: WorkerContext, stores: Stores, vectors: VectorStore
) -> Resumed:
    """Builds the worker and the drivers with which a finished node answers its peers, in any recipe."""
    worker, member = FinishedWorker(context, final, checkpoint), context.member
    if member.genesis.resolved_recipe.consensus is None:
        from p2pnode.node.steps.resume import resume_finished_steps

        return resume_finished_steps(context, worker, stores, vectors)
    assert worker.replica is not None
    if worker.replica.plan.collusion:
        from p2pnode.node.rounds.masked.driver import MaskedDriver
        from p2pnode.node.rounds.masked.resume import masked_updates_of
        from p2pnode.node.rounds.masked.work import MaskedWork

        updates = masked_updates_of(member, final.parameters)
        masked = MaskedWork(worker.replica, stores.round_log, updates, stores.kept, member.home.path)
        return Resumed(worker, checkpoint.step, masked, [driving(MaskedDriver, masked)])
    work = RoundWork(worker.replica, stores.round_log, member.genesis.network, member.home.path)
    return Resumed(worker, checkpoint.step, work, [driving(RoundDriver, work)])
