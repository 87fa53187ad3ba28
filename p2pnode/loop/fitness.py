"""Which networks a training loop can join. Needs no torch, so that commands refuse before they run a script."""

from collections.abc import Mapping
from typing import Any

from p2pnode.config.genesis import Genesis
from p2pnode.config.home import Home
from p2pnode.config.recipe_templates import MODEL_RECIPES, RECIPES
from p2pnode.errors import ConfigError

_ON_GRADIENTS = {
    "privacy": "clip the gradient of each sample and add noise",
    "clip_samples": "clip the gradient of each sample",
    "clip": "clip gradients",
    "proximal": "add a term to gradients",
    "staleness": "take gradients while models travel",
}


def require_fit(recipe: str, settings: Mapping[str, Any]) -> None:
    """Check that the node needs only the loop's weights for this recipe and these settings of a genesis.

    Raises:
        ConfigError: if it needs gradients.
    """
    for name, duty in _ON_GRADIENTS.items():
        if settings.get(name):
            raise ConfigError(
                f"--{name.replace('_', '-')} {settings[name]:g}: the node must {duty}, but it cannot see the gradients "
                "of your own loop. Remedy: train by p2pnode.fit or --task, or create the network without this option"
            )
    if recipe in RECIPES and (recipe not in MODEL_RECIPES or RECIPES[recipe].preconditioned):
        raise ConfigError(
            f"--recipe {recipe}: the node needs gradients for it, and cannot see those of your own loop. Remedy: "
            "create the network with the recipe consensus"
        )


def require_loop_network(genesis: Genesis, home: Home) -> None:
    """Raise `ConfigError` unless a loop can train in the network of this home."""
    training = genesis.training
    require_fit(genesis.recipe.name, {**dict(training), "staleness": genesis.resolved_recipe.staleness})
    if training.model is None:
        what = f"is of the built-in task {training.task}"
        raise ConfigError(
            f"{home.genesis}: this network {what}. Remedy: create one from the script: p2pnode init … -- python SCRIPT"
        )
