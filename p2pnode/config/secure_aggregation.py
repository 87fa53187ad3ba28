"""The settings of secure aggregation, which `docs/specification/secure-aggregation.md` specifies."""

from math import comb

from p2pnode.findings import Finding, Refusal
from p2pnode.protocols.committee import (
    Committee,
    masked_byzantine_max,
    masked_members_min,
    masks_resist_byzantine,
    revealing_coalition,
)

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
        return 0
    t = max(1, min(f, limit)) if collusion is None else collusion
    if t <= limit:
        return t
    lower = f", or choose --collusion {limit}" * (limit > 0)
    if t <= committee.collusion_max:
        text = f"--collusion {t}: {n} members make {comb(n, t):,} sets of {t}, and each set needs a mask"
        raise Refusal(
            Finding("conflict.collusion.sets", "bad", f"{text}; {SETS_MAX} are allowed", f"use fewer members{lower}")
        )
    tolerated = masked_byzantine_max(n, t)
    needed = masked_members_min(f, t)
    text = f"hiding updates from {t} member{'s' * (t > 1)} at f = {f} needs {needed} members, and there are {n}"
    remedy = "add members" + f", or choose f = {tolerated}" * (tolerated >= 0)
    remedy += lower or ", or leave --secure-aggregation out"
    raise Refusal(Finding("conflict.secure-aggregation.members", "bad", f"--secure-aggregation: {text}", remedy))


def collusion_note(f: int, t: int, *, of_offer: bool = False) -> str | None:
    """Returns a warning if the tolerated attackers are enough to read updates.

    Args:
        of_offer: whether another site has chosen the settings, so that this owner can only ask for others.
    """
    if t <= 0 or masks_resist_byzantine(f, t):
        return None
    return (
        f"updates are hidden from {t} member{'s' * (t > 1)}, so {revealing_coalition(t)} of the {f} tolerated "
        f"attackers can read all of them together. Remedy: {'ask for' if of_offer else 'choose'} a larger "
        "--collusion, if the number of members allows it"
    )
