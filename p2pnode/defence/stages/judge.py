"""Each node judges how much harm the members' pulls can do, and states a factor for each member's weight.

A *pull* is an update minus the round's aggregate. Clipping limits its length, but an attacker aims all of that length,
in every round. So a judge takes four more measures of each member's clipped pulls:

- Their *length* in the whitened norm of the `Axes`. An attacker pulls where the loss is flat.
- Their *work*: how far the model has come their way over the whole run. An honest pull fades when the model follows it.
  The work is counted for each axis by itself. In one sum, an attacker could hide its gains behind losses elsewhere.
- Their *sway*: the part along the round's aggregate, with which an attacker cancels or steers it.
- Their *drift*: the length of their mean over the whole run. Much of an honest pull is noise, which does not add up.

Each limit follows from the measure of a usual member. A factor shortens a pull to its limit. Only work and sway
cost more, so a site that an attacker holds back keeps the force of a usual member. Each judge has its own secret
`Fold`, and its own rounding. In `consensus`, only the `verdict` on the stated opinions is common to all nodes. In
`trimmed`, each node acts on its own opinions; see `model_judge`.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.gradient_sizes import Codes
from p2pnode.aggregation.huber import group_pulls
from p2pnode.aggregation.reproducible import Array, clipping
from p2pnode.arrays.vectors import Vector
from p2pnode.defence.stages.accounts import FACTOR_MIN, opinions_of
from p2pnode.defence.stages.axes import Axes
from p2pnode.defence.stages.fold import MAGNITUDE_MAX, ROWS, Fold
from p2pnode.defence.stages.judge_state import JudgeState
from p2pnode.defence.stages.outer_step import JUMP
from p2pnode.defence.updates import Pulls
from p2pnode.protocols.header import PeerId

JUDGE_ROOM = 4 / 3
"""Each measure may be so many times that of a usual member. A site with words of its own needs all of that."""

RECENT_ROUNDS = 4
"""The length and the sway are means over so many rounds."""

NOISE_ROUNDS = 30
"""The axes follow from so many of the node's own updates. They are renewed twice in that time."""

LEAD = 0.1
"""Beyond the usual work, f members together may cause this share of the way, as a site does that teaches the others."""

HEAD_START = 100
"""Whatever the others do, a member's pulls may add up to so many usual ones. So a site can teach its own classes."""

_SMALLEST = float(np.finfo(np.float32).tiny)

_OF_MEMBER = _ROUNDS, _LENGTH, _SWAY = range(3)
_OF_RUN = _ALL_ROUNDS, _OWN_ROUNDS, _USUAL_PULL, _AGGREGATE = range(4)


class _Groups:
    """Adds to each member's measure those of the f−1 others that pull most its way, so that colluders share a limit."""

    def __init__(self, pulls: Vector, f: int) -> None:
        self._f = f
        if f > 1:
            units = pulls / np.maximum(_lengths(pulls), _SMALLEST)[:, None]
            self._cosines = (units @ units.T).clip(0) * (1 - np.eye(len(pulls)))

    def __call__(self, measures: Array) -> Array:
        return group_pulls(self._cosines, measures, self._f) if self._f > 1 else measures


