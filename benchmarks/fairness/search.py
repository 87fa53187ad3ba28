"""Climbs from random schedules to those that leave out most honest vectors, or that take longest."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import count, islice, product
from math import inf
from random import Random
from typing import Annotated, NamedTuple

import typer

from benchmarks.app import AsJson, Quick, app, report, tracked
from benchmarks.fairness.runs import outcome_of
from benchmarks.fairness.schedules import KINDS, Schedule, drawn, varied
from p2pnode.cli.options import one_of

STEPS = 40

TRIES = 10
"""So many schedules of the attackers meet the same honest sites."""

FAIR_SHARE = 0.9

_CALM_STEPS = 6


class Tried(NamedTuple):
    """A schedule, the lowest share of the steps in which a site has counted, and a step's length beside a calm one.

    `counted_in_reach` is that share among the sites whose vectors reach all honest peers within the pace.
    """

    schedule: Schedule
    counted: float
    counted_in_reach: float
    slowdown: float


@dataclass(frozen=True, slots=True)
class Row:
    """The worst results of a search. A schedule is `unfair` if a site counts in less than `FAIR_SHARE` of its steps."""

    recipe: str
    nodes: int
    schedules: int
    unfair: int
    least_counted: float
    least_counted_in_reach: float
    most_slowdown: float
    least_fair: str
    slowest: str


def climb(seed: int, recipe: str, nodes: int, steps: int = STEPS) -> Iterator[Tried]:
    """Yields `TRIES` schedules for one draw of sites. The attackers of an even seed aim at a site, others at time."""
    random = Random(seed)
    best, most = drawn(random, recipe, nodes, steps), -inf
    calm = outcome_of(replace(best.calm, steps=_CALM_STEPS))
    for _ in range(TRIES):
        outcome = outcome_of(schedule := varied(random, best))
        in_reach = (share for site, share in enumerate(outcome.counted) if schedule.reaches_all_in_time(site))
        yield Tried(schedule, min(outcome.counted), min(in_reach, default=1.0), outcome.step / calm.step)
        if (harm := outcome.step if seed % 2 else -min(outcome.counted)) >= most:
            best, most = schedule, harm


@app.command()
def fairness(
    recipe: Annotated[list[str] | None, typer.Option(help="trimmed or consensus. Default: both.")] = None,
    nodes: Annotated[list[int] | None, typer.Option(min=5, help="Default: 5 and 9.")] = None,
    schedules: Annotated[int, typer.Option(min=1, help="For each recipe and number of nodes.")] = 250,
    seed: Annotated[int, typer.Option(min=0, help="The first one.")] = 0,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """Search for messages that attackers can withhold to leave an honest site out, or to slow simulated nodes."""
    recipes = [one_of("recipe", name, KINDS) for name in recipe or KINDS]
    sizes, schedules, steps = ([5], 1, _CALM_STEPS) if quick else (nodes or [5, 9], schedules, STEPS)
    rows = (_row(*network, schedules, seed, steps) for network in tracked([*product(recipes, sizes)]))
    report(rows, as_json, "Honest sites under attackers that withhold messages")


def _row(recipe: str, nodes: int, schedules: int, first_seed: int, steps: int) -> Row:
    tried = [*islice((one for seed in count(first_seed) for one in climb(seed, recipe, nodes, steps)), schedules)]
    least_fair, slowest = min(tried, key=lambda one: one.counted), max(tried, key=lambda one: one.slowdown)
    unfair = sum(one.counted < FAIR_SHARE for one in tried)
    in_reach = min(one.counted_in_reach for one in tried)
    worst = least_fair.counted, in_reach, slowest.slowdown, str(least_fair.schedule), str(slowest.schedule)
    return Row(recipe, nodes, schedules, unfair, *worst)
