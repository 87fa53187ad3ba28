"""Runs a network with and without one factor. Either the runs differ, or the user was told that they would not."""

from tests.pairs.creation import Violation
from tests.pairs.factors import flag, row_of, steps_of, without

NODES = 3
"""Unless a factor needs more. With f = 0 each waits for all, so a run repeats bit by bit."""

IDLE = "said to have none"

_MORE_BYTES = 1.25
"""Equal runs differ by a few messages."""

_PATIENCE_S = 15
"""Less than the example of --patience, and three times its default."""


def scene(kind, name):
    """The options among which a factor must have an effect, if it may have none in a calm network."""
    classes = 10 if kind == "task" else 2
    return {
        "attack": {"byzantine": 1},
        "expel": {"byzantine": 1, "attack": "equivocate", "steps": 40},
        "patience": {"byzantine": 1, "attack": "silent", "steps": 1},
        "stop_after": {"keep_best": True, "score_every": 1, "steps": 60, "outer_lr": 3.0},
        "broadcast": {"task": "own_code.py:split"},
        "data_dir": {"task": "own_code.py:split"},
        "standardize": {"task": "own_code.py:split"},
        "gradient_weighting": {"rule": "median"},
        "placement": {"momentum": 0.5},
        "class_shares": {"class_shares": (0.5 + 0.5 / classes, *[0.5 / classes] * (classes - 1))},
    }.get(name, {})


class Effects:
    def __init__(self, creation, testnets):
        self.creation, self.testnets, self.violations = creation, testnets, []
        self._runs = {}

    def check(self, kind, recipe, factor):
        """What the factor changes, in words; None if this recipe refuses it."""
        name = factor[0]
        plain = {"nodes": NODES} | row_of(kind, recipe, factor)
        calm, staged = (self.creation.completed(row) for row in (plain, plain | scene(kind, name)))
        row = staged or calm
        if row is None:
            return None
        if calm and calm != row and not self.creation(calm).says_idle(name) and name not in _ALWAYS_STAGED:
            self._compare(calm, name)
        return self._compare(row, name)

    def _compare(self, row, name):
        base = without(row, name) | ({"steps": steps_of(row)} if name == "perturb" else {})
        runs = [self._run(row), self._run(base)]
        if failure := next((run.failure for run in runs if run.failure), None):
            self.violations.append(
                Violation(f"a run for {flag(name)} fails", row if runs[0].failure else base, failure)
            )
            return "its run fails"
        changes = _changes(*runs, name)
        if "model" in changes and not self._repeats(base):
            changes.remove("model")
        if self.creation(row).says_idle(name):
            if changes:
                self.violations.append(
                    Violation(f"{flag(name)} is said to have no effect", row, f"it changes {changes}")
                )
            return IDLE
        if not changes:
            self.violations.append(Violation(f"{flag(name)} has no effect, and the user is not told", row))
        return ", ".join(changes) or "nothing"

    def _run(self, row, again=False):
        if (key := (frozenset(row.items()), again)) not in self._runs:
            self._runs[key] = self.testnets(row)
        return self._runs[key]

    def _repeats(self, row):
        """Whether the row gives the same model each time, so that another model shows an effect."""
        by_chance = row.get("f", row.get("byzantine")) or "privacy" in row
        return not by_chance and self._run(row).seen["model"] == self._run(row, again=True).seen.get("model")


_ALWAYS_STAGED = ("class_shares", "expel", "broadcast", "gradient_weighting")
"""Their effect depends on what no creator knows: the classes in the data, and whether a node will equivocate.
The messages of a broadcast show only beside small vectors. Gradient weighting is the default with most rules."""


def _changes(run, base, name):
    changes = [key for key in run.seen if key != "seconds" and run.seen[key] != base.seen[key]]
    if max(run.sent, base.sent) > _MORE_BYTES * min(run.sent, base.sent):
        changes.append("bytes sent")
    if name == "patience" and run.seen["seconds"] > _PATIENCE_S:
        changes.append("seconds")
    return changes
