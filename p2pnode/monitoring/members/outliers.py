"""Decides which members stand out, from their figures alone.

A member is compared with the most extreme one that remains when just under a third of the members are set aside. So
the limits widen where sites differ much, and at most that third stands out in one way. A direction counts only if it
opposes the others': a sound site with another optimizer or a small batch agrees far less than they do, but it agrees.
It may hardly respond at all, so chance must not explain a negative response.
The limits were chosen on the seeds below 32,000 of `scripts/bench diagnosis`.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median

from p2pnode.monitoring.members.figures import RECENT_STEPS, Figures, Mean, Period
from p2pnode.monitoring.members.measures import MEMBERS_MIN, SIGNS_MIN
from p2pnode.outputs.account import Trait

_FEW_STEPS = 4
"""So few steps reveal only a large difference. A fault may end all training after hardly more."""

_INDEPENDENT_STEPS = 40
"""Chance evens out over at most so many steps, because a site's data are the same in all of them."""

PAUSE_MAX = 2 * RECENT_STEPS
"""A period ends if the member has not stood out for more examinations than these."""

_TREND_MARGIN, _TREND_DEVIATIONS = 0.35, 6
"""A trend stands out this far below zero, the others' and its own mean, and by so many usual standard deviations."""

_TREND_GAP = 0.9
"""Without harm to the model, it must also lie so far below the others' median."""


@dataclass(frozen=True, slots=True)
class _Limit:
    """A member stands out if its figure lies a margin below this `share` of the compared member's.

    Args:
        margin, recent_margin: For the whole run, and for the recent steps. The second reveals a fault that begins late.
        late_margin: It replaces `recent_margin` after `_INDEPENDENT_STEPS`, when the figures have settled.
        sign: It is −1 if a high figure stands out.
        gap: Two figures that are closer count as equal, also near zero.
        ceiling: A higher figure never stands out, however alike the others are.
        recent_ceiling: It replaces the `ceiling` wherever the `recent_margin` applies.
        in_company: The further margin of a member if another one is as low. Sound sites share classes with few others.
        steps_min: A figure of fewer steps has the margin of the recent steps. Without one, it is not judged.
        signs_min: A figure of fewer weights is not judged.
        is_lasting: Whether a correlation's chance part is the same in all steps. The margin then grows by two standard
            errors.
        is_noisy: Whether the steps' values scatter as widely as the figure is large. The two members must then also
            differ by the standard error of the mean, and the `ceiling` falls by two such errors.
    """

    measure: str
    share: float
    margin: float
    recent_margin: float = math.inf
    late_margin: float | None = None
    sign: int = 1
    gap: float = 0.01
    ceiling: float = math.inf
    recent_ceiling: float = math.inf
    in_company: float = 0.0
    steps_min: int = RECENT_STEPS
    signs_min: int = 0
    is_lasting: bool = False
    is_noisy: bool = False


_LIMITS: dict[Trait, _Limit] = {
    "idle": _Limit("trained", 0.5, 0.05, late_margin=0.05),
    # With f = 0, one long update can end all training, so a single step must suffice.
    "long": _Limit("length", 1, math.log(3.5), math.log(10), math.log(3.5), sign=-1, steps_min=1),
    "short": _Limit("length", 1, math.log(4.5), late_margin=math.log(4.5), signs_min=SIGNS_MIN),
    # Among unlike sites, all agreements are near zero and a sound one may be negative. The wide gap allows for that.
    "disagrees": _Limit(
        "agreement",
        0.8,
        0.02,
        0.17,
        gap=0.07,
        ceiling=0,
        recent_ceiling=-0.2,
        in_company=0.1,
        signs_min=SIGNS_MIN,
        is_lasting=True,
    ),
    "responds differently": _Limit(
        "response",
        0.45,
        0,
        0.09,
        ceiling=0,
        recent_ceiling=-0.1,
        steps_min=2 * RECENT_STEPS,
        signs_min=SIGNS_MIN,
        is_noisy=True,
    ),
    "little weight": _Limit("weight", 0.25, 0.05),
}


@dataclass(frozen=True, slots=True)
class Outlier:
    """One way in which a member stands out.

    Args:
        value, usual: Its figure, and the median of the other members'.
        is_recent: Whether only the recent steps show it. The figures are then those of these steps.
        since: The step from which it has stood out, if that is known and was not at the start.
        until: The last step in which it stood out, if that has ended. The figures are then the most extreme ones.
        is_sudden: Whether the figures are those of the members' trends.
    """

    member: str
    trait: Trait
    value: float
    usual: float
    is_recent: bool
    since: int | None = None
    until: int | None = None
    is_sudden: bool = False

    def when(self, unit: str) -> str:
        """Words that follow a description of the figures. `unit` is the recipe's word for a step."""
        if self.is_sudden:
            return f", after a sudden change shortly before {unit} {self.since}"
        if self.until is not None:
            return f" at worst, from about {unit} {self.since or 0} to {self.until}, but no longer"
        return "" if self.since is None else f", since about {unit} {self.since}"


