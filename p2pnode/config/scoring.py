"""The settings by which a network scores its common model: `score_every`, `keep_best` and `stop_after`."""

from collections.abc import Mapping
from typing import Any

SETTINGS = ("score_every", "keep_best", "stop_after")

_SCORES, _CANDIDATES = 10, 20
"""Scores in a run by default, and with `keep_best`."""


def default_interval(steps: int, *, keep_best: bool = False) -> int:
    """Rounds between two scores."""
    return -(-steps // (_CANDIDATES if keep_best else _SCORES))


def with_defaults(values: Mapping[str, Any]) -> dict[str, Any]:
    """The values of a new genesis. Its sites share scores, unless it has privacy, whose budget does not cover them."""
    recipe, training = values.get("recipe"), values.get("training")
    stated = {name: value for name, value in values.items() if value is not None or name not in SETTINGS}
    if "stop_after" in stated:
        stated["keep_best"] = True
    if not isinstance(recipe, Mapping) or not isinstance(training, Mapping) or recipe.get("name") != "consensus":
        return stated
    if stated.get("version") != 1 and training.get("privacy") is None and isinstance(training.get("steps"), int):
        stated.setdefault("score_every", default_interval(training["steps"], keep_best=bool(stated.get("keep_best"))))
    return stated
