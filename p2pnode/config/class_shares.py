"""The setting `class_shares`: for which shares of the classes a network with `balance` trains."""

from typing import Annotated, Final, Literal

from pydantic import Field

from p2pnode.errors import ConfigError

CLASSES_MAX = 4096

AGREED: Final = "agreed"
EQUAL: Final = "equal"

FLOOR, FLOOR_AMONG_COLLUDERS = 0.2, 0.05
"""`balance_floor` if a genesis states none, and that of a new one of consensus with f ≥ 2. A site votes against the
classes that it lacks by this weight. So honest updates oppose each other, and colluders need only tip the scales."""

ClassShares = (
    Literal["agreed", "equal"]
    | Annotated[
        tuple[Annotated[float, Field(gt=0, le=1e15)], ...], Field(min_length=2, max_length=CLASSES_MAX, strict=False)
    ]
)

REMEDY = f"write {AGREED}, {EQUAL}, or a number above 0 for each class, such as 0.98,0.02"

SKEWED_LABELS = "this site's labels are skewed"
"""The beginning of the note that advises `balance`."""

NOT_IN_A_LOOP = "the node cannot change the draws and the loss of your loop"
IN_A_SCRIPT = "before the node starts, write `sampler, loss = p2pnode.balance(labels)`, and train with both"


def parse(given: str) -> ClassShares:
    """The setting of an option's value.

    Raises:
        ConfigError: if it is none.
    """
    if given in (AGREED, EQUAL):
        return AGREED if given == AGREED else EQUAL
    try:
        return tuple(map(float, given.split(",")))
    except ValueError:
        raise ConfigError(
            f"--class-shares {given}: not a list of numbers", remedy=REMEDY, code="option.invalid-class-shares"
        ) from None


def stated_floor(recipe: str, f: int, *, balance: bool) -> float | None:
    """The `balance_floor` of a new network."""
    return FLOOR_AMONG_COLLUDERS if balance and recipe == "consensus" and f >= 2 else None
