"""The terms of a network: all of its genesis but the members' cards, and its initial weights."""

import base64
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import blake3

from p2pnode.config.genesis import Genesis, Member
from p2pnode.errors import ConfigError

START_BYTES_MAX = 2**33
"""The initial weights that travel to a site: 8 GiB. They go from disk to disk."""

SHORT_DIGITS = 32
"""Of the terms' digest, for people to pass on: 128 bits."""

_NAME_GROUPS, _GROUP_LETTERS = 5, 5


@dataclass(frozen=True)
class Terms:
    """What the founder offers.

    Args:
        draft: the genesis, in which sites that have not joined have placeholder keys.
        start_bytes, start_digest: of the file of initial weights; 0 and None without one.
    """

    draft: Genesis
    start_bytes: int = 0
    start_digest: str | None = None

    @property
    def digest(self) -> str:
        """Names these terms when a site accepts them."""
        agreed = json.dumps([_without_cards(self.draft), self.start_digest], sort_keys=True)
        return blake3.blake3(agreed.encode(), derive_key_context="p2pnode 2026 terms of a network").hexdigest()

    @property
    def short_digest(self) -> str:
        return self.digest[:SHORT_DIGITS]

    def require_kept(self, genesis: Genesis, *known: Member) -> None:
        """Check that the final genesis has these terms and these cards.

        Raises:
            ConfigError: if it differs.
        """
        cards = [f"{one.name}'s card" for one in known if one not in genesis.members]
        if cards or _without_cards(genesis) != _without_cards(self.draft):
            changed = changes(self.draft, genesis) + cards
            raise ConfigError(
                f"the genesis differs from what this site agreed to: {'; '.join(changed)[:500]}. It was not stored. "
                "Remedy: repeat the command with the options of its first run; else ask the founder why"
            )


def changes(before: Genesis, after: Genesis) -> list[str]:
    """How the terms of two networks differ, as `training.steps: 60 → 100`."""
    old, new = dict(_flat(_without_cards(before))), dict(_flat(_without_cards(after)))
    return [f"{key}: {_change(old.get(key), new.get(key))}" for key in old | new if old.get(key) != new.get(key)]


def short_name(genesis: Genesis) -> str:
    """The network's hash for people to compare: 125 bits.

    A founder may search for two networks with one name, which takes only the square root of 2¹²⁵ attempts.
    """
    letters = base64.b32encode(genesis.network).decode().lower()
    return "-".join(letters[i * _GROUP_LETTERS : (i + 1) * _GROUP_LETTERS] for i in range(_NAME_GROUPS))


def file_digest(path: Path) -> str:
    return blake3.blake3().update_mmap(path).hexdigest()


def _without_cards(genesis: Genesis) -> dict[str, Any]:
    values = genesis.model_dump(mode="json", exclude={"deal"})
    return values | {"members": [member.name for member in genesis.members]}


def _flat(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        if isinstance(value, dict) and key != "aliases":
            yield from _flat(value, f"{prefix}{key}.")
        elif key == "columns":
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
