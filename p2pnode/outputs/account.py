"""The types of the account of the members. A status, a result, a summary and a report all have it."""

from typing import Literal, TypeAlias, TypedDict

Trait: TypeAlias = Literal["idle", "long", "short", "disagrees", "responds differently", "little weight", "lowered"]


class MemberAccountJson(TypedDict):
    """How one member's updates compare with the others'. Each figure is a mean of some steps, or null if unknown."""

    name: str
    """The member's name."""
    weight: float | None
    """Its weight in this node's aggregates. It is 1 if it is at least that in a plain mean."""
    trained: float | None
    """The share of its updates that were not empty."""
    length: float | None
    """The length of its updates over the median length, as a geometric mean."""
    agreement: float | None
    """How far its updates point the same way as the others', from −1 to 1."""
    response: float | None
    """How far its updates change as the others' do when the model moves, from −1 to 1."""
    stands_out: list[Trait]
    """The ways in which it differs far from the others. They prove no attack."""
    observation: str | None
    """The same in words."""


class AccountJson(TypedDict):
    """[What a node has seen of each member](results.md#which-member-stands-out)."""

    members: list[MemberAccountJson]
    """The present members, including this node."""
    notes: list[str]
    """Sentences on what the node cannot compare, and on weights that the rule's memory has lowered."""
    can_spare_one: bool
    """Whether the network would still tolerate its f without one member."""
