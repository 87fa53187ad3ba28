"""Records how the members' updates compare during a run, at a bounded cost."""

import math
import threading
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from itertools import count
from statistics import median_high

import numpy as np

from p2pnode.arrays.series import lowest, thinned
from p2pnode.monitoring.members import measures
from p2pnode.monitoring.members.figures import RECENT_STEPS, VALUE_MAX, Figures, Period
from p2pnode.monitoring.members.measures import MEMBERS_MIN, SIGNS_MIN, Numbers
from p2pnode.monitoring.members.outliers import PAUSE_MAX, Outlier, beyond_limits, opposed_trends
from p2pnode.monitoring.members.trends import Trends
from p2pnode.protocols.header import PeerId

EVERY_STEP_WITHIN = 40
"""The node examines each step this close to either end of the run, and one at the distance t with the chance 40 / t.

Faults show best while the model learns fast, and a late one has few steps in which to show.
"""

STRIDE_MAX, GAP_MAX = 50, 100
"""The chance is never below one in `STRIDE_MAX`, and two examined steps are never more than `GAP_MAX` apart.

A thousand steps cost about 280 examinations, and 100,000 steps about 2,600.
"""

_JUDGED_EVERY = RECENT_STEPS // 2
"""After so many examinations, the book notes which members stand out."""

_PERIODS_SPREAD = 4
"""Of a member's periods of one trait, so many stay evenly over the run. The gravest and the latest one stay too."""


