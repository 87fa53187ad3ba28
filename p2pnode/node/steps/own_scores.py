"""Judges the final model of an asynchronous recipe by this site's own evaluations, which never leave the site."""

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.record import Entry, Record
from p2pnode.node.rounds.scores.scoreboard import Terms
from p2pnode.node.rounds.scores.verdicts import ModelVerdict, of_own_scores
from p2pnode.storage.checkpoint import Checkpoint

_SAVED = "own_scores"
"""The name of the scores in a checkpoint."""


class OwnScores:
    """Remembers how good the node's model was on the way, also across restarts.

    Args:
        measure: Scores the present model, which has the given number of steps, on the samples of an evaluation on the
            way. It may give up, with None.
    """

    def __init__(self, terms: Terms, measure: Callable[[int], Score | None], checkpoint: Checkpoint | None) -> None:
        self._terms, self._measure = terms, measure
        saved = None if checkpoint is None else checkpoint.tensors.get(_SAVED)
        self._record = Record() if saved is None else Record.load(saved.tobytes())

    def add_initial(self) -> None:
        """Evaluates the present model as the initial one, unless that is done."""
        if self._terms.on_the_way and 0 not in self._record.rounds:
            self.add(0, self._measure(0))

    def add(self, steps: int, score: Score | None) -> None:
        """Records the score of the model after so many steps, if there is one."""
        if score is not None:
            self._record.add(steps, Entry(score), best=None)

    def state(self) -> dict[str, NDArray[np.uint8]]:
        """Returns the arrays that a checkpoint must hold."""
        return {_SAVED: np.frombuffer(self._record.dump(), np.uint8)} if self._record.rounds else {}

    def verdicts(self, final: Score) -> list[ModelVerdict]:
        """Returns what is wrong with the present model, which has this score on all test data."""
        record, terms = self._record.comparable(), self._terms
        sizes = {entry.own.samples for entry in record.rounds.values() if entry.own}
        seen = self._measure(terms.steps) if sizes - {final.samples} else final
        if seen is None or seen.samples not in sizes:  # Scores of different samples are not comparable.
            return []
        found = of_own_scores(
            record, seen, keep_best=False, own_code=terms.own_code, private=terms.private, has_rounds=False
        )
        return list(found)
