"""Offers each rule of ByzFL as a user's own rule, so that an attacker's line search can try vectors on it.

`ARC_NNM_TrMean` names the rule `ARC+NNM+TrMean`. Each call begins without a state, which only centred clipping has.
"""

from collections.abc import Callable

from torch import Tensor

from benchmarks.support.byzfl_library import imported, stages_of


def reference_to(rule: str) -> str:
    """Returns a rule of ByzFL as `--rule` takes it."""
    return f"{__file__}:{rule.replace('+', '_')}"


def __getattr__(name: str) -> Callable[[Tensor, int], Tensor]:
    if not name[0].isupper():
        raise AttributeError(name)

    def rule(vectors: Tensor, f: int) -> Tensor:
        *before, last = stages_of(name.replace("_", "+"), f)
        aggregate: Tensor = imported().RobustAggregator(last, before).aggregate_vectors(vectors.clone())
        return aggregate

    return rule
