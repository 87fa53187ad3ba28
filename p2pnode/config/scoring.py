"""The settings by which a network scores its common model: `score_every`, `keep_best` and `stop_after`."""

from collections.abc import Mapping
from typing import Any

SETTINGS = ("score_every", "keep_best", "stop_after")

_SCORES, _CANDIDATES = 10, 20
"""Scores in a short run by default, and with `keep_best`."""

INTERVAL_MAX = 100
"""By default, at most so many rounds lie between two scores, however long the run is."""

EARLY_ROUNDS = 8, 16, 32, 64
"""Under `rollback`, these rounds are scored too if the interval is longer. An attacked run is often best early."""

EVALUATE_EVERY = 100
"""The default of that setting of `node.toml`."""

_GRADIENTS_MAX = 1000
"""A script of an asynchronous recipe takes at most so many optimizer steps between two scores, by default."""


def default_interval(steps: int, *, keep_best: bool = False) -> int:
    """Rounds between two scores."""
    return min(_unbounded_interval(steps, keep_best=keep_best), INTERVAL_MAX)


def is_default_interval(every: int | None, steps: int, *, keep_best: bool) -> bool:
    """Returns whether this release or an earlier one would have chosen the interval."""
    return every in (default_interval(steps, keep_best=keep_best), _unbounded_interval(steps, keep_best=keep_best))


def own_interval(evaluate_every: int, local_steps: int) -> int:
    """Steps between two evaluations in an asynchronous recipe. The default counts optimizer steps.

    These evaluations are all that such a site can go back to, so even a short run needs some.
    """
    return -(-evaluate_every // local_steps) if evaluate_every == EVALUATE_EVERY else evaluate_every


def interval_of_script(steps: int, local_steps: int, evaluate_every: int) -> int:
    """Steps between two calls of a script's `evaluate` in an asynchronous recipe, or 0 for none before the end.

    That function may take all held-out data, so it runs about as seldom as in `consensus`.
    """
    usual = min(_unbounded_interval(steps, keep_best=False), _GRADIENTS_MAX // local_steps)
    return evaluate_every and max(evaluate_every, usual)


def _unbounded_interval(steps: int, *, keep_best: bool) -> int:
    return -(-steps // (_CANDIDATES if keep_best else _SCORES))


def with_defaults(values: Mapping[str, Any]) -> dict[str, Any]:
    """The values of a new genesis. Its sites share scores, unless it has privacy, whose budget does not cover them."""
    recipe, training = values.get("recipe"), values.get("training")
    stated = {name: value for name, value in values.items() if value is not None or name not in SETTINGS}
    if "stop_after" in stated:
        stated["keep_best"] = True
    if not isinstance(recipe, Mapping) or not isinstance(training, Mapping) or recipe.get("name") != "consensus":
        return stated
    if training.get("privacy") is None and isinstance(training.get("steps"), int):
        stated.setdefault("score_every", default_interval(training["steps"], keep_best=bool(stated.get("keep_best"))))
    return stated
