"""Recognises another fold of a cross-validation in a finished network.

It would get the first fold's model, and score that on data which the model has seen. A script may still run again, or
attach again to read the model. So the only sign is that the model fits the held-out data far better than in its run.
"""

from typing import Any

from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.verdicts import is_much_worse
from p2pnode.node.runtime.status import Result

SEEN_DATA = (
    "the network has finished already, and its model fits these held-out data much better than those of its run, so it "
    "has probably trained on them. Remedy: give each fold or trial a new network (`p2pnode next propose HOME --seed "
    "NUMBER`, or another testnet), or a home of its own"
)

_LOSS_SAVED = 1 / 3
"""An easier test set rarely lowers the loss by this share."""


def has_seen(result: Result | None, score: Score | None) -> bool:
    """Whether this score of the final model is much better than the one with which its run ended."""
    scores = (result and result.scores) or {}
    final, initial = _own(scores.get("final")), _own(next(iter(scores.get("rounds", ())), None))
    if score is None or final is None:
        return False
    return final.loss - score.loss > _LOSS_SAVED * abs(final.loss) and is_much_worse(final, score, initial)


def _own(entry: dict[str, Any] | None) -> Score | None:
    if (own := entry and entry.get("own")) is None or own["loss"] is None:
        return None
    return Score(own["loss"], metrics={name: value for name, value in own["metrics"].items() if value is not None})
