"""Reads what a user's `optimizer=` returns, in p2pnode's forms and Lightning's, and advances its schedules."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR, ReduceLROnPlateau

from p2pnode.errors import ConfigError
from p2pnode.training.evaluation.scoring import Evaluation

_VANISHED = 1e-3
"""Share of its peak below which a learning rate trains no more."""

_LONGER = 1.5
"""A schedule that is so many times as long as the run leaves the learning rate high."""

_TO_THE_RUN = "Remedy: fit it to the length of the run"
_BY_EPOCH = 'Remedy: if it counts epochs, return (optimizer, {"scheduler": schedule, "interval": "epoch"})'


@dataclass(frozen=True, slots=True)
class Schedule:
    """A scheduler that advances once in `every` gradient steps. `monitor` names what `ReduceLROnPlateau` watches."""

    scheduler: Any  # torch's have no common class for `step` without arguments
    every: int
    monitor: str = ""

    @property
    def needs_results(self) -> bool:
        return isinstance(self.scheduler, ReduceLROnPlateau)

    def advance(self, done: int, number: int, evaluate: Callable[[], Evaluation] | None) -> None:
        """Go from gradient step `done` to a later one. Without `evaluate`, a schedule that needs results stays."""
        ticks = number // self.every - done // self.every
        if not self.needs_results:
            for _ in range(ticks):
                self.scheduler.step()
        elif ticks > 0 and evaluate is not None:
            results = evaluate()
            default = results.loss if self.scheduler.mode == "min" else results.accuracy
            self.scheduler.step(results.metrics.get(self.monitor, default))


def parse(made: object, epoch: int) -> tuple[Optimizer, list[Schedule]]:
    """The optimizer and its schedules.

    In a pair (optimizer, scheduler) the scheduler counts gradient steps. In Lightning's forms it counts epochs, and so
    does `ReduceLROnPlateau` in any form. A dict with `scheduler`, `interval` and `frequency` says otherwise.

    Args:
        epoch: gradient steps in which the node draws as many samples as it has.

    Raises:
        ConfigError: if there is not exactly one optimizer, or a schedule is not its own.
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
    return ConfigError(
        f"optimiser: a {type(given).__name__}, not a function that returns a torch.optim.Optimizer or a pair "
        "(optimiser, schedule)",
        remedy="write lambda module: torch.optim.AdamW(module.parameters(), lr=0.001)",
        code="optimizer.wrong-type",
    )


def _schedule(given: object, optimizer: Optimizer, interval: str, epoch: int) -> Schedule:
    settings: Mapping[str, Any] = given if isinstance(given, Mapping) else {"scheduler": given}
    scheduler, frequency = settings.get("scheduler"), settings.get("frequency", 1)
    interval = settings.get("interval", "epoch" if isinstance(scheduler, ReduceLROnPlateau) else interval)
    if not hasattr(scheduler, "state_dict") or getattr(scheduler, "optimizer", optimizer) is not optimizer:
        raise ConfigError(
            f"optimiser: a {type(scheduler).__name__} is no schedule of this optimizer",
            remedy="make both in your function, and return (optimizer, schedule)",
            code="optimizer.foreign-schedule",
        )
    if interval not in ("step", "epoch") or not isinstance(frequency, int) or frequency < 1:
        raise ConfigError(
            f"optimiser: interval = {interval!r}, frequency = {frequency!r}",
            remedy="choose 'step' or 'epoch', and a whole number from 1",
            code="optimizer.invalid-interval",
        )
    return Schedule(scheduler, frequency * (epoch if interval == "epoch" else 1), settings.get("monitor") or "")


def surprises(schedules: Sequence[Schedule], rates: Sequence[float]) -> Iterator[str]:
    """What suggests that a schedule was written for another clock. `rates` has the lr of each step of the run."""
    steps, least = len(rates), _VANISHED * max(rates)
    vanished = sum(rate < least for rate in rates)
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
        elif 2 * vanished > steps:
            remedy = _BY_EPOCH if every == 1 else _TO_THE_RUN
            yield f"{clock}, and the lr vanishes for {vanished} of them. {remedy}"
        elif isinstance(scheduler, CosineAnnealingLR) and every == 1 and 2 * scheduler.T_max <= steps:
            yield f"{clock}, so the lr rises again after T_max = {scheduler.T_max}. {_BY_EPOCH}"
        elif every >= steps > 1:
            yield f'{clock}, so never. Remedy: take more steps, or give it "interval": "step"'
        elif (planned := getattr(scheduler, "total_steps", getattr(scheduler, "T_max", 0))) * every >= _LONGER * steps:
            yield f"{clock}, but is made for {planned} advances. {_TO_THE_RUN}"
        elif steps > 1 and rates[-1] > max(rates[:-every]):
            yield f"{clock}, and the lr still rises at their end. {_TO_THE_RUN}"
