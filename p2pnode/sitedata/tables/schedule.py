"""The training settings with which a table's model is good without tuning."""

from dataclasses import replace
from typing import Any

from p2pnode.config import newton
from p2pnode.config.data_schema import TABLE_TASK, DataSchema
from p2pnode.config.genesis import Genesis
from p2pnode.training.tasks.registry import TaskDefaults

TABLE_DEFAULTS = TaskDefaults(
    TABLE_TASK, "the sites' tables", False, steps=600, local_batch=64, momentum=0.0, lr=0.1, lr_decay_every=100
)

_MLP_STEPS, _MLP_DECAY_EVERY = 1500, 1000
"""In gradient steps."""

_LIKELIHOOD_STEPS = 300
"""In gradient steps."""

_LIKELIHOOD_DEFAULTS = replace(TABLE_DEFAULTS, local_batch=2**14, momentum=0.9, lr=0.2, lr_decay_every=0)


def _maximises_likelihood(schema: DataSchema, *, private: bool) -> bool:
    """Whether gradient descent takes all rows in each gradient, and exchanges each step, as for Cox and Poisson."""
    return schema.loss is not None and schema.model == "linear" and not private


NEWTON_WISHES = {"local_steps": 1}


def newton_defaults(*, masked: bool) -> TaskDefaults:
    """Newton's method uses only the steps. A genesis states a batch and a rate all the same."""
    return replace(TABLE_DEFAULTS, steps=newton.rounds(masked=masked))


def wishes(schema: DataSchema, steps: int | None, *, private: bool, rounds: bool) -> dict[str, Any]:
    """The defaults of the settings that `defaults` lacks. A run with few rounds takes more local steps in each."""
    found: dict[str, Any] = {"clip": clip(schema, private=private)}
    if _maximises_likelihood(schema, private=private):
        found["lr_cooldown"] = 1.0
        if rounds:
            found |= {"local_steps": -(-_LIKELIHOOD_STEPS // (steps or _LIKELIHOOD_STEPS)), "outer_momentum": 0.0}
    return found


def defaults(schema: DataSchema, local_steps: int, *, private: bool) -> TaskDefaults:
    """For a recipe with so many gradients in a step. A private run of unknown size stays short."""
    assert schema.target is not None
    if _maximises_likelihood(schema, private=private):
        # With d correlated columns, the descent diverges at lr 3.8/d, until the cooldown has lowered it.
        lr = min(_LIKELIHOOD_DEFAULTS.lr, 8 / len(schema.columns))
        return replace(_LIKELIHOOD_DEFAULTS, lr=lr, steps=max(1, _LIKELIHOOD_STEPS // local_steps))
    if clip(schema, private=private):
        steps, decay_every = (max(1, count // local_steps) for count in (_MLP_STEPS, _MLP_DECAY_EVERY))
        lr = 0.15 if schema.target.classes else 0.07
        return replace(TABLE_DEFAULTS, lr=lr, steps=steps, lr_decay_every=decay_every)
    # With d correlated columns, a regression diverges at lr 1/d.
    lr = TABLE_DEFAULTS.lr if schema.target.classes else min(0.03, 0.5 / len(schema.columns))
    return replace(TABLE_DEFAULTS, lr=lr, steps=max(1, TABLE_DEFAULTS.steps // local_steps))


def clip(schema: DataSchema, *, private: bool) -> float | None:
    """The longest gradient. It lets an MLP or an exponential take long steps without diverging."""
    if _maximises_likelihood(schema, private=private):
        return 3.0
    return 1.0 if schema.hidden and not private else None


def without_noise(genesis: Genesis) -> Genesis:
    """The genesis for a baseline. A schedule that was chosen for noise would make that worse than it has to be."""
    training = genesis.training
    if not training.pad_batch:
        return genesis
    assert training.data is not None
    usual = defaults(training.data, genesis.resolved_recipe.local_steps, private=False)
    settings = {name: getattr(usual, name) for name in ("steps", "local_batch", "momentum", "lr")} | {
        "lr_decay_every": usual.lr_decay_every if training.data.hidden else 0,
        **_baseline_wishes(training.data),
        "privacy": None,
        "clip_samples": None,
    }
    return genesis.model_copy(update={"training": training.model_copy(update=settings)})


def _baseline_wishes(schema: DataSchema) -> dict[str, Any]:
    return {"lr_cooldown": 0.0, **wishes(schema, None, private=False, rounds=False)}


def for_other_model(genesis: Genesis, other: DataSchema) -> Genesis:
    """The genesis with the defaults of another kind of model, to train it alone. A short run stays as short."""
    training, local_steps = genesis.training, genesis.resolved_recipe.local_steps
    assert training.data is not None
    own, new = (defaults(schema, local_steps, private=False) for schema in (training.data, other))
    if training.newton:
        own = newton_defaults(masked=genesis.recipe.secure_aggregation)
    settings = {name: getattr(new, name) for name in ("lr", "lr_decay_every", "momentum")} | {
        "steps": min(new.steps, -(-new.steps * training.steps // own.steps)),
        "newton": None,
        "clip": clip(other, private=False),
        "privacy": None,
        "clip_samples": None,
    }
    if other.loss is not None:
        settings |= {"local_batch": new.local_batch, **_baseline_wishes(other)}
    return genesis.model_copy(update={"training": training.model_copy(update=settings)})
