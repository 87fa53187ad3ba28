"""The settings in the table `recipe` of a genesis: what a step exchanges, and how."""

from collections.abc import Callable
from typing import Annotated

from pydantic import Field

from p2pnode.aggregation import registry as rules
from p2pnode.config import consensus
from p2pnode.config.circles import CIRCLE_MIN
from p2pnode.config.recipe_templates import (
    MODEL_RECIPES,
    RECIPES,
    SLICES_MAX,
    WIRES,
    Placement,
    Staleness,
    Wait,
    Wire,
    default_rule,
)
from p2pnode.config.round_settings import Consensus
from p2pnode.config.secure_aggregation import MASKED_RULE
from p2pnode.config.settings import defaults, differences
from p2pnode.config.settings.declaration import Choices, Need, Panel, Setting, Weakening, with_recipe
from p2pnode.config.settings.genesis_table import GenesisTable
from p2pnode.config.settings.needs import (
    ALL_AWAITED,
    COMMON_MODEL,
    CONSENSUS,
    ROUNDS_CODE,
    effect,
    gradients,
    has_circles,
    no_rounds,
)
from p2pnode.legacy.upgrades import REVISION
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.committee import MEMBERS_MAX, TRIMMED_MEAN_OVER_SIGNED_ECHO

_ONE_MODEL = "choose a --recipe of one gradient and one exchange of models a step, as trimmed or monna"
_CONSISTENT = [name for name, broadcast in BROADCASTS.items() if broadcast.consistent]
_ALL_MEMBERS = "it waits for all members until its patience is over"
_WAITS = "sites of {c.recipe} cannot train during an exchange"
_STATED_SIZES = (
    Need(
        "privacy",
        lambda c: not c.privacy,
        "each site would state the sizes of its gradients, which the noise of --privacy does not cover",
        ("leave --privacy out",),
    ),
    effect(
        "optimizer",
        lambda c: c.facts.coded is not False,
        "tables and built-in tasks train by SGD, whose steps follow the gradients' size already",
    ),
)


def _with_masks(old: Choices, new: Choices) -> bool:
    return with_recipe(old, new) and old.secure_aggregation == new.secure_aggregation


def _usual_rule(c: Choices) -> str:
    return default_rule(c.recipe, c.slices, c.circle, c.gather, c.redundancy)


def _judges_models(c: Choices) -> bool:
    return c.facts.f > 0 and (c.rule or _usual_rule(c)) == rules.JUDGED_ROTATED


def _has_none_to_spare(c: Choices) -> bool:
    least = TRIMMED_MEAN_OVER_SIGNED_ECHO.least(c.facts.f)
    return bool(c.facts.members and least and c.facts.members < least)


def _keeps_rule(old: Choices, new: Choices) -> bool:
    """The default of `trimmed` gives way to the options that it cannot serve."""
    gives_way = old.rule == _usual_rule(old) == rules.JUDGED_ROTATED != _usual_rule(new)
    return _with_masks(old, new) and not gives_way


def _keeps_codec(old: Choices, new: Choices) -> bool:
    """The default is chosen anew. In `trimmed`, any other codec gives way to a wire, to slices and to circles."""
    if new.rounds or not with_recipe(old, new):
        return _with_masks(old, new) and old.codec not in (consensus.DEFAULT_CODEC, consensus.codec_for(old.steps))
    is_default = differences.resolved_codec(old.codec, old.facts.f) == differences.default_codec(old)
    return not is_default and "wire" not in new.given and differences.allows(new)


def _keeps_weighting(old: Choices, new: Choices) -> bool:
    """Only a choice against the default is inherited, since the default follows the masks, the privacy and the rule."""
    is_chosen = bool(old.gradient_weighting) != defaults.weighs_by_default(old)
    may_not_apply = new.secure_aggregation or new.privacy or (old.gradient_weighting and "task" in new.given)
    return is_chosen and with_recipe(old, new) and not may_not_apply


def _keeps_tensor_sizes(old: Choices, new: Choices) -> bool:
    """As with the weighting, only a choice against the default is inherited."""
    # A genesis with masks never weighs, so its lack of weighting is no choice.
    is_chosen = bool(old.tensor_sizes) != defaults.states_tensor_sizes_by_default(old | {"gradient_weighting": None})
    may_not_apply = new.privacy or (old.tensor_sizes and "task" in new.given)
    return is_chosen and _with_masks(old, new) and not may_not_apply


