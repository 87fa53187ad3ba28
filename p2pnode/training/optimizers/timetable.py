"""Keeps a task's learning rate schedules at the network's step.

The user's code decides what the schedules are, and the step decides their position. A checkpoint only saves the walk to
that position. So it has the *plan* from which its position follows, and it counts only while the code has that plan.

Torch's schedulers cannot jump, and a walk through a long run takes seconds. So a survey, which finds schedules that do
not fit the run, walks a bounded distance at the start. It walks the rest during the first hundredth of the run.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from typing import Any

from torch.optim import Optimizer

from p2pnode.errors import ConfigError
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.optimizers import schedules
from p2pnode.training.optimizers.common_epoch import CommonEpoch
from p2pnode.training.optimizers.rollback import SavedState, State
from p2pnode.training.optimizers.schedules import Course, Schedule

SURVEYED_AT_START, SURVEYED_IN_A_STEP = 20_000, 100
"""A survey takes at most so many advances of the schedules at its start, and in each later local step."""

_ROUNDING = 1e-12
"""A schedule that ends at a rate of zero may miss it by this much."""

_SCHEDULED = ("lr", "momentum", "betas", "weight_decay")
"""A replay of the schedules resets these entries of a parameter group. Others may be the optimizer's state."""

_OF_PLATEAU = ("factor", "patience", "cooldown", "threshold", "threshold_mode", "min_lrs", "default_min_lr", "eps")
"""These entries in the state of `ReduceLROnPlateau` are its settings."""


@dataclass(slots=True)
class _Survey:
    """A walk through the whole run, with epochs of this length. It has reached `position`, and seen `course`."""

    epoch: int
    position: SavedState
    course: Course


