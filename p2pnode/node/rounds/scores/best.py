"""The best round so far, as part of the common state, and what a site keeps of that round for itself."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import Vector
from p2pnode.node.rounds.scores.claims import is_better
from p2pnode.protocols.committee import honest_majority_quorum, one_honest_quorum
from p2pnode.storage.cold_vectors import Allocate, in_memory
from p2pnode.training.learner import Learner

BEST_MODEL = "best_model"
"""Its name in a checkpoint."""

_OWN = ("personal", "loop")
"""The entries of `Learner.local_state` that are part of the model: personal layers and running statistics."""

type OwnPart = Mapping[str, NDArray[Any]]

_ROUND, _WITHOUT_GAIN, _STOPPED = range(3)


class BestRound:
    """Each scored model meets the best one so far, and replaces it if it `is_better`.

    The guarantee holds for each comparison, not for a chain of them. If the honest sites disagree, the claims may equal
    those of honest sites that agree and a liar. So no rule without a veto can keep liars from tipping each such choice.

    Args:
        stop_after: scores in a row without a better one after which the network is to stop; None never stops it.
        allocate: makes `vector`.

    Attributes:
        own: this site's own part of the best model, by its names in a checkpoint.
    """

    def __init__(self, length: int, f: int, stop_after: int | None, allocate: Allocate = in_memory) -> None:
        self.vector = allocate(length)
        self.own: dict[str, NDArray[Any]] = {}
        self._counts = np.array([-1, 0, -1], "<i8")
        self._f, self._stop_after = f, stop_after

    @property
    def round(self) -> int | None:
        """None until more than f sites have scored a model."""
        return None if self._counts[_ROUND] < 0 else int(self._counts[_ROUND])

    @property
    def stopped_after(self) -> int | None:
        """The round whose score called for a stop, unless the training has gone on since."""
        return None if self._counts[_STOPPED] < 0 else int(self._counts[_STOPPED])

    def common(self) -> dict[str, NDArray[Any]]:
        return {BEST_MODEL: self.vector, "best_round": self._counts.view(np.uint8)}

    def is_beaten(self, changes: Collection[int | None]) -> bool | None:
        """By a model of which the sites claim these changes; None if too few do."""
        if self.round is None:
            return len(changes) >= one_honest_quorum(self._f) or None
        return is_better([change for change in changes if change is not None], self._f)

    def challenge(self, step: int, model: Vector, changes: Collection[int | None], *, counts: bool) -> bool:
        """Returns whether the model of this round is the new best. Only one that `counts` brings a stop nearer."""
        beaten, self._counts[_STOPPED] = self.is_beaten(changes), -1
        if beaten:
            scratch.copy(model, self.vector)
            self._counts[_ROUND], self._counts[_WITHOUT_GAIN] = step, 0
        elif counts and sum(change is not None for change in changes) >= honest_majority_quorum(self._f):
            self._counts[_WITHOUT_GAIN] += 1
            if self._counts[_WITHOUT_GAIN] == self._stop_after:  # it starts anew if the members add steps
                self._counts[_STOPPED], self._counts[_WITHOUT_GAIN] = step, 0
        return bool(beaten)

    def keep_own(self, learner: Learner) -> bool:
        """Keeps the learner's own part. Returns False if that has NaN, so that it must never be loaded again."""
        self.own = {f"best_{name}": array for name, array in own_part(learner).items()}
        return not any(np.isnan(array).any() for array in self.own.values())

    def restore_own(self, tensors: Mapping[str, NDArray[Any]]) -> None:
        self.own = {key: tensors[key].copy() for name in _OWN if (key := f"best_{name}") in tensors}

    def loaded(self, learner: Learner, model: Vector, *, with_own: bool) -> AbstractContextManager[None]:
        """Inside, it is the learner's model. Afterwards the learner has θ, `model`, and its own part as before."""
        return loaded_model(learner, self.vector, self._own_part if with_own else {}, model)

    def load(self, learner: Learner, *, with_own: bool) -> None:
        """Make it the learner's model."""
        put_model(learner, self.vector, self._own_part if with_own else {})

    @property
    def _own_part(self) -> OwnPart:
        return {name.removeprefix("best_"): array for name, array in self.own.items()}


def own_part(learner: Learner) -> OwnPart:
    """Returns a copy of what the learner's model has beside θ, by the names in a checkpoint."""
    state = learner.local_state()
    return {name: state[name].numpy().copy() for name in _OWN if name in state}


@contextmanager
def loaded_model(learner: Learner, earlier: Vector, own: OwnPart, present: Vector) -> Iterator[None]:
    """Gives the learner an earlier θ with its `own_part`, and afterwards the present θ and its own part as before."""
    present_own = own_part(learner) if own else {}
    put_model(learner, earlier, own)
    try:
        yield
    finally:
        put_model(learner, present, present_own)


def put_model(learner: Learner, vector: Vector, own: OwnPart) -> None:
    """Gives the learner this θ, and its `own_part` unless that is empty."""
    model = torch.from_numpy(vector)
    learner.adopt(model)
    if own:
        tensors = {name: torch.from_numpy(array) for name, array in own.items()}
        learner.restore(learner.local_state() | tensors | {"model": model})
    scratch.touched(vector)
