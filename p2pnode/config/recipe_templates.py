"""The table of recipes: what each published system exchanges in a step, and its defaults."""

from dataclasses import dataclass
from typing import Literal

from p2pnode.aggregation.registry import JUDGED_ROTATED, ROTATED
from p2pnode.protocols.header import BFLOAT16, FLOAT16, FLOAT32, INT8
from p2pnode.protocols.steps.plan import What

Placement = Literal["worker", "update"]
Wait = Literal["quorum", "all"]
Wire = Literal["float32", "bfloat16", "float16", "int8"]
Staleness = Literal[0, 1]

WIRES: dict[str, int] = {"float32": FLOAT32, "bfloat16": BFLOAT16, "float16": FLOAT16, "int8": INT8}
"""Dtype of proposed vectors → wire code."""

SLICES_MAX = 64
"""Slices of a model at most."""


@dataclass(frozen=True, slots=True)
class ExchangeTemplate:
    """One exchange of a template.

    Args:
        what: as in `Exchange`.
        rule: None for the recipe's own.
        rounds: how many sub-rounds. "halve": as many as halve the honest spread. "avg-1": as many as halve the honest
            diameter. "avg-n": AVG_N with N = ⌈log2 t⌉. "log": 1 + ⌈log2 t⌉. "once": one, for which the rule only has to
            resist f Byzantine vectors.
    """

    what: What
    rule: str | None = None
    rounds: Literal["halve", "avg-1", "avg-n", "log", "once"] = "halve"


_MODEL = (ExchangeTemplate("model"),)
_JUNGLE = (ExchangeTemplate("gradient", rounds="avg-n"), ExchangeTemplate("model", rounds="avg-1"))
_GRADIENT_THEN_MODEL = (ExchangeTemplate("gradient", rounds="once"), ExchangeTemplate("model", "trimmed-mean"))


@dataclass(frozen=True, slots=True)
class RecipeTemplate:
    """Defaults of a recipe.

    Args:
        rule: of exchanges that name none; see `default_rule`.
        momentum, lr: β and the learning rate, where the recipe prescribes them.
        batch_grows, local_steps, momentum_placement, preconditioned: as in `Recipe`.
        circle: as in `RecipeSettings`.
        consensus: whether nodes agree on updates of one common model; see `p2pnode.config.consensus`.
        note: an assumption that no guard can check, for users.
        patient: whether a new asynchronous network waits for all members; see `p2pnode.protocols.steps.patience`.
        lr_cooldown: of a new network that uses the node's own SGD, and has no other schedule.
        drafted_local_steps: They replace `local_steps` in a network that a command creates, whose genesis states them.
    """

    broadcast: str
    rule: str
    summary: str
    parts: tuple[ExchangeTemplate, ...] = _MODEL
    momentum: float | None = None
    lr: float | None = None
    batch_grows: bool = False
    local_steps: int = 1
    momentum_placement: Placement = "worker"
    preconditioned: bool = False
    circle: int | None = None
    note: str | None = None
    consensus: bool = False
    patient: bool = False
    lr_cooldown: float = 0.0
    drafted_local_steps: int | None = None


def _of_gradients(rule: str, title: str, bound: str) -> RecipeTemplate:
    summary = f"{title} of gradients, then models by trimmed mean, {bound}"
    return RecipeTemplate("signed-echo", rule, summary, _GRADIENT_THEN_MODEL, momentum=0.0)


