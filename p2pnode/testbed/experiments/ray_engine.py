"""Runs trials as tasks of the Ray cluster at RAY_ADDRESS, or of a temporary one on this machine.

Every machine of the cluster needs the same version of p2pnode, and the data at the same path.
"""

import os
from collections.abc import Generator, Sequence
from typing import TYPE_CHECKING, Any

from p2pnode.config.site.cores import usable_cores
from p2pnode.errors import ConfigError
from p2pnode.testbed.experiments.engine import Event, Perform, TrialFinished, TrialStarted, attempt
from p2pnode.testbed.experiments.provenance import foreign_code
from p2pnode.testbed.simulation.trial import Trial

if TYPE_CHECKING:
    from ray.util.queue import Queue

_POLL_S = 0.2

_RAY_GPUS = ("cuda", "xpu")
"""Ray hides these kinds of GPU from a task that has not reserved them. Every task sees Apple's GPU."""


def gpus_named(devices: str) -> int:
    """Returns how many GPUs a Ray task must reserve to use this comma-separated list of devices."""
    return sum(name.strip().partition(":")[0] in _RAY_GPUS for name in devices.split(","))


def on_ray(trials: Sequence[Trial], perform: Perform, workers: int = 0) -> Generator[Event]:
    """`Engine`: run each trial as a Ray task of one core, and of the GPUs that it names.

    `workers` limits the cores of a temporary cluster.

    Raises:
        ConfigError: if Ray is not installed, does not start, or has too few GPUs.
    """
    ray = _start(workers)
    from ray.util.queue import Queue

    try:
        gpus = [gpus_named(trial.device) for trial in trials]
        most = max(node["Resources"].get("GPU", 0) for node in ray.nodes())
        if max(gpus, default=0) > most:  # the task would wait for ever
            raise ConfigError(
                f"engine = 'ray': a trial needs {max(gpus)} GPUs, and the cluster's machines have at most {most:g}",
                remedy="add such a machine, or choose the device cpu",
                code="experiment.too-few-gpus",
            )
        reports = Queue(actor_options={"num_cpus": 0})
        shares, alone = (ray.remote(num_cpus=1, max_retries=0, max_calls=calls)(_perform) for calls in (0, 1))
        tasks = [alone if foreign_code(trial) else shares for trial in trials]
        shared = ray.put(perform)
        running = {
            tasks[index].options(num_gpus=gpus[index]).remote(index, trial, shared, reports): index
            for index, trial in enumerate(trials)
        }
        while running:
            done, _ = ray.wait(list(running), timeout=_POLL_S)
            events: list[Event] = reports.get_nowait_batch(reports.qsize())
            active = set(running.values())
            yield from (event for event in events if event.index in active)
            for reference in done:
                yield _result(ray, reference, running.pop(reference))
    finally:
        ray.shutdown()


def _start(workers: int) -> Any:  # noqa: ANN401  an optional library
    try:
        import ray
    except ImportError as error:
        raise ConfigError(
            "engine = 'ray': Ray is not installed",
            remedy="install p2pnode[ray], or choose --engine local",
            code="experiment.ray-not-installed",
        ) from error
    # Without an address, Ray would join a cluster that `ray start` left on this machine.
    cluster = {} if os.environ.get("RAY_ADDRESS") else {"address": "local", "num_cpus": workers or usable_cores()}
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    try:
        ray.init(**cluster, include_dashboard=False, log_to_driver=False, logging_level="error")
    except Exception as error:  # Ray has no common class for these errors
        raise ConfigError(
            f"engine = 'ray': Ray does not start: {error}",
            remedy="set RAY_ADDRESS to a running cluster, or unset it",
            code="experiment.ray-not-started",
        ) from error
    return ray


def _perform(index: int, trial: Trial, perform: Perform, reports: "Queue") -> TrialFinished:  # noqa: UP037  Ray reads it
    reports.put(TrialStarted(index))
    return attempt(index, trial, perform, reports.put)


def _result(ray: Any, reference: object, index: int) -> TrialFinished:  # noqa: ANN401  as above
    try:
        finished: TrialFinished = ray.get(reference)
    except Exception as error:  # Ray raises many classes for a dead task
        return TrialFinished(index, None, f"the worker died ({type(error).__name__}: {error})", died=True)
    return finished
