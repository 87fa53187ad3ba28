"""Records how the members' updates compare during a run, at a bounded cost."""

import math
import threading
from collections.abc import Mapping, Sequence
from copy import deepcopy
from statistics import median_high

import numpy as np

from p2pnode.monitoring.members import measures
from p2pnode.monitoring.members.figures import VALUE_MAX, Figures
from p2pnode.monitoring.members.measures import MEMBERS_MIN, SIGNS_MIN, Numbers
from p2pnode.protocols.header import PeerId

EVERY_STEP_UNTIL = 40
"""The node examines each of the first steps, and then step t with the chance `EVERY_STEP_UNTIL` / t.

Faults show best while the model learns fast. A thousand steps cost about 170 examinations, and a million 450.
"""


class MemberBook:
    """Holds the `Figures` of all members. The worker's thread records, and any thread may read.

    It keeps the sample of the last examined updates, which takes 32 KiB for each of them.

    Args:
        length: The number of values in an update.
        seed: It chooses the coordinates and the steps. With None, no peer can foresee them.

    Attributes:
        coordinates: The indices at which the caller reads the updates.
    """

    def __init__(self, names: Sequence[str], length: int, seed: int | None = None) -> None:
        self._names, self._random = names, np.random.default_rng(seed)
        self.coordinates = measures.sampled_coordinates(length, self._random)
        self._is_whole = len(self.coordinates) == length
        self._lock = threading.Lock()
        self._figures = [Figures() for _ in names]
        self._earlier: dict[PeerId, Numbers] = {}
        self._stride = 1
        """At present, the node examines one in about so many steps."""

    def is_due(self, step: int) -> bool:
        """Draws whether to examine this step."""
        self._stride = max(1, round(step / EVERY_STEP_UNTIL))
        return self._random.random() * step < EVERY_STEP_UNTIL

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
        self, members: Sequence[PeerId], updates: Numbers, local_steps: Sequence[int] | None = None
    ) -> None:
        """Records one step, unless the sample misses the few weights that change, as in a huge embedding.

        Args:
            updates: A row for each member, with its update at the `coordinates`.
            local_steps: Those that each member states, if the recipe lets them differ.
        """
        steps = np.array(local_steps or [1] * len(members), np.float64)
        changed = np.count_nonzero(updates, axis=1)
        usually_changed = float(median_high(changed.tolist() or [0]))
        if usually_changed < SIGNS_MIN and not self._is_whole:
            return
        trained = (steps > 0) & (changed > 0) & np.isfinite(updates).all(axis=1)
        rows = {member: row for member, row, counts in zip(members, updates, trained, strict=True) if counts}
        earlier, self._earlier = self._earlier, rows
        with self._lock:
            for member in members:
                self._figures[member].trained.add(float(member in rows), steps=self._stride)
            if len(rows) >= MEMBERS_MIN:
                lengths = measures.log_lengths(updates[trained], steps[trained])
                self._add("length", [*rows], lengths, np.full(len(rows), usually_changed))
                self._add("agreement", [*rows], *measures.agreement(updates[trained]))
            if len(both := [member for member in rows if member in earlier]) >= MEMBERS_MIN:
                now, then = (np.stack([each[member] for member in both]) for each in (rows, earlier))
                self._add("response", both, *measures.response(now, then))

    def _add(self, measure: str, members: Sequence[PeerId], *columns: Numbers) -> None:
        for member, *values in zip(members, *(column.tolist() for column in columns), strict=True):
            getattr(self._figures[member], measure).add(*values)

    def is_mostly_empty(self, member: PeerId) -> bool:
        """Returns whether most of the updates that have arrived from this member were empty."""
        trained = self._figures[member].trained
        return trained.steps > 0 and trained.whole < 0.5

    def state(self) -> dict[str, Figures]:
        """Returns a copy of all figures, by the members' names."""
        with self._lock:
            return dict(zip(self._names, deepcopy(self._figures), strict=True))

    def restore(self, state: Mapping[str, Figures]) -> None:
        """Continues from the `state` of an earlier process, or of the network before a change of the members."""
        self._figures = [state.get(name) or Figures() for name in self._names]
