"""Decides whether a final model has diverged, from the growth of its weights and from the site's own scores.

The weights alone cannot tell a learning rate that is too high from the start from targets in a large unit. A score can.
Nor can they tell a ruinous leap from a large effect that is learned late. So they fail a run only if the site's loss
has not fallen, or if they are absurd. Peers' scores never count, since they may be false.
No accuracy counts either: a dead model that predicts the commonest class may have a good one.
"""

import math
from typing import NamedTuple

from p2pnode.node.rounds.scores.claims import WORST, Score, change
from p2pnode.node.rounds.scores.record import Record
from p2pnode.node.runtime.divergence.growth import Growth, has_grown
from p2pnode.node.runtime.model_checks import AGAINST_DIVERGENCE

_LOWER, _DOUBLED, _HUNDREDFOLD = -0.05 * WORST, WORST / 3, WORST * 99 / 101
"""The `change` to a loss that is a tenth lower, twice as high, and a hundred times as high.

A sound model may well double the loss of a site whose data are unlike the others'.
"""


class Divergence(NamedTuple):
    """Says what was seen, with a remedy. Unless it `fails` the run, it is only a verdict."""

    text: str
    fails: bool


def judge_divergence(growth: Growth, size: float, record: Record, score: Score | None) -> Divergence | None:
    """Returns what shows that the run has diverged or may have, and otherwise None.

    Args:
        size: Of the final model.
        record: The site's earlier scores, of the same data as `score`.
        score: The site's score of the final model, if it has one.
    """
    initial = record.initial
    found = f"the root mean square of the weights grew from {growth.initial:.2g} to {size:.2g}"
    diverged, fails = growth.has_diverged(size), growth.is_absurd(size)
    doubt = "this site lacks the loss of the initial or the final model, which would show whether that did harm"
    if initial is not None and score is not None:
        loss_change = change(score.loss, initial.loss) if math.isfinite(initial.loss) else 0
        if loss_change <= _LOWER:
            return None
        if math.isfinite(initial.loss):
            fails |= loss_change >= 0
            doubt = f"this site's loss fell only from {initial.loss:.4g} to {score.loss:.4g}"
        if loss_change >= _DOUBLED:
            found += f", and this site's loss from {initial.loss:.3g} to {score.loss:.3g}"
            diverged |= initial.loss > 0 and loss_change >= _HUNDREDFOLD and has_grown(size, growth.initial)
    if not diverged:
        return None
    if fails:
        return Divergence(f"training diverged: {found}. Remedy: {AGAINST_DIVERGENCE}", fails=True)
    return Divergence(f"{found}, and {doubt}. Remedy: test the model on held-out data before you use it", fails=False)
