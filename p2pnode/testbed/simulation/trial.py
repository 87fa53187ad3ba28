"""Trains the models of a whole simulated network once, with or without Byzantine nodes."""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from ctypes import CDLL
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch

from p2pnode.arrays.vectors import Vector
from p2pnode.config.genesis import Training
from p2pnode.config.settings.table import choose
from p2pnode.errors import NonFinite
from p2pnode.extensions.user_code import is_code_reference
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.attacks.backdoor import success_rate
from p2pnode.testbed.attacks.registry import backdoor_among
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.outcome import Measurements, Outcome
from p2pnode.testbed.simulation.scenario import training_settings
from p2pnode.testbed.simulation.server import Server, require_server_attacks
from p2pnode.testbed.simulation.shortcut import fits_harness, in_harness
from p2pnode.testbed.simulation.sweep import ProgressTracker, Sweep, network_class
from p2pnode.training.tasks.default_balance import balances_by_default


@dataclass(frozen=True)
class Trial:
    """The choices for one training run. The recipe or the task sets each option that is None.

    Fields without a description are as in `Scenario`, `p2pnode.config.recipe.build_recipe` or
    `p2pnode.config.genesis.Training`.

    Attributes:
        task: a task of the catalogue, or the user's own as `FILE.py:NAME`.
        byzantine: number of Byzantine nodes if there is an attack: the last ones, which collude.
        attack: attacks that the Byzantine nodes combine. If empty, all nodes are honest.
        alpha: Dirichlet concentration of each node's labels; None for i.i.d. data.
        seed: determines initial model, data split, batches, attacks and schedule.
        device: as in `p2pnode.training.devices.resolve_devices`.
        evaluate_every: steps between two points of the curve; 0 for no curve.
        evaluate_samples: test samples for each point; None for all.
        server: whether a trusted server aggregates in place of the protocol; see `p2pnode.testbed.simulation.server`.
        candidate: whether a search needs only the final scores. It then runs in the harness if that gives the same.
        script: the command of the user's script, which only real nodes can run. `task` is then the name of its file,
            and 0 `steps` leave the number of rounds to the script.
        setting: the values that this script reads by `p2pnode.setting`.
    """

    task: str
    recipe: str
    nodes: int
    byzantine: int
    f: int
    attack: tuple[str, ...] = ()
    schedule: str = "random"
    rule: str | None = None
    broadcast: str | None = None
    sub_rounds: int | None = None
    options: Mapping[str, Any] = field(default_factory=dict, hash=False)
    alpha: float | None = None
    seed: int = 0
    steps: int = 1
    local_batch: int | None = None
    momentum: float | None = None
    lr: float | None = None
    lr_decay_every: int | None = None
    clip: float | None = None
    clip_samples: float | None = None
    privacy: float | None = None
    delta: float | None = None
    device: str = "cpu"
    data_dir: Path | None = None
    evaluate_every: int = 0
    evaluate_samples: int | None = None
    beyond_the_bound: bool = False
    balance: bool | None = None
    keep_best: bool | None = None
    lr_cooldown: float | None = None
    noise_multiplier: float | None = None
    server: bool | None = None
    candidate: bool | None = None
    script: tuple[str, ...] | None = None
    setting: Mapping[str, Any] | None = field(default=None, hash=False)

    def as_candidate(self) -> Trial:
        """Returns the trial as a search runs it."""
        return replace(self, evaluate_every=0, candidate=True)

    def training(self) -> Training:
        """The training settings, with all defaults applied.

        Raises:
            ConfigError: for an unknown task or a value out of bounds.
        """
        chosen = {"alpha": self.alpha, "local_batch": self.local_batch, "momentum": self.momentum, "lr": self.lr}
        chosen |= {"lr_decay_every": self.lr_decay_every, "clip": self.clip, "clip_samples": self.clip_samples}
        chosen |= {"privacy": self.privacy, "delta": self.delta, "balance": self._balances()}
        chosen |= {"lr_cooldown": self.lr_cooldown, "noise_multiplier": self.noise_multiplier}
        settings = training_settings(self.task, self.recipe, self.steps, self.options.get("local_steps"), **chosen)
        return settings.for_new_network(self.recipe, self.f)

    def _balances(self) -> bool:
        chosen = choose(recipe=self.recipe, task=self.task, data_dir=self.data_dir, alpha=self.alpha)
        chosen |= {**self.options, "balance": self.balance, "privacy": self.privacy}
        return bool(self.balance) or balances_by_default(chosen, self.f, simulated=True)

    def sweep(self) -> Sweep:
        """The trial as a sweep of one scenario.

        Raises:
            ConfigError: for an invalid choice, or one that no theorem covers.
        """
        sweep = Sweep(
            self.nodes,
            self.byzantine if self.attack else 0,
            self.f,
            self.recipe,
            (self.attack,),
            (self.schedule,),
            self.steps,
            self.broadcast,
            self.rule,
            self.sub_rounds,
            self.training(),
            self.task if is_code_reference(self.task) else None,
            self.data_dir,
            self.device,
            beyond_the_bound=self.beyond_the_bound or bool(self.server),  # A server has only the bound of its rule.
            options=tuple(sorted(self.options.items())),
            keep_best=bool(self.keep_best),
            fits_batch=self.local_batch is None,
        )
        if self.server:
            require_server_attacks(self.attack)
        return sweep.checked()


