"""Says what is proven of a network, what it assumes, and what is only measured.

`p2pnode plan` prints these claims, and docs/reference/guarantees.md is written from them. They refuse no network.
"""

from dataclasses import dataclass

import p2pnode.aggregation.registry as rules
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe, build_recipe, contraction
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.committee import NEAREST_NEIGHBOUR_OVER_PLAIN, Committee
from p2pnode.protocols.steps.plan import Exchange


@dataclass(frozen=True, slots=True)
class Claim:
    """A property of a network: its name in tables, and what it states."""

    name: str
    meaning: str


CONSISTENCY = Claim("consistency", "honest nodes never accept different vectors of one member in one exchange")
ROBUSTNESS = Claim("robustness", "f false vectors move an aggregate by at most a multiple of the honest spread")
CONTRACTION = Claim("contraction", "each exchange brings the exchanged parameters of honest nodes closer together")
ONE_MODEL = Claim("one model", "honest nodes decide on the same updates, and so on the same model, under any delay")
CONVERGENCE = Claim("convergence", "training approaches a stationary point, up to an error from the sites' differences")
SECRECY = Claim("secrecy", "t members learn only each round's sum, and the lengths of its updates without names")
BOUNDED_UPDATES = Claim("bounded updates", "no update in a sum is longer than a bound that honest updates set")

SHARED_PRIVACY = Claim("privacy", "t members learn only each round's sum, which has a curator's noise or more")
UNAIMED_NOISE = Claim("bounded updates", "no site's mean gradient is longer than --clip, and none can aim its noise")

FEW_COLLUDERS = Claim("at most t colluders", "no more members pool their keys; the scheme has no outside audit")
FEW_FAULTS = Claim(
    "at most f faults", "at most f members are Byzantine, offline or restored from backups; signatures and digests hold"
)
NO_FAULTS = Claim("no faults", "all members are honest and online")
NO_FALSE_VECTORS = Claim("no false vectors", "the mean is no defence against a member that sends one")
BOUNDED_DELAYS = Claim("bounded delays", "rounds end only while messages between honest nodes arrive in time")
SAME_BITS = Claim("same bits", "honest nodes start alike, and compute the same state from the same updates")
GOOD_DRAW = Claim("a good draw", "no neighbourhood has more Byzantine members than it trims, which is only probable")
SMALL_ROUNDING = Claim("small rounding", "the bounds are for the vectors as sent; quantization adds its own error")
ONE_SUB_ROUND = Claim("one sub-round suffices", f"MoNNA's analysis of one needs {NEAREST_NEIGHBOUR_OVER_PLAIN}")
JUNGLE_CONDITIONS = Claim(
    "the paper's conditions", "plain SGD, with losses, gradient noise and learning rates as in arXiv 2008.00742"
)
REDUNDANCY = Claim("redundant data", "the data of any n−2f honest nodes lead to about the same model")
CONVEXITY = Claim("convex losses", "the method's paper covers no others")

_OF_THE_TASK = {
    "ce": (REDUNDANCY, CONVEXITY),
    "p2p-cge": (REDUNDANCY,),
    "redundant": (REDUNDANCY,),
    "ipg": (CONVEXITY,),
}


@dataclass(frozen=True, slots=True)
class Guarantees:
    """The claims about one network.

    Args:
        proven: by an argument in the code or by the cited paper, given the assumptions.
        assumed: no node can check these.
        measured: this project has no proof of these. Experiments support them for some settings only.
    """

    proven: tuple[Claim, ...]
    assumed: tuple[Claim, ...]
    measured: tuple[Claim, ...]


def guarantees(recipe: Recipe, committee: Committee, training: Training | None = None) -> Guarantees:
    """The claims about a network that `build_recipe` accepts. They follow its rules and options, not only its name.

    Without `training`, they are for the recipe's default one.
    """
    # The rules' bounds are for equal weights.
    weighted = recipe.consensus is not None and training is not None and training.average_samples is not None
    has_proof: dict[Claim, bool] = {}
    if committee.f and all(BROADCASTS[one.broadcast].consistent for one in recipe.exchanges):
        has_proof[CONSISTENCY] = True
    if recipe.collusion:
        masked = (SHARED_PRIVACY, UNAIMED_NOISE) if recipe.shares_noise else (SECRECY, BOUNDED_UPDATES)
        has_proof |= dict.fromkeys(masked, True) | ({ROBUSTNESS: False} if committee.f else {})
    elif committee.f and not _is_undefended(recipe):
        has_proof[ROBUSTNESS] = not weighted and all(_has_error_bound(one) for one in recipe.exchanges)
    if recipe.consensus is not None:
        has_proof[ONE_MODEL] = True
    else:
        has_proof[CONTRACTION] = recipe.circle is None and _contracts(recipe.exchanges[-1], committee)
    has_proof[CONVERGENCE] = _is_jungle_as_published(recipe, committee, training)
    return Guarantees(
        proven=tuple(claim for claim, proven in has_proof.items() if proven),
        assumed=_assumptions(recipe, committee, training),
        measured=tuple(claim for claim, proven in has_proof.items() if not proven),
    )


def _assumptions(recipe: Recipe, committee: Committee, training: Training | None) -> tuple[Claim, ...]:
    last = recipe.exchanges[-1]
    encoding = (recipe.codec or recipe.wire_dtype) if recipe.consensus is None else recipe.consensus.codec
    short_monna = last.rule == "nearest-neighbour" and last.rounds == (1,)
    needed = {
        FEW_FAULTS: committee.f > 0,
        FEW_COLLUDERS: recipe.collusion > 0,
        NO_FAULTS: committee.f == 0,
        NO_FALSE_VECTORS: committee.f > 0 and _is_undefended(recipe),
        BOUNDED_DELAYS: recipe.consensus is not None,
        SAME_BITS: recipe.consensus is not None,
        GOOD_DRAW: recipe.circle is not None,
        SMALL_ROUNDING: encoding != "float32",
        ONE_SUB_ROUND: short_monna and not NEAREST_NEIGHBOUR_OVER_PLAIN.covers(committee),
        JUNGLE_CONDITIONS: _is_jungle_as_published(recipe, committee, training),
    }
    return (*(claim for claim, is_needed in needed.items() if is_needed), *_OF_THE_TASK.get(recipe.name, ()))


def _is_undefended(recipe: Recipe) -> bool:
    return not recipe.collusion and any(one.rule.rpartition("+")[2] == "mean" for one in recipe.exchanges)


def _has_error_bound(exchange: Exchange) -> bool:
    """Whether `aggregation.resilience` has a constant for the rule, or `Committee` an argument. Never for a plug-in."""
    rule = rules.find(exchange.rule)
    has_constant = rule.kappa is not None or rule.resilience is not None
    return not rule.is_foreign and (has_constant or rule.name == "nearest-neighbour")


def _contracts(exchange: Exchange, committee: Committee) -> bool:
    if exchange.rule == "mean":
        return exchange.quorum(committee) == committee.n
    return contraction(committee, exchange.broadcast, exchange.rule, exchange.stragglers_allowed) is not None


def _is_jungle_as_published(recipe: Recipe, committee: Committee, training: Training | None) -> bool:
    """Whether nodes run the learner of arXiv 2008.00742: growing batches, and ever closer agreement on gradients."""
    if training is not None and (
        training.momentum or training.clip or training.clip_samples or training.average_samples
    ):
        return False
    return RECIPES[recipe.name].batch_grows and recipe == build_recipe(recipe.name, committee, guarded=False)
