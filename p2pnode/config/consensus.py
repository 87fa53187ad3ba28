"""The settings of the recipe `consensus`: rounds in which all nodes compute the same model from the same updates.

The defaults are part of what a genesis means. Nodes with other defaults would compute other models.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from p2pnode.aggregation.rule import Rule
from p2pnode.config.settings import require_known
from p2pnode.errors import ConfigError
from p2pnode.protocols.committee import SIGNED_ECHO_BROADCAST, Committee

CODECS = ("int4", "int8", "float32")
"""The encodings of an update; see `p2pnode.updates.codecs`."""

RULES = ("geometric-median", "trimmed-mean", "median", "mean")
PRE_AGGREGATIONS = ("arc", "nnm", "clip")
"""The parts of a rule that give the same bits on every machine; see `p2pnode.updates.rule`."""

PATIENCE_S = 5.0
"""How long a round waits for the last f members by default."""

PATIENCE_MAX_S = 86400.0

_SENSELESS = {
    "broadcast": "it needs the certificates of signed-echo. Remedy: leave it out",
    "sub_rounds": "its nodes have the same model after one exchange. Remedy: leave it out",
    "gather": "it waits for all members until its patience is over. Remedy: choose a longer patience",
    "redundancy": "it waits for all members until its patience is over. Remedy: choose a shorter patience",
    "placement": "it has momentum in both places. Remedy: choose momentum and outer_momentum",
    "wire": f"it sends encoded updates, not models. Remedy: choose a codec ({', '.join(CODECS)})",
    "staleness": "every update starts from the agreed model. Remedy: choose more local_steps to wait less often",
    "slices": "every round updates the whole model. Remedy: choose more local_steps to send less",
    "circle": "all members agree on all updates. Remedy: leave it out, or choose the recipe circles",
}


@dataclass(frozen=True, slots=True)
class Consensus:
    """How the updates of a round become the next model.

    Args:
        codec: one of `CODECS`.
        outer_lr, outer_momentum: of the Nesterov step along the aggregate. With 1 and 0 the aggregate is just added.
    """

    codec: str = "int4"
    outer_lr: float = 0.7
    outer_momentum: float = 0.8


def resolve_consensus(codec: str | None, outer_lr: float | None, outer_momentum: float | None) -> Consensus:
    """The settings, with defaults for those that are None.

    Raises:
        ConfigError: for an unknown codec.
    """
    default = Consensus()
    return Consensus(
        default.codec if codec is None else require_known("codec", codec, CODECS),
        default.outer_lr if outer_lr is None else outer_lr,
        default.outer_momentum if outer_momentum is None else outer_momentum,
    )


def refuse_asynchronous_options(options: Mapping[str, object]) -> None:
    """Check that all these options of other recipes are None.

    Raises:
        ConfigError: with the option to choose instead.
    """
    for name, value in options.items():
        if value is not None:
            raise ConfigError(f"{name} = {value!r}: consensus has no such option, as {_SENSELESS[name]}")


def refuse_consensus_options(recipe: str, options: Mapping[str, object]) -> None:
    """Check that all these options of `consensus` are None.

    Raises:
        ConfigError: if one is not.
    """
    for name, value in options.items():
        if value is not None:
            raise ConfigError(
                f"{name} = {value!r}: it acts on updates of a common model, and nodes of {recipe} have none. "
                "Remedy: choose the recipe consensus, or leave it out"
            )


def require_reproducible(rule: Rule) -> None:
    """Check that every machine computes the same bits by this rule.

    Raises:
        ConfigError: with the rules that do.
    """
    *before, last = (part.partition("=")[0] for part in rule.name.split("+"))
    if last not in RULES or not set(before) <= set(PRE_AGGREGATIONS):
        raise ConfigError(
            f"rule = {rule.name!r}: consensus needs a rule that gives the same bits on every machine. Remedy: choose "
            f"one of {', '.join(RULES)}, alone or after {', '.join(PRE_AGGREGATIONS)}, as in arc+nnm+trimmed-mean"
        )


def require_quorums(committee: Committee) -> None:
    """Check that any two quorums share an honest member.

    Raises:
        ConfigError: if n < 3f+1.
    """
    bound, n, f = SIGNED_ECHO_BROADCAST, committee.n, committee.f
    if not bound.covers(committee):
        raise ConfigError(
            f"f = {f}: consensus needs {bound}: n={n} tolerates f={bound.tolerated(n)}. "
            f"Remedy: use n ≥ {bound.least(f)} nodes, or choose f={bound.tolerated(n)}"
        )
