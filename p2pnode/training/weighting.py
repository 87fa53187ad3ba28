"""Says where weights by samples help, and where they harm a recipe whose nodes can only scale their own steps."""

from p2pnode.config.consensus import COORDINATE_RULES
from p2pnode.config.genesis import Genesis
from p2pnode.training.trainer import WEIGHT_MAX


def could_weight_by_size(genesis: Genesis) -> bool:
    """Whether `--average-samples` is off, and would make the sites count by their sizes, whatever these are.

    With f ≥ 1 or an asynchronous recipe the weights have a cap. A site cannot tell whether the others' sizes reach it.
    """
    training, recipe = genesis.training, genesis.resolved_recipe
    is_off = training.average_samples is None and not training.newton and len(genesis.members) > 1
    takes_weights = recipe.consensus is not None and recipe.exchanges[0].rule.rpartition("+")[2] not in COORDINATE_RULES
    return is_off and takes_weights and training.privacy is None and not genesis.f


def weighting_harm(samples: int | None, average: float | None, f: int) -> str | None:
    """A warning for a site with so many samples; None if its weight does what the user expects."""
    if samples is None or average is None:
        return None
    weight = samples / average
    if weight > WEIGHT_MAX:
        effect = f"its steps count {WEIGHT_MAX:g} times at most, while those of small sites shrink"
    elif f and weight < 1 / WEIGHT_MAX:
        effect = "its steps shrink as much, while the robust rule cuts the long ones of large sites"
    else:
        return None
    return (
        f"this site has {weight:.2g} times the average samples: {effect}. The model may end worse than without "
        "weights. Remedy: choose --recipe consensus, or leave out --average-samples"
    )