def perform(trial: Trial, progress: Callable[[int, int], None] | None = None) -> Outcome:
    """Run a trial. Apart from the seconds, the outcome depends on the trial only.

    `torch.get_num_threads()` threads train in parallel. Each operation uses one thread, so sums do not depend on the
    number of threads.

    Args:
        progress: called with the number of steps that every honest node has taken, and the total.

    Raises:
        ConfigError: for an invalid choice, one that no theorem covers, missing task files, or a metric that fails.
    """
    workers = torch.get_num_threads()
    torch.set_num_threads(1)
    _keep_freed_memory()
    try:
        began = time.monotonic()
        outcome = (_with_server if trial.server else _with_peers)(trial, workers, progress)
        return replace(outcome, seconds=round(time.monotonic() - began, 3))
    finally:
        torch.set_num_threads(workers)


def _keep_freed_memory() -> None:
    """Make glibc reuse the memory of freed vectors instead of returning it to the system.

    Fresh pages are expensive: with 26 nodes of 431,080 parameters, a step took 1.3 times as long. Without glibc this
    does nothing.
    """
    with suppress(OSError, AttributeError):
        mallopt = CDLL(None).mallopt
        for option, most in ((_M_MMAP_THRESHOLD, 2**30), (_M_TRIM_THRESHOLD, 2**31 - 1)):
            mallopt(option, most)


_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3


def _with_server(trial: Trial, workers: int, progress: Callable[[int, int], None] | None) -> Outcome:
    sweep = trial.sweep()
    scenario = sweep.scenario(trial.seed)
    server = Server(scenario, trial.seed, sweep.machine(workers), late=trial.options.get("redundancy") or 0)
    measurements = Measurements(server.training.cohort.evaluate, 1, trial.evaluate_every, trial.evaluate_samples)
    steps, violations = 0, None
    try:
        for steps in server.run():
            measurements.adopted(PeerId(0), steps, server.model)
            if progress is not None:
                progress(steps, trial.steps)
    except NonFinite as error:
        violations = f"the server stopped after {steps} steps: {error}"
    outcome = measurements.outcome({PeerId(0): torch.from_numpy(server.model)})
    backdoor = backdoor_among(scenario.attacks)
    return replace(
        outcome,
        accuracies={"server": outcome.mean},
        violations=violations,
        backdoor_success=None if backdoor is None else success_rate(server.first.trainer, backdoor),
        reached=server.arrivals.share_of(scenario.byzantine_members),
    )


def _with_peers(trial: Trial, workers: int, progress: Callable[[int, int], None] | None) -> Outcome:
    sweep = trial.sweep()
    machine = sweep.machine(workers)
    scenario = sweep.scenario(trial.seed)
    if trial.candidate and fits_harness(scenario):
        with suppress(NonFinite):  # The simulator knows how nodes go on after that.
            return in_harness(scenario, trial.seed, machine)
    honest = len(scenario.honest)
    tracker = ProgressTracker(honest, lambda steps: progress(steps, trial.steps) if progress is not None else None)

    def committed(member: PeerId, steps: int, model: Vector) -> None:
        measurements.adopted(member, steps, model)
        tracker.adopted(member, steps, model)

    network = network_class(scenario)(scenario, trial.seed, machine=machine, committed=committed)
    computers = network.computers
    assert computers.training is not None
    evaluate = computers.training.cohort.evaluate
    measurements = Measurements(evaluate, honest, trial.evaluate_every, trial.evaluate_samples)
    violations = None
    try:
        network.run()
    except Violation as violation:
        violations = str(violation)
    return replace(
        measurements.outcome(computers.models()),
        deliveries=network.deliveries,
        violations=violations,
        backdoor_success=max(computers.backdoor_rates(scenario.attacks), default=None),
        reached=computers.arrivals.share_of(scenario.byzantine_members),
    )
