"""Parses what a user's `optimizer=` function returns, and advances the learning rate schedules in it.

It accepts both p2pnode's own forms and those of Lightning's `configure_optimizers`.
"""

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import (
    CosineAnnealingLR,
    CosineAnnealingWarmRestarts,
    CyclicLR,
    OneCycleLR,
    ReduceLROnPlateau,
)

from p2pnode.errors import ConfigError
from p2pnode.training.evaluation.scoring import Evaluation

VANISHED = 1e-3
"""A learning rate below this fraction of its peak counts as vanished, because it no longer trains the model."""

_LONGER = 1.5
"""A schedule gets a warning if it is planned for at least this multiple of the run's length.

Such a schedule leaves the learning rate high at the end of the run.
"""

_OVERRUN = 1.02
"""A cosine that runs for this multiple of its `T_max` has risen to a rate that trains again."""

IN_STEPS = 'Remedy: return (optimizer, {"scheduler": schedule, "interval": "step", "frequency": STEPS}) at all sites'
_TO_THE_RUN = "Remedy: fit it to the length of the run"
_BY_EPOCH = 'Remedy: if it counts epochs, return (optimizer, {"scheduler": schedule, "interval": "epoch"})'


@dataclass(frozen=True, slots=True)
class Schedule:
    """A schedule is a learning rate scheduler of torch, together with how often it advances.

    Args:
        every: the number of local steps (optimizer steps) between two advances of the scheduler.
        monitor: the name of the metric that a `ReduceLROnPlateau` watches. If no metric has this name, it watches the
            test loss in the mode "min", and the accuracy otherwise.
        epochs: the number of epochs between two advances, or 0 if the schedule counts steps.
    """

    scheduler: Any  # Torch's schedulers have no common class whose `step` takes no arguments.
    every: int
    monitor: str = ""
    epochs: int = 0

    def with_epoch(self, epoch: int) -> Schedule:
        """Returns the schedule of the same scheduler for epochs of so many local steps."""
        return replace(self, every=self.epochs * epoch) if self.epochs else self

    @property
    def needs_results(self) -> bool:
        """Returns whether the scheduler needs the results of an evaluation to advance, as `ReduceLROnPlateau` does."""
        return isinstance(self.scheduler, ReduceLROnPlateau)

    @property
    def last_step(self) -> int | None:
        """Returns the last local step for which the scheduler has a rate, if its settings state an end."""
        return (self.scheduler.total_steps + 1) * self.every - 1 if isinstance(self.scheduler, OneCycleLR) else None

    def sampled_functions(self, number: int) -> list[float]:
        """Returns values of the functions of a `LambdaLR` or the like, up to this local step.

        The scheduler's state lacks these functions, so only their values can show that the code has changed them.
        """
        values, advances = [], number // self.every
        for function in (each for part in parts_of(self.scheduler) for each in getattr(part, "lr_lambdas", ())):
            for place in (*(advances >> shift for shift in range(advances.bit_length())), 0):
                with suppress(Exception):  # The function of a short phase may have no value so late.
                    values.append(float(function(place)))
        return values

    def advance(self, done: int, number: int, evaluate: Callable[[], Evaluation] | None) -> None:
        """Advances the scheduler as often as is due between local step `done` and the later local step `number`.

        A scheduler that needs results advances at most once, with the results of `evaluate`. It does not advance if
        `evaluate` is None.
        """
        ticks = number // self.every - done // self.every
        if not self.needs_results:
            for _ in range(ticks):
                self.scheduler.step()
        elif ticks > 0 and evaluate is not None:
            results = evaluate()
            default = results.loss if self.scheduler.mode == "min" else results.accuracy
            self.scheduler.step(results.metrics.get(self.monitor, default))


