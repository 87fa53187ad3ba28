"""Runs many seeds over all attacks and schedules, on all CPU cores, and adds up the results."""

import gc
import signal
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field, fields, replace
from functools import cache, partial
from hashlib import blake2b
from itertools import batched
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Any, NotRequired, TypedDict

import torch

from p2pnode.arrays.vectors import Vector
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import BROADCAST_BOUNDS, Recipe, build_recipe
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.config.settings import defaults, require_known
from p2pnode.config.settings.declaration import Choices, Facts
from p2pnode.config.settings.table import ON_BY_DEFAULT, OPTIONS, choose, require_compatible
from p2pnode.config.shared_noise import require_sound
from p2pnode.config.site.cores import usable_cores
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import user_code_errors
from p2pnode.node.rounds.masked.member import UNTRAINED, scheme_of
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.committee import MEMBERS_MAX, Committee
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.attacks.registry import (
    check_attacks,
    require_targets,
)
from p2pnode.testbed.simulation.computers import CommittedModel
from p2pnode.testbed.simulation.diagram import diagram
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.learners import ComputeConfig
from p2pnode.testbed.simulation.links import Delivery
from p2pnode.testbed.simulation.network import SimulatedNetwork
from p2pnode.testbed.simulation.rounds.changes import ChangingNetwork
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.rounds.proposals import CHANGES, possible_changes
from p2pnode.testbed.simulation.scenario import (
    ADJACENT,
    PLACEMENTS,
    RESTORED,
    SIMULATED_ATTACKS,
    TWINS,
    Scenario,
    one_broadcast,
)
from p2pnode.testbed.simulation.schedules import SCHEDULE_NAMES, SCHEDULES, TIMELY_SCHEDULE
from p2pnode.testbed.worker_processes import end_with_parent, worker_context

ALL = "all"

ATTACKS_IN_TURN: tuple[tuple[str, ...], ...] = (
    ("silent",),
    ("equivocate",),
    ("selective",),
    ("equivocate", "selective"),
    ("withhold",),
    ("forge", "selective"),
    (TWINS,),
    ("alie",),
    ("nan", "equivocate"),
    ("random", "withhold", "false-start"),
    ("sign-flip", "forge"),
)
"""The attacks that `ALL` selects: each kind alone, and combinations that make it stronger."""

ROUND_ATTACKS_IN_TURN = (
    *ATTACKS_IN_TURN,
    ("censor",),
    ("split",),
    ("split", "selective"),
    ("stall",),
    ("false-state", "censor"),
    ("false-base", "replay"),
    ("slow-drip", "stall"),
    ("ignore-requests", "false-state"),
    ("unfinished",),
    ("unfinished", "false-state"),
    ("trickle", "false-state"),
    ("trickle=4", "zero-steps"),
    ("just-in-time",),
    ("just-in-time=0.5", "stall"),
    ("request-flood",),
    (RESTORED, "split", "equivocate"),
)
"""The same for `consensus`."""

MASK_ATTACKS_IN_TURN = (
    ("false-length",),
    ("false-seeds",),
    ("false-piece",),
    ("two-sums",),
    ("out-of-range",),
    ("withhold-piece",),
    ("false-seeds", "false-piece"),
    ("false-seeds", "equivocate", "selective"),
    ("two-sums", "false-seeds", "withhold-piece"),
    ("huge", "false-state"),
    *ROUND_ATTACKS_IN_TURN,
)
"""The same with secure aggregation."""

NOISE_ATTACKS_IN_TURN = (
    ("steer-coin",),
    ("foresee-coin",),
    ("no-noise",),
    ("aimed-noise",),
    ("noise-spike",),
    ("sign-flip", "foresee-coin", "steer-coin"),
    ("steer-coin", "false-seeds", "false-piece"),
    ("steer-coin", "two-sums", "selective"),
    ("noise-spike", "foresee-coin", "equivocate"),
    ("aimed-noise", "false-length"),
    *MASK_ATTACKS_IN_TURN,
)
"""The same with shared noise."""

ROUND_SCHEDULES_IN_TURN = tuple(
    name for index, faulty in enumerate(SCHEDULES) for name in (TIMELY_SCHEDULE, faulty)[bool(index % 3) :]
)
"""The schedules that `ALL` selects for `consensus`. Every fourth is timely, because only there can time be judged."""

