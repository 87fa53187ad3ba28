"""Finds the round whose model a finished run has exported. The model's file states only the steps of the run."""

from collections.abc import Mapping


def best_round(result: Mapping[str, object]) -> int | None:
    """From the content of a `result.json`; None unless the site holds the certified model of a chosen round."""
    scores = result.get("scores") if result.get("certified") else None
    best = scores.get("best") if isinstance(scores, dict) else None
    found = best.get("round") if isinstance(best, dict) else None
    return found if isinstance(found, int) else None
