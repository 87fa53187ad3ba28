"""Points a home to a relay's new URL. No hash covers relays, so each site does it alone."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path

from p2pnode.config.genesis import Genesis, read_json
from p2pnode.config.relay_url import HIDDEN, RelayUrl
from p2pnode.config.settings import check
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.storage.homes.home_files import write


def genesis_to_move(home: Home) -> Genesis:
    """The home's genesis, or the offer into which it waits to be admitted. Raises `ConfigError` without both."""
    offered = Home(home.founding / "offer").genesis
    file = offered if offered.exists() and not home.genesis.exists() else home.genesis
    return check(Genesis, read_json(file), file)


def relay_to_replace(genesis: Genesis, new: RelayUrl, named: str | None) -> RelayUrl:
    """The relay that moves. After a move, that is the new one or the named one.

    Args:
        named: its URL, with or without the token; None if there is only one.

    Raises:
        ConfigError: if the network has no such relay, or several.
    """
    used = {str(relay): relay for member in genesis.members for relay in map(RelayUrl.parse, member.relays)}
    if not used:
        raise ConfigError(
            "no member of this network listens at a relay",
            remedy="give the next experiment one by `p2pnode next propose HOME --relay URL`",
            code="relay.none-in-network",
        )
    remedy = f"name the one that moved by --from {' or --from '.join(used)}"
    if named is None:
        if len(used) > 1:
            raise ConfigError(f"the network has {len(used)} relays", remedy=remedy, code="relay.ambiguous")
        return next(iter(used.values()))
    spellings = [relay for relay in (_parsed(f"{named.rstrip('/')}/{HIDDEN}"), _parsed(named)) if relay is not None]
    if found := [relay for relay in spellings if str(relay) in used]:
        return found[0]
    if not spellings or str(new) not in used:
        raise ConfigError("--from: the network has no such relay", remedy=remedy, code="relay.unknown")
    return spellings[-1]


def move_relay(home: Home, old: RelayUrl, new: RelayUrl) -> list[Path]:
    """Replace a relay in all files from which the home may connect. Returns those that changed.

    The caller holds the home's lock. The genesis comes last, so after a crash the node still has the old relay
    everywhere, and the same call finishes the move. An approved change keeps its bytes, which members have signed;
    `next_genesis` gives its cards the moved relay.

    Raises:
        DiskError: if the disk fails.
    """

    def moved(url: str) -> str:
        return new.text if str(_parsed(url)) == str(old) else url

    changed = []
    for file in _files(home):
        try:
            values = read_json(file)
        except ConfigError:  # nothing connects by a missing or damaged file
            continue
        if (following := _with_relays(values, moved)) != values:
            write(home, file, json.dumps(following, indent=2, ensure_ascii=False) + "\n")
            changed.append(file)
    return changed


def _files(home: Home) -> Iterator[Path]:
    yield from sorted(home.runs.glob(f"*/{home.genesis.name}"))
    yield from sorted(home.founding.rglob("*.json"))
    yield from (home.member_card, home.genesis)


def _with_relays(value: object, moved: Callable[[str], str], key: str = "") -> object:
    if isinstance(value, dict):
        return {name: _with_relays(inner, moved, name) for name, inner in value.items()}
    if isinstance(value, list) and key == "relays":
        return list(dict.fromkeys(moved(str(url)) for url in value))
    return [_with_relays(inner, moved) for inner in value] if isinstance(value, list) else value


def _parsed(text: str) -> RelayUrl | None:
    try:
        return RelayUrl.parse(text.strip())
    except ValueError:
        return None
