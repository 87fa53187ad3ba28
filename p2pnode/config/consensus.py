"""The settings of the recipe `consensus`: rounds in which all nodes compute the same model from the same updates.

The defaults are part of what a genesis means. Nodes with other defaults would compute other models.
"""

from p2pnode.aggregation.rule import Rule
from p2pnode.config.round_settings import Consensus
from p2pnode.config.settings import require_known
from p2pnode.errors import ConfigError
from p2pnode.protocols.committee import SIGNED_ECHO_BROADCAST, Committee
from p2pnode.protocols.rounds.plan import ROUND_MEMBERS_MAX

CODECS = ("int2", "int4", "int8", "float32", "sparse")
"""The encodings of an update; see `p2pnode.updates.codecs`."""

DEFAULT_CODEC = "int2"
"""A new genesis with a large model states this one."""

COORDINATE_RULES = ("trimmed-mean", "median")

JUDGED_RULE = "judged-huber-mean"
"""The default rule. It alone has a state from round to round; see `p2pnode.defence.stages.judge`."""

RULES = (JUDGED_RULE, "huber-mean", "geometric-median", "mean", *COORDINATE_RULES)
PRE_AGGREGATIONS = ("arc", "nnm", "clip")
"""The parts of a rule that give the same bits on every machine; see `p2pnode.defence.choose`."""

PATIENCE_S, GROWN_PATIENCE_S = 5.0, 600.0
"""How long a short and a long round wait for the last f members by default. A new genesis states the second."""

PATIENCE_MAX_S = 86400.0

MOMENTUM_STEPS_MIN = 5
"""With fewer local steps there is no outer momentum by default. The optimizer's own momentum then spans several rounds,
and the two together make the model oscillate."""

LOCAL_MOMENTUM_MAX = 0.9
"""Of a built-in task by default, for the same reason."""


def codec_for(rounds: int | None) -> str:
    """Returns the default codec of a large model. A short run has no later rounds to make up for coarse steps."""
    return DEFAULT_CODEC if rounds is None or rounds >= 10 else "int8" if rounds >= 3 else "float32"


def resolve_consensus(
    local_steps: int, codec: str | None, outer_lr: float | None, outer_momentum: float | None
) -> Consensus:
    """The settings, with defaults for those that are None.

    Raises:
        ConfigError: for an unknown codec.
    """
    default = Consensus()
    if outer_momentum is None:
        outer_momentum = default.outer_momentum if local_steps >= MOMENTUM_STEPS_MIN else 0.0
    if outer_lr is None:
        outer_lr = default.outer_lr if outer_momentum else 1.0
    codec = default.codec if codec is None else require_known("codec", codec, CODECS)
    return Consensus(codec, outer_lr, outer_momentum)


def resolve_patience(patience: float | None, patience_max: float | None) -> tuple[float, float]:
    """The shortest and the longest patience of a round.

    Raising the patience never shortens a wait. One below the default grows only up to a chosen maximum. With a
    maximum of 0, no patience grows.

    Raises:
        ConfigError: if the maximum is the shorter one.
    """
    least = PATIENCE_S if patience is None else patience
    most = least if least < PATIENCE_S else max(least, GROWN_PATIENCE_S)
    if patience_max and patience_max < least:
        raise ConfigError(
            f"patience_max = {patience_max:g}: the patience is {least:g}",
            remedy="choose at least that",
            code="option.patience-max-too-short",
        )
    return least, most if patience_max is None else patience_max or least


def require_reproducible(rule: Rule) -> None:
    """Check that every machine computes the same bits by this rule, and that its parts work together.

    Raises:
        ConfigError: with the rules that do.
    """
    *before, last = (part.partition("=")[0] for part in rule.name.split("+"))
    if last not in RULES or not set(before) <= set(PRE_AGGREGATIONS):
        raise ConfigError(
            f"rule = {rule.name!r}: consensus needs a rule that gives the same bits on every machine",
            remedy=f"choose one of {', '.join(RULES)}, alone or after {', '.join(PRE_AGGREGATIONS)}, as in "
            "arc+nnm+trimmed-mean",
            code="rule.not-reproducible",
        )
    if last == JUDGED_RULE and "nnm" in before:
        raise ConfigError(
            f"rule = {rule.name!r}: nnm mixes the members' updates, so the judges cannot tell them apart",
            remedy="leave out nnm, or choose nnm+huber-mean",
            code="rule.mixes-members",
        )


def require_quorums(committee: Committee) -> None:
    """Check that any two quorums share an honest member.

    Raises:
        ConfigError: if n < 3f+1, or there are too many members.
    """
    bound, n, f = SIGNED_ECHO_BROADCAST, committee.n, committee.f
    if n > ROUND_MEMBERS_MAX:
        raise ConfigError(
            f"recipe = 'consensus': it takes {ROUND_MEMBERS_MAX} members at most, not {n}",
            remedy="choose circles",
            code="recipe.too-many-members",
        )
    if not bound.covers(committee):
        raise ConfigError(
            f"f = {f}: consensus needs {bound}: n={n} tolerates f={bound.tolerated(n)}",
            remedy=f"use n ≥ {bound.least(f)} nodes, or choose f={bound.tolerated(n)}",
            code="recipe.f-too-large",
        )
