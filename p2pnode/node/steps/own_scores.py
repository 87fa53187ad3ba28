"""Judges the final model of an asynchronous recipe by this site's own evaluations, which never leave the site."""

import math
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.examiner import Examiner
from p2pnode.node.rounds.scores.record import Entry, Record
from p2pnode.node.rounds.scores.scoreboard import Terms
from p2pnode.node.rounds.scores.verdicts import ModelVerdict, of_answers, of_own_scores
from p2pnode.storage.checkpoint import Checkpoint
from p2pnode.training.evaluation.scoring import Evaluation

_SAVED = "own_scores"
"""The name of the scores in a checkpoint."""

_REPEATED = 0.5
"""Two losses of one model may differ by this share, as on random batches."""


class OwnScores:
    """Remembers how good the node's model was on the way, also across restarts.

    Args:
        measure: Evaluates the present model on the samples of an evaluation on the way. It may give up, with None.
    """

    def __init__(self, measure: Callable[[], Evaluation | None], checkpoint: Checkpoint | None) -> None:
        self._measure = measure
        saved = None if checkpoint is None else checkpoint.tensors.get(_SAVED)
        self.record = Record() if saved is None else Record.load(saved.tobytes())

    def add_initial(self) -> None:
        """Evaluates the present model as the initial one, unless that is done."""
        if 0 not in self.record.rounds and (seen := self._measure()) is not None:
            self.add(0, score_of(seen))

    def add(self, steps: int, score: Score) -> None:
        """Records the score of the model after so many steps."""
        self.record.add(steps, Entry(score), best=None)

    def state(self) -> dict[str, NDArray[np.uint8]]:
        """Returns the arrays that a checkpoint must hold."""
        return {_SAVED: np.frombuffer(self.record.dump(), np.uint8)}

    def comparable(self, final: Evaluation) -> tuple[Record, Score | None]:
        """Returns the earlier scores, and the present model's on the same samples, or None if it has no such score.

        `final` is the present model's evaluation on all test data.
        """
        record = self.record.comparable()
        sizes = {entry.own.samples for entry in record.rounds.values() if entry.own}
        seen = self._measure() if sizes - {final.samples} else final
        return record, None if seen is None or seen.samples not in sizes else score_of(seen)

    def of_samples(self, samples: int | None) -> dict[int, Entry]:
        """Returns the scores that were taken on so many samples."""
        return {step: one for step, one in self.record.rounds.items() if one.own and one.own.samples == samples}


def scores_of_script(examiner: Examiner, steps: int, earlier: OwnScores | None = None) -> tuple[Record, Score | None]:
    """Scores a script's initial and final model, and returns them as `OwnScores.comparable` does.

    The final one comes first, because the function may work only once, as over a generator. It comes again at the end,
    so that whatever a usual function prints or saves is of that model. That also shows if its scores are repeatable.
    """
    if (final := examiner.score(steps, whole=True)) is None:
        return Record(), None
    initial, again = examiner.initial_score(), examiner.score(steps)
    if initial is None or again is None or initial.samples != final.samples:
        return Record(), final
    if (initial.is_valid or final.is_valid) and not math.isclose(final.loss, again.loss, rel_tol=_REPEATED):
        return Record(), final
    return Record({0: Entry(initial), **({} if earlier is None else earlier.of_samples(final.samples))}), final


def own_verdicts(terms: Terms, record: Record, final: Score | None, like_constant: str) -> list[ModelVerdict]:
    """Returns what is wrong with the final model, by its comparable scores and by its evaluation on all test data."""
    found: list[ModelVerdict] = []
    if final is not None:
        own_code, private = terms.own_code, terms.private
        found += of_own_scores(record, final, keep_best=False, own_code=own_code, private=private, has_rounds=False)
    return found + of_answers(like_constant, found)


def score_of(seen: Evaluation) -> Score:
    return Score(seen.loss, seen.samples, dict(seen.metrics), constant_loss=seen.constant_loss)
