"""Named recipes: what a step exchanges, over which broadcast, by which aggregation rule, in how many sub-rounds.

`build_recipe` rejects a network below the bounds of its rule and broadcast. For most rules, that is no proof.
"""

from dataclasses import dataclass, replace
from fractions import Fraction

import p2pnode.aggregation.registry as rules
from p2pnode.aggregation.rule import Rule
from p2pnode.config.circles import check_circle, resolve_circle
from p2pnode.config.consensus import (
    JUDGED_RULE,
    require_quorums,
    require_reproducible,
    resolve_consensus,
    resolve_patience,
)
from p2pnode.config.recipe_templates import (
    MODEL_RECIPES,
    RECIPES,
    SLICES_MAX,
    WIRES,
    ExchangeTemplate,
    Placement,
    Staleness,
    Wait,
    Wire,
    default_rule,
)
from p2pnode.config.round_settings import Consensus
from p2pnode.config.secure_aggregation import MASKED_RULE, resolve_collusion
from p2pnode.config.settings import differences, require_known
from p2pnode.config.settings.table import choose, require_compatible, require_limits
from p2pnode.errors import ConfigError
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.circle import circle_of
from p2pnode.protocols.committee import (
    PLAIN_BROADCAST,
    RELIABLE_BROADCAST,
    SIGNED_ECHO_BROADCAST,
    TRIMMED_MEAN_OVER_SIGNED_ECHO,
    Bound,
    Committee,
    masking,
    sub_rounds,
)
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.steps.plan import Exchange, StepPlan

RETAINED_STEPS_MIN = 3
"""Past steps that a node always answers for. With fewer, one lost link and one Byzantine node can leave an honest node
waiting for a peer that skipped its slot."""

RETAINED_STEPS_MAX = SLICES_MAX
"""Past steps that a node answers for at most: the longest pass over the slices. That is some 3 s of the fastest task,
about as far as nodes start apart."""

BROADCAST_BOUNDS = {
    "plain": PLAIN_BROADCAST,
    "shown": PLAIN_BROADCAST,
    "signed-echo": SIGNED_ECHO_BROADCAST,
    "direct-echo": SIGNED_ECHO_BROADCAST,
    "reliable": RELIABLE_BROADCAST,
}

PRECONDITIONED_MAX = 2000
"""Most parameters d of a model with a pre-conditioner: a vector holds d + d² + 1 numbers, then 16 MB."""

PRECISION_MAX = 63
"""Largest N of AVG_N. float32 cannot resolve a smaller diameter."""


