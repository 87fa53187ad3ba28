"""Refuses another fold of a cross-validation in a finished network, at its first step.

It would get the first fold's model, and score that on data which the model has seen. But a script may start again after
its end, or attach again to read the model.
"""

from pathlib import Path
from typing import Any

from p2pnode.config.home import Home
from p2pnode.loop.site import Site
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.verdicts import is_much_worse

_REMEDY = (
    "Remedy: let each run of the script train one fold or trial, in a new network: another testnet, or `p2pnode next "
    "propose HOME -- python SCRIPT`. Or give attach another home for each"
)

SECOND_FOLD = f"this script has trained the network to its end, and now trains another model in it. {_REMEDY}"

SEEN_DATA = (
    "the network has finished already, and its model fits these held-out data much better than those of its run, so it "
    f"has probably trained on them. {_REMEDY}"
)

REFUSALS = ("", SECOND_FOLD, SEEN_DATA)

_LOSS_SAVED = 1 / 3
"""An easier test set rarely lowers the loss by this share."""

finals: dict[Path, int] = {}
"""The checksum of the final model with which this process has left each home."""


def refusal(home: Home, brought: int, final: int, site: Site, score: Score | None) -> int:
    """The place in `REFUSALS` for a script that `brought` a model with this checksum into a finished network."""
    if finals.get(home.path) == final != brought:
        return 1
    scores = (site.result and site.result.scores) or {}
    last, first = _own(scores.get("final")), _own(next(iter(scores.get("rounds", ())), None))
    if score is None or last is None or last.loss - score.loss <= _LOSS_SAVED * abs(last.loss):
        return 0
    if seen := is_much_worse(last, score, first):
        site.warn(SEEN_DATA)
    return 2 * seen


def _own(entry: dict[str, Any] | None) -> Score | None:
    if (own := entry and entry.get("own")) is None or own["loss"] is None:
        return None
    return Score(own["loss"], metrics={name: value for name, value in own["metrics"].items() if value is not None})