def _trains(c: Choices) -> bool:
    """Whether the settings of training are known. A recipe alone has none."""
    return c.facts.members is not None or c.facts.source is not None


def _stateless(code: str, holds: Callable[[Choices], object], option: str, flag: str) -> Need:
    cause = f"with {option}, a site's next gradient would depend on its data in ways that no noise covers"
    return Need(code, holds, cause, (f"leave {flag} out",))


def _exchanges_one_model(c: Choices) -> bool:
    return c.exchanged == ["model"] and not c.template.preconditioned


def _has_momentum(c: Choices) -> bool:
    """Tables have none by default."""
    usual = c.facts.source != "table" and c.template.momentum != 0
    return usual if c.momentum is None else bool(c.momentum)


class RecipeFields(GenesisTable):
    name: Annotated[
        str,
        Setting(
            "Protocol and aggregation of a step; see `p2pnode list recipes`. Default: trimmed; consensus for scripts, "
            "tables and options that use its rounds.",
            Panel.USUAL,
            needs=(
                Need(
                    "loop",
                    lambda c: not c.facts.loop or (c.recipe in MODEL_RECIPES and not c.template.preconditioned),
                    "the node needs gradients for it, and cannot see those of your own loop",
                    (CONSENSUS,),
                ),
            ),
            simulated=True,
            planned=True,
        ),
    ] = Field("trimmed", description=f"choose one of {', '.join(RECIPES)}")

    broadcast: Annotated[
        str | None,
        Setting(
            f"One of {', '.join(BROADCASTS)}; default: by recipe.",
            Panel.USUAL,
            example="reliable",
            needs=(
                Need(
                    "asynchronous",
                    lambda c: not c.rounds or c.broadcast == c.template.broadcast,
                    "consensus has no such option, as it needs the certificates of signed-echo",
                ),
                Need(
                    "judge",
                    lambda c: not (c.broadcast == "reliable" and _judges_models(c) and _has_none_to_spare(c)),
                    "with fewer than 4f+1 members, a node cannot lower a member that keeps moving the model",
                    ("add members, or choose --recipe consensus",),
                    "note",
                ),
            ),
            inherit=with_recipe,
            simulated=True,
            planned=True,
        ),
    ] = Field(None, description=f"choose one of {', '.join(BROADCASTS)}")

    rule: Annotated[
        Annotated[str, Field(pattern=r"^[^:]+$")] | None,
        Setting(
            "One of `p2pnode list rules`, or your FILE.py:NAME; default: the recipe's.",
            Panel.USUAL,
            example="median",
            needs=(
                Need(
                    "masks",
                    lambda c: not c.secure_aggregation or rules.find(c.rule).name == MASKED_RULE,
                    "it must read each update, and --secure-aggregation hides them. Without a rule, the members take "
                    "the mean of updates that are proven to be within a bound",
                ),
            ),
            inherit=_keeps_rule,
            simulated=True,
            planned=True,
        ),
    ] = Field(None, description="choose one that `p2pnode list rules` names")

    sub_rounds: Annotated[
        Annotated[int, Field(ge=1, le=64)] | None,
        Setting(
            "Sub-rounds of each averaging agreement; the default follows the recipe, n and f.",
            Panel.ASYNCHRONOUS,
            example=3,
            idle=1,
            needs=(no_rounds("its nodes have the same model after one exchange"),),
            inherit=with_recipe,
            simulated=True,
            planned=True,
        ),
    ] = None

    gather: Annotated[
        Wait | None,
        Setting(
            "Vectors to wait for: quorum (n−f) or all.",
            Panel.ASYNCHRONOUS,
            example="all",
            needs=(
                no_rounds(_ALL_MEMBERS, "choose a longer --patience"),
                effect("quorum", lambda c: c.facts.f or (c.sub_rounds and len(c.exchanged) > 1), ALL_AWAITED),
            ),
            inherit=with_recipe,
            simulated=True,
        ),
    ] = Field(None, description="choose quorum or all")

    redundancy: Annotated[
        Annotated[int, Field(ge=0, lt=MEMBERS_MAX)] | None,
        Setting(
            "Number of nodes not to wait for, at least f; default: f.",
            Panel.ASYNCHRONOUS,
            example=1,
            needs=(
                no_rounds(_ALL_MEMBERS, "choose a shorter --patience"),
                Need(
                    "gather",
                    lambda c: c.gather != "all" or not c.redundancy,
                    "--gather all waits for every member",
                    ("leave --gather out",),
                ),
            ),
            inherit=with_recipe,
            simulated=True,
        ),
    ] = None

    local_steps: Annotated[
        Annotated[int, Field(ge=1, le=10**6)] | None,
        Setting(
            "Gradient steps in a round, between two exchanges; default: 10 in consensus and in a real network of "
            "trimmed, else mostly 1.",
            Panel.TRAINING,
            example=2,
            idle=1,
            needs=(
                Need(
                    "gradients",
                    lambda c: "gradient" not in c.exchanged,
                    "{c.recipe} exchanges gradients, one a step",
                    ("choose a --recipe that exchanges models alone, as ce",),
                ),
            ),
            default=lambda c, _: c.drafted_local_steps,
            inherit=with_recipe,
            simulated=True,
            planned=True,
        ),
    ] = None

    placement: Annotated[
        Placement | None,
        Setting(
            "Momentum of the node's gradients (worker) or of agreed directions (update).",
            Panel.ASYNCHRONOUS,
            example="update",
            needs=(
                no_rounds("it has momentum in both places", "choose --momentum and --outer-momentum"),
                Need(
                    "direction",
                    lambda c: c.rounds or c.placement != "update" or "gradient" in c.exchanged,
                    "{c.recipe} agrees on no direction for momentum",
                    ("choose a --recipe that exchanges gradients, as distributed-momentum",),
                ),
                effect("momentum", _has_momentum, "the momentum is 0", "add --momentum 0.9"),
            ),
            inherit=with_recipe,
            simulated=True,
        ),
    ] = Field(None, description="choose worker or update")

    wire: Annotated[
        Wire | None,
        Setting(
            f"Number format of vectors in the asynchronous recipes: {', '.join(WIRES)}; default: float32.",
            Panel.ASYNCHRONOUS,
            example="float16",
            needs=(
                no_rounds("it sends encoded updates, not models", f"choose a --codec ({', '.join(consensus.CODECS)})"),
                Need(
                    "scales",
                    lambda c: c.wire != "int8" or not c.template.preconditioned,
                    "{c.recipe} exchanges a model and its pre-conditioner, whose numbers differ too much in size for "
                    "common scales",
                    ("choose --wire float16",),
                ),
            ),
            inherit=lambda old, new: with_recipe(old, new) and "codec" not in new.given,
            simulated=True,
            planned=True,
        ),
    ] = Field(None, description=f"choose one of {', '.join(WIRES)}")

    staleness: Annotated[
        Staleness | None,
        Setting(
            "1: compute the next gradient while models are exchanged; default: 0, afterwards.",
            Panel.ASYNCHRONOUS,
            example=1,
            idle=0,
            needs=(
                no_rounds("every update starts from the agreed model", "add --overlap", "choose more --local-steps"),
                gradients("take gradients while models travel"),
                Need(
                    "models",
                    lambda c: c.exchanged == ["model"],
                    "{c.recipe} exchanges more than one model a step",
                    (_ONE_MODEL,),
                ),
                Need(
                    "hessian",
                    lambda c: not c.template.preconditioned,
                    "{c.recipe} takes the gradient and the Hessian of a step at one model",
                    (_ONE_MODEL,),
                ),
                Need(
                    "local-steps",
                    lambda c: c.gradients == 1,
                    "{c.recipe} takes {c.gradients} gradients a step, each at the outcome of the last",
                    ("choose --local-steps 1",),
                ),
            ),
            inherit=with_recipe,
            simulated=True,
            planned=True,
        ),
    ] = None

    slices: Annotated[
        Annotated[int, Field(ge=1, le=SLICES_MAX)] | None,
        Setting(
            "Parts of the model, of which a step exchanges one; default: 1, the whole model.",
            Panel.ASYNCHRONOUS,
            example=2,
            idle=1,
            needs=(
                no_rounds("every round updates the whole model", "choose more --local-steps"),
                Need(
                    "models",
                    _exchanges_one_model,
                    "a step of {c.recipe} exchanges other vectors than the model",
                    ("choose --recipe trimmed, monna, ce or dsgd",),
                ),
            ),
            inherit=with_recipe,
            simulated=True,
            planned=True,
        ),
    ] = None

    circle: Annotated[
        Annotated[int, Field(ge=CIRCLE_MIN, lt=MEMBERS_MAX, multiple_of=2)] | None,
        Setting(
            "An even number of nodes with which each exchanges vectors, others in each pass over the slices; default: "
            "the recipe's, or all others.",
            Panel.ASYNCHRONOUS,
            example=CIRCLE_MIN,
            needs=(
                Need(
                    "asynchronous",
                    lambda c: not c.rounds,
                    "consensus has no such option, as all members agree on all updates",
                    ("choose --recipe circles",),
                ),
                Need(
                    "broadcast",
                    lambda c: not (c.facts.new and has_circles(c) and c.broadcast in _CONSISTENT),
                    "its bound is for a plain or shown broadcast, not for --broadcast {c.broadcast}",
                    ("choose --broadcast shown",),
                ),
                Need(
                    "sub-rounds",
                    lambda c: not (c.facts.new and has_circles(c)) or c.sub_rounds in (None, 1),
                    "its bound is for one exchange, not for --sub-rounds {c.sub_rounds}",
                    ("leave --sub-rounds out",),
                ),
                Need(
                    "rule",
                    lambda c: (
                        not (c.facts.new and has_circles(c) and c.rule)
                        or rules.find(c.rule).name in rules.TRIMMED_MEANS
                    ),
                    "its bound is for trimmed-mean and rotated-trimmed-mean, not for --rule {c.rule}",
                    ("leave --rule out",),
                ),
                Need(
                    "gather",
                    lambda c: not (c.facts.new and has_circles(c) and c.gather == "all"),
                    "a circle may have a Byzantine member at any f, for which --gather all would wait forever",
                    ("leave --gather out",),
                ),
                effect(
                    "members",
                    lambda c: c.facts.members is None or has_circles(c),
                    "one circle holds all {c.facts.members} members",
                ),
            ),
            inherit=with_recipe,
            simulated=True,
            planned=True,
        ),
    ] = None

    patience: Annotated[
        Annotated[float, Field(ge=0, le=consensus.PATIENCE_MAX_S)] | None,
        Setting(
            f"Seconds that a step waits for slow nodes; default: {consensus.PATIENCE_S:g} in consensus, most of a step "
            f"in trimmed, else 0. In these two recipes, values from {consensus.PATIENCE_S:g} on grow with the length "
            f"of a step, up to {consensus.GROWN_PATIENCE_S:g}.",
            Panel.DEFENCE,
            example=20.0,
            needs=(
                effect("quorum", lambda c: c.facts.f or c.redundancy or c.circle or c.template.circle, ALL_AWAITED),
                Need(
                    "judge",
                    lambda c: c.patience or not _judges_models(c),
                    "a node that does not wait has no model to spare, so it cannot lower a member that keeps moving "
                    "the model",
                    verdict="note",
                ),
            ),
            inherit=with_recipe,
            simulated=True,
        ),
    ] = None

    patience_max: Annotated[
        Annotated[float, Field(ge=0, le=consensus.PATIENCE_MAX_S)] | None,
        Setting(
            "Lets the patience grow with the length of a step, up to these seconds. A new genesis of consensus or "
            f"trimmed has {consensus.GROWN_PATIENCE_S:g}, unless its patience is longer or below "
            f"{consensus.PATIENCE_S:g}.",
        ),
    ] = None

    codec: Annotated[
        str | None,
        Setting(
            f"Encoding of updates in consensus: {', '.join(consensus.CODECS)}; default: {consensus.DEFAULT_CODEC}, "
            "but int8 below ten rounds, and float32 below three. "
            "In trimmed, of a model's difference from the sender's last one: int4, or int8 if f > 1; float32 sends "
            "whole models. A new network with a small model has float32. "
            "Without --recipe, this option selects consensus.",
            Panel.ROUNDS,
            example="int8",
            needs=(
                *differences.NEEDS,
                Need(
                    "masks",
                    lambda c: not c.secure_aggregation,
                    "with --secure-aggregation an update is masked integers of 56 bits",
                    ("leave --secure-aggregation out",),
                ),
            ),
            default=defaults.codec,
            inherit=_keeps_codec,
            simulated=True,
            planned=True,
        ),
    ] = Field(None, description=f"choose one of {', '.join(consensus.CODECS)}")

    outer_lr: Annotated[
        Annotated[float, Field(gt=0, le=10)] | None,
        Setting(
            "Rate of the outer step, which consensus takes along the aggregate; default: "
            f"{Consensus().outer_lr:g}; 1 without momentum.",
            Panel.ROUNDS,
            example=0.5,
            needs=(COMMON_MODEL,),
            inherit=with_recipe,
            simulated=True,
        ),
    ] = None

    outer_momentum: Annotated[
        Annotated[float, Field(ge=0, le=0.99)] | None,
        Setting(
            f"Nesterov momentum of the outer step in consensus; default: {Consensus().outer_momentum:g}; "
            f"0 below {consensus.MOMENTUM_STEPS_MIN} local steps, in the schedule of --privacy, or with several "
            "optimizers.",
            Panel.ROUNDS,
            example=0.5,
            needs=(COMMON_MODEL,),
            default=defaults.outer_momentum,
            off_at_zero=True,
            inherit=with_recipe,
            simulated=True,
            planned=True,
        ),
    ] = None

    overlap: Annotated[
        bool,
        Setting(
            "Go on with the local steps during each exchange. On a slow link, rounds are faster but may learn less. "
            "Without --recipe, this option selects consensus.",
            Panel.ROUNDS,
            example=True,
            needs=(
                Need(
                    ROUNDS_CODE,
                    lambda c: c.rounds or c.recipe == "trimmed",
                    _WAITS,
                    (CONSENSUS, "choose --recipe trimmed", "choose --staleness 1 instead"),
                ),
                Need("loop", lambda c: c.rounds or not c.facts.loop, _WAITS + " in a script", (CONSENSUS,)),
                Need("privacy", lambda c: c.rounds or not c.privacy, _WAITS + " with --privacy", (CONSENSUS,)),
                Need(
                    "slices",
                    lambda c: c.rounds or (c.slices or 1) == 1,
                    _WAITS + " with --slices",
                    ("leave --slices out",),
                ),
                Need(
                    "staleness",
                    lambda c: c.rounds or not c.staleness,
                    "--staleness 1 takes a gradient during the exchange already",
                    ("leave --staleness out",),
                ),
                Need(
                    "local-steps",
                    lambda c: c.gradients > 1,
                    "the last local step needs the exchange's result, and this network takes no other",
                    ("choose more --local-steps, as `p2pnode plan --link …` finds them",),
                ),
            ),
            inherit=with_recipe,
            planned=True,
        ),
    ] = False

    gradient_weighting: Annotated[
        bool | None,
        Setting(
            "In consensus, weigh each site's update where that site has gradients, if it trains with Adam or the like. "
            "Default: on for a script or a task of your own, unless updates are masked, private or trimmed.",
            Panel.ROUNDS,
            example=True,
            idle=False,
            needs=(
                COMMON_MODEL,
                Need(
                    "masks",
                    lambda c: not c.secure_aggregation,
                    "each site would state the sizes of its gradients, which --secure-aggregation hides",
                    ("leave --secure-aggregation out",),
                ),
                *_STATED_SIZES,
            ),
            default=defaults.gradient_weighting,
            on_by_default=True,
            inherit=_keeps_weighting,
            weakens=(
                Weakening(
                    "gradient-sizes",
                    lambda old, new: new.gradient_weighting and not old.gradient_weighting,
                    "this site now states the sizes of its gradients, if it trains with Adam or the like",
                ),
            ),
            simulated=True,
        ),
    ] = None

    secure_aggregation: Annotated[
        bool,
        Setting(
            "In consensus, mask the updates: members see only their sum. Needs 2f+3 and 3f+1 members or more.",
            Panel.USUAL,
            example=True,
            needs=(COMMON_MODEL,),
            inherit=with_recipe,
            weakens=(
                Weakening(
                    "masks",
                    lambda old, new: old.secure_aggregation and not new.secure_aggregation,
                    "updates are no longer masked, so every member can read them",
                ),
            ),
            simulated=True,
            planned=True,
        ),
    ] = False

    collusion: Annotated[
        Annotated[int, Field(ge=1, lt=MEMBERS_MAX)] | None,
        Setting(
            "t, the members that together still cannot read a masked update. Needs 2f+2t+1 and 3f+t members; default: "
            "f and at least 1, as far as the members allow. A new genesis states it.",
            Panel.PRIVACY,
            example=2,
            needs=(
                COMMON_MODEL,
                Need("masks", lambda c: c.secure_aggregation, "no update is masked", ("add --secure-aggregation",)),
            ),
            inherit=_with_masks,
            weakens=(
                Weakening(
                    "collusion",
                    lambda old, new: 0 < new.collusion < old.collusion,
                    "an update is hidden from {new.collusion} of the members together, and no longer from "
                    "{old.collusion}",
                ),
            ),
            simulated=True,
            planned=True,
        ),
    ] = None

    tensor_sizes: Annotated[
        bool | None,
        Setting(
            "With --secure-aggregation, each site that trains with Adam or the like states one gradient size for each "
            "tensor, so that an attacker cannot spend the whole bound on the most sensitive ones. Default: on for a "
            "script or a task of your own, if f ≥ 1 and there is no --privacy.",
            Panel.PRIVACY,
            example=True,
            idle=False,
            needs=(
                COMMON_MODEL,
                Need("masks", lambda c: c.secure_aggregation, "no update is masked", ("add --secure-aggregation",)),
                *_STATED_SIZES,
            ),
            default=defaults.tensor_sizes,
            on_by_default=True,
            inherit=_keeps_tensor_sizes,
            weakens=(
                Weakening(
                    "tensor-sizes",
                    lambda old, new: new.tensor_sizes and not (old.tensor_sizes or old.gradient_weighting),
                    "this site now states one gradient size for each tensor, if it trains with Adam or the like",
                ),
            ),
            simulated=True,
        ),
    ] = None

    shared_noise: Annotated[
        bool,
        Setting(
            "With --privacy and --secure-aggregation, each site adds only a share of the noise, which no attacker can "
            "aim. The keys of t+1 members then reveal gradients without any noise.",
            Panel.PRIVACY,
            example=True,
            needs=(
                COMMON_MODEL,
                Need(
                    "masks",
                    lambda c: c.secure_aggregation,
                    "a share of the noise protects nothing unless it is masked",
                    ("add --secure-aggregation",),
                ),
                Need("privacy", lambda c: c.privacy or not _trains(c), "there is no noise", ("add --privacy EPSILON",)),
                _stateless("local-steps", lambda c: c.gradients == 1, "--local-steps {c.local_steps}", "--local-steps"),
                _stateless("momentum", lambda c: not c.momentum, "--momentum {c.momentum:g}", "--momentum"),
                Need(
                    "outer-momentum",
                    lambda c: not c.outer_momentum,
                    "--outer-momentum {c.outer_momentum:g} would multiply the noise in the weights",
                    ("leave --outer-momentum out",),
                ),
                Need(
                    "optimiser",
                    lambda c: not c.facts.own_optimiser,
                    "the members take each step together, so the optimiser of {c.task} would do nothing",
                    ("let the task name no optimiser",),
                ),
                Need(
                    "personal",
                    lambda c: c.facts.personal is None,
                    "personal layers would learn from a site's gradients without noise",
                    ("let the task name no personal part",),
                ),
            ),
            inherit=lambda old, new: _with_masks(old, new) and new.privacy,
            weakens=(
                Weakening(
                    "shared-noise",
                    lambda old, new: old.privacy and new.shared_noise and not old.shared_noise,
                    "this site no longer adds the whole noise itself, so its ε now rests on the other members",
                ),
            ),
            simulated=True,
            planned=True,
        ),
    ] = False

    revision: Annotated[
        Annotated[int, Field(ge=1, le=REVISION)] | None,
        Setting(f"Of the common computation. A new genesis has {REVISION}, and one that states none has 1."),
    ] = Field(None, description="upgrade p2pnode")
