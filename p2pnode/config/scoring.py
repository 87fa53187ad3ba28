"""The settings by which a network scores its common model: `score_every`, `keep_best` and `stop_after`."""

from collections.abc import Collection, Mapping
from typing import Any

from p2pnode.errors import ConfigError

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


def not_to_keep(present: Mapping[str, Any], given: Collection[str], *, same_recipe: bool) -> tuple[str, ...]:
    """The settings that the next experiment does not inherit. A default interval follows its steps and its privacy."""
    if not same_recipe:
        return SETTINGS
    usual = present["score_every"] == default_interval(present["steps"], keep_best=present["keep_best"])
    return ("score_every",) if usual or (present["score_every"] and "privacy" in given) else ()


def require_scoring(
    recipe: str, score_every: int | None, stop_after: int | None, *, keep_best: bool, private: bool
) -> None:
    """Check that a network can do what these settings say.

    Raises:
        ConfigError: if not.
    """
    if recipe != "consensus" and (score_every or keep_best):
        raise ConfigError(
            f"{'stop_after' if stop_after else 'keep_best' if keep_best else 'score_every'}: nodes of {recipe} have no "
            "common model to score. Remedy: choose --recipe consensus, or leave it out"
        )
    if stop_after and not keep_best:
        raise ConfigError("stop_after: it counts from the best round. Remedy: set keep_best, too")
    if keep_best and score_every is None and private:
        raise ConfigError(
            "keep_best: it needs the sites' scores, and privacy does not cover their held-out data. Remedy: if these "
            "may be revealed, add --score-every ROUNDS"
        )
    if keep_best and not score_every:
        raise ConfigError("keep_best: it needs the sites' scores. Remedy: choose --score-every 1 or more")
