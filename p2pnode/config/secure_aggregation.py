"""The settings of secure aggregation, which `docs/reference/secure-aggregation.md` specifies."""

from math import comb

from p2pnode.errors import ConfigError
from p2pnode.protocols.committee import Committee

SETS_MAX = 255
"""Of t members each; see `p2pnode.masking.scheme`."""

MASKED_RULE = "mean"
"""Of the updates, which their origins have clipped."""


def collusion_limit(committee: Committee) -> int:
    """The largest t for these members; 0 if they are too few."""
    allowed = range(1, committee.collusion_max + 1)
    return max((t for t in allowed if comb(committee.n, t) <= SETS_MAX), default=0)


def resolve_collusion(committee: Committee, secure_aggregation: bool | None, collusion: int | None) -> int:
    """t, or 0 without secure aggregation. By default it is f, at least 1, and at most `collusion_limit`.

    Raises:
        ConfigError: if the members are too few or too many for it.
    """
    n, f, limit = committee.n, committee.f, collusion_limit(committee)
    if not secure_aggregation:
        if collusion is not None:
            raise ConfigError(
                f"--collusion {collusion}: no update is masked. Remedy: add --secure-aggregation, or leave it out"
            )
        return 0
    t = max(1, min(f, limit)) if collusion is None else collusion
    if t <= limit:
        return t
    lower = f", or choose --collusion {limit}" * (limit > 0)
    if t <= committee.collusion_max:
        raise ConfigError(
            f"--collusion {t}: {n} members make {comb(n, t):,} sets of {t}, and each set needs a mask; {SETS_MAX} "
            f"are allowed. Remedy: use fewer members{lower}"
        )
    tolerated = min((n - 2 * t - 1) // 2, (n - t) // 3)
    needed = max(3 * f + t, 2 * f + 2 * t + 1)
    raise ConfigError(
        f"--secure-aggregation: hiding updates from {t} member{'s' * (t > 1)} at f = {f} needs "
        f"{needed} members, and there are {n}. Remedy: add members"
        + f", or choose f = {tolerated}" * (tolerated >= 0)
        + (lower or ", or leave --secure-aggregation out")
    )


def refuse_masks(recipe: str, secure_aggregation: bool | None, collusion: int | None) -> None:
    """Check that a recipe without rounds has neither option.

    Raises:
        ConfigError: if it has one.
    """
    if secure_aggregation or collusion is not None:
        raise ConfigError(
            f"{'--secure-aggregation' if secure_aggregation else '--collusion'}: it acts on updates of a common model, "
            f"and nodes of {recipe} have none. Remedy: choose the recipe consensus, or leave it out"
        )


def refuse_reading(rule: str | None, codec: str | None) -> None:
    """Check that no setting needs the single updates.

    Raises:
        ConfigError: if one does.
    """
    if rule not in (None, MASKED_RULE):
        raise ConfigError(
            f"--rule {rule}: it must read each update, and --secure-aggregation hides them. Remedy: leave the rule "
            "out; the members then take the mean of updates that are proven to be within a bound"
        )
    if codec is not None:
        raise ConfigError(
            f"--codec {codec}: with --secure-aggregation an update is masked integers of 56 bits. Remedy: leave out "
            "one of the two"
        )


def collusion_note(f: int, t: int) -> str | None:
    """A warning if the tolerated attackers are enough to read updates."""
    if not 0 < t < f:
        return None
    return (
        f"updates are hidden from {t} member{'s' * (t > 1)}, so {t + 1} of the {f} tolerated attackers can read all "
        "of them together. Remedy: choose a larger --collusion, if the number of members allows it"
    )