class Timetable:
    """Advances the schedules of one optimizer, also past the steps that the node has missed.

    Args:
        timed: the schedules, as the user's code has just made them.
        steps: the number of local steps in the whole run.
        epoch: the number of local steps in an epoch of this site's own data.
        warn: receives warnings about behaviour that the user would not expect.
        common: the epoch of all sites; None if there is none.

    Attributes:
        own_epoch: `epoch` if a schedule counts epochs, and otherwise None.
        evaluate: tests the present model, for schedules that need results. They rest while it is None.
    """

    def __init__(
        self,
        optimiser: Optimizer,
        timed: Sequence[Schedule],
        steps: int,
        epoch: int,
        warn: Callable[[str], None],
        common: CommonEpoch | None,
    ) -> None:
        self._optimiser, self._schedules, self._steps, self._warn = optimiser, timed, steps, warn
        self.own_epoch = epoch if any(each.epochs for each in timed) else None
        self.evaluate: Callable[[], Evaluation] | None = None
        self._epoch, self._common = epoch, common if self.own_epoch else None
        self._usable_epochs: dict[int, bool] = {}
        self._number = 0
        self._survey: _Survey | None = None
        self._start = self._position()
        groups, states = self._start.read_on_host()
        self._plan = {"groups": groups, "schedules": states, "clocks": [(each.every, each.epochs) for each in timed]}

    @property
    def names(self) -> str:
        """Returns the classes of the schedulers, as a checkpoint names them."""
        return " ".join(type(each.scheduler).__name__ for each in self._schedules) or "NoneType"

    def advance_to(self, number: int) -> None:
        """Gives the optimizer the settings of this local step.

        Raises:
            ConfigError: if a schedule fails, now or in the survey of a later step.
        """
        if number < self._number and self._can_replay:  # The site has fewer local steps than it had.
            self._replay(number)
        elif number > self._number:
            self._walk(self._schedules, self._number, number - 1)
            for each in self._schedules:
                if each.needs_results:
                    each.advance(self._number, number, self.evaluate)
                else:
                    self._walk([each], number - 1, number)
        self._number = number
        if self._survey is not None:
            self._go_on_surveying(self._survey, SURVEYED_IN_A_STEP)

    def begin_survey(self) -> None:
        """Begins to check that the schedules last for the run, and warns of those that do not seem to fit it.

        Raises:
            ConfigError: if a schedule ends before the run.
        """
        if self._schedules:
            self._survey_with(self._epoch)

    def follow_common_epoch(self, before_change: Callable[[], None]) -> None:
        """Lets the schedules count by the sites' common epoch, as far as it is known now.

        The schedules are replayed, so that their rate does not depend on when the node heard of a peer. That is not
        possible if one needs the results of past evaluations. Then only their further speed changes.
        """
        if self._common is None or self.own_epoch is None:
            return
        epoch = self._common.length(self.own_epoch)
        if epoch not in self._usable_epochs:
            self._usable_epochs[epoch] = True
            self._survey_with(epoch)
        if not self._usable_epochs[epoch]:
            epoch = self._epoch if self._usable_epochs.get(self._epoch, True) else self.own_epoch
        if epoch == self._epoch:
            return
        before_change()
        advances = [self._number // each.every for each in self._schedules]
        self._count_by(epoch)
        if advances != [self._number // each.every for each in self._schedules] and self._can_replay:
            self._replay(self._number)

    def state(self) -> State:
        """Returns the uncopied present state of the schedules, with the number of the last local step."""
        epochs = {} if self._common is None else {"epoch": self._epoch, "peer_epochs": self._common.statements}
        return {
            "number": self._number,
            "schedules": [each.scheduler.state_dict() for each in self._schedules],
            **epochs,
        }

    def load(self, state: State) -> None:
        """Returns to a `state`. The caller loads the optimizer's groups, which have the rates."""
        for schedule, of_schedule in zip(self._schedules, state["schedules"], strict=False):
            schedule.scheduler.load_state_dict(of_schedule)
        self._count_by(self._epoch if self._common is None else state.get("epoch", self._epoch))
        self._number = state["number"]

    def plan(self, number: int) -> State:
        """Returns all that decides the schedules' position in this local step, for a checkpoint."""
        return self._plan | {"functions": [each.sampled_functions(number) for each in self._schedules]}

    def restore_epochs(self, saved: State) -> None:
        """Takes the peers' epochs from the state in a checkpoint."""
        if self._common is not None:
            self._common.restore(saved.get("peer_epochs", {}))

    def follow_code(self, saved_plan: State | None) -> None:
        """After a checkpoint was loaded, gives the schedules the settings that the code has now, if these are others.

        Args:
            saved_plan: the checkpoint's `plan`. Earlier releases saved none.
        """
        if not self._schedules or repr(saved_plan) == repr(self.plan(self._number)):
            return
        loaded, rate = self._position(), self._rate()
        settings = self._settings()
        if self._can_replay:
            self._replay(self._number)
            # The checkpoint may have a rate that `on_step` has set. That stays unless the schedule is another.
            if saved_plan is None and settings == self._settings():
                self._move_to(loaded)
        else:
            self._take_changed_settings(saved_plan)
        if saved_plan is None and settings == self._settings():
            return
        text = f"optimizer: its schedule is not that of the checkpoint. The code's counts from step {self._number} on"
        if not self._can_replay:
            self._warn(f"{text}. ReduceLROnPlateau cannot be replayed, so it goes on from the lr of {rate:.3g}")
        elif self._rate() != rate:
            self._warn(f"{text}, where it has the lr {self._rate():.3g} in place of {rate:.3g}")

    def _take_changed_settings(self, saved_plan: State | None) -> None:
        """Replaces those entries of the schedulers' states that the code now begins with other values."""
        for index, (each, now) in enumerate(zip(self._schedules, self._start.read()[1], strict=True)):
            if saved_plan is None:
                changed = [key for key in _OF_PLATEAU if each.needs_results and key in now]
            else:
                planned, before = self._plan["schedules"][index], saved_plan["schedules"][index]
                changed = [key for key in now if repr(planned[key]) != repr(before.get(key))]
            each.scheduler.load_state_dict(each.scheduler.state_dict() | {key: now[key] for key in changed})

    def _settings(self) -> str:
        """Describes the state of all schedulers, without the rates that they have last seen."""
        parts = (part.state_dict() for each in self._schedules for part in schedules.parts_of(each.scheduler))
        ignored = ("_last_lr", "_schedulers")
        return repr([sorted((key, repr(one)) for key, one in part.items() if key not in ignored) for part in parts])

    @property
    def _can_replay(self) -> bool:
        return not any(each.needs_results for each in self._schedules)

    def _count_by(self, epoch: int) -> None:
        self._epoch, self._schedules = epoch, [each.with_epoch(epoch) for each in self._schedules]

    def _replay(self, number: int) -> None:
        """Runs the schedules from their start to this local step."""
        self._move_to(self._start)
        self._walk(self._schedules, 0, number)

    def _walk(self, timed: Sequence[Schedule], done: int, number: int) -> None:
        """Advances schedules from one local step to a later one, in the order of a node that has missed none."""
        for due in schedules.due_steps(timed, done, number):
            for each in timed:
                try:
                    each.advance(due - 1, due, None)
                except Exception as error:  # The user's schedule may raise anything.
                    raise self._too_short(each, str(error).partition("\n")[0]) from error

    def _too_short(self, schedule: Schedule, why: str) -> ConfigError:
        return ConfigError(
            f"optimiser: {type(schedule.scheduler).__name__} does not last for the {self._steps} gradient steps of the "
            f"run ({why})",
            remedy=f"fit it to {-(-self._steps // schedule.every)} advances in the code, and start the node again",
            code="optimizer.trial-failed",
        )

    def _survey_with(self, epoch: int) -> None:
        with self._elsewhere(self._start):
            self._survey = _Survey(epoch, self._start, Course(self._steps, self._rate()))
        self._go_on_surveying(self._survey, SURVEYED_AT_START)

    def _go_on_surveying(self, survey: _Survey, advances: int) -> None:
        timed, course = [each.with_epoch(survey.epoch) for each in self._schedules], survey.course
        is_first = not course.number
        try:
            for each in timed if is_first else ():
                if (last := each.last_step) is not None and last < self._steps - 1:
                    raise self._too_short(each, f"it ends after {last}")
            with self._elsewhere(survey.position):
                for due in islice(schedules.due_steps(timed, course.number, self._steps - 1), advances):
                    self._walk(timed, due - 1, due)
                    if (lowest := min(self._rates())) < -_ROUNDING:
                        raise self._too_short(timed[0], f"its lr is {lowest:.3g} in step {due}")
                    course.note(due, self._rate())
                survey.position = self._position()
        except ConfigError:
            self._survey = None
            if self.own_epoch is None or survey.epoch == self.own_epoch:
                raise
            self._refuse_epoch(survey.epoch, self.own_epoch)
            return
        if is_whole := next(schedules.due_steps(timed, course.number, self._steps - 1), None) is None:
            self._survey = None
        # A schedule that will count by the common epoch is judged only with that.
        if (is_first or is_whole) and (self._common is None or survey.epoch in self._usable_epochs):
            for text in schedules.surprises(timed, self._steps, course if is_whole else None):
                self._warn(text)

    def _refuse_epoch(self, epoch: int, own: int) -> None:
        """Gives up a common epoch with which a schedule fails, since a peer's statement must not end the run."""
        self._usable_epochs[epoch] = False
        self._warn(
            f"optimizer: its schedule does not last for the run with the sites' common epoch of {epoch} steps, so "
            f"this site stays with {own if epoch == self._epoch else self._epoch}. {schedules.IN_STEPS}"
        )

    def _rate(self) -> float:
        return max(self._rates())

    def _rates(self) -> list[float]:
        return [float(group.get("lr") or 0) for group in self._optimiser.param_groups]

    @contextmanager
    def _elsewhere(self, position: SavedState) -> Iterator[None]:
        """Moves the schedules to a position, and back after the block."""
        present = self._position(whole=True)
        try:
            self._move_to(position)
            yield
        finally:
            self._move_to(present)

    def _position(self, *, whole: bool = False) -> SavedState:
        """Returns a copy of the schedules' state, with the scheduled entries of the groups, or the `whole` groups."""
        groups = [
            {key: value for key, value in group.items() if key in _SCHEDULED or (whole and key != "params")}
            for group in self._optimiser.param_groups
        ]
        return SavedState((groups, [each.scheduler.state_dict() for each in self._schedules]), None)

    def _move_to(self, position: SavedState) -> None:
        groups: list[dict[str, Any]]
        groups, states = position.read()
        for schedule, state in zip(self._schedules, states, strict=True):
            schedule.scheduler.load_state_dict(state)
        for group, entries in zip(self._optimiser.param_groups, groups, strict=True):
            group.update(entries)