class Judge(JudgeState):
    """One node's measures of all members. Those of a member change only in rounds that aggregate its update.

    Args:
        names: the members' names, in the order of their indices.
        me: the member whose updates show the axes. Until one of them has counted, the whitened norm is the Euclidean.
    """

    def __init__(self, fold: Fold, names: Sequence[str], me: PeerId) -> None:
        self._fold, self._names, self._me = fold, names, me
        self._chance = ROWS / max(1, fold.width)
        """Among few numbers, an honest pull has much work and sway by chance. This number widens their limits."""
        self._axes = [Axes(stack) for stack in fold.stacks]
        self._own_update = np.zeros(fold.width, np.float32)
        self._means = np.zeros((1 + len(names), fold.width), np.float32)
        """The mean of the aggregates, which is the *way* that the model has come, and then each member's mean pull."""
        self._of_members, self._of_run = np.zeros((len(names), len(_OF_MEMBER))), np.zeros(len(_OF_RUN))
        self._opinions = np.zeros(len(names), np.uint8)

    def opinions(self) -> Codes:
        """Returns one byte for each member; see `opinions_of`. A new judge states zeros, which lower nobody."""
        return self._opinions.copy()

    @np.errstate(under="ignore")
    def enter(self, pulls: Pulls) -> None:
        """Enters a round of `consensus`, and changes the opinions of its members."""
        members = [*pulls.updates.members]
        folded = pulls.folded(self._fold.of).clip(-MAGNITUDE_MAX, MAGNITUDE_MAX)
        aggregate = pulls.weights.astype(np.float32) @ folded
        rows = (folded - aggregate) * pulls.kept.astype(np.float32)[:, None]
        own_update = folded[members.index(self._me)] if self._me in members else None
        self.measure(members, pulls.updates.f, aggregate, rows, own_update)

    @np.errstate(under="ignore")
    def measure(self, members: list[PeerId], f: int, aggregate: Vector, rows: Vector, update: Vector | None) -> None:
        """Changes the opinions of these members by their clipped pulls. All vectors are folded.

        Args:
            rows: the pulls.
            update: the node's own, if it has counted.
        """
        # A jump on which the sites agree, such as loaded weights, must not drown the rest of the way and of the axes.
        usual_pull = _median(_lengths(rows))
        entered = np.float32(clipping(_lengths(aggregate[None]), JUMP * usual_pull)[0])
        if update is not None:
            self._learn_axes(entered * update)

        own, run = self._of_members[members], self._of_run
        own[:, _ROUNDS] += 1
        run[_ALL_ROUNDS] += 1
        run[_USUAL_PULL] += (usual_pull - run[_USUAL_PULL]) / run[_ALL_ROUNDS]
        means = self._entered_means(members, entered * aggregate, rows, own[:, _ROUNDS])
        of_round, of_run = _Groups(rows, f), _Groups(means[1:], f)
        factors = (
            self._by_length(own, rows, of_round),
            self._by_work(means, own[:, _ROUNDS] / run[_ALL_ROUNDS], of_run, f),
            self._by_sway(own, rows, aggregate, of_round, f),
            self._by_drift(own, of_run(_lengths(means[1:]))),
        )
        self._of_members[members], self._opinions[members] = own, opinions_of(np.stack(factors))

    def _scale_for(self, pulls: Vector, growth: float) -> np.float32:
        """Returns the factor that keeps a round's usual pull within so many times that of the run, if it has one."""
        most = growth * self._of_run[_USUAL_PULL]
        return np.float32(most / max(most, _median(_lengths(pulls))) if most else 1)

    def _learn_axes(self, update: Vector) -> None:
        """The change from the last update leaves out the site's steady pull."""
        self._of_run[_OWN_ROUNDS] += 1
        rounds, change, self._own_update[:] = self._of_run[_OWN_ROUNDS], update - self._own_update, update
        for axes in self._axes:
            axes.learn(change, min(rounds, NOISE_ROUNDS))
        if rounds <= RECENT_ROUNDS or rounds % (NOISE_ROUNDS // 2) == 0:
            usual = sum(axes.variance for axes in self._axes) / self._fold.width
            for axes in self._axes:
                axes.renew(usual)

    def _entered_means(self, members: list[PeerId], aggregate: Vector, pulls: Vector, rounds: Array) -> Vector:
        """Enters a round into the way and into the mean pulls of its members, and returns these as rows."""
        places = [0, *(1 + member for member in members)]
        means, counts = self._means[places], np.append(self._of_run[_ALL_ROUNDS], rounds).astype(np.float32)
        means += (np.vstack([aggregate, pulls]) - means) / counts[:, None]
        self._means[places] = means
        return means

    def _by_length(self, own: Array, pulls: Vector, groups: _Groups) -> Array:
        squares = np.square(groups(np.sqrt(np.sum([axes.squared_lengths(pulls) for axes in self._axes], axis=0))))
        usual = max(_median(squares), _SMALLEST)
        entry = np.minimum(squares, usual / FACTOR_MIN**2) / usual
        own[:, _LENGTH] += (entry - own[:, _LENGTH]) / np.minimum(own[:, _ROUNDS], RECENT_ROUNDS)
        return clipping(np.sqrt(own[:, _LENGTH]), JUDGE_ROOM)

    def _by_work(self, means: Vector, presence: Array, groups: _Groups, f: int) -> Array:
        """Only a member's gains count against it, but the usual work has the losses too.

        The peers of a site that wins its classes back all lose. By their gains alone, that site would have no room.
        The square makes it useless to exceed the limit. It spares a site that loses ground, which has no gains.
        The mean pull of a member that was seldom present has more noise, so its work counts less.
        Several attackers could win by getting the sites lowered that resist them, so the room is wider then.
        """
        products = np.hstack([axes.products(means) for axes in self._axes])
        way, work = products[0], products[1:] * np.sqrt(presence)[:, None]
        limit = JUDGE_ROOM ** min(f, 2) * _median(groups(_lengths(work))) + LEAD * len(work) * float(_lengths(way))
        limit += self._chance**2 * _median(_lengths(means[1:])) * float(_lengths(means[0]))
        return np.square(clipping(groups(_lengths(work.clip(0))), limit))

    def _by_sway(self, own: Array, pulls: Vector, aggregate: Vector, groups: _Groups, f: int) -> Array:
        """The unit is the radius. The limit includes the aggregate's length, since a slow site pulls back that far."""
        run, length, radius = self._of_run, float(_lengths(aggregate)), float(np.sort(_lengths(pulls))[-1 - f])
        if length and radius:
            entry = groups(np.minimum(np.abs(pulls @ aggregate) / np.float64(length * radius), 1))
            own[:, _SWAY] += (entry - own[:, _SWAY]) / np.minimum(own[:, _ROUNDS], RECENT_ROUNDS)
            run[_AGGREGATE] += (min(length / radius, 1) - run[_AGGREGATE]) / min(run[_ALL_ROUNDS], RECENT_ROUNDS)
        limit = JUDGE_ROOM * np.sort(own[:, _SWAY])[-1 - f] + run[_AGGREGATE] + np.sqrt(self._chance)
        return np.square(clipping(own[:, _SWAY], limit))

    def _by_drift(self, own: Array, drifts: Array) -> Array:
        head_start = clipping(drifts * own[:, _ROUNDS], HEAD_START * self._of_run[_USUAL_PULL])
        return np.maximum(clipping(drifts, JUDGE_ROOM * _median(drifts)), head_start)

    def _arrays(self) -> dict[str, NDArray[Any]]:
        arrays: dict[str, NDArray[Any]] = {"run": self._of_run, "update": self._own_update, "way": self._means[0]}
        for index, axes in enumerate(self._axes):
            arrays |= {f"{name}.{index}": getattr(axes, name) for name in ("covariance", "basis", "weights")}
        for member, name in enumerate(self._names):
            arrays[f"pull.{name}"] = self._means[1 + member]
            arrays[f"measures.{name}"] = self._of_members[member]
            arrays[f"opinion.{name}"] = self._opinions[member : member + 1]
        return {f"{self._fold.name}.{name}": array for name, array in arrays.items()}  # Another fold begins anew.


def _median(values: Array) -> float:
    """Returns the upper median, which f members cannot move beyond the values of the others."""
    return float(np.sort(values)[len(values) // 2])


def _lengths(rows: Vector | Array) -> Array:
    lengths: Array = np.sqrt(np.einsum("...b,...b->...", rows, rows, dtype=np.float64))
    return lengths