@dataclass(frozen=True, slots=True)
class Recipe:
    """A published system as a list of exchanges.

    Args:
        name: a key of `RECIPES`.
        exchanges: in order; the outcome of the last is the next model, or the direction to it.
        batch_grows: whether the batch of step t, from 0, has at least t+1 samples.
        local_steps: gradient steps before a model is exchanged, ≥ 1.
        momentum_placement: "worker": momentum of the node's own gradients, before it proposes them. "update": momentum
            of the agreed directions.
        wire_dtype: dtype of proposed vectors, a key of `WIRES`. All computation is in float32.
        staleness: 1 takes a step's gradient at the node's last proposal, while that is exchanged, and applies it to the
            agreed model. Only for recipes of one gradient and one model exchange a step. The first gradient after a
            restart or a skipped step is always fresh, as with 0.
        preconditioned: whether nodes also agree on a pre-conditioner; see `p2pnode.training.preconditioning`.
        slices: r. Step t exchanges slice t mod r of the model. The other parameters keep the node's own update.
        circle: the size of a circle and the Byzantine members that it tolerates, if nodes do not exchange vectors with
            all others; see `p2pnode.protocols.circle`. Each pass over the slices has new circles.
        patience_s: how long a node that has a quorum's vectors waits for the other members, at most.
        consensus: None for the asynchronous recipes. Else a step is a round on one common model.
        patience_max_s: in long steps or rounds, the patience grows up to this.
        codec: that of the differences in which the proposals of `trimmed` travel; None if they travel whole.
        overlap: whether a site goes on training during its exchanges; see `p2pnode.training.overlap`.
    """

    name: str
    exchanges: tuple[Exchange, ...]
    batch_grows: bool = False
    local_steps: int = 1
    momentum_placement: Placement = "worker"
    wire_dtype: Wire = "float32"
    staleness: Staleness = 0
    preconditioned: bool = False
    slices: int = 1
    circle: Committee | None = None
    patience_s: float = 0.0
    consensus: Consensus | None = None
    patience_max_s: float = 0.0
    codec: str | None = None
    overlap: bool = False

    @property
    def dtype(self) -> int:
        """Wire code of all vectors."""
        return WIRES[self.wire_dtype]

    @property
    def collusion(self) -> int:
        """t of secure aggregation; 0 without it."""
        return 0 if self.consensus is None else self.consensus.collusion

    @property
    def shares_noise(self) -> bool:
        """Whether the members add the noise of privacy together, under their masks."""
        return self.consensus is not None and self.consensus.shared_noise

    @property
    def judges_work(self) -> bool:
        """Whether the rule has judges. They act only with f > 0, and not under Newton's method."""
        return any(one.rule.endswith((JUDGED_RULE, rules.JUDGED_ROTATED)) for one in self.exchanges)

    @property
    def total(self) -> bool:
        """Whether any broadcast is total, so that a slow member may need any member's vector."""
        return any(BROADCASTS[exchange.broadcast].total for exchange in self.exchanges)

    @property
    def exchanges_models(self) -> bool:
        """Whether a node that missed steps gets its peers' model."""
        return any(exchange.what == "model" for exchange in self.exchanges)

    @property
    def rotates(self) -> bool:
        """Whether the rule of any exchange aggregates in a rotated basis."""
        return any(rules.find(exchange.rule).rotates for exchange in self.exchanges)

    def with_gradients_only(self) -> Recipe:
        """Without the exchanges of models, if all nodes gather the same gradients. They agree while none misses one."""
        gradients = tuple(one for one in self.exchanges if one.what == "gradient" and one.stragglers_allowed == 0)
        return replace(self, exchanges=gradients or self.exchanges)

    @property
    def exchanges_one_model(self) -> bool:
        """Whether a step exchanges a model and nothing else, so that it may be a slice of it."""
        return [exchange.what for exchange in self.exchanges] == ["model"] and not self.preconditioned

    def steps_ahead(self, own_steps: int | None = None) -> int:
        """Returns the most local steps that a site takes during an exchange. It may have its own number of them."""
        if not self.overlap:
            return 0
        steps = own_steps or self.local_steps
        return steps // 2 if self.consensus is None else steps - 1

    @property
    def retained_steps(self) -> int:
        """Past steps that a node always answers for. A node that was away can thus still take the whole last pass."""
        return max(RETAINED_STEPS_MIN, self.slices)

    def vector_length(self, parameters: int) -> int:
        """Elements of a vector, for a model of d exchanged parameters: ⌈d/r⌉, or d + d² + 1 with a pre-conditioner."""
        return self.slice_length(parameters + self.preconditioned * (parameters**2 + 1))

    def slice_length(self, elements: int) -> int:
        """⌈d/r⌉, the length of every slice of d elements.

        Raises:
            ConfigError: if there are more slices than elements.
        """
        if self.slices > elements:
            raise ConfigError(
                f"slices = {self.slices}: the model has {elements} parameters",
                remedy="choose fewer",
                code="recipe.more-slices-than-parameters",
            )
        return -(-elements // self.slices)

    def slice_at(self, step: int, elements: int) -> slice:
        """Which of d elements a step exchanges. Any r consecutive steps exchange all of them.

        If r does not divide d, the last slices overlap others, so that all are equally long.
        """
        length = self.slice_length(elements)
        begin = min(step % self.slices * length, elements - length)
        return slice(begin, begin + length)

    def last_pass(self, steps: int) -> int:
        """The first of a run's last steps, one for each slice. Every node must take them, to end near the others."""
        return steps - self.slices

    def gradient_steps(self, steps: int) -> int:
        """How many of a run's steps take gradients: the first ones.

        With several slices, the last r steps only exchange. So all honest nodes end with nearly the same model.

        Raises:
            ConfigError: if there would be no step with a gradient.
        """
        if self.slices == 1:
            return steps
        if steps <= self.slices:
            raise ConfigError(
                f"slices = {self.slices}: the last {self.slices} steps take no gradient, so a run of {steps} learns "
                "nothing",
                remedy="choose more steps, or fewer slices",
                code="recipe.more-slices-than-steps",
            )
        return self.last_pass(steps)

    def needs_checkpoint(self, taken: int, steps: int, every: int) -> bool:
        """Whether a node saves its model after `taken` of a run's steps: after each `every`-th one; 0 saves none.

        With several slices it also saves before the last pass. Peers retain all of that pass, so a node that restarts
        can still take it. No later step would bring the slices that an older checkpoint lacks. Without any exchange
        of models, it saves after every step.
        """
        if not self.exchanges_models:
            return True
        return every > 0 and (taken % every == 0 or (self.slices > 1 and taken == self.last_pass(steps)))

    def exchanging(self, members: Committee) -> Committee:
        """How many members exchange vectors with each other, and how many of them may be Byzantine."""
        return self.circle or members

    def circle_of(self, member: PeerId, members: Committee, network: bytes, step: int) -> Committee:
        """The members that exchange vectors with this one in a step, itself included: all, or its circle."""
        return circle_of(member, members, self.circle, network, step // self.slices)

    def slots(self, step: int) -> int:
        """Slots of a step."""
        return sum(exchange.sub_rounds(step) for exchange in self.exchanges)

    def step_plan(self, steps: int) -> StepPlan:
        """Returns the plain values that the engine of an asynchronous recipe needs for a run of so many steps."""
        return StepPlan(
            steps=steps,
            exchanges=self.exchanges,
            slices=self.slices,
            last_pass=self.last_pass(steps),
            total=self.total,
            circle=self.circle,
            patience_s=self.patience_s,
            patience_max_s=self.patience_max_s,
            prefetch_until=self.gradient_steps(steps) if self.staleness else 0,
            chained=self.codec is not None,
        )


def build_recipe(
    name: str,
    committee: Committee,
    broadcast: str | None = None,
    rule: str | None = None,
    rounds: int | None = None,
    *,
    guarded: bool = True,
    **options: object,
) -> Recipe:
    """The recipe of this name; arguments that are not None replace its defaults.

    Args:
        broadcast, rule, options: see `p2pnode.config.settings.recipe`. With `gather` "all", as in server-based papers,
            all nodes hold one model. Only with f > 0, which simulates a trusted server, do they exchange no models
            after gradients.
        rounds: sub-rounds of each averaging agreement; see `ExchangeTemplate` for the default.
        guarded: False skips the theorem guard, for simulations of what then breaks.

    Raises:
        ConfigError: for an unknown name, for an option that the recipe does not have, or where no theorem covers the
            choice at this n and f.
    """
    chosen = choose(recipe=name, broadcast=broadcast, rule=rule, sub_rounds=rounds, **options)
    require_compatible(chosen)
    require_limits(chosen)
    template, local_steps = chosen.template, chosen.gradients
    broadcast = require_known("broadcast", template.broadcast if broadcast is None else broadcast, BROADCASTS)
    if rule is None:
        rule = default_rule(name, chosen.slices, chosen.circle, chosen.gather, chosen.redundancy)
    own_rule = rules.find(rule)
    if template.consensus:
        if chosen.secure_aggregation:
            own_rule = rules.find(MASKED_RULE)
        require_reproducible(own_rule)
        t = resolve_collusion(committee, chosen.secure_aggregation, chosen.collusion)  # needs more than a quorum
        if guarded:
            require_quorums(committee)
        patience_s, patience_max_s = resolve_patience(chosen.patience, chosen.patience_max)
        consensus = resolve_consensus(local_steps, chosen.codec, chosen.outer_lr, chosen.outer_momentum)
        return Recipe(
            name,
            (Exchange("model", broadcast, own_rule.name, (1,)),),
            local_steps=local_steps,
            patience_s=patience_s,
            patience_max_s=patience_max_s,
            consensus=replace(consensus, collusion=t, shared_noise=chosen.shared_noise),
            overlap=chosen.overlap,
        )
    dealt = resolve_circle(committee, template.circle if chosen.circle is None else chosen.circle, guarded=guarded)
    committee = dealt or committee
    allowed = _stragglers_allowed(committee, chosen.gather, chosen.redundancy)
    parts = template.parts
    if dealt is not None:
        check_circle(dealt, parts, own_rule.name, consistent=BROADCASTS[broadcast].consistent, rounds=rounds)
    exchanges = []
    for part in parts:
        part_rule = own_rule if part.rule is None else rules.find(part.rule)
        _check_centre(part, part_rule)
        _check_memory(name, part_rule)
        if guarded:
            _check_theorem(committee, part, broadcast, part_rule, allowed)
        counts = _sub_rounds(committee, part, broadcast, part_rule.name, allowed) if dealt is None else (1,)
        if rounds is not None and (part.rounds != "once" or len(parts) == 1 or allowed == 0):
            counts = (rounds,)
        exchanges.append(Exchange(part.what, broadcast, part_rule.name, counts, allowed))
    if (patience_max_s := chosen.patience_max) is None:
        patience_max_s = default_patience_max(name, chosen.patience, chosen.redundancy, chosen.circle)
    else:
        resolve_patience(chosen.patience or 0.0, patience_max_s)  # raises if the maximum is the shorter one
    recipe = Recipe(
        name,
        tuple(exchanges),
        template.batch_grows,
        local_steps,
        chosen.placement or template.momentum_placement,
        chosen.wire or "float32",
        chosen.staleness or 0,
        template.preconditioned,
        chosen.slices or 1,
        dealt,
        chosen.patience or 0.0,
        patience_max_s=patience_max_s,
        codec=differences.resolved_codec(chosen.codec, committee.f),
        overlap=chosen.overlap,
    )
    _check_judges(recipe)
    return recipe.with_gradients_only() if committee.f else recipe


def default_patience_max(name: str, patience: float | None, redundancy: int | None, circle: int | None) -> float:
    """The seconds up to which a new network's waits grow. It is 0 if the network leaves members out on purpose."""
    waits_for_all = RECIPES[name].consensus or (RECIPES[name].patient and redundancy is None and circle is None)
    return resolve_patience(patience, None)[1] if waits_for_all else 0.0


def _check_memory(recipe: str, rule: Rule) -> None:
    if rule.name.endswith(JUDGED_RULE) and not rule.is_foreign:
        raise ConfigError(
            f"rule = {rule.name!r}: its memory needs a common model, and the nodes of {recipe} have none",
            remedy="choose --recipe consensus, or leave --rule out; huber-mean is a similar rule without a memory",
            code="rule.needs-consensus",
        )


def _check_judges(recipe: Recipe) -> None:
    gathers_all_models = recipe.exchanges_one_model and recipe.slices == 1 and recipe.circle is None
    first = recipe.exchanges[0]
    is_plain = first.rule == rules.JUDGED_ROTATED and first.stragglers_allowed is None
    if recipe.judges_work and not (gathers_all_models and is_plain):
        raise ConfigError(
            f"rule = {rules.JUDGED_ROTATED!r}: it judges the whole, unchanged models of all members in each step",
            remedy="choose it alone, under --recipe trimmed without slices, circles, gather and redundancy; or choose "
            f"{rules.ROTATED}",
            code="rule.needs-whole-models",
        )


def _check_centre(part: ExchangeTemplate, rule: Rule) -> None:
    if rule.wants_centre and part.what == "gradient":
        raise ConfigError(
            f"rule = {rule.name!r}: it measures from the last model, but this recipe aggregates gradients",
            remedy="choose gradient-elimination, which measures from zero, or a recipe that exchanges models",
            code="rule.needs-models",
        )


def _stragglers_allowed(committee: Committee, gather: Wait | None, redundancy: int | None) -> int | None:
    if gather == "all":
        return 0
    if redundancy is None or redundancy == committee.f:
        return None
    if not 0 <= redundancy < committee.n:
        raise ConfigError(
            f"redundancy = {redundancy}: a node must wait for at least one of {committee.n} members",
            remedy="lower it",
            code="recipe.redundancy-too-large",
        )
    return redundancy


def _check_theorem(
    committee: Committee, part: ExchangeTemplate, broadcast: str, rule: Rule, stragglers_allowed: int | None
) -> None:
    """The theorem guard."""
    n, f = committee.n, committee.f
    if stragglers_allowed is not None and n - stragglers_allowed > committee.gather_quorum:
        raise ConfigError(
            f"f = {f}: a node that waits for {n - stragglers_allowed} of {n} members waits forever if f are silent",
            remedy="leave out `gather`, choose redundancy ≥ f, or choose f=0",
            code="recipe.waits-forever",
        )
    bound = _bound(f, part, broadcast, rule, stragglers_allowed)
    if bound.covers(committee):
        # With a total broadcast, a node may gather all n vectors.
        rule.check(n if BROADCASTS[broadcast].total else n - (stragglers_allowed or f), f)
        return
    least = bound.least(f)
    claim = f"{rule.name} over {broadcast} needs {bound}: n={n} tolerates f={bound.tolerated(n)}"
    remedies = [f"choose f={bound.tolerated(n)}"]
    if least is not None:
        claim += f"; f={f} needs n ≥ {least}"
        remedies.insert(0, f"use n ≥ {least} nodes")
    else:
        remedies.append("choose another rule")
    raise ConfigError(f"f = {f}: {claim}", remedy=", or ".join(remedies), code="recipe.f-too-large")


def _bound(f: int, part: ExchangeTemplate, broadcast: str, rule: Rule, stragglers_allowed: int | None) -> Bound:
    """The committees for which this exchange is proven: the stricter bound of rule and broadcast at this f."""
    bound = rule.bound_over(broadcast)
    if bound.factor is None:
        return bound
    if part.rounds == "once":
        needs = rule.inputs_min
        bound = needs.bound(rule.source)
        if stragglers_allowed is not None:
            bound = Bound(needs.factor, needs.offset + stragglers_allowed, rule.source)
    elif stragglers_allowed is not None:
        if rule.name not in rules.TRIMMED_MEANS or not BROADCASTS[broadcast].consistent:
            return Bound(None, 0, "nothing is proven of an agreement among other than n−f members")
        bound = Bound(2, 2 * stragglers_allowed + 1, "contraction r/(n−r−2f)")
    return max(bound, BROADCAST_BOUNDS[broadcast], key=lambda one: one.least(f) or 0)


def proven(recipe: Recipe, committee: Committee) -> tuple[Bound, ...]:
    """For each exchange, the committees for which it is proven, and the source; for f = 0 the bound at f = 1."""
    if recipe.consensus is not None:
        bounds = masking(recipe.collusion) if recipe.collusion else (SIGNED_ECHO_BROADCAST,)
        return (min(bounds, key=lambda bound: bound.tolerated(committee.n)),)
    allowed = recipe.exchanges[0].stragglers_allowed
    parts = [part for part in RECIPES[recipe.name].parts if recipe.exchanges_models or part.what == "gradient"]
    return tuple(
        _bound(max(1, committee.f), part, exchange.broadcast, rules.find(exchange.rule), allowed)
        for part, exchange in zip(parts, recipe.exchanges, strict=True)
    )


def has_judges(committee: Committee, rule: str) -> bool:
    """Whether each node weighs the gathered models by its own judge.

    Two nodes that weigh them differently no longer share the n−f vectors of their witnesses. So this needs as
    many members as an agreement without witnesses.
    """
    return rule == rules.JUDGED_ROTATED and committee.f > 0 and TRIMMED_MEAN_OVER_SIGNED_ECHO.covers(committee)


def contraction(
    committee: Committee, broadcast: str, rule: str, stragglers_allowed: int | None = None
) -> Fraction | None:
    """Upper bound of the honest diameter after a sub-round, relative to the one before; None if none below 1 is proven.

    For a trimmed mean it is the spread of each coordinate in the rule's basis. The arguments are as in `Exchange`.
    """
    kind = BROADCASTS[broadcast]
    left = None
    if rule in rules.TRIMMED_MEANS:
        has_witnesses = kind.total and not has_judges(committee, rule)
        left = committee.trimmed_mean_contraction(
            consistent=kind.consistent, total=has_witnesses, absent=stragglers_allowed
        )
    elif stragglers_allowed is None and rule == "minimum-diameter":
        left = committee.minimum_diameter_contraction
    elif stragglers_allowed is None and rule == "nearest-neighbour":
        left = committee.nearest_neighbour_contraction(consistent=kind.consistent)
    return left if left is not None and left < 1 else None


def _sub_rounds(
    committee: Committee, part: ExchangeTemplate, broadcast: str, rule: str, stragglers_allowed: int | None
) -> tuple[int, ...]:
    """As `Exchange.rounds`. Nearest-neighbour averaging has one sub-round, as in MoNNA's experiments."""
    if part.rounds == "log":
        return tuple(1 + n for n in range(1, PRECISION_MAX + 1))
    left = contraction(committee, broadcast, rule, stragglers_allowed)
    if left is None or part.rounds == "once":
        return (1,)
    if part.rounds == "halve":
        return (1 if rule == "nearest-neighbour" else sub_rounds(left),)
    # AVG_N for N = 1, 2, …: the fewest sub-rounds that leave 2^−N of the honest diameter.
    spread = Fraction(committee.distortion if rule in rules.TRIMMED_MEANS else 1)
    rounds: list[int] = []
    taken = 0
    for n in range(1, PRECISION_MAX + 1 if part.rounds == "avg-n" else 2):
        while taken == 0 or spread > Fraction(1, 2**n):
            taken, spread = taken + 1, spread * left
        rounds.append(taken)
    return tuple(rounds)


def require_own_steps(recipe: str, setting: str) -> None:
    """Check that nodes of this recipe take steps of their own, which a setting changes.

    Raises:
        ConfigError: naming the recipes that fit, if nodes step along agreed gradients.
    """
    if recipe in RECIPES and recipe not in MODEL_RECIPES:
        raise ConfigError(
            f"{setting}: nodes of {recipe} agree on gradients and step along them, so none takes steps of its own",
            remedy=f"choose a recipe that exchanges models ({', '.join(MODEL_RECIPES)}), or leave {setting} out",
            code="recipe.no-local-steps",
        )


def require_own_local_steps(local_steps: int | None, recipe: Recipe) -> None:
    """Check that a node may take this number of local steps in place of the recipe's.

    Raises:
        ConfigError: if the recipe does not allow it.
    """
    if local_steps is None:
        return
    if recipe.consensus is None:
        raise ConfigError(
            f"local_steps = {local_steps}: all nodes of {recipe.name} take equally many",
            remedy="remove it from node.toml, or choose the recipe consensus",
            code="recipe.local-steps-fixed",
        )
    if local_steps > recipe.local_steps:
        raise ConfigError(
            f"local_steps = {local_steps}: a round of this network has {recipe.local_steps}",
            remedy="lower it in node.toml, or remove it",
            code="recipe.too-many-local-steps",
        )


def require_preconditioner(parameters: int | None, personal: str | None) -> None:
    """Check that nodes can agree on a pre-conditioner of their model.

    Args:
        parameters: of the model; None if unknown.
        personal: as in `Task`.

    Raises:
        ConfigError: if not.
    """
    if parameters is not None and parameters > PRECONDITIONED_MAX:
        raise ConfigError(
            f"recipe = 'ipg': a pre-conditioner of {parameters:,} parameters has {parameters**2:,} numbers",
            remedy=f"train {PRECONDITIONED_MAX:,} parameters or fewer, such as the last layer alone: freeze the "
            "others by requires_grad_(False)",
            code="recipe.model-too-large",
        )
    if personal is not None:
        raise ConfigError(
            "personal: ipg exchanges the whole model",
            remedy="leave it out, or choose trimmed",
            code="recipe.no-personal-layers",
        )
