"""What cannot be had: errors that no aggregation rule can avoid, whatever it computes.

G is the heterogeneity of the honest nodes: the root mean square distance of their vectors from the honest mean.

**The argument.** f of n nodes are Byzantine, and h = n−f honest. Let n−2f nodes send the vector 0, f nodes −a and f
nodes +a. Either the f nodes with +a are Byzantine, and the honest mean is −fa/h; or those with −a are, and it is +fa/h.
The vectors are the same in both cases, so any rule returns the same. One of both means is at least half their distance
away, f‖a‖/h. In both cases the honest variance is G² = f(n−2f)‖a‖²/h², so that error is √(f/(n−2f))·G.

This holds for every rule. A rule may know which vector is the node's own, if that is one of the n−2f. It may know any
earlier vectors, and draw at random: then the mean square error in one of both cases is no smaller. If n ≤ 2f, one group
alone may be honest. Then G = 0, and the error has no bound.
"""

import math
from dataclasses import dataclass
from typing import Literal

type Status = Literal["proven", "estimated", "order of magnitude"]

PROOF = "proof in limits.py"


@dataclass(frozen=True, slots=True)
class Limit:
    """A number that nobody can beat.

    Args:
        name: what is limited.
        value: at least this; infinite if it has no bound.
        unit: the value's unit, where "G" is the heterogeneity. It is empty for the unit of the vectors.
        formula: the value, from the settings.
        source: the proof, or where the formula comes from.
        status: "proven" if the source proves the value; "estimated" if a number in it was measured; else "order of
            magnitude".
    """

    name: str
    value: float
    unit: str
    formula: str
    source: str
    status: Status


def error_floor(n: int, f: int) -> float:
    """The least worst-case error of a rule, in G: √(f/(n−2f)). See the module's proof."""
    return math.sqrt(f / (n - 2 * f)) if n > 2 * f else math.inf


def caution_floor(n: int, f: int) -> float:
    """The least worst-case error if all n nodes are honest, but the rule tolerates f: √(f/(n−f)), in G.

    This holds for rules whose error with f Byzantine nodes is at most some multiple of G. Such a rule returns v if n−f
    nodes send v: they may be the honest ones, and then G = 0. Let n−f honest nodes send 0, and f honest nodes a. The
    rule returns 0, the mean is fa/n, and G² = f(n−f)‖a‖²/n².
    """
    return math.sqrt(f / (n - f)) if n > 2 * f else math.inf


def limits(n: int, f: int) -> list[Limit]:
    """What no rule can avoid in a network of n nodes of which f may be Byzantine.

    The gradient that remains: let each node's loss be ½‖θ − x‖², with the x of the module's proof. The gradients differ
    by G at every θ, and the Byzantine nodes follow the protocol. So any training gives the nodes in the middle the same
    θ in both cases. The gradient of the honest nodes' mean loss there is θ − mean, so in one case it is as long as the
    error above.
    """
    floor = error_floor(n, f)
    return [
        Limit("error of an aggregate", floor, "G", "√(f/(n−2f))", PROOF, "proven"),
        Limit("gradient left after training", floor, "G", "√(f/(n−2f))", PROOF, "proven"),
        Limit("error if all nodes are honest", caution_floor(n, f), "G", "√(f/(n−f))", PROOF, "proven"),
    ]


def measured_limit(n: int, f: int, what: str, heterogeneity: float) -> Limit:
    """The least worst-case error of an aggregate, in the unit of the vectors.

    Args:
        what: the aggregated vectors, such as "model".
        heterogeneity: an estimate of G.
    """
    formula = f"√(f/(n−2f))·G, G = {heterogeneity:.3g}"
    return Limit(f"error of the aggregated {what}", error_floor(n, f) * heterogeneity, "", formula, PROOF, "estimated")
