"""Points a home to a relay's new URL, or to a member's new address. No hash covers them, so each site does it alone."""

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from p2pnode.config.genesis import Genesis, read_json
from p2pnode.config.relay_url import HIDDEN, RelayUrl
from p2pnode.config.settings import check
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.storage.homes.home_files import write
from p2pnode.system.files import exists
from p2pnode.system.user_text import quoted


def genesis_to_move(home: Home) -> Genesis:
    """The home's genesis, or the offer into which it waits to be admitted. Raises `ConfigError` without both."""
    offered = Home(home.founding / "offer").genesis
    file = offered if exists(offered) and not exists(home.genesis) else home.genesis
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
    remedy = "name the one that moved by " + " or ".join(f"--from {quoted(one)}" for one in used)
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

    return _rewrite(home, lambda values: _with_relays(values, moved))


def move_members(home: Home, genesis: Genesis, addresses: Mapping[str, str]) -> list[Path]:
    """Gives the members of these names other addresses, in the same files as `move_relay`. Returns those that changed.

    A relay that a member serves at its port moves with it. The node may run. If it enters another network at this very
    moment, the home may get the earlier genesis back, from which the node finds the later one again.

    Raises:
        DiskError: if the disk fails.
    """
    members = [member for member in genesis.members if member.name in addresses]
    by_key = {member.public_key: addresses[member.name] for member in members}
    by_address = {member.address: addresses[member.name] for member in members}
    # Whole URLs are compared, so that a repeated call does not undo a swap of two addresses.
    relays = (RelayUrl.parse(url) for member in genesis.members for url in member.relays)
    urls = {one.text: replace(one, address=by_address[one.address]).text for one in relays if one.address in by_address}
    return _rewrite(home, lambda values: _with_relays(_with_addresses(values, by_key), lambda url: urls.get(url, url)))


def _rewrite(home: Home, edited: Callable[[object], object]) -> list[Path]:
    changed = []
    for file in _files(home):
        try:
            values = read_json(file)
        except ConfigError:  # nothing connects by a missing or damaged file
            continue
        if (following := edited(values)) != values:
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


def _with_addresses(value: object, by_key: Mapping[str, str]) -> object:
    if not isinstance(value, dict):
        return [_with_addresses(inner, by_key) for inner in value] if isinstance(value, list) else value
    if (address := by_key.get(str(value.get("public_key")))) is not None:
        return value | {"address": address}
    return {name: _with_addresses(inner, by_key) for name, inner in value.items()}


def _parsed(text: str) -> RelayUrl | None:
    try:
        return RelayUrl.parse(text.strip())
    except ValueError:
        return None
