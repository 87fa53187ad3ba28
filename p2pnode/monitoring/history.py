"""Records what a node received in its steps, for `/history`: members, distances from the aggregate, excluded shares.

From these it derives whether the training loss still stands for the test results, and what no rule can avoid.

The node never depends on it, and its cost is bounded. It samples coordinates, skips steps when time is short, and thins
out old steps.

The coordinates are drawn once from the system's randomness, so an attacker cannot avoid them. A distance is estimated
as √(d/k) times that of the k sampled coordinates. For differences spread over all coordinates, as those of gradients
are, k = 2048 is accurate to some 2 %.
"""

import math
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import islice
from operator import itemgetter
from statistics import fmean, median
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation import contribution, influence
from p2pnode.aggregation.limits import measured_limit
from p2pnode.arrays.series import Series
from p2pnode.arrays.vectors import WireVector, from_wire
from p2pnode.config.recipe import Recipe
from p2pnode.monitoring.goodhart import Goodhart, goodhart
from p2pnode.monitoring.members.book import MemberBook
from p2pnode.monitoring.members.pulls import pulls_in_round, pulls_in_step
from p2pnode.monitoring.usage import UsageBook
from p2pnode.outputs.history import AggregationJson, EvaluationJson, RecordsJson, StepJson
from p2pnode.outputs.insight import GoodhartJson, InsightJson, LimitJson
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import Gathered
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.system.json_text import finite

if TYPE_CHECKING:
    from p2pnode.aggregation.basis import Basis
    from p2pnode.defence.common_model import Contribution


SAMPLED_MAX = 2048
"""Sampled coordinates. Seven vectors of 431,080 cost 0.8 ms with cold caches, 0.2 ms with warm ones."""

ROTATED_MAX = 256
"""So many of them are also computed in the basis of a rule that rotates. Each needs a whole block of values."""

LOOK_MAX_S = 0.1
"""Longest look that delays the next one. Without it, a process suspended during a look would pause for hours."""

RECENT_MAX = 512
"""Most recent steps kept in full, and older ones kept evenly over the run. The same holds for evaluations."""

RECENT_MIN = 16
"""Steps kept in full in networks of any size."""

CELLS_MAX = 1 << 16
"""Limit of steps × exchanges × members, some 1 MiB of numbers."""

LOOKS = 16
"""Latest examinations that tell how much the vectors differ."""

REVISED = 4
"""Latest steps that may still change, as late vectors arrive."""

Numbers = NDArray[np.float64]


@dataclass(slots=True)
class ExchangeSnapshot:
    """The first aggregation of one exchange. Arrays are (n,) by member, NaN for members that are not in it.

    Later sub-rounds aggregate aggregates, which say little about their members.

    Args:
        aggregated: members whose vectors were aggregated.
        looked: whether the vectors were examined; else distances and excluded shares are unknown.
        distance: from the aggregate.
        excluded: share of the vector that the rule excluded; see `p2pnode.aggregation.contribution`.
        late: members whose vectors came after the aggregation.
    """

    aggregated: frozenset[PeerId]
    looked: bool
    distance: Numbers
    excluded: Numbers
    late: set[PeerId]

    @property
    def scale(self) -> float:
        """The median distance. More than half of the members are honest, so it lies within theirs."""
        return float(median(self.distance[peer] for peer in self.aggregated))

    def snapshot(self) -> AggregationJson:
        distances, shares = self.distance.tolist(), self.excluded.tolist()
        return {
            "looked": self.looked,
            "distance": [_short(number) for number in distances],
            "scale": _short(self.scale),
            "excluded": [_short(number) for number in shares],
            "usual": _short(fmean(shares[peer] for peer in self.aggregated)),
            "late": sorted(self.late),
            "absent": sorted(set(range(len(distances))) - self.aggregated - self.late),
        }


