"""Which networks a training loop can join. Needs no torch, so that commands refuse before they run a script."""

from collections.abc import Mapping
from typing import Any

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
