"""The terms of a network: all of its genesis but the members' cards, and its initial weights."""

import json
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import blake3

from p2pnode.config.changes import CHANGEABLE
from p2pnode.config.genesis import Genesis, Member
from p2pnode.errors import ConfigError
from p2pnode.node.membership.founding.draw import Ticket

START_BYTES_MAX = 2**63 - 1
"""The size of the largest file. Initial weights go from disk to disk, so only the owner and the disk limit them."""

_SPARE_BYTES, _BYTES_PER_PARAMETER = 2**30, 2**10
"""Initial weights also hold frozen and personal parts, whose size no genesis states. Usual ones fit in these."""

SHORT_DIGITS = 32
"""Of the terms' digest, for people to pass on: 128 bits."""


@dataclass(frozen=True)
class Terms:
    """What the founder offers.

    Args:
        draft: the genesis, in which sites that have not joined have placeholder keys.
        start_bytes, start_digest: of the file of initial weights; 0 and None without one.
        renewed: in a proposal, the present members that get a new key.
        relays: in a proposal, the new relays of all members.
        running: the present network, if the draft continues it. Its members must still approve.
    """

    draft: Genesis
    start_bytes: int = 0
    start_digest: str | None = None
    renewed: tuple[str, ...] = ()
    relays: tuple[str, ...] = ()
    running: Genesis | None = None

    @property
    def digest(self) -> str:
        """Names these terms when a site accepts them."""
        regrouped = [self.renewed, self.relays] if self.renewed or self.relays else []
        agreed = json.dumps([_without_cards(self.draft), self.start_digest, *regrouped], sort_keys=True)
        return blake3.blake3(agreed.encode(), derive_key_context="p2pnode 2026 terms of a network").hexdigest()

    @property
    def short_digest(self) -> str:
        return self.digest[:SHORT_DIGITS]

    @property
    def has_large_start(self) -> bool:
        """Whether the initial weights are far more than the trained parameters explain."""
        model = self.draft.training.model
        return model is not None and self.start_bytes > _SPARE_BYTES + _BYTES_PER_PARAMETER * model.parameters

    @property
    def is_coherent(self) -> bool:
        """Whether the draft is a new network, or one into which the members can change the running one."""
        draft, running = self.draft, self.running
        if running is None or draft.previous is None:
            return running is None and draft.previous is None and not draft.is_outdated
        follows = (draft.previous.network, draft.first_network) == (running.network.hex(), running.first_network)
        return follows and draft.deal is None and _unchangeable(draft) == _unchangeable(running)

    def require_kept(
        self, genesis: Genesis, *known: Member, ticket: Ticket | None = None, shares: Sequence[str] = ()
    ) -> None:
        """Check that the final genesis has these terms and these cards, and that nobody chose its circles.

        Args:
            ticket, shares: this site's part in the draw of the deal, and all members' shares.

        Raises:
            ConfigError: if it differs.
        """
        cards = [f"{one.name}'s card" for one in known if one not in genesis.members]
        if cards or _without_cards(genesis) != _without_cards(self.draft):
            changed = changes(self.draft, genesis) + cards
            raise ConfigError(
                f"the genesis differs from what this site agreed to: {'; '.join(changed)[:500]}. It was not stored",
                remedy="repeat the command with the options of its first run; else ask the founder why",
                code="genesis.not-as-agreed",
            )
        if genesis.deal is not None and not (ticket is not None and ticket.proves(genesis, shares)):
            raise ConfigError(
                "the circles of the genesis were not drawn by all sites, so the founder may have chosen this site's "
                "neighbours. It was not stored",
                remedy="ask the founder why",
                code="genesis.circles-not-drawn",
            )


def changes(before: Genesis, after: Genesis) -> list[str]:
    """How the terms of two networks differ, as `training.steps: 60 → 100`."""
    old, new = dict(_flat(_without_cards(before))), dict(_flat(_without_cards(after)))
    return [f"{key}: {_change(old.get(key), new.get(key))}" for key in old | new if old.get(key) != new.get(key)]


def require_room(terms: Terms, folder: Path) -> None:
    """Raise `ConfigError` unless a home's disk can take the offer's initial weights, and its copy of them."""
    if (free := shutil.disk_usage(folder).free) < 2 * terms.start_bytes:
        raise ConfigError(
            f"{folder}: the initial weights take {terms.start_bytes:,} bytes, a home holds them twice, and {free:,} "
            "are free",
            remedy="free disk space",
            code="disk.no-room-for-weights",
        )


def _without_cards(genesis: Genesis) -> dict[str, Any]:
    values = genesis.model_dump(mode="json", exclude={"deal"})
    return values | {"members": [member.name for member in genesis.members]}


def _unchangeable(genesis: Genesis) -> dict[str, Any]:
    values = genesis.model_dump(mode="json", exclude={"members", "f", "previous"})
    recipe = genesis.recipe.model_copy(update={"collusion": genesis.outline.collusion or None})
    training = {key: value for key, value in values["training"].items() if key not in CHANGEABLE}
    return values | {"recipe": recipe.model_dump(), "training": training}


def _flat(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        if isinstance(value, dict) and key != "aliases":
            yield from _flat(value, f"{prefix}{key}.")
        elif key == "columns" and isinstance(value, list):
            yield prefix + key, [column["name"] for column in value]
            for column in value:
                yield from _flat({**column, "name": None}, f"{prefix}{key}.{column['name']}.")
        else:
            yield prefix + key, value


def _change(old: object, new: object) -> str:
    if isinstance(old, list) and isinstance(new, list) and set(old) != set(new):
        added, removed = [f"+{one}" for one in new if one not in old], [f"−{one}" for one in old if one not in new]
        return ", ".join(added + removed)
    return f"{_shown(old)} → {_shown(new)}"


def _shown(value: object) -> str:
    text = "unset" if value is None else str(value)
    return text if len(text) <= 40 else f"{text[:39]}…"
