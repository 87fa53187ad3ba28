"""Judges the final model of an asynchronous recipe by this site's own evaluations, which never leave the site."""

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.record import Entry, Record
from p2pnode.node.rounds.scores.scoreboard import Terms
from p2pnode.node.rounds.scores.verdicts import ModelVerdict, of_own_scores
from p2pnode.storage.checkpoint import Checkpoint
from p2pnode.training.evaluation.scoring import Evaluation

_SAVED = "own_scores"
"""The name of the scores in a checkpoint."""


class OwnScores:
    """Remembers how good the node's model was on the way, also across restarts.

    Args:
        measure: Evaluates the present model on the samples of an evaluation on the way. It may give up, with None.
    """

    def __init__(self, terms: Terms, measure: Callable[[], Evaluation | None], checkpoint: Checkpoint | None) -> None:
        self._terms, self._measure = terms, measure
        saved = None if checkpoint is None else checkpoint.tensors.get(_SAVED)
        self._record = Record() if saved is None else Record.load(saved.tobytes())

    def add_initial(self) -> None:
        """Evaluates the present model as the initial one, unless that is done."""
        if 0 not in self._record.rounds and (seen := self._measure()) is not None:
            self.add(0, seen)

    def add(self, steps: int, seen: Evaluation) -> None:
        """Records an evaluation of the model after so many steps."""
        self._record.add(steps, Entry(_score(seen)), best=None)

    def state(self) -> dict[str, NDArray[np.uint8]]:
        """Returns the arrays that a checkpoint must hold."""
        return {_SAVED: np.frombuffer(self._record.dump(), np.uint8)}

    def verdicts(self, final: Evaluation) -> list[ModelVerdict]:
        """Returns what is wrong with the present model, which has this evaluation on all test data."""
        record, terms = self._record.comparable(), self._terms
        sizes = {entry.own.samples for entry in record.rounds.values() if entry.own}
        seen = self._measure() if sizes - {final.samples} else final
        if seen is None or seen.samples not in sizes:  # Scores of different samples are not comparable.
            return []
        found = of_own_scores(
            record, _score(seen), keep_best=False, own_code=terms.own_code, private=terms.private, has_rounds=False
        )
        return list(found)


def _score(seen: Evaluation) -> Score:
    return Score(seen.loss, seen.samples, dict(seen.metrics))