@dataclass(slots=True)
class Step:
    """A completed step.

    Args:
        time: seconds since the epoch.
        loss: of the node's last batch.
        seconds: by phase, since the previous step.
        views: by exchange.
    """

    step: int
    time: float
    loss: float | None
    seconds: dict[str, float]
    views: dict[int, ExchangeSnapshot]

    def snapshot(self, exchanges: int) -> StepJson:
        return {
            "step": self.step,
            "time": round(self.time, 3),
            "loss": _short(self.loss),
            "seconds": {phase: round(seconds, 5) for phase, seconds in self.seconds.items()},
            "exchanges": [self.views[i].snapshot() if i in self.views else None for i in range(exchanges)],
        }


class History:
    """The steps of one node. Thread-safe.

    Args:
        names: of the members, in order.
        length: d of every vector.
        clock: seconds since the epoch.
        seed: for the sampled coordinates; None for unpredictable ones.
        time_share: limit of the time share spent on examining vectors; 0 disables it.
        lap: monotonic seconds.
        left_out: the member whose updates are not meant to count, so that no warning says that they do not.
        steps: of the whole run, if known.
    """

    def __init__(
        self,
        names: Sequence[str],
        me: PeerId,
        recipe: Recipe,
        f: int,
        length: int,
        clock: Callable[[], float] = time.time,
        seed: int | None = None,
        time_share: float = math.inf,
        lap: Callable[[], float] = time.monotonic,
        left_out: PeerId | None = None,
        steps: int | None = None,
    ) -> None:
        self._names = list(names)
        self._me = me
        self._exchanges = recipe.exchanges
        self._beside = " and pre-conditioner" if recipe.preconditioned else ""
        self._masked = bool(recipe.collusion)
        self._f = f
        self._exchanging = recipe.exchanging(Committee(len(names), f))
        self.usage = UsageBook(me, len(names), f)
        self.members = MemberBook(self._names, length, seed, steps)
        self.usage.is_mostly_empty, self.usage.abstains = self.members.is_mostly_empty, self.members.abstains
        self._training = {PeerId(member) for member in range(len(names))} - {left_out}
        self.learning = next((i for i, one in enumerate(recipe.exchanges) if one.what != "parameters"), 0)
        """The exchange that carries what the members learned from their data."""
        self._length = length
        self._clock = clock
        count = min(SAMPLED_MAX, length)
        self._sampled = np.sort(np.random.default_rng(seed).choice(length, count, replace=False))
        self._time_share = time_share
        self._lap = lap
        self._looks = False
        self._looks_again_at = -math.inf
        self._lock = threading.Lock()
        cells = 2 * len(self._exchanges) * len(self._names)
        room = max(RECENT_MIN, min(RECENT_MAX, CELLS_MAX // cells))
        # The extremes are those of the numbers as the file has them, so that a restart does not change them.
        self._steps = Series[Step](room, room, [lambda one: _short(one.loss)])
        self._evaluated = Series[EvaluationJson](RECENT_MAX, RECENT_MAX, [itemgetter("loss"), itemgetter("accuracy")])
        self._compared: tuple[list[EvaluationJson], GoodhartJson] = [], finite(asdict(_compare([])))
        """The verdict, and the last evaluation in it."""
        self._under_way = 0
        self._views: dict[int, ExchangeSnapshot] = {}
        self._loss: float | None = None
        self._losses = 0.0, 0
        self._spent: Mapping[str, float] = {}

    def resume(self, steps: Sequence[Step], evaluations: Sequence[EvaluationJson]) -> None:
        """Begin with the records of an earlier process."""
        for step in steps:
            self._steps.add(step.step, step)
        for evaluation in evaluations:
            self._evaluated.add(evaluation["step"], evaluation)

    def record_aggregate(
        self,
        gathered: Gathered,
        rows: Sequence[WireVector],
        aggregate: NDArray[np.float32],
        included: Collection[int],
        loss: float | None,
        eligible: Collection[PeerId] | None = None,
        basis: Basis | None = None,
    ) -> None:
        """Record an aggregation, and examine the vectors if the time share allows.

        Args:
            gathered: the members, in the order of `rows`.
            included: indices of the rows that have a part in it.
            loss: of the node's last batch.
            eligible: the members that exchange vectors with the node in this step; None for all.
            basis: the one in which the rule has aggregated; None if it does not rotate.
        """
        slot, began = gathered.slot, self._lap()
        if slot.sub_round:
            return
        peers = [peer for peer, _ in gathered.values]
        distance, excluded = np.full((2, len(self._names)), np.nan)
        weights = np.full(len(peers), np.nan)
        looks = self._affords(slot, began)
        if looks:
            # The same choice as in `aggregate_received`.
            rule = self._exchanges[slot.exchange].rule if self._me in peers else "median"
            distance[peers], excluded[peers], weights, coordinates = self._look(rule, rows, aggregate, included, basis)
            if slot.exchange == self.learning:
                members = self._training if eligible is None else eligible
                self.members.record_pulls(pulls_in_step(peers, coordinates[:-1], coordinates[-1], included, members))
        if slot.exchange == self.learning:
            by_member = dict(zip(peers, map(finite, weights.tolist()), strict=True))
            self.usage.record(by_member, eligible)
            self.members.record_weights(by_member)
        self._keep(slot, ExchangeSnapshot(frozenset(peers), looks, distance, excluded, set()), loss)
        self._schedule_next_look(began)

    def record_round(self, step: int, used: Mapping[PeerId, Contribution], loss: float | None) -> None:
        """Record a round of consensus: the share and the distance of each update that counted, as the rule found."""
        shares = {peer: share for peer, (share, *_) in used.items()}
        self.usage.record(shares, self._training)
        self.members.record_weights(shares)
        self.members.record_pulls(pulls_in_round(used, self._training))
        distances, excluded = np.full((2, len(self._names)), np.nan)
        for peer, (share, distance, *_) in used.items():
            distances[peer], excluded[peer] = distance, np.nan if share is None else max(0.0, 1 - share)
        self._keep(Slot(step), ExchangeSnapshot(frozenset(used), not self._masked, distances, excluded, set()), loss)

    def _keep(self, slot: Slot, view: ExchangeSnapshot, loss: float | None) -> None:
        with self._lock:
            if self._under_way != slot.step:
                self._under_way, self._views = slot.step, {}
            self._views[slot.exchange] = view
            self._loss = loss
            if slot.exchange == 0 and loss is not None:
                total, count = self._losses
                self._losses = total + loss, count + 1

    def _affords(self, slot: Slot, now: float) -> bool:
        """Whether to examine this step's vectors. All exchanges of a step are examined, or none."""
        if self._time_share == 0:
            return False
        if slot.exchange == 0:
            self._looks = now >= self._looks_again_at
            if self._looks:
                self._looks_again_at = now
        return self._looks

    def _schedule_next_look(self, began: float) -> None:
        """Delay the next look until the time spent since `began` is within its share."""
        if self._time_share == 0:
            return
        now = self._lap()
        again_at = self._looks_again_at + (now - began) / self._time_share
        self._looks_again_at = min(again_at, now + LOOK_MAX_S / self._time_share)

    def _look(
        self,
        rule: str,
        rows: Sequence[WireVector],
        aggregate: NDArray[np.float32],
        included: Collection[int],
        basis: Basis | None,
    ) -> tuple[Numbers, Numbers, Numbers, Numbers]:
        """Returns each vector's distance from the aggregate, its excluded share and its weight.

        The last array has sampled coordinates in the rule's basis: a row for each vector, and one for the aggregate.
        """
        sample = np.stack([from_wire(row, self._sampled) for row in rows]).astype(np.float64)
        outcome = aggregate[self._sampled].astype(np.float64)
        squared = ((sample - outcome) ** 2).sum(axis=1)
        distance = np.sqrt(squared * (self._length / len(self._sampled)))
        coordinates = np.vstack([sample, outcome])
        if basis is not None:
            indices, factors = basis.terms(self._sampled[:: math.ceil(len(self._sampled) / ROTATED_MAX)])
            coordinates = np.stack([(from_wire(row, indices) * factors).sum(axis=1) for row in (*rows, aggregate)])
        excluded = contribution.excluded_fraction(rule, coordinates[:-1], self._exchanging.f, included)
        plain = contribution.is_plain_mean(rule, self._exchanging.f)
        return distance, excluded, np.ones(len(rows)) if plain else influence.weights(sample, outcome), coordinates

    def record_step(
        self, step: int, spent: Mapping[str, float], received: Callable[[Slot], Collection[PeerId]]
    ) -> None:
        """Record a completed step.

        Args:
            spent: seconds by phase since the node started.
            received: members whose vectors of a slot have arrived by now.
        """
        with self._lock:
            views = self._views if self._under_way == step else {}
            seconds = {phase: total - self._spent.get(phase, 0.0) for phase, total in spent.items()}
            self._spent = dict(spent)
            self._steps.add(step, Step(step, self._clock(), self._loss, seconds, views))
            self._under_way, self._views = step + 1, {}
            for one in filter(None, map(self._steps.get, range(step, step - REVISED, -1))):
                for exchange, view in one.views.items():
                    view.late.update(peer for peer in received(Slot(one.step, exchange)) if peer not in view.aggregated)

    def record_evaluation(self, step: int, loss: float, accuracy: float) -> None:
        """Record the test results, with the mean loss of the node's batches since the last ones."""
        with self._lock:
            total, count = self._losses
            self._losses = 0.0, 0
            self._evaluated.add(
                step,
                {
                    "step": step,
                    "time": round(self._clock(), 3),
                    "loss": _short(loss),
                    "accuracy": _short(accuracy),
                    "training_loss": _short(total / count) if count else None,
                },
            )

    def insight(self) -> InsightJson:
        """Returns what the records tell, for `/status` and `/history`."""
        with self._lock:
            evaluated, steps = list(self._evaluated), list(self._steps)
        if evaluated[-1:] != self._compared[0]:
            self._compared = evaluated[-1:], finite(asdict(_compare(evaluated)))
        limits: list[LimitJson] = []
        for index, exchange in enumerate(self._exchanges):
            views = (step.views[index] for step in reversed(steps) if index in step.views)
            if scales := [view.scale for view in islice((view for view in views if view.looked), LOOKS)]:
                what = exchange.what + self._beside
                limit = measured_limit(self._exchanging.n, self._exchanging.f, what, median(scales))
                limits.append(finite(asdict(limit)))
        return {"goodhart": self._compared[1], "limits": limits, "used_by_peers": self.usage.summary()}

    def snapshot(self, since: int = 0) -> RecordsJson:
        """Steps and evaluations from step `since` on, as `/history` returns them."""
        with self._lock:
            return {
                "name": self._names[self._me],
                "members": self._names,
                "f": self._f,
                "masked": self._masked,
                "length": self._length,
                "sampled": len(self._sampled),
                "time_share": _short(self._time_share),
                "revised": REVISED,
                "stride": self._steps.stride,
                "exchanges": [
                    {
                        "what": exchange.what,
                        "broadcast": exchange.broadcast,
                        "rule": exchange.rule,
                        "excluded": contribution.left_out(exchange.rule),
                    }
                    for exchange in self._exchanges
                ],
                "steps": [step.snapshot(len(self._exchanges)) for step in self._steps if step.step >= since],
                "measured": [one for one in self._evaluated if one["step"] >= since],
            }


def _compare(evaluated: Sequence[EvaluationJson]) -> Goodhart:
    """The training loss as a measure of the test results."""
    rated = any(one["accuracy"] is not None for one in evaluated)
    goal = [one["accuracy"] if rated else _negative(one["loss"]) for one in evaluated]
    measure = [_negative(one["training_loss"]) for one in evaluated]
    return goodhart(np.array(measure, np.float64), np.array(goal, np.float64))  # NaN for None


def _negative(loss: float | None) -> float | None:
    return None if loss is None else -loss


def _short(number: float | None) -> float | None:
    """Four significant digits; None for what JSON cannot express."""
    return float(f"{number:.4g}") if number is not None and math.isfinite(number) else None
