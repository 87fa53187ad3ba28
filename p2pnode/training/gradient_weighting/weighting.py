"""Keeps the gradient sizes that the sites have stated, and turns them into the factors of this site's next update."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.aggregation.gradient_sizes import UNSTATED, Codes
from p2pnode.protocols.header import PeerId
from p2pnode.training.gradient_weighting.factors import Factors
from p2pnode.training.gradient_weighting.sizes import SizeFormat

_PRIOR = np.dtype("<f8")


class Reading(NamedTuple):
    """Holds what a site has learned from its optimizers at the end of a round.

    Args:
        sizes: the site's statement of its gradient sizes; see `SizeFormat`.
        written: for each tensor, whether something other than its optimizer may have changed it in this round.
        may_constrain: whether code of the user's runs inside an optimizer's step, and so may constrain the weights by
            changes that are too small to be told from a gradient step.
    """

    sizes: Codes
    written: Sequence[bool]
    may_constrain: bool = False


class SizeReader(Protocol):
    """Receives a learner's gradient sizes."""

    def factors(self, step: int, reading: Reading | None) -> Factors | None:
        """Takes the site's reading at the end of a round, and returns its update's factors, or None if all are 1."""


class Weighting:
    """A site's part in the weighting of updates by gradient sizes.

    It holds one statement of each member. A site weighs its update only if its last one was aggregated, because only
    then do the peers count its sizes in their own factors.

    Args:
        exchanged: the model's exchanged parameters, whose shapes give the layout of the sizes.
        me: the site's own index among the members.
        f: the number of Byzantine members that the network tolerates.
        rounds: the number of rounds in the run. The final model must keep the sites' convex constraints, as a plain
            average does. So a site that may constrain its weights unseen does not weigh its last update.
    """

    def __init__(self, exchanged: Sequence[Tensor], me: PeerId, f: int, rounds: int) -> None:
        self.format = SizeFormat([each.shape for each in exchanged])
        self._me, self._f, self._rounds = me, f, rounds
        self._own: Codes | None = None
        self._stated: Codes
        """The last round's statements of this site and of the peers that stated any, of shape (sites, nbytes)."""
        self._prior: NDArray[np.float64]
        """The weights of these sites in a plain mean."""
        self.forget()

    def factors(self, step: int, reading: Reading | None) -> Factors | None:
        """Takes the site's reading at the end of a round, and returns its update's factors, or None if all are 1.

        The factors follow from the last round's sizes, also for the site itself. Its new sizes beside its peers' old
        ones would let all sites lengthen their updates at once, wherever the gradients grow.
        """
        self._own = None if reading is None else reading.sizes
        if reading is None or not len(self._stated) or (reading.may_constrain and step + 1 == self._rounds):
            return None
        whole = (~self.format.in_all_rows(reading.sizes != UNSTATED) | reading.written).tolist()
        return Factors(self.format, self._stated, self._prior, self._f, whole) or None

    def state_sizes(self, out: Codes, *, trained: bool) -> None:
        """Writes the sizes of the last call of `factors` into the site's payload, or none if the site abstains."""
        out[:], self._own = self._own if trained and self._own is not None else UNSTATED, None

    def receive(self, stated: Mapping[PeerId, Codes], prior: Mapping[PeerId, float]) -> None:
        """Keeps the statements of the members whose trained updates a round has aggregated.

        `prior` names these members, each with its weight in a plain mean. Other statements are ignored.
        """
        self.forget()
        stating = (member for member in prior if np.count_nonzero(stated[member]))
        sites = sorted(stating, key=lambda member: member != self._me)
        if len(sites) > 1 and sites[0] == self._me:
            self._stated = np.array([stated[member] for member in sites])
            self._prior = np.array([prior[member] for member in sites])

    def forget(self) -> None:
        """Drops the last round's statements, so that the next update is not weighed."""
        self._stated, self._prior = np.empty((0, self.format.nbytes), np.uint8), np.empty(0)

    def state(self) -> Codes:
        """Returns the bytes that a restarted site needs to compute the same factors: the weights, then the sizes."""
        return np.concatenate([self._prior.astype(_PRIOR).view(np.uint8), self._stated.reshape(-1)])

    def restore(self, state: Codes) -> None:
        """Returns to a `state` of this network."""
        sites = len(state) // (_PRIOR.itemsize + self.format.nbytes)
        prior, sizes = np.split(state, [sites * _PRIOR.itemsize])
        self._prior, self._stated = prior.copy().view(_PRIOR), sizes.reshape(sites, self.format.nbytes).copy()
