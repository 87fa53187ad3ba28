"""Runs trials on real networks, one after another, in place of the simulator."""

import asyncio
import math
import time
from collections.abc import Callable, Generator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from safetensors.numpy import load_file

from p2pnode.aggregation import find
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import is_code_reference
from p2pnode.node.runtime.task_setup import describe_task
from p2pnode.outputs.summary import SummaryJson
from p2pnode.testbed.experiments.engine import Event, Perform, local
from p2pnode.testbed.simulation.invariants import diameter
from p2pnode.testbed.simulation.outcome import Outcome, share_reached
from p2pnode.testbed.simulation.trial import Trial
from p2pnode.testbed.testnet.placement import devices_of_tasks
from p2pnode.testbed.testnet.testnet import NodeView, Testnet, TestnetConfig

STALL_S = 120.0
"""Time without a step of any honest node after which the trial fails."""


type Planner = Callable[[Trial, Path], TestnetConfig]
"""Returns the testnet of a trial, in this folder."""


def on_testnets(
    trials: Sequence[Trial], perform: Perform, workers: int = 0, plan_script: Planner | None = None
) -> Generator[Event]:
    """`Engine`: run one testnet at a time. Trials of a script need `plan_script`, a function of a module."""
    return local(trials, partial(on_testnet, plan_script=plan_script), 1)


def on_testnet(
    trial: Trial, progress: Callable[[int, int], None] | None = None, plan_script: Planner | None = None
) -> Outcome:
    """Run a trial on a testnet, in place of `p2pnode.testbed.simulation.trial.perform`.

    The outcome depends on the order of messages, and so varies. The trial's schedule does not apply, and it has no
    curve: nodes evaluate their models at the end. The nodes are dealt among the trial's devices.

    Raises:
        ConfigError: if a setting is wrong, or no theorem covers it.
        TestnetFailed: if honest nodes failed or stalled.
    """
    if trial.beyond_the_bound and trial.f:
        raise ConfigError(
            f"f = {trial.f}: real nodes refuse settings beyond the bound, such as the plain mean with f above 0",
            remedy="omit any beyond_the_bound, or choose f = 0 to see a network without a defence",
            code="experiment.testnet-beyond-bound",
        )
    began = time.monotonic()
    with TemporaryDirectory(prefix="p2pnode-") as folder:
        net = Path(folder) / "net"
        plan = plan_script if trial.script else _plan
        assert plan is not None
        summary = asyncio.run(_run(plan(trial, net), progress))
        models = [load_file(net / node["name"] / "checkpoint.safetensors")["model"] for node in summary["honest"]]
    return Outcome(
        {node["name"]: _or_nan(node["accuracy"]) for node in summary["honest"]},
        mean=_or_nan(summary["accuracy_mean"]),
        worst=_or_nan(summary["accuracy_min"]),
        honest_diameter=diameter(models),
        curve=[],
        seconds=round(time.monotonic() - began, 3),
        deliveries=0,
        violations=None,
        backdoor_success=summary.get("backdoor_success"),
        metric=next(iter(summary["honest"][0]["metrics"] or ()), None),
        loss=sum(_or_nan(node["loss"]) for node in summary["honest"]) / len(summary["honest"]),
        reached=share_reached((one["aggregated"], one["exchanges"]) for one in summary["attackers"]),
    )


def _or_nan(figure: float | None) -> float:
    """A summary has null for the metric of a task without one, and for the figures of a model that diverged."""
    return math.nan if figure is None else figure


async def _run(plan: TestnetConfig, progress: Callable[[int, int], None] | None) -> SummaryJson:
    steps = plan.values["training"]["steps"]

    def watch(nodes: list[NodeView]) -> None:
        if progress is not None:
            progress(min(node.step for node in nodes if node.honest), steps)

    return await Testnet(plan, time.time(), watch).run()


def _plan(trial: Trial, out: Path) -> TestnetConfig:
    rule = None if trial.rule is None else find(trial.rule).name
    recipe: dict[str, object] = {"name": trial.recipe, "rule": rule}
    recipe |= {"broadcast": trial.broadcast, "sub_rounds": trial.sub_rounds}
    is_own = is_code_reference(trial.task)
    spec = describe_task(trial.task, trial.data_dir, trial.seed, None, near=out) if is_own else None
    if spec is not None and spec.own_optimiser and trial.sweep().states_sizes:
        recipe["tensor_sizes" if dict(trial.options).get("secure_aggregation") else "gradient_weighting"] = True
    values = {
        "seed": trial.seed,
        "f": trial.f,
        "keep_best": trial.keep_best,
        "recipe": recipe | dict(trial.options),
        "training": trial.training().model_dump() | {"model": spec and spec.model},
    }
    data_dir = None if trial.data_dir is None else str(trial.data_dir.resolve())
    byzantine = trial.byzantine if trial.attack else 0
    devices = devices_of_tasks(trial.device)
    config = TestnetConfig(out, values, trial.nodes, byzantine, trial.attack, data_dir, STALL_S, devices=devices)
    config = replace(config, fits_batch=trial.local_batch is None, adapts_stall=True)
    return config if spec is None else replace(config, source=spec.source, start=spec.start)
