"""The one round with which an asynchronous recipe ends, if the genesis says `certify`."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Vector
from p2pnode.config.consensus import GROWN_PATIENCE_S, PATIENCE_S
from p2pnode.config.genesis import Genesis
from p2pnode.defence.stages.members import counted
from p2pnode.node.rounds.certified.final_model import FinalModel
from p2pnode.node.rounds.certified.rules import trimmed_mean
from p2pnode.node.rounds.replica import Payload
from p2pnode.protocols.committee import honest_majority_quorum
from p2pnode.protocols.header import DIGEST_BYTES, NETWORK_BYTES, Digest, PeerId, Slot
from p2pnode.protocols.rounds.plan import CLOSING, Plan
from p2pnode.storage.checkpoint import Checkpoint
from p2pnode.training.learner import Learner

_CLOSED = "closed"
"""Name in a checkpoint of the network's hash, followed by the result of `FinalModel`."""

SAVED_PARTS = {"model": 0, _CLOSED: NETWORK_BYTES}
"""The tensors of a checkpoint that hold the state after the round, each from this byte on."""


class StepsWorker(Protocol):
    """What the closing round needs of the worker that has taken the steps, a `ComputeWorker`."""

    trainer: Learner
    model_step: int

    @property
    def exchanged_model(self) -> Vector: ...

    def overlap(self, *, wanted: bool) -> None: ...

    def save_checkpoint(self) -> None: ...

    def save_with(self, more: dict[str, NDArray[Any]]) -> None: ...

    def end_with(self, model: Vector) -> None: ...


class ClosingReplica:
    """A `Replica` whose only round replaces the members' models by their trimmed mean.

    The state is zeros before that round, and then θ, the result of `final`, and the byte 1. An update is the same
    of one member, with the byte 0 if it did not take the last step, as after joining at the very end. If too few
    took it, the state stays zeros, and members keep their models and sign none.

    Members with the byte 0 abstain, as in `counted`. In a network without steps they never fill up the others: an
    honest joiner sends it there, and a liar could pull the result to that untrained model.
    """

    is_all_common = True

    def __init__(self, worker: StepsWorker, final: FinalModel, genesis: Genesis) -> None:
        self._worker, self._final, self._genesis = worker, final, genesis
        self._split = 4 * worker.trainer.length
        self._state = np.zeros(self._split + final.length + 1, np.uint8)
        self._model, self._result = self._state[: self._split].view(np.float32), self._state[self._split :]
        nbytes, patience_s = len(self._state), genesis.recipe.patience or PATIENCE_S
        most_s = patience_s if genesis.recipe.patience else GROWN_PATIENCE_S
        self.plan = Plan(genesis.first_step, genesis.training.steps, {CLOSING: nbytes}, nbytes, patience_s, most_s)
        self.position = self.saved = self.plan.first

    def is_valid(self, slot: Slot, update: Payload) -> bool:
        return True  # the rules take any bits

    def propose(self, slot: Slot, hurry: Callable[[], bool], out: Payload | None = None) -> Payload:
        self._worker.overlap(wanted=False)
        self._worker.save_checkpoint()  # After a tie, the node computes the round again from here.
        rest = self._final.propose() + bytes([self._worker.model_step == slot.step])
        return np.concatenate([self._worker.exchanged_model.view(np.uint8), np.frombuffer(rest, np.uint8)], out=out)

    def apply(self, slot: Slot, updates: Mapping[PeerId, Payload], trains_next: bool = False) -> None:
        f, active = self._genesis.f, {member: bool(update[-1]) for member, update in updates.items()}
        if self.plan.first_step == self.plan.steps:
            active = {member: True for member in active if active[member]}
        rows = [updates[member] for member in counted(active, f)]
        self._final.compare_inputs({member: update[self._split :] for member, update in updates.items()})
        if rows:
            self._model[:] = trimmed_mean([row[: self._split].view(np.float32) for row in rows], f)
            result = self._final.combine([row[self._split : -1].tobytes() for row in rows], f)
            self._result[:] = np.frombuffer(result + b"\1", np.uint8)
        self._close()

    def state(self) -> Sequence[NDArray[Any]]:
        return [self._state]

    def adopt(self, slot: Slot, state: Payload) -> None:
        if slot == self.plan.final:
            self._state[:] = state
            self._close()

    def save(self) -> None:
        if self.saved != self.position:
            closed = np.frombuffer(self._genesis.network + self._result.tobytes(), np.uint8)
            self._worker.save_with({_CLOSED: closed})
            self.saved = self.position

    def restore(self, checkpoint: Checkpoint) -> None:
        """Go on after the round, if the checkpoint is from after this network's."""
        network, closed = self._genesis.network, checkpoint.tensors.get(_CLOSED)
        if closed is not None and closed.tobytes().startswith(network):
            self._model[:], self._result[:] = checkpoint.tensors["model"] if closed[-1] else 0, closed[len(network) :]
            self._close()
            self.saved = self.position

    def model_digest(self) -> Digest:
        return self._final.digest() if self._result[-1] else bytes(DIGEST_BYTES)

    def _close(self) -> None:
        if self._result[-1]:
            self._worker.end_with(self._model)
            self._final.apply(self._result[:-1].tobytes())
        else:
            self._final.fail(
                f"fewer than {honest_majority_quorum(self._genesis.f)} members took the last step, "
                "so each keeps its own model. "
                "Remedy: let all take some more, by `p2pnode members propose HOME --steps +20`"
            )
        self.position = self.plan.final
