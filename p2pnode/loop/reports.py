"""Puts a script's own evaluation of the final model into the result, and keeps it there."""

import math
from collections.abc import Mapping
from dataclasses import replace

from p2pnode.config.home import Home
from p2pnode.errors import ConfigError
from p2pnode.json_text import finite
from p2pnode.node.rounds.scores.verdicts import NOT_CHECKED
from p2pnode.node.runtime.model_checks import loss_failure
from p2pnode.node.runtime.status import Result
from p2pnode.user_files import read_json

_RESULT_BYTES_MAX = 2**26

_NOT_FINITE = (math.nan, math.inf, -math.inf)


def with_report(result: Result, metrics: Mapping[str, float]) -> Result:
    """The result with these metrics. A loss that is not finite makes it a failure."""
    known = result.metrics | {name: finite(value) for name, value in metrics.items() if name != "loss"}
    return replace(
        result,
        accuracy=known.get("accuracy"),
        loss=finite(metrics["loss"]) if "loss" in metrics else result.loss,
        metrics=known,
        failure=result.failure or loss_failure(metrics.get("loss", 0.0)),
        verdicts=tuple(verdict for verdict in result.verdicts if verdict != NOT_CHECKED or not metrics),
    )


def with_earlier_report(home: Home, result: Result) -> Result:
    """The result of a run that had finished before, with what its script reported then. New scores come first."""
    try:
        earlier = read_json(home.result, _RESULT_BYTES_MAX, "", "")
    except ConfigError:  # the node stopped before it wrote one
        return result
    named = earlier.get("metrics")
    found = {
        "accuracy": earlier.get("accuracy"),
        **(named if isinstance(named, dict) else {}),
        "loss": earlier.get("loss"),
    }
    metrics = {name: value for name, value in found.items() if isinstance(value, float) and name not in result.metrics}
    if result.loss is not None:
        metrics.pop("loss", None)
    elif failed := [loss for loss in _NOT_FINITE if earlier.get("failure") == loss_failure(loss)]:
        metrics["loss"] = failed[0]
    return with_report(result, metrics)
