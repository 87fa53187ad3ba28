"""Gives sites and outcomes the names by which the reader of a study knows them."""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from p2pnode.config.data_schema import Column
from p2pnode.sitedata.wording import outcome_names


@dataclass(frozen=True)
class Names:
    """Holds what the names follow from.

    Args:
        target: the schema's target, or None without tables.
        tables: the name of the table's file at each honest node of a testnet. Other members chose their own names.
        attackers: the Byzantine nodes of a testnet.
    """

    target: Column | None = None
    tables: Mapping[str, str] = field(default_factory=dict)
    attackers: Collection[str] = ()

    @cached_property
    def sites(self) -> dict[str, str]:
        """Returns the name of each node that has another one than in the genesis. No two are equal."""
        short = dict(zip(self.tables, _without_common_parts(self.tables.values()), strict=True))
        uses = Counter([*short.values(), *(node for node in (*short, *self.attackers) if short.get(node) != node)])
        named = {node: name if uses[name] == 1 else f"{name} ({node})" for node, name in short.items()}
        return named | {node: f"{node} (attacker)" for node in self.attackers}

    @cached_property
    def outcomes(self) -> dict[str, str]:
        """Returns the name of each class."""
        return {} if self.target is None else outcome_names(self.target)

    def site(self, member: str) -> str:
        return self.sites.get(member, member)

    def site_and_node(self, member: str) -> str:
        """Returns a name that also has the member's own, which notes and JSON use."""
        name = self.site(member)
        return name if member not in self.tables or name == member or f"({member})" in name else f"{name} ({member})"

    def outcome(self, of: str) -> str:
        """Returns the name of a class, or of a target without classes."""
        if self.target is not None and self.target.events:
            return f"{self.target.name} = {' or '.join(self.target.events)}"
        return self.outcomes.get(of, of)


def _without_common_parts(files: Collection[str]) -> list[str]:
    """Returns `a` and `b` for `processed.a.data` and `processed.b.data`."""
    parts = [file.split(".") for file in files]
    for end, rest in ((-1, slice(-1)), (0, slice(1, None))):
        while all(any(one[rest]) for one in parts) and len({one[end] for one in parts}) == 1:
            parts = [one[rest] for one in parts]
    return [".".join(one) for one in parts]
