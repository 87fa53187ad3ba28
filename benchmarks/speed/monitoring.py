"""The cost of the vector statistics on a node's status page: steps with them, compared with steps without.

The node is that of `scripts/bench scale`. Its gradient takes one pass over the model, so that training hides no cost.
Runs with and without take turns, because a machine's speed drifts. The phase `monitoring` gives the cost itself,
where the difference of two steps is lost in their noise.
"""

import asyncio
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from benchmarks.app import AsJson, Quick, app, report, tracked
from benchmarks.speed.scale import QUICK_D, Point, play
from p2pnode.config.site.node_config import NodeConfig

POINTS = tuple(Point("signed-echo", n, d) for d in (10**5, 431_080, 10**7) for n in (7, 16))
QUICK_POINTS = (Point("signed-echo", 5, QUICK_D),)
STEPS = {10**5: 200, 431_080: 100, 10**7: 10, QUICK_D: 30}
"""By d. The first step does not count."""

PAIRS, QUICK_PAIRS = 3, 1

ON: float = NodeConfig.model_fields["monitoring_time_share"].default


@dataclass(frozen=True, slots=True)
class Row:
    """One size.

    Args:
        on_ms, off_ms: median time of a step with and without the statistics.
        ratio: of the two, the median over pairs of runs.
        observe_ms: mean time of the statistics per step, steps without any included.
        share: of the time of a step.
    """

    n: int
    d: int
    on_ms: float
    off_ms: float
    ratio: float
    observe_ms: float
    share: float


@dataclass(frozen=True, slots=True)
class Run:
    """Milliseconds of one run's steps: median, mean, and mean time of the statistics."""

    median: float
    mean: float
    observe: float


@app.command()
def observe(quick: Quick = False, as_json: AsJson = False) -> None:
    """Measure the cost of the vector statistics on a node's status page."""
    rows = measure(QUICK_POINTS if quick else POINTS, QUICK_PAIRS if quick else PAIRS)
    report(rows, as_json, f"Steps with monitoring_time_share = {ON:g} (on) and 0 (off)")


def measure(points: Sequence[Point], pairs: int) -> Iterator[Row]:
    """The rows of all sizes.

    Raises:
        BenchFailed: if a run failed.
    """
    for point in tracked(points):
        runs = [(_run(point, ON), _run(point, 0.0)) for _ in range(pairs)]
        observed = statistics.fmean(on.observe for on, _ in runs)
        yield Row(
            point.n,
            point.d,
            statistics.median(on.median for on, _ in runs),
            statistics.median(off.median for _, off in runs),
            statistics.median(on.median / off.median for on, off in runs),
            observed,
            observed / statistics.fmean(on.mean for on, _ in runs),
        )


def _run(point: Point, time_share: float) -> Run:
    account = asyncio.run(play(point, STEPS[point.d], monitoring_time_share=time_share))
    times = [1e3 * tally["at"] for tally in account["tallies"]]
    steps = [later - earlier for earlier, later in pairwise(times)]
    return Run(statistics.median(steps), statistics.fmean(steps), 1e3 * account["phases"]["monitoring"] / len(times))
