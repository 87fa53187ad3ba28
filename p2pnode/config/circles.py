"""Chooses the circles of a network: whether it has any, and how many Byzantine members they tolerate."""

from collections.abc import Sequence

from p2pnode.aggregation.registry import TRIMMED_MEANS
from p2pnode.config.recipe_templates import ExchangeTemplate
from p2pnode.errors import ConfigError
from p2pnode.protocols.circle import RISK_MAX, most_byzantine, risk, tolerated
from p2pnode.protocols.committee import Committee

CIRCLE_MIN = 8
"""Neighbours of a member at least: a smaller circle tolerates no Byzantine one."""


def resolve_circle(members: Committee, s: int | None, *, guarded: bool) -> Committee | None:
    """A circle of s neighbours, as in `Recipe`; None if there are no others.

    Raises:
        ConfigError: if more members may be Byzantine than circles stand.
    """
    if s is None or s >= members.n - 1:
        return None
    if guarded and risk(members.n, members.f, s) > RISK_MAX:
        most = most_byzantine(members.n, s)
        raise ConfigError(
            f"f = {members.f}: circles of {s} among {members.n} nodes tolerate f={most}",
            remedy=f"choose f={most}, or a larger circle",
            code="circle.f-too-large",
        )
    return Committee(s + 1, tolerated(s))


def check_circle(
    circle: Committee, parts: Sequence[ExchangeTemplate], rule: str, *, consistent: bool, rounds: int | None
) -> None:
    """Check that the bound of circles covers a recipe.

    Args:
        parts: its exchanges.
        rule: of those that name none.
        consistent: as in `Broadcast`.
        rounds: the chosen number of sub-rounds.

    Raises:
        ConfigError: if not.
    """
    exchanged = [(part.what, part.rule or rule) for part in parts]
    if all(exchanged != [("model", name)] for name in TRIMMED_MEANS) or consistent or rounds not in (None, 1):
        raise ConfigError(
            f"circle = {circle.n - 1}: its bound is for one exchange of models by trimmed-mean over a plain or shown "
            "broadcast",
            remedy="leave it out, or choose the recipe circles",
            code="circle.recipe-unsupported",
        )
