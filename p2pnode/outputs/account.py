"""The types of the account of the members. A status, a result, a summary and a report all have it."""

from typing import Literal, TypedDict

Trait = Literal["idle", "long", "short", "disagrees", "responds differently", "little weight", "lowered", "proven"]


class MemberAccountJson(TypedDict):
    """How one member's updates compare with the others'. Each figure is a mean of some steps, or null if unknown."""

    name: str
    """The member's name."""
    pull: float | None
    """[How far it has moved the model](../operate/monitor.md#see-how-far-a-member-moves-the-model), where 1 is an equal
    part."""
    weight: float | None
    """Its weight in this node's aggregates, at most 1. A long update with a weight near 0 can have a full `pull`."""
    trained: float | None
    """The share of its updates that were not empty."""
    length: float | None
    """The length of its updates over the median length, as a geometric mean."""
    agreement: float | None
    """How far its updates point the same way as the others', from −1 to 1."""
    response: float | None
    """How far its updates change as the others' do when the model moves, from −1 to 1."""
    stands_out: list[Trait]
    """The ways in which it differs far from the others. Only `proven` proves an attack."""
    observation: str | None
    """The same in words."""


class RemovalJson(TypedDict):
    """A member that the others have removed during the run."""

    name: str
    """The member's name."""
    step: int
    """The number of steps that the network had taken by then."""
    observation: str | None
    """How it stood out at that time; null if it did not."""


class HarmJson(TypedDict):
    """Whether the model has suffered, by this site's own scores."""

    level: Literal["none", "new", "lasting"]
    """It is `new` if only the latest score is much worse than the best one, and the run goes on."""
    figures: str | None
    """The scores that show it, in words; null if the run has diverged or rolled back without them."""
    best_step: int | None
    """The step of the best score."""


class AccountJson(TypedDict):
    """[What a node has seen of each member](results.md#which-member-stands-out)."""

    members: list[MemberAccountJson]
    """The present members, including this node."""
    harm: HarmJson | None
    """It is null if the node has fewer than two scores."""
    removed: list[RemovalJson]
    """The former members, the earliest first."""
    notes: list[str]
    """Sentences on what the node cannot compare."""
    can_spare_one: bool
    """Whether the network would still tolerate its f without one member."""
