"""The defaults of a new network that follow from its model or data, and what the owner is told of them."""

from collections.abc import Sequence
from statistics import median_high

from p2pnode.aggregation import registry as rules
from p2pnode.aggregation.weight_cap import weight_cap
from p2pnode.config import class_shares as shares
from p2pnode.config import newton
from p2pnode.config.consensus import COORDINATE_RULES, codec_for
from p2pnode.config.settings import differences
from p2pnode.config.settings.declaration import Choices, Tell
from p2pnode.findings import Finding
from p2pnode.protocols.committee import agreement_members_min
from p2pnode.protocols.rounds.plan import ROUND_MEMBERS_MAX

SMALL_MODEL = 2**16
"""Parameters up to which a new network sends float32. Such an update has 256 KiB, so quantization would save little.
It would drown the small coefficients of large features, as 128 numbers share one scale."""

_UNEQUAL = 2
"""Sites are unequal if one has more than so many times the rows of another."""

_UNEQUAL_FOR_ESTIMATES = 1.2
"""The same for a Cox or a Poisson model without attackers, whose coefficients should be those of the pooled rows."""

_CALIBRATE = "adjust them to a site's patients by `p2pnode predict --calibrate TABLE`"

_SKEWED_ALPHA = 0.5

LARGE_TESTNET = 44
"""Among more nodes than this, the 1,437 samples of `digits` do not give each node the task's batch of 32."""

_DIGITS_STEPS, _DIGITS_GRADIENTS = 20, 60
"""The fewest steps and gradients of a node with which a large testnet learns `digits`, to an accuracy of about 0.96."""


BARRING_NEWTON = ("overlap", "balance", "clip_samples", "proximal", "keep_best", "stop_after", "rollback")
"""No genesis with `newton` has these settings."""

OF_GRADIENT_DESCENT = (
    *("lr", "momentum", "local_batch", "lr_decay_every", "lr_cooldown", "local_steps", "clip"),
    *("outer_lr", "outer_momentum", "codec", "average_samples", *BARRING_NEWTON),
)
"""The options that Newton's method could not obey."""


def asks_for_descent(c: Choices, name: str) -> bool:
    """Whether this option's value needs gradient descent. Newton's method sends float32, and counts by rows."""
    value = c[name]
    if name == "average_samples":
        return bool(value == 0)
    if name == "proximal":
        return bool(value)
    return value is not None and value is not False and value != "float32"


def fits_newton(c: Choices) -> bool:
    return c.facts.schema is not None and newton.coefficients_of(c.facts.schema) <= newton.COEFFICIENTS_MAX


def has_rounds_for_newton(c: Choices) -> bool:
    return not (c.facts.new and c.secure_aggregation and c.steps) or c.steps >= newton.MASKED_ROUNDS_MIN


def takes_newton(c: Choices, tell: Tell) -> bool:
    """Returns whether a new network of tables fits by Newton's method. It says why a linear model does not."""
    if c.newton is not None or c.privacy is not None or not newton.is_linear_table(c.facts.schema):
        return bool(c.newton)
    if not c.rounds:
        cause, remedy = f"with --recipe {c.recipe}", "choose --recipe consensus"
    elif not fits_newton(c):
        cause, remedy = f"with more than {newton.COEFFICIENTS_MAX:,} coefficients", newton.NARROWER
    elif not has_rounds_for_newton(c):
        cause, remedy = f"with fewer than {newton.MASKED_ROUNDS_MIN} masked rounds", "leave out --steps"
    elif options := [f"--{name.replace('_', '-')}" for name in OF_GRADIENT_DESCENT if asks_for_descent(c, name)]:
        cause, remedy = f"with {options[0]}", f"leave out {', '.join(options)}"
    else:
        return True
    text = f"{cause}, the model trains by gradient descent. Its coefficients may stop far short of the estimate"
    tell(Finding("default.gradient-descent", "note", text, f"for exact ones with standard errors, {remedy}"))
    return False


