"""Gives the values of a run's record of models from the files in which earlier releases have spread them."""

from typing import Any

INDEX = "index.json"
"""This file in the folder `kept` had the scores of the kept models."""

REPLACED = INDEX, "best.state"
"""The record replaces these files in `kept`."""

_DIVERGED = "lower the learning rate, check the data for NaN"
"""Only these words in its failure show that a run has diverged."""


def kept_models(index: dict[str, Any]) -> dict[str, Any]:
    """Returns the values of the record for the content of `INDEX`, which may be damaged."""
    scores = index.get("scores")
    kept = {step: {"score": score} for step, score in scores.items()} if isinstance(scores, dict) else {}
    return {"kept": kept, "own": index.get("own")}


def ending(result: dict[str, Any], last: int, best_kept: int | None) -> dict[str, Any]:
    """Returns the values of the run's end for the content of its result. `last` is the run's number of steps."""
    scores = result.get("scores") if result.get("certified") else None
    best = scores.get("best") if isinstance(scores, dict) else None
    kept, failure = result.get("kept_step"), str(result.get("failure"))
    chosen = best.get("round") if isinstance(best, dict) else kept
    is_ruined = kept is None and _DIVERGED in failure
    return {
        "round": last if chosen is None else chosen,
        "score": {"loss": result.get("loss"), "accuracy": result.get("accuracy")},
        "is_chosen": chosen is not None,
        "is_ruined": is_ruined,
        # The failure names the best model only if that beats both the initial and the last one.
        "kept": best_kept if is_ruined and "--kept best" in failure else kept,
    }
