"""The pieces of which a script consists, and the timing of its actions."""

from dataclasses import dataclass, field
from enum import Enum, auto

SLOTS = ("before_pass", "before_backward", "before_step", "after_step")
"""The places of a step for actions. A pass, a backward pass or the optimizer's step lies between each two."""

BETWEEN_STEPS = ("before_pass", "after_step")

IN_THREAD = """
def in_thread(job):
    future = Future()

    def run():
        try:
            future.set_result(job())
        except BaseException as error:
            future.set_exception(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    thread.join()
    return future.result()
"""


class Event(Enum):
    """The meaning of an action for the training. `feedback.py` reads it."""

    LOOKS = auto()
    """A pass of the model without gradients."""
    RUNS_FORWARD = auto()
    """That pass runs the model's whole `forward`."""
    IN_TRAIN_MODE = auto()
    """It does so in training mode."""
    TRAINS = auto()
    """A training pass."""
    TOUCHES = auto()
    """The script reads or writes the weights for training."""
    SAVES = auto()
    """It takes the checkpoint that this part loads later."""
    LOADS = auto()
    FEEDS = auto()
    """Training uses the result of a look."""


@dataclass(frozen=True)
class Schedule:
    """The steps of an action, counted from 1."""

    every: int = 1
    offset: int = 0
    first: int = 1

    def is_due(self, step):
        return step >= self.first and step % self.every == self.offset

    @property
    def condition(self):
        tests = [f"step >= {self.first}"] * (self.first > 1)
        return " and ".join(tests + [f"step % {self.every} == {self.offset}"] * (self.every > 1))


@dataclass(frozen=True)
class Action:
    """Code in the loop. The actions of one slot run by their `rank`."""

    code: str
    events: tuple[Event, ...]
    schedule: Schedule
    slot: str
    rank: float


@dataclass(frozen=True)
class Part:
    """One habit of a training script. Any part can be dropped without breaking the others.

    Attributes:
        adds: lines for the places of the template in `source.py`.
        sets: replacements for its defaults. No two parts of a script set the same one.
        traits, clashes: a part joins no part that has one of its clashes as a trait; torch could not run the two.
    """

    name: str
    adds: dict[str, str] = field(default_factory=dict)
    sets: dict[str, str] = field(default_factory=dict)
    actions: tuple[Action, ...] = ()
    traits: tuple[str, ...] = ()
    clashes: tuple[str, ...] = ()

    def fits(self, other):
        clash = {*self.traits} & {*other.clashes} or {*self.clashes} & {*other.traits}
        return not clash and self.sets.keys().isdisjoint(other.sets)


class Dice:
    """Draws the variants and the timing of one script's parts."""

    def __init__(self, chance, local_steps):
        self._chance, self._local_steps = chance, local_steps
        self.choice = chance.choice
        self._epoch = self.rarely()

    def rarely(self):
        """Aligned with the rounds or not."""
        aligned = self._chance.random() < 0.25
        every = self._local_steps * self.choice((1, 1, 2)) if aligned else self.choice((5, 6, 7, 9, 11, 13, 17))
        return Schedule(every, 0 if aligned else self._chance.randrange(every), self._first())

    def often(self):
        return Schedule(self.choice((1, 1, 1, 2, 3)), 0, self._first())

    def action(self, code, *events, slots=SLOTS, schedule=None):
        """Many actions share the end of an epoch, as a validation and its checkpoint do."""
        if schedule is None and "after_step" in slots and self._chance.random() < 0.35:
            schedule, slots = self._epoch, ("after_step",)
        schedule = schedule or self.choice((self.rarely, self.rarely, self.often))()
        return Action(code, events, schedule, self.choice(slots), self._chance.random())

    def _first(self):
        return self.choice((1, 1, 1, self._chance.randrange(8, 22)))