def note_weights_of_newton(c: Choices, tell: Tell) -> None:
    """Says if a chosen rule keeps Newton's method from counting the sites by their rows."""
    if not c.facts.f and c.rule is not None and ("clip" in c.rule or rules.find(c.rule).name.endswith("median")):
        text = f"{c.rule} is no plain mean, also with f = 0, so the model's coefficients may miss the estimate"
        tell(Finding("default.unweighted", "note", text, "leave --rule out"))


def steps(c: Choices, tell: Tell) -> int | None:
    """A large testnet of `digits` takes fewer steps than the task, because their cost grows with n² or faster.

    That holds only if the testnet chooses the batch: with one of the user's, so few steps may not learn the task.
    """
    is_large = c.facts.colocated and (c.facts.members or 0) > LARGE_TESTNET and not (c.local_batch or c.pad_batch)
    # Slices need a step for each of them, and the schedule of a private run follows its budget.
    if not (is_large and c.facts.source == "task" and c.task == "digits") or c.slices or c.privacy:
        return None
    fewer = max(_DIGITS_STEPS, -(-_DIGITS_GRADIENTS // c.gradients))
    text = f"a step of {c.facts.members} nodes on one machine takes seconds, so the run has only {fewer} steps"
    tell(Finding("default.steps", "note", text, "--steps chooses another number"))
    return fewer


def codec(c: Choices, _tell: Tell) -> str | None:
    is_small = c.facts.parameters is not None and c.facts.parameters <= SMALL_MODEL
    if not c.rounds:
        return None if is_small or c.facts.parameters is None else differences.default_codec(c)
    return None if c.secure_aggregation else "float32" if is_small else codec_for(c.steps)


def outer_momentum(c: Choices, tell: Tell) -> float | None:
    if not (c.rounds and c.facts.opponents):
        return None
    text = "several optimizers train the model, so there is no outer momentum: it makes a GAN oscillate"
    remedy = "if they all lower one loss, --outer-momentum 0.95 learns faster"
    tell(Finding("default.outer-momentum", "note", text, remedy))
    return 0.0


def certify(c: Choices, tell: Tell) -> bool:
    """Returns whether a new network of `trimmed` ends with the round that pools its running statistics.

    The statistics of one site do not fit weights that all have trained. But no noise would cover them, and circles
    exist to spare the members a round among all.
    """
    can_agree = agreement_members_min(c.facts.f) <= c.facts.expected_members <= ROUND_MEMBERS_MAX
    if not (c.recipe == "trimmed" and c.facts.running_statistics and can_agree) or c.privacy or c.circle:
        return False
    text = "at the end, each site's BatchNorm statistics, for one signed model, unless you give --no-certify"
    tell(Finding("shared.running-statistics", "note", text))
    return True


def rollback(c: Choices, _tell: Tell) -> bool:
    return rolls_back_by_default(c)


def rolls_back_by_default(c: Choices) -> bool:
    """Returns whether the sites share scores of the last model, and nothing else chooses the model to certify."""
    shares = c.score_every or (c.score_every is None and not c.privacy)
    chooses = c.keep_best or c.stop_after or "stop_after" in c.facts.wishes or c.newton
    return bool(c.rounds and shares and c.facts.evaluates and not chooses)


def gradient_weighting(c: Choices, _tell: Tell) -> bool | None:
    return True if weighs_by_default(c) else None


def weighs_by_default(c: Choices) -> bool:
    """A trimmed mean or a median would drop the one site that knows a weight, after its peers have made room for it."""
    trims = c.rule is not None and rules.find(c.rule).name.rpartition("+")[2] in COORDINATE_RULES
    return bool(c.rounds and c.facts.coded and not (c.secure_aggregation or c.privacy or trims))


def tensor_sizes(c: Choices, _tell: Tell) -> bool | None:
    return True if states_tensor_sizes_by_default(c) else None


def states_tensor_sizes_by_default(c: Choices) -> bool:
    """The sizes only limit attackers. So no site sends them with f = 0, or after `--no-gradient-weighting`."""
    is_refused = c.privacy or c.gradient_weighting is False
    return bool(c.rounds and c.secure_aggregation and c.facts.coded and c.facts.f and not is_refused)


def average_samples(c: Choices, tell: Tell) -> float | None:
    """Unequal tables get weights where that is exact and weakens no defence, else a note."""
    rows, f = c.facts.rows, c.facts.f
    if c.newton:
        return None
    weighable = c.rounds and c.privacy is None
    is_exact = weighable and not f and c.rule is None
    unequal = _UNEQUAL_FOR_ESTIMATES if is_exact and c.facts.schema and c.facts.schema.loss else _UNEQUAL
    if not rows or max(rows) <= unequal * min(rows) or (c.pad_batch and (c.local_batch or 0) > min(rows)):
        return None
    average = round(sum(rows) / len(rows))
    sizes = f"the sites train on {min(rows):,} to {max(rows):,} rows"
    if is_exact:
        how = "as in a pooled analysis, and states their number to its peers"
        if c.secure_aggregation:
            how = "but only up to the common bound on an update's length"
        text = f"{sizes}, so each counts by its rows, {how}. With --average-samples 0 all count alike"
        tell(Finding("default.weighted", "note", text))
        return float(average)
    remedy = _CALIBRATE
    text = f"{sizes}, but count alike, so predictions lean towards small sites"
    if weighable and f and not _weights_help(rows, f, masked=c.secure_aggregation):
        limit = "no site outweighs the median site under masks" if c.secure_aggregation else "large sites are capped"
        text += f". --average-samples would change little, as with f = {f} {limit}"
    elif weighable:
        largest = "no site gets" if f == 1 else f"no {f} sites together get"
        risk = "That is enough for an attacker that overstates its rows to ruin the model"
        limit = f", but {largest} more than a third of the total weight. {risk}" if f else ""
        limit = ", but none more than the median site" if f and c.secure_aggregation else limit
        remedy = f"--average-samples {average} counts sites by their rows{limit}. Or {remedy}"
    tell(Finding("default.unweighted", "note", text, remedy))
    return None


def _weights_help(rows: Sequence[int], f: int, *, masked: bool) -> bool:
    """Whether capped weights at least halve the distance from equal weights to the sites' shares of the rows."""
    cap = median_high(rows) if masked else weight_cap(rows, f)
    capped = [min(count, cap) for count in rows]

    def distance(weights: Sequence[float]) -> float:
        return sum(abs(weight / sum(weights) - count / sum(rows)) for weight, count in zip(weights, rows, strict=True))

    return distance(capped) <= distance([1] * len(rows)) / 2


def may_balance(c: Choices, f: int) -> bool:
    """Returns whether these settings let a task balance by default: it limits attackers, but reveals counts."""
    return bool(c.recipe == "consensus" and f and not (c.secure_aggregation or c.privacy))


def balance(c: Choices, tell: Tell) -> bool:
    if not c.facts.balanced and c.alpha is not None and c.alpha <= _SKEWED_ALPHA and c.privacy is None:
        option = "--balance" if c.facts.balanced is None else "p2pnode.balance(labels) in the script"
        text = f"the nodes' labels are skewed. With {option}, most attacks cost less"
        text += ". But no mask hides a site's counts of the classes, so add --class-shares" * bool(c.secure_aggregation)
        tell(Finding("default.unbalanced", "note", text))
    return bool(c.facts.balanced)


def class_shares(c: Choices, tell: Tell) -> shares.ClassShares | None:
    if c.balance and c.rounds:
        unless = "--class-shares" if c.facts.source == "script" else "--no-balance, or --balance with --class-shares"
        text = f"each site's number of samples of each class, unless you give {unless}"
        tell(Finding("shared.class-counts", "note", text))
        return shares.AGREED
    if not (c.balance and c.facts.class_counts and c.privacy is None):
        return None
    counts = [count or 0.5 for count in c.facts.class_counts]
    found = tuple(float(f"{count / sum(counts):.2g}") for count in counts)
    text = f"the shares of the classes in these tables: {', '.join(map(str, found))}"
    tell(Finding("shared.class-shares", "note", text))
    return found