def outliers(
    figures: Mapping[str, Figures], best_step: int | None = None, *, harmed: bool = False
) -> Iterator[Outlier]:
    """Yields each member that stands out, once for each way in which it does.

    A period that has ended expires once the model is better than ever, after its `best_step`. Until then it counts if
    the model is `harmed`, or if it was a clear sudden change, whose cause may last although its trend fades.
    """
    present = (one for is_recent in (True, False) for one in beyond_limits(figures, is_recent=is_recent))
    found = {(one.member, one.trait): one for one in present}
    for member, own in figures.items():
        for trait, periods in own.periods.items():
            if (one := found.get((member, trait))) is not None:
                if periods and own.trained.steps - (period := periods[max(periods)]).last_look <= PAUSE_MAX:
                    found[member, trait] = replace(one, since=_since(max(periods), period))
            elif best_step is not None and (
                late := [
                    at for at, each in periods.items() if each.last_step >= best_step and (harmed or _is_clear(each))
                ]
            ):
                period = periods[first := max(late, key=lambda at: periods[at].gravity)]
                figure, times = (period.value, period.usual), (_since(first, period), period.last_step)
                found[member, trait] = Outlier(member, trait, *figure, False, *times, period.is_sudden)
    return iter(found.values())


def _is_clear(period: Period) -> bool:
    """In a settled run, a few hard samples often turn a sound site's trend, but only briefly and by less."""
    has_lasted = period.last_look > period.first_look
    return period.is_sudden and has_lasted and period.usual - period.value >= _TREND_GAP


def _since(first: int, period: Period) -> int | None:
    return first if period.is_sudden or period.first_look > 2 * RECENT_STEPS else None


def opposed_trends(trends: Mapping[str, float], figures: Mapping[str, Figures]) -> Iterator[Outlier]:
    """Yields each member whose present trend opposes the others' far more than is usual in this run."""
    usual = {name: mean for name in trends if (mean := figures[name].trend).steps >= RECENT_STEPS}
    if len(usual) >= MEMBERS_MIN:
        margin = max(_TREND_MARGIN, _TREND_DEVIATIONS * math.sqrt(median(mean.variance for mean in usual.values())))
        reference = min(0, _reference(trends.values()))
        for name, mean in usual.items():
            if trends[name] < min(reference, mean.whole) - margin:
                others = median(value for member, value in trends.items() if member != name)
                yield Outlier(name, "responds differently", trends[name], others, is_recent=True, is_sudden=True)


def beyond_limits(figures: Mapping[str, Figures], *, is_recent: bool) -> Iterator[Outlier]:
    """Yields each member that stands out by its recent means, or else by those of the whole run."""
    for trait, limit in _LIMITS.items():
        means = {name: getattr(one, limit.measure) for name, one in figures.items()}
        judged = {name: mean for name, mean in means.items() if _can_judge(mean, limit)}
        if len(judged) >= MEMBERS_MIN:
            yield from _beyond(trait, judged, is_recent=is_recent).values()


def clearest_minority(found: Sequence[Outlier], members: int) -> list[Outlier]:
    """Keeps fewer than half of the members: first those with long updates, then those that stand out in most ways.

    Without a defence, one member may drive the model. The figures of sound members are then distorted too.
    """
    ways, long = Counter(one.member for one in found), {one.member for one in found if one.trait == "long"}
    ranked = sorted(ways, key=lambda member: (member not in long, -ways[member]))
    return [one for one in found if one.member in ranked[: (members - 1) // 2]]


def _can_judge(mean: Mean, limit: _Limit) -> bool:
    steps_min = limit.steps_min if limit.recent_margin == math.inf else min(limit.steps_min, _FEW_STEPS)
    return mean.steps >= steps_min and mean.signs >= limit.signs_min


def _beyond(trait: Trait, means: Mapping[str, Mean], *, is_recent: bool) -> dict[str, Outlier]:
    limit, found = _LIMITS[trait], {}
    values = {name: limit.sign * (mean.recent if is_recent else mean.whole) for name, mean in means.items()}
    recent = {name: limit.sign * mean.recent for name, mean in means.items()}
    ordinary, lately = _reference(values.values()), _reference(recent.values())
    usual_steps, usual_now = median(mean.steps for mean in means.values()), median(recent.values())
    second_lowest = sorted(values.values())[1]
    for name, value in values.items():
        # A member that came late has missed the first steps, in which all agree most.
        reference = min(ordinary, lately) if means[name].steps + _FEW_STEPS < usual_steps else ordinary
        reference = max(reference - limit.in_company, min(reference, second_lowest))
        has_ended = recent[name] >= usual_now - limit.margin / 2
        if not has_ended and value < _bound(reference, means[name], limit, is_recent=is_recent):
            usual = median(other for member, other in values.items() if member != name)
            found[name] = Outlier(name, trait, limit.sign * value, limit.sign * usual, is_recent)
    return found


def _reference(values: Collection[float]) -> float:
    return sorted(values)[max(1, (len(values) - 1) // 3)]


def _bound(reference: float, mean: Mean, limit: _Limit, *, is_recent: bool) -> float:
    """Returns the figure below which a member with this mean stands out beside the `reference`."""
    steps = min(mean.steps, RECENT_STEPS if is_recent else _INDEPENDENT_STEPS)
    is_brief = is_recent or mean.steps < limit.steps_min
    error = math.sqrt(mean.variance / steps) if limit.is_noisy else 0
    margin = limit.recent_margin if is_brief else limit.margin
    ceiling = limit.recent_ceiling if is_brief else limit.ceiling - 2 * error
    if is_recent and mean.steps > _INDEPENDENT_STEPS and limit.late_margin is not None:
        margin = limit.late_margin
    chance = math.sqrt(max(1, RECENT_STEPS / steps))
    margin *= chance
    margin += 2 / math.sqrt(mean.signs) if limit.is_lasting else 0
    # The gap decides if all figures are near zero or negative, as among unlike sites whose model has converged.
    gap = limit.gap + margin / 2 + error
    return min(limit.share * reference - margin, reference - gap, ceiling * chance)