RECIPES: dict[str, RecipeTemplate] = {
    "dsgd": RecipeTemplate("plain", "mean", "decentralized SGD: plain broadcast and mean; tolerates no Byzantine node"),
    "trimmed": RecipeTemplate(
        "signed-echo",
        JUDGED_ROTATED,
        "averaging agreement by trimmed mean over signed echo, n ≥ 4f+1",
        patient=True,
        lr_cooldown=0.5,
        drafted_local_steps=10,
    ),
    "consensus": RecipeTemplate(
        "signed-echo",
        "judged-huber-mean",
        "one certified model, for sites with different data: local steps, then agreed updates of 4 bits, n ≥ 3f+1",
        (ExchangeTemplate("model", rounds="once"),),
        local_steps=10,
        consensus=True,
    ),
    "monna": RecipeTemplate(
        "signed-echo", "nearest-neighbour", "MoNNA: nearest-neighbour averaging over signed echo, n ≥ 5f+1"
    ),
    "jungle-rb": RecipeTemplate(
        "reliable",
        "trimmed-mean",
        "jungle: gradients, then models, by reliable broadcast with witnesses, n ≥ 3f+1",
        _JUNGLE,
        momentum=0.0,
        batch_grows=True,
    ),
    "jungle-mda": RecipeTemplate(
        "plain",
        "minimum-diameter",
        "jungle: gradients, then models, by minimum-diameter averaging, n ≥ 6f+1",
        _JUNGLE,
        momentum=0.0,
        batch_grows=True,
    ),
    "learn": RecipeTemplate(
        "plain",
        "median",
        "LEARN, Garfield's peer-to-peer mode: gradients over 1+⌈log2 t⌉ rounds, then models, n ≥ 3f+3",
        (ExchangeTemplate("gradient", rounds="log"), ExchangeTemplate("model")),
        momentum_placement="update",
    ),
    "resam": RecipeTemplate(
        "signed-echo",
        "minimum-diameter",
        "RESAM: momenta by a resilient averaging rule, then models by trimmed mean, n ≥ 4f+1",
        _GRADIENT_THEN_MODEL,
    ),
    "distributed-momentum": RecipeTemplate(
        "signed-echo",
        "krum",
        "Krum of momenta, or momentum of Krums (placement); then models by trimmed mean, n ≥ 4f+1 and 3f+3",
        _GRADIENT_THEN_MODEL,
    ),
    "multi-krum": _of_gradients("multi-krum", "Multi-Krum", "n ≥ 4f+1 and 3f+3"),
    "bulyan": _of_gradients("bulyan", "Bulyan", "n ≥ 5f+3"),
    "multi-bulyan": _of_gradients("multi-bulyan", "Multi-Bulyan", "n ≥ 5f+3"),
    "guanyu": RecipeTemplate(
        "plain",
        "multi-krum",
        "GuanYu: a gradient at the median of models, Multi-Krum of gradients, median of models, n ≥ 3f+3",
        (
            ExchangeTemplate("parameters", "median"),
            ExchangeTemplate("gradient", rounds="once"),
            ExchangeTemplate("model", "median"),
        ),
        momentum=0.0,
    ),
    "ce": RecipeTemplate(
        "signed-echo",
        "comparative-elimination",
        "comparative elimination: T local steps, then the models nearest to the node's last one, n ≥ 3f+1",
        (ExchangeTemplate("model", rounds="once"),),
        momentum=0.0,
        local_steps=3,
        note="comparative elimination is proven for f/(n−f) ≤ μ/(3L), strongly convex and smooth costs, and small "
        "steps; above, Byzantine nodes that stay near can lead it astray",
    ),
    "p2p-cge": RecipeTemplate(
        "reliable",
        "gradient-elimination",
        "peer-to-peer DGD: the n−2f gradients of least norm, then models by trimmed mean, with witnesses, n ≥ 3f+1",
        _GRADIENT_THEN_MODEL,
        momentum=0.0,
        note="comparative gradient elimination needs 2f-redundant costs: the data of any n−2f honest nodes must lead "
        "to about the same model",
    ),
    "redundant": RecipeTemplate(
        "signed-echo",
        "gradient-elimination",
        "waits for no straggler: n−r gradients by elimination, then n−r models by trimmed mean",
        _GRADIENT_THEN_MODEL,
        momentum=0.0,
        note="to leave out r stragglers and f Byzantine nodes costs an error of the order of (f, r; ε)-redundancy's ε",
    ),
    "ipg": RecipeTemplate(
        "signed-echo",
        "nnm+trimmed-mean",
        "iterative pre-conditioning: models and inverse Hessians, of 2,000 parameters or fewer, n ≥ 4f+1",
        momentum=0.0,
        lr=1.0,
        preconditioned=True,
        note="iterative pre-conditioning is proven for convex costs, and without Byzantine nodes",
    ),
    "circles": RecipeTemplate(
        "shown",
        "trimmed-mean",
        "for more than 65 nodes: each exchanges models with 64 random neighbours, and takes the trimmed mean",
        circle=64,
        note="where circles are smaller than the network, their guarantees hold with high probability, not always",
    ),
}

MODEL_RECIPES = [name for name, template in RECIPES.items() if all(part.what == "model" for part in template.parts)]
"""Recipes that exchange models alone, so that each node may take its local steps in its own way."""


def default_rule(
    recipe: str, slices: int | None, circle: int | None, gather: Wait | None, redundancy: int | None
) -> str:
    """The rule of a new network. A node of `trimmed` can judge the members only if it waits for all whole models."""
    rule = RECIPES[recipe].rule
    gathers_otherwise = (slices or 1) > 1 or circle is not None or gather == "all" or redundancy is not None
    return ROTATED if rule == JUDGED_ROTATED and gathers_otherwise else rule
