"""Chooses the class of a node's trainer by the network's recipe."""

from p2pnode.config.recipe import Recipe
from p2pnode.training.trainer import Trainer


def trainer_class(recipe: Recipe) -> type[Trainer]:
    """Returns the class that trains by this recipe. Only a pre-conditioned recipe loads the code of its trainer."""
    if not recipe.preconditioned:
        return Trainer
    from p2pnode.training.preconditioning import PreconditionedTrainer

    return PreconditionedTrainer