PLACEMENTS_IN_TURN = (ADJACENT, *PLACEMENTS)
"""The placements that `ALL` selects. Adjacent colluders do the most harm, and get half of the runs."""

PARAMETERS_IN_TURN = (0, 10**7, 10**7, 10**9)
"""Nominal sizes of the model in `consensus`. A member keeps fewer rounds of a larger one."""

NOISE_PARAMETERS_IN_TURN = (0, 10**4, 10**6, 10**6)
"""The same with shared noise, which refuses larger models."""

DIAGRAM_DELIVERIES = 60
"""A diagram shows the last deliveries, up to this many."""

SUB_ROUNDS_MAX = 64
"""The same limit as in a genesis."""

_CHUNK = 20
"""Runs in one job of a worker process."""


@dataclass(frozen=True, slots=True)
class Sweep:
    """The choices for a series of runs. Fields without a description are as in `Scenario`.

    Args:
        recipe: a recipe's name, or a broadcast's name for a single broadcast.
        attacks, schedules: seeds cycle through these.
        placements, parameters, changes: each seed draws one of these.
        broadcast, rule, sub_rounds, options: as in `p2pnode.config.recipe.build_recipe`.
        source, data_dir, device: as in `ComputeConfig`.
    """

    nodes: int
    byzantine: int
    f: int
    recipe: str
    attacks: tuple[tuple[str, ...], ...]
    schedules: tuple[str, ...]
    steps: int
    broadcast: str | None = None
    rule: str | None = None
    sub_rounds: int | None = None
    train: Training | None = None
    source: str | None = None
    data_dir: Path | None = None
    device: str = "cpu"
    real_signatures: bool = False
    beyond_the_bound: bool = False
    options: tuple[tuple[str, Any], ...] = ()
    placements: tuple[str, ...] = (ADJACENT,)
    parameters: tuple[int, ...] = (0,)
    changes: tuple[str, ...] = ()
    keep_best: bool = False
    fits_batch: bool = False

    def scenario(self, seed: int) -> Scenario:
        in_turn = self.attacks if self.byzantine else ((),)
        attacks = in_turn[seed % len(in_turn)]
        schedule = self.schedules[seed // len(in_turn) % len(self.schedules)]
        random = Random(f"{seed} scenario")
        placement, parameters = random.choice(self.placements), random.choice(self.parameters)
        placed = PLACEMENTS[placement](self.nodes, self.byzantine, Random(f"{seed} placement"))
        recipe = _planned(self)
        # Waiting for all members hides the faults that only unequal quorums show. So half of a search does not wait.
        is_open = self.train is None and recipe.consensus is None and "patience" not in dict(self.options)
        if is_open and Random(f"{seed} waits").random() > 0.5:
            recipe = replace(recipe, patience_max_s=0.0)
        return Scenario(
            self.nodes,
            self.byzantine,
            self.f,
            recipe,
            self._arguments(),
            attacks,
            schedule,
            1 if self.recipe in BROADCASTS else self.steps,
            self.train,
            self.real_signatures,
            self.beyond_the_bound,
            placement=placement,
            placed=tuple(map(PeerId, sorted(placed))),
            parameters=parameters,
            keep_best=self.keep_best,
            states_sizes=self.states_sizes,
            fits_batch=self.fits_batch,
            change=random.choice(self.changes) if self.changes else None,
        )

    def _arguments(self) -> tuple[str, ...]:
        """Returns `Scenario.asked`."""
        arguments = [self.recipe]
        stated = {"broadcast": self.broadcast, "rule": self.rule, "sub_rounds": self.sub_rounds}
        for name, value in (*(pair for pair in stated.items() if pair[1]), *self.options):
            flag = f"--{name.replace('_', '-')}"
            if value is False and name in ON_BY_DEFAULT:
                arguments.append(flag.replace("--", "--no-", 1))
            else:
                arguments += [flag] * value if isinstance(value, bool) else [flag, str(value)]
        arguments += ["--task", self.source or self.train.task] if self.train else []
        arguments += ["--data-dir", str(self.data_dir)] if self.data_dir else []
        arguments += ["--device", self.device] if self.device != "cpu" else []
        return tuple(arguments)

    @property
    def states_sizes(self) -> bool:
        """Whether the sites state gradient sizes: as the options say, or as a new network would."""
        if self.train is None or self.recipe in BROADCASTS:
            return False
        chosen = choose(recipe=self.recipe, rule=self.rule, privacy=self.train.privacy) | dict(self.options)
        return would_state_sizes(chosen, self.f, own_task=self.source is not None)

    def checked(self) -> Sweep:
        """Return self, if every choice is valid.

        Raises:
            ConfigError: for an unknown name, or a choice that no theorem covers.
        """
        if self.nodes > MEMBERS_MAX:
            raise ConfigError(
                f"nodes = {self.nodes}: too many nodes",
                remedy=f"choose at most {MEMBERS_MAX}",
                code="simulation.too-many-nodes",
            )
        if self.byzantine >= self.nodes:
            raise ConfigError(
                f"byzantine = {self.byzantine}: of {self.nodes} nodes one at least is honest",
                remedy="choose fewer",
                code="option.no-honest-node",
            )
        if not 0 <= self.f < self.nodes:
            raise ConfigError(
                f"f = {self.f}: of {self.nodes} nodes one at least is honest",
                remedy="choose a smaller f",
                code="simulation.f-out-of-range",
            )
        named = [name for attacks in self.attacks for name in attacks if name not in SIMULATED_ATTACKS]
        try:
            check_attacks(named)
        except ConfigError as error:
            further = f"; or twins, or {ALL} of them in turn"
            if not error.remedy:  # The user's own attack may raise an error without a remedy.
                raise error.reworded(error.text + further) from error
            raise error.reworded(error.text, error.remedy + further) from error
        for schedule in self.schedules:
            require_known("schedule", schedule, (ALL, *SCHEDULE_NAMES))
        for placement in self.placements:
            require_known("colluders", placement, (ALL, *PLACEMENTS))
        if self.byzantine > self.f and not self.beyond_the_bound:
            raise ConfigError(
                f"byzantine = {self.byzantine}: more than f={self.f}",
                remedy="choose fewer, or raise f, or add --beyond-the-bound to see it fail",
                code="option.byzantine-above-f",
            )
        if self.sub_rounds is not None and not 1 <= self.sub_rounds <= SUB_ROUNDS_MAX:
            raise ConfigError(
                f"sub-rounds = {self.sub_rounds}: out of bounds",
                remedy=f"choose from 1 to {SUB_ROUNDS_MAX}",
                code="simulation.sub-rounds-out-of-range",
            )
        self._check_settings()
        self.scenario(0).recipe.gradient_steps(self.steps)  # raises if there are none
        plan = self.plan()
        has = {"masks": plan.collusion > 0, "shared_noise": plan.shares_noise, "gradient_weighting": self.states_sizes}
        require_targets(named, self.recipe, leave_one_out=False, newton=False, **has)
        self._check_shared_noise()
        self._check_options_of_rounds()
        return self

    def _check_settings(self) -> None:
        options = {"broadcast": self.broadcast, "rule": self.rule, "sub_rounds": self.sub_rounds, **dict(self.options)}
        if self.recipe in BROADCASTS:
            given = [name for name, value in options.items() if value is not None] + ["keep_best"] * self.keep_best
            if given:
                raise ConfigError(
                    f"{OPTIONS[given[0]].flag}: a single broadcast aggregates nothing",
                    remedy="leave it out, or choose a recipe",
                    code="simulation.needs-recipe",
                )
        elif require_known("recipe", self.recipe, (*RECIPES, *BROADCASTS)) in RECIPES:
            training = {name: value for name, value in self.train or () if name in OPTIONS}
            require_compatible(simulated_choices(self.recipe, keep_best=self.keep_best, **options, **training))

    def _check_shared_noise(self) -> None:
        recipe, committee = self.plan(), Committee(self.nodes, self.f)
        if self.train is not None:
            self.train.require_shareable(recipe, committee)
        elif recipe.shares_noise:
            require_sound(self.nodes, self.f, recipe.collusion, 0.0, UNTRAINED)
            scheme_of(recipe, committee, max(1, *self.parameters))  # raises if the model is too large

    def _check_options_of_rounds(self) -> None:
        nominal = "--parameters" if any(self.parameters) else "--change" if self.changes else None
        option = f"--schedule {TIMELY_SCHEDULE}" if TIMELY_SCHEDULE in self.schedules else nominal
        if option and self.recipe != "consensus":
            raise ConfigError(
                f"{option}: {self.recipe} has no rounds",
                remedy="add --recipe consensus, or leave it out",
                code="simulation.needs-consensus",
            )
        if any(RESTORED in attacks for attacks in self.attacks) and self.recipe != "consensus":
            raise ConfigError(
                f"--attack {RESTORED}: only the disks of consensus can go back to a backup",
                remedy="add --recipe consensus, or choose another attack",
                code="attack.needs-consensus",
            )
        if nominal and self.train is not None:
            raise ConfigError(
                f"{nominal}: it needs the simulator's own small model",
                remedy="leave out --train",
                code="simulation.needs-own-model",
            )
        if self.changes and any(TWINS in attacks for attacks in self.attacks):
            raise ConfigError(
                "--change: twins cannot move to the next network",
                remedy="choose another attack",
                code="simulation.twins-with-change",
            )
        if self.changes:
            self._check_changes()

    def _check_changes(self) -> None:
        plan = self.plan()
        possible = possible_changes(self.nodes, self.byzantine, self.f, plan.collusion, shared_noise=plan.shares_noise)
        no_new_keys = ", where shared noise allows no new key" * plan.shares_noise
        alternatives = f"one of {', '.join(possible)}, or " if possible else ""
        for change in self.changes:
            if require_known("change", change, (ALL, *CHANGES)) not in possible:
                raise ConfigError(
                    f"--change {change}: the members cannot decide it with {self.nodes} nodes, {self.byzantine} "
                    f"Byzantine and f = {self.f}{no_new_keys}",
                    remedy=f"choose {alternatives}other numbers of nodes",
                    code="simulation.impossible-change",
                )

    def machine(self, workers: int = 1) -> ComputeConfig:
        return ComputeConfig(self.source, self.data_dir, self.device, workers)

    def plan(self) -> Recipe:
        """The recipe with all options applied."""
        committee = Committee(self.nodes, self.f)
        if require_known("recipe", self.recipe, (*RECIPES, *BROADCASTS)) not in BROADCASTS:
            return build_recipe(
                self.recipe,
                committee,
                self.broadcast,
                self.rule,
                self.sub_rounds,
                guarded=not self.beyond_the_bound,
                **dict(self.options),
            )
        bound = BROADCAST_BOUNDS[self.recipe]
        if not self.beyond_the_bound and not bound.covers(committee):
            least = bound.least(self.f)
            raise ConfigError(
                f"f = {self.f}: {self.recipe} broadcast needs {bound}",
                remedy=f"use n ≥ {least} nodes, or choose f={bound.tolerated(self.nodes)}, or add --beyond-the-bound "
                "to see it fail",
                code="simulation.too-few-nodes",
            )
        return one_broadcast(self.recipe)


def simulated_choices(recipe: str, **values: object) -> Choices:
    """The choices of a simulated network. Its sites have no secrets, so they share the scores that it needs."""
    return choose(recipe=recipe, score_every=1 if values.get("keep_best") and recipe == "consensus" else None, **values)


def would_state_sizes(chosen: Choices, f: int, *, own_task: bool) -> bool:
    """Whether the sites of a network with these choices state gradient sizes, once its task has its own optimizer."""
    chosen |= {"facts": Facts(coded=own_task, f=f)}
    if chosen.secure_aggregation:
        stated, default = chosen.tensor_sizes, defaults.states_tensor_sizes_by_default(chosen)
    else:
        stated, default = chosen.gradient_weighting, defaults.weighs_by_default(chosen)
    return default if stated is None else bool(stated)


_planned = cache(Sweep.plan)


def network_class(scenario: Scenario) -> type[SimulatedNetwork]:
    """The simulator for a scenario's recipe, and for its change."""
    if scenario.change:
        return ChangingNetwork
    return SimulatedNetwork if scenario.recipe.consensus is None else RoundNetwork


@dataclass(frozen=True, slots=True)
class FailedRun:
    """A run that broke a guarantee."""

    seed: int
    found: str
    command: str


@dataclass(slots=True)
class SweepTotals:
    """The sum of several runs.

    Args:
        deliveries: messages and vectors that reached a node.
        quiet_messages, quiet_bytes: traffic of the same runs without faults.
        convicted: number of runs in which an honest node holds a proof of equivocation.
        digests: hash of each run's trace, in order of seeds.
        excused: number of runs that ended when they broke a guarantee which their change had given up.
        smaller_batches: as in `SharedTraining`, of the first run that has any.
    """

    runs: int = 0
    broken: list[FailedRun] = field(default_factory=list)
    deliveries: int = 0
    messages: int = 0
    sent_bytes: int = 0
    quiet_messages: int = 0
    quiet_bytes: int = 0
    virtual_seconds: float = 0.0
    convicted: int = 0
    accuracies: list[float] = field(default_factory=list)
    digests: bytes = b""
    backdoor_rates: list[float] = field(default_factory=list)
    excused: int = 0
    smaller_batches: dict[str, int] = field(default_factory=dict)

    def add(self, other: SweepTotals) -> None:
        for name in {one.name for one in fields(self)} - {"smaller_batches"}:
            total = getattr(self, name)
            total += getattr(other, name)
            setattr(self, name, total)
        self.smaller_batches = self.smaller_batches or other.smaller_batches

    @property
    def accuracy_min(self) -> float | None:
        return min(self.accuracies, default=None)

    @property
    def accuracy_mean(self) -> float | None:
        return fmean(self.accuracies) if self.accuracies else None

    @property
    def trace_digest(self) -> str:
        return blake2b(self.digests, digest_size=16).hexdigest()


class ProgressTracker:
    """Calls `report` with the number of steps that all honest nodes have taken, plus `before`, whenever it grows."""

    def __init__(self, honest: int, report: Callable[[int], None], before: int = 0) -> None:
        self._before = before
        self._taken: dict[PeerId, int] = {}
        self._honest = honest
        self._report = report
        self._slowest = 0

    def adopted(self, member: PeerId, steps: int, model: Vector) -> None:
        """Record a committed model, as `SimulatedNetwork` reports it."""
        self._taken[member] = steps
        slowest = min(self._taken.values())
        if len(self._taken) == self._honest and slowest > self._slowest:
            self._slowest = slowest
            self._report(self._before + slowest)


@user_code_errors()
def run_one(sweep: Sweep, seed: int, workers: int = 1, adopted: CommittedModel | None = None) -> SweepTotals:
    """Run one seed. `workers` threads train models in parallel, and `adopted` is called with each committed model.

    Raises:
        ConfigError: if the task's files are missing.
    """
    scenario = sweep.scenario(seed)
    network = network_class(scenario)(scenario, seed, machine=sweep.machine(workers), committed=adopted)
    broken = []
    try:
        network.run()
    except Violation as violation:
        broken = [FailedRun(seed, str(violation), scenario.command(seed))]
    cost, training = network.quiet_cost, network.computers.training
    return SweepTotals(
        1,
        broken,
        network.deliveries,
        network.messages,
        network.bytes,
        cost.messages,
        cost.bytes,
        network.now,
        int(bool(network.convicted)),
        network.computers.accuracies(),
        network.digest,
        network.computers.backdoor_rates(scenario.attacks),
        int(network.unpromised is not None),
        {} if training is None else training.smaller_batches,
    )


def draw(sweep: Sweep, seed: int) -> str:
    """Draw the end of a run as a diagram."""
    last: deque[Delivery] = deque(maxlen=DIAGRAM_DELIVERIES)
    scenario = sweep.scenario(seed)
    network = network_class(scenario)(scenario, seed, last.append, sweep.machine())
    try:
        network.run()
        excused = network.unpromised
        ended = "every guarantee held" if excused is None else f"{excused} (the change gave up this guarantee)"
    except Violation as violation:
        ended = str(violation)
    members = max([sweep.nodes, *(max(one.source, one.to) + 1 for one in last)])  # some may have joined
    return f"{diagram(members, last)}\n{ended}"


def run_all(
    sweep: Sweep, seeds: range, watch: Callable[[SweepTotals], None], stepped: Callable[[int], None] | None = None
) -> SweepTotals:
    """Run all seeds, in worker processes if there are many.

    Args:
        watch: called with the sum so far.
        stepped: called with the number of steps taken over all runs. Worker processes do not report steps.
    """
    torch.set_num_threads(1)  # as in the workers, so that sums are identical
    total = SweepTotals()
    for part in _in_order(sweep, seeds) if len(seeds) > _CHUNK else _one_by_one(sweep, seeds, stepped):
        total.add(part)
        watch(total)
    return total


def _one_by_one(sweep: Sweep, seeds: range, stepped: Callable[[int], None] | None) -> Iterator[SweepTotals]:
    workers = usable_cores()
    for index, seed in enumerate(seeds):
        progress = stepped and ProgressTracker(sweep.nodes - sweep.byzantine, stepped, before=index * sweep.steps)
        yield run_one(sweep, seed, workers, progress.adopted if progress else None)


def _in_order(sweep: Sweep, seeds: range) -> Iterator[SweepTotals]:
    """Yield the results in order of seeds. Workers run only a few chunks ahead."""
    workers = usable_cores()
    ignore_interrupt = signal.getsignal(signal.SIGINT) == signal.SIG_IGN  # a shell sets this for background jobs
    pool = ProcessPoolExecutor(workers, worker_context(), initializer=_prepare, initargs=(ignore_interrupt,))
    try:
        with _delay_interrupt():
            totals = pool.map(partial(_run_chunk, sweep), batched(seeds, _CHUNK, strict=False), buffersize=4 * workers)
        yield from totals
    finally:
        pool.shutdown(cancel_futures=True)


@contextmanager
def _delay_interrupt() -> Iterator[None]:
    """Delay Ctrl-C until worker processes have started.

    Ctrl-C reaches all processes. A worker that is still loading modules would print a traceback. Use this in the main
    thread only.
    """
    received: list[int] = []
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})  # workers inherit it
    # Threads of torch do not block the signal, so a handler catches it as well.
    handler = signal.signal(signal.SIGINT, lambda number, _: received.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    if received:
        signal.raise_signal(signal.SIGINT)


def _prepare(ignore_interrupt: bool) -> None:
    # A worker has nothing to clean up, so Ctrl-C ends it at once.
    signal.signal(signal.SIGINT, signal.SIG_IGN if ignore_interrupt else signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    end_with_parent()
    torch.set_num_threads(1)
    gc.freeze()
    gc.disable()  # it takes an eighth of the time, and a run creates few reference cycles


def _run_chunk(sweep: Sweep, seeds: Sequence[int]) -> SweepTotals:
    total = SweepTotals()
    with user_code_errors(other_process=True):
        for seed in seeds:
            total.add(run_one(sweep, seed))
    gc.collect()
    return total


class BrokenRunJson(TypedDict):
    """A run that broke a guarantee: its seed, the violation that was found, and the command that repeats it."""

    seed: int
    found: str
    replay: str


class SweepJson(TypedDict):
    """What `simulate --json` prints. The counts are those of `SweepTotals`."""

    recipe: str
    nodes: int
    byzantine: int
    f: int
    runs: int
    violations: int
    excused: NotRequired[int]
    deliveries: int
    messages: int
    bytes: int
    quiet_messages: int
    quiet_bytes: int
    virtual_seconds: float
    wall_seconds: float
    convicted: int
    accuracy_min: float | None
    accuracy_mean: float | None
    backdoor_success: NotRequired[float]
    trace_digest: str
    broken: list[BrokenRunJson]


def summary(sweep: Sweep, tally: SweepTotals, began: float) -> SweepJson:
    """The result as `--json` prints it. `began` is `time.monotonic()` at the start."""
    result: SweepJson = {
        "recipe": sweep.recipe,
        "nodes": sweep.nodes,
        "byzantine": sweep.byzantine,
        "f": sweep.f,
        "runs": tally.runs,
        "violations": len(tally.broken),
        "excused": tally.excused,
        "deliveries": tally.deliveries,
        "messages": tally.messages,
        "bytes": tally.sent_bytes,
        "quiet_messages": tally.quiet_messages,
        "quiet_bytes": tally.quiet_bytes,
        "virtual_seconds": round(tally.virtual_seconds, 3),
        "wall_seconds": round(time.monotonic() - began, 3),
        "convicted": tally.convicted,
        "accuracy_min": tally.accuracy_min,
        "accuracy_mean": tally.accuracy_mean,
        "backdoor_success": max(tally.backdoor_rates, default=0.0),
        "trace_digest": tally.trace_digest,
        "broken": [{"seed": one.seed, "found": one.found, "replay": one.command} for one in tally.broken],
    }
    if not tally.excused:
        del result["excused"]
    if not tally.backdoor_rates:
        del result["backdoor_success"]
    return result
