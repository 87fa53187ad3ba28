"""The command `scripts/bench diagnosis`."""

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from benchmarks.app import AsJson, app, report, tracked
from benchmarks.diagnosis.counts import Trial, count
from benchmarks.diagnosis.long_runs import count_long_runs, long_trial
from benchmarks.diagnosis.networks import BUILT_IN, TASKS, NetworkPlan, draw_network
from benchmarks.diagnosis.runs import SiteOutcome, run_network
from benchmarks.quality.data import LAYOUT
from benchmarks.quality.network import warm_starts


@app.command()
def diagnosis(
    data_dir: Annotated[
        Path | None, typer.Option(help=f"Folder that holds {LAYOUT}. Default: only two tasks that need no files.")
    ] = None,
    networks: Annotated[int, typer.Option(min=1, help="Every second one has a fault.")] = 200,
    seed: Annotated[int, typer.Option(min=0, help="Of the first network.")] = 30_000,
    as_json: AsJson = False,
) -> None:
    """Whether real nodes name a faulty site, and leave sound but unlike ones alone."""
    plans = [draw_network(seed + index, BUILT_IN if data_dir is None else TASKS) for index in range(networks)]
    with warm_starts():
        trials = [_trial(plan, data_dir or Path()) for plan in tracked(plans, lambda plan: f"seed {plan.seed}")]
    report(count(trials), as_json, "Networks, by what their sites were told")


@app.command()
def late_faults(
    runs: Annotated[
        int, typer.Option(min=1, help="Each is simulated without a fault, and with one at three times.")
    ] = 120,
    seed: Annotated[int, typer.Option(min=0, help="Of the first run.")] = 30_000,
    as_json: AsJson = False,
) -> None:
    """Whether a node's records name a fault late in a long, simulated run as often as one at its start."""
    trials = [long_trial(one) for one in tracked(range(seed, seed + runs), lambda one: f"seed {one}")]
    report(count_long_runs(trials), as_json, "Runs of 200 to 100,000 steps, by the time at which a fault begins")


def _trial(plan: NetworkPlan, data: Path) -> Trial:
    def outcome(network: NetworkPlan) -> list[SiteOutcome]:
        with TemporaryDirectory() as folder:
            return run_network(network, data, Path(folder))

    sites = outcome(plan)
    return Trial(plan, sites, sites if plan.faulty is None else outcome(plan.without_fault()))
