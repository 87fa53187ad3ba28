"""Puts the metrics that a script reports of the final model into the run's result, and keeps them over a restart."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, get_type_hints

from pydantic import TypeAdapter, ValidationError

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.loop.site import TRAIN_LOSS
from p2pnode.node.runtime.model_checks import loss_failure
from p2pnode.node.runtime.status import Result
from p2pnode.outputs.scores import ScoreJson
from p2pnode.system.json_text import finite
from p2pnode.system.user_files import read_json

_RESULT_BYTES_MAX = 2**26


def with_report(result: Result, metrics: Mapping[str, float]) -> Result:
    """Returns a copy of the result that includes the metrics which the script has measured of the final model.

    A loss that is not finite makes the result a failure. Any metric removes the verdict that the model was not checked.
    """
    if metrics.keys() == {TRAIN_LOSS}:  # The loss of the last batch says nothing about the final model.
        return result
    if failure := loss_failure(metrics.get("loss", 0.0)):
        failure += ". A site without test data reports samples=0"
    known = result.metrics | {name: finite(value) for name, value in metrics.items() if name != "loss"}
    return replace(
        result,
        accuracy=known.get("accuracy"),
        loss=finite(metrics["loss"]) if "loss" in metrics else result.loss,
        metrics=known,
        failure=result.failure or failure,
        verdicts=tuple(verdict for verdict in result.verdicts if verdict.kind != "not checked" or not metrics),
    )


def with_earlier_report(home: Home, result: Result) -> Result:
    """Returns the result of a script that was started again after its run had finished, merged with the saved result.

    The saved metrics, scores and failure take precedence, since the present script may have other data, or none. The
    new result replaces the saved one only if that is of another model, had no valid certificate, or had a loss that was
    not finite while the new one is.
    """
    earlier = _saved(home, result)
    own, fresh = _own_final_score(earlier), _own_final_score(result)
    is_other = earlier.kept_step != result.kept_step or (earlier.certified is False and earlier.kept_step is None)
    if is_other or (own and own.get("loss") is None and result.loss is not None):
        return result
    scored = result if fresh and not own else earlier
    return replace(
        result,
        accuracy=result.accuracy if earlier.accuracy is None else earlier.accuracy,
        loss=result.loss if earlier.loss is None and earlier.failure is None else earlier.loss,
        metrics=result.metrics | earlier.metrics,
        failure=earlier.failure or result.failure,
        scores=scored.scores,
        verdicts=scored.verdicts,
        account=scored.account or result.account,
        samples=earlier.samples or result.samples,
        data_notes=tuple(dict.fromkeys(earlier.data_notes + result.data_notes)),
        choice=earlier.choice or result.choice,
        comparison=earlier.comparison or result.comparison,
    )


def _own_final_score(result: Result) -> ScoreJson | None:
    final = result.scores.get("final") if result.scores else None
    return final.get("own") if final else None


def _saved(home: Home, result: Result) -> Result:
    """Returns the result that is saved in the home. Fields that are missing or invalid there come from `result`."""
    try:
        values = read_json(home.result, _RESULT_BYTES_MAX, "", "")
    # The node may have stopped before it wrote a result.
    except ConfigError:
        return result
    # These parts stay JSON, and keep the keys of the release that wrote them.
    plain: dict[str, Any] = {"lowered": tuple[dict[str, object], ...]}
    plain |= dict.fromkeys(("privacy", "used_by_peers", "scores", "account", "choice"), dict[str, object] | None)
    for name, kind in (get_type_hints(Result) | plain).items():
        with suppress(KeyError, ValidationError):
            result = replace(result, **{name: TypeAdapter(kind).validate_python(values[name])})
    return result
