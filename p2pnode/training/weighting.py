"""Tells where weights by samples harm an asynchronous recipe, whose nodes can only scale their own steps."""

from p2pnode.training.trainer import WEIGHT_MAX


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
