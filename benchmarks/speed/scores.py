"""What scoring the common model costs a run, at the default interval. Two real nodes run in one process."""

import asyncio
import statistics
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer

from benchmarks.app import AsJson, Repeats, app, report, tracked
from benchmarks.support.networks import NO_LOG, temporary_homes


@dataclass(frozen=True, slots=True)
class Row:
    """Medians over runs of a task's default length.

    Args:
        ratio: of the times with and without scores, which is noisy on a busy machine.
        share: of the time with scores: measuring the model, less the last evaluation that both runs have, and the
            closing rounds of scores, each taken as long as a training round without its gradients.
    """

    keep_best: bool
    rounds: int
    with_s: float
    without_s: float
    ratio: float
    share: float


@dataclass(frozen=True, slots=True)
class Run:
    """Seconds of the whole run, of a node's evaluations, and of one of its rounds without gradients."""

    rounds: int
    seconds: float
    evaluation: float
    exchange: float


@app.command("scores")
def scores(
    task: Annotated[str, typer.Option(help="A built-in task.")] = "digits",
    data_dir: Annotated[Path | None, typer.Option(help="The folder of its files.")] = None,
    repeats: Repeats = None,
    as_json: AsJson = False,
) -> None:
    """Measure what scoring the common model costs, with two sites."""
    _run(task, data_dir, None, steps=2)  # compiles the kernels
    runs = [{kind: _run(task, data_dir, kind) for kind in (None, False, True)} for _ in tracked(range(repeats or 3))]

    def row(keep_best: bool) -> Row:
        pairs, median = [(one[keep_best], one[None]) for one in runs], statistics.median
        return Row(
            keep_best,
            pairs[0][0].rounds,
            median(on.seconds for on, _ in pairs),
            median(off.seconds for _, off in pairs),
            median(on.seconds / off.seconds for on, off in pairs),
            median((on.evaluation - off.evaluation + (1 + keep_best) * on.exchange) / on.seconds for on, off in pairs),
        )

    report([row(False), row(True)], as_json, f"{task}: scores at the default interval, and none")


def _run(task: str, data_dir: Path | None, keep_best: bool | None, steps: int | None = None) -> Run:
    """With `keep_best` None, the sites evaluate at the end only, and share nothing."""
    import uvloop

    from p2pnode.cli.draft.drafting import draft_network
    from p2pnode.config.settings.table import choose
    from p2pnode.config.site.home import Home
    from p2pnode.node.runtime.build import build_node

    chosen = choose(recipe="consensus", task=task, data_dir=data_dir, steps=steps, keep_best=bool(keep_best))
    chosen |= {"score_every": 0 if keep_best is None else None}
    settings: dict[str, object] = {"device": "cpu", "threads": 1, "data_dir": data_dir and str(data_dir.resolve())}
    settings["evaluate_every"] = 0 if keep_best is None else 10**9  # no curve beside the scores

    async def run(homes: list[Home]) -> Run:
        nodes = [build_node(home, NO_LOG) for home in homes]
        began = time.monotonic()
        result, _ = await asyncio.gather(*(node.run() for node in nodes))
        assert result is not None
        seconds, evaluation = time.monotonic() - began, result.phases["evaluation"]
        return Run(result.steps, seconds, evaluation, (seconds - result.phases["gradient"] - evaluation) / result.steps)

    with temporary_homes(draft_network(chosen, 0).values, [settings] * 2) as homes:
        return uvloop.run(run(homes))