def parse(made: object, epoch: int) -> tuple[Optimizer, list[Schedule]]:
    """Returns the optimizer and its learning rate schedules from `made`, the result of a user's `optimizer=` function.

    In a pair (optimizer, scheduler), the scheduler advances with every local step. In Lightning's forms it advances
    once an epoch, and so does `ReduceLROnPlateau` in any form. A dict with the keys `scheduler`, `interval` and
    `frequency` overrides these defaults.

    Args:
        epoch: the number of local steps in which the node draws as many samples as it has.

    Raises:
        ConfigError: if there is not exactly one optimizer, a schedule belongs to another optimizer, or a dict is
            invalid.
    """
    match made:
        case Optimizer():
            return made, []
        case [only]:
            return parse(only, epoch)
        case [Optimizer(), Optimizer(), *_] | [[_, _, *_], _]:
            raise ConfigError(
                "optimiser: there are several",
                remedy="make one, with a group of parameters for each",
                code="optimizer.more-than-one",
            )
        case [Optimizer() as optimizer, given]:
            interval = "step"
        case [[Optimizer() as optimizer], given]:
            interval = "epoch"
        case {"optimizer": Optimizer() as optimizer, **rest}:
            given, interval = rest.pop("lr_scheduler", None), "epoch"
            if given is not None and not isinstance(given, Mapping):
                given = {"scheduler": given, **rest}
            if unknown := rest.keys() - {"monitor"}:
                raise ConfigError(
                    f"optimiser: unknown key {unknown.pop()!r}",
                    remedy="use optimizer and lr_scheduler",
                    code="optimizer.unknown-key",
                )
        case _:
            raise not_a_function(made)
    several = [] if given is None else given if isinstance(given, Sequence) else [given]
    return optimizer, [_schedule(each, optimizer, interval, epoch) for each in several]


def not_a_function(given: object) -> ConfigError:
    """Returns the error for an `optimizer=` argument that is not a function, or whose result is not an optimizer."""
    return ConfigError(
        f"optimiser: a {type(given).__name__}, not a function that returns a torch.optim.Optimizer or a pair "
        "(optimiser, schedule)",
        remedy="write lambda module: torch.optim.AdamW(module.parameters(), lr=0.001)",
        code="optimizer.wrong-type",
    )


def _schedule(given: object, optimizer: Optimizer, interval: str, epoch: int) -> Schedule:
    """Returns the `Schedule` for a scheduler of this optimizer, or for a dict that holds a scheduler and its options.

    Args:
        interval: "step" or "epoch", the unit in which the scheduler advances by default.
        epoch: the number of local steps in an epoch.
    """
    settings: Mapping[str, Any] = given if isinstance(given, Mapping) else {"scheduler": given}
    scheduler, frequency = settings.get("scheduler"), settings.get("frequency", 1)
    interval = settings.get("interval", "epoch" if isinstance(scheduler, ReduceLROnPlateau) else interval)
    if not hasattr(scheduler, "state_dict") or getattr(scheduler, "optimizer", optimizer) is not optimizer:
        raise ConfigError(
            f"optimiser: a {type(scheduler).__name__} is no schedule of this optimizer",
            remedy="make both in your function, and return (optimizer, schedule)",
            code="optimizer.foreign-schedule",
        )
    if not isinstance(scheduler, ReduceLROnPlateau) and (needed := _required_arguments(scheduler)):
        raise ConfigError(
            f"optimiser: the step() of {type(scheduler).__name__} needs the argument {needed[0]!r}",
            remedy="choose ReduceLROnPlateau or a schedule whose step() needs no argument, or use p2pnode.attach",
            code="optimizer.schedule-needs-argument",
        )
    if interval not in ("step", "epoch") or not isinstance(frequency, int) or frequency < 1:
        raise ConfigError(
            f"optimiser: interval = {interval!r}, frequency = {frequency!r}",
            remedy="choose 'step' or 'epoch', and a whole number from 1",
            code="optimizer.invalid-interval",
        )
    epochs = frequency if interval == "epoch" else 0
    return Schedule(scheduler, frequency, settings.get("monitor") or "", epochs).with_epoch(epoch)


def _required_arguments(scheduler: object) -> list[str]:
    arguments = inspect.signature(getattr(scheduler, "step", lambda: None)).parameters.values()
    return [one.name for one in arguments if one.default is one.empty and one.kind is one.POSITIONAL_OR_KEYWORD]


def parts_of(scheduler: Any) -> Iterator[Any]:  # noqa: ANN401
    """Yields a scheduler, and all that it chains or runs in sequence."""
    yield scheduler
    for inner in getattr(scheduler, "_schedulers", ()):
        yield from parts_of(inner)


