"""Refuses another fold of a cross-validation in a finished network, at its first step.

It would get the first fold's model, and score that on data which the model has seen. But a script may start again after
its end, or attach again to read the model.
"""

from pathlib import Path

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.site import Backend
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.verdicts import is_much_worse
from p2pnode.node.runtime.status import Result
from p2pnode.outputs.scores import RoundScoresJson

_REMEDY = (
    "let each run of the script train one fold or trial, in a new network: another testnet, or `p2pnode next "
    "propose HOME -- python SCRIPT`. Or use another home for each"
)

_SECOND_FOLD = "this script has trained the network to its end, and now trains another model in it"

_SEEN_DATA = (
    "the network has finished already, and its model fits these held-out data much better than those of its run, so it "
    "has probably trained on them"
)

_LOSS_SAVED = 1 / 3
"""An easier test set rarely lowers the loss by this share."""

finals: dict[Path, int] = {}
"""The checksum of the final model with which this process has left each home."""


def refusal(
    home: Home, brought: int, final: int, backend: Backend, ranks: Ranks, score: Score | None
) -> ConfigError | None:
    """Return the error for a script that `brought` a model with this checksum to a finished network, or None."""
    second_fold, seen = ranks.numbers(finals.get(home.path) == final != brought, _has_seen(backend.result, score))
    if second_fold:
        return ConfigError(_SECOND_FOLD, remedy=_REMEDY, code="attach.second-fold")
    if seen:
        backend.warn(warning := Finding("attach.held-out-data-seen", "note", _SEEN_DATA, remedy=_REMEDY))
        return ConfigError(warning.text, remedy=warning.remedy, code=warning.code)
    return None


def _has_seen(result: Result | None, score: Score | None) -> bool:
    """Whether this score of the final model is much better than the one with which its run ended."""
    if result is None or not (scores := result.scores):
        return False
    last, first = _own(scores.get("final")), _own(next(iter(scores.get("rounds", ())), None))
    if score is None or last is None:
        return False
    return last.loss - score.loss > _LOSS_SAVED * abs(last.loss) and is_much_worse(last, score, first)


def _own(entry: RoundScoresJson | None) -> Score | None:
    if entry is None or (own := entry.get("own")) is None or own["loss"] is None:
        return None
    return Score(own["loss"], metrics={name: value for name, value in own["metrics"].items() if value is not None})