class MemberBook:
    """Holds the `Figures` of all members. The worker's thread records, and any thread may read.

    It keeps the sample of the last examined updates and their `Trends`, which take 64 KiB for each member.

    Args:
        length: The number of values in an update.
        seed: It chooses the coordinates and the steps. With None, no peer can foresee them.
        steps: Those of the whole run, if they are known.

    Attributes:
        coordinates: The indices at which the caller reads the updates.
    """

    def __init__(self, names: Sequence[str], length: int, seed: int | None = None, steps: int | None = None) -> None:
        self._names, self._steps, self._random = names, steps, np.random.default_rng(seed)
        self.coordinates = measures.sampled_coordinates(length, self._random)
        self._is_whole = len(self.coordinates) == length
        self._lock = threading.Lock()
        self._figures = [Figures() for _ in names]
        self._earlier: dict[PeerId, Numbers] = {}
        self._trends = Trends(len(names), len(self.coordinates))
        self._abstaining: set[PeerId] = set()
        self._looks = count(1)
        self._step: int | None = None
        """The last step that was due in this process."""
        self._stride = 1
        """The number of steps for which that one stands."""
        self._is_regular = True
        """False if it was due only because the run's end is near. Such steps are too close to show a response."""

    def is_due(self, step: int) -> bool:
        """Draws whether to examine this step."""
        gap = GAP_MAX if self._step is None else step - self._step
        draw = self._random.random()
        is_regular = draw * min(step / EVERY_STEP_WITHIN, STRIDE_MAX) < 1 or gap >= GAP_MAX
        if is_due := is_regular or (self._steps is not None and draw * (self._steps - 1 - step) < EVERY_STEP_WITHIN):
            self._stride = 1 if self._step is None else min(max(gap, 1), GAP_MAX)
            self._step, self._is_regular = step, is_regular
        return is_due

    def record_weights(self, weights: Mapping[PeerId, float | None]) -> None:
        """Records the members' weights in one aggregate, as far as they are known."""
        with self._lock:
            for member, weight in weights.items():
                if weight is not None and math.isfinite(weight):
                    self._figures[member].weight.add(min(max(weight, 0.0), len(weights), VALUE_MAX))

    def record_pulls(self, pulls: Mapping[PeerId, float]) -> None:
        """Records how far each member has moved one aggregate; see `p2pnode.monitoring.members.pulls`."""
        with self._lock:
            for member, pull in pulls.items():
                self._figures[member].pull.add(min(pull, VALUE_MAX))

    def record_updates(
        self,
        members: Sequence[PeerId],
        updates: Numbers,
        local_steps: Sequence[int] | None = None,
        *,
        blur: float = 0.0,
    ) -> None:
        """Records one step, unless the sample misses the few weights that change, as in a huge embedding.

        Args:
            updates: A row for each member, with its update at the `coordinates`.
            local_steps: Those that each member states, if the recipe lets them differ.
            blur: See `AccountTerms`.
        """
        steps = np.array(local_steps or [1] * len(members), np.float64)
        changed = np.count_nonzero(updates, axis=1)
        usually_changed = float(median_high(changed.tolist() or [0]))
        if usually_changed < SIGNS_MIN and not self._is_whole:
            return
        trained = (steps > 0) & (changed > 0) & np.isfinite(updates).all(axis=1)
        rows = {member: row for member, row, counts in zip(members, updates, trained, strict=True) if counts}
        earlier: Mapping[PeerId, Numbers] = {}
        if self._is_regular:
            earlier, self._earlier = self._earlier, rows
        with self._lock:
            for member, taken in zip(members, steps, strict=True):
                if taken or self._figures[member].trained.steps:
                    self._abstaining.discard(member)
                    self._figures[member].trained.add(float(member in rows), steps=self._stride)
                else:
                    self._abstaining.add(member)
            if len(rows) >= MEMBERS_MIN:
                lengths = measures.log_lengths(updates[trained], steps[trained])
                self._add("length", [*rows], lengths, np.full(len(rows), usually_changed))
                self._add("agreement", [*rows], *measures.agreement(updates[trained], blur))
                self._trends.add([*rows], updates[trained])
            if len(both := [member for member in rows if member in earlier]) >= MEMBERS_MIN:
                now, then = (np.stack([each[member] for member in both]) for each in (rows, earlier))
                self._add("response", both, *measures.response(now, then, blur))
            if next(self._looks) % _JUDGED_EVERY == 0:
                self._judge([*rows] if usually_changed >= SIGNS_MIN else [])

    def _judge(self, trained: Sequence[PeerId]) -> None:
        """Notes each member that stands out by its recent means, or by its trend among these members."""
        figures = dict(zip(self._names, self._figures, strict=True))
        trends = {self._names[member]: trend for member, trend in self._trends.compare(trained).items()}
        for one in (*beyond_limits(figures, is_recent=True), *opposed_trends(trends, figures)):
            _note(figures[one.member], one, self._step or 0)
        for name, trend in trends.items():
            figures[name].trend.add(min(trend, 0.0))

    def _add(self, measure: str, members: Sequence[PeerId], *columns: Numbers) -> None:
        for member, *values in zip(members, *(column.tolist() for column in columns), strict=True):
            getattr(self._figures[member], measure).add(*values)

    def abstains(self, member: PeerId) -> bool:
        """Returns whether none of its updates has had a local step. Such a member has no figures, and is no suspect."""
        return member in self._abstaining

    def is_mostly_empty(self, member: PeerId) -> bool:
        """Returns whether most of the updates that have arrived from this member were empty."""
        trained = self._figures[member].trained
        return trained.steps > 0 and trained.whole < 0.5

    def state(self) -> dict[str, Figures]:
        """Returns a copy of all figures, by the members' names."""
        with self._lock:
            return dict(zip(self._names, deepcopy(self._figures), strict=True))

    def restore(self, state: Mapping[str, Figures]) -> None:
        """Continues from the `state` of an earlier process, or of the network before a change of the members.

        Each figure compares a member with the others. Among other members it is no evidence, so only the pulls stay.
        """
        if state.keys() != set(self._names):
            state = {name: Figures(pull=one.pull) for name, one in state.items()}
        self._figures = [state.get(name) or Figures() for name in self._names]


def _note(figures: Figures, one: Outlier, step: int) -> None:
    """Extends the member's latest period of this trait, or begins another one."""
    periods, look = figures.periods.get(one.trait, {}), figures.trained.steps
    first, period = step, Period(step, look, look, one.value, one.usual, one.is_sudden)
    if periods and look - (latest := periods[max(periods)]).last_look <= PAUSE_MAX:
        farthest = max(latest, period, key=lambda each: (each.is_sudden, abs(each.value - each.usual)))
        first = max(periods)
        period = replace(farthest, last_step=max(step, latest.last_step), first_look=latest.first_look, last_look=look)
    periods = {**periods, first: period}
    gravest = lowest({first: -period.gravity for first, period in periods.items()})
    figures.periods[one.trait] = thinned(periods, _PERIODS_SPREAD, keep=[gravest])