def due_steps(schedules: Sequence[Schedule], done: int, number: int) -> Iterator[int]:
    """Yields the local steps after `done`, and up to `number`, in which one of these schedules advances."""
    while schedules and (done := min((done // each.every + 1) * each.every for each in schedules)) <= number:
        yield done


class Course:
    """Sums up the learning rates of a run of so many `steps`, in bounded memory. It begins with the `rate` of step 0.

    Attributes:
        number: the last local step at which the rate was noted. The rate stays the same until the next one.
        still_rises: whether the last rate is above all earlier ones.
    """

    def __init__(self, steps: int, rate: float) -> None:
        self._steps, self.number = steps, 0
        self._rate = self._peak = self._lowest = rate
        self._lowest_at = self._vanished = 0
        self.still_rises = False

    def note(self, number: int, rate: float) -> None:
        """Takes the rate of a later local step."""
        self._vanished += (number - self.number) * (self._rate < VANISHED * self._peak)
        self.still_rises = rate > self._peak
        if self.still_rises or rate < self._lowest:
            self._lowest, self._lowest_at = rate, number
        self.number, self._rate, self._peak = number, rate, max(rate, self._peak)

    @property
    def vanished(self) -> int:
        """Returns the number of steps whose rate is a negligible share of an earlier one."""
        return self._vanished + (self._steps - self.number) * (self._rate < VANISHED * self._peak)

    @property
    def turning_point(self) -> int | None:
        """Returns the step with the lowest rate since the peak, if the run ends with a clearly higher one."""
        return self._lowest_at if self._rate > self._lowest + VANISHED * self._peak else None


def surprises(schedules: Sequence[Schedule], steps: int, course: Course | None) -> Iterator[str]:
    """Yields a warning for each learning rate schedule that does not seem to fit a run of so many local steps.

    For example, a schedule may have been written for epochs but advance with every step, or be planned for a longer
    run. Without the `course` of the rates, only the schedulers' settings are judged.
    """
    for schedule in schedules:
        scheduler, every = schedule.scheduler, schedule.every
        clock = f"optimizer: {type(scheduler).__name__} advances every {every} of {steps} gradient steps"
        if schedule.needs_results:
            if schedule.monitor:
                default = "loss" if scheduler.mode == "min" else "accuracy or first metric"
                yield f"{clock}, by the test {default} unless a metric is named {schedule.monitor!r}"
            if (scheduler.patience + 2) * every >= steps:
                yield (
                    f"{clock}, too seldom to lower the lr. Remedy: choose less patience, or return (optimizer, "
                    '{"scheduler": schedule, "interval": "step", "frequency": STEPS})'
                )
        elif course is not None and 2 * course.vanished > steps:
            remedy = _BY_EPOCH if every == 1 else _TO_THE_RUN
            yield f"{clock}, and the lr vanishes for {course.vanished} of them. {remedy}"
        elif isinstance(scheduler, CosineAnnealingLR) and (steps - 1) // every > _OVERRUN * scheduler.T_max:
            remedy = f"{_BY_EPOCH}. Otherwise fit it to the length of the run" if every == 1 else _TO_THE_RUN
            yield f"{clock}, so the lr rises again after T_max = {scheduler.T_max}. {remedy}"
        elif every >= steps > 1:
            yield f'{clock}, so never. Remedy: take more steps, or give it "interval": "step"'
        elif (planned := getattr(scheduler, "total_steps", getattr(scheduler, "T_max", 0))) * every >= _LONGER * steps:
            yield f"{clock}, but is made for {planned} advances. {_TO_THE_RUN}"
        elif course is not None and course.still_rises:
            yield f"{clock}, and the lr still rises at their end. {_TO_THE_RUN}"
        elif course is not None and course.turning_point is not None and not _has_cycles(schedules):
            yield f"{clock}, and the lr rises again after {course.turning_point} of them. {_TO_THE_RUN}"


def _has_cycles(schedules: Sequence[Schedule]) -> bool:
    parts = (part for each in schedules for part in parts_of(each.scheduler))
    return any(isinstance(part, CosineAnnealingWarmRestarts | CyclicLR) for part in parts)
