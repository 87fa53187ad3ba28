"""Creates networks: keys, certificates, a genesis file, and a home folder for each member."""

import json
import re
import secrets
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from p2pnode.aggregation.registry import own_rule_file
from p2pnode.config import scoring
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.settings import check
from p2pnode.config.site.home import Home, NetworkFolder
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.legacy.genesis import GENESIS
from p2pnode.node.admission import admit
from p2pnode.storage.signer import DurableSigner
from p2pnode.storage.start_file import StartFile
from p2pnode.system.files import exists, sync
from p2pnode.system.overwriting import require_replaceable

NO_PORT = "127.0.0.1:0"
"""`listen` of a member that is reached only through relays."""


@dataclass(frozen=True, slots=True)
class MemberSpec:
    """Name, address and settings of a member to create.

    Args:
        name: its name in the genesis.
        address: host:port at which the others reach it; None if it has only relays.
        settings: further entries of its `node.toml`. `create_network` copies each `Path` among them into the home.
        listen: host:port that it listens on, if not `address`.
        relays: URLs of the relays at which it listens.
    """

    name: str
    address: str | None
    settings: Mapping[str, object]
    listen: str | None = None
    relays: Sequence[str] = ()


def listen_for(address: str | None) -> str:
    """Where a member with this address listens by default."""
    if address is None:
        return NO_PORT
    host, _, port = address.rpartition(":")
    if host in ("localhost", "[::1]") or host.startswith("127."):
        return address
    # The address may belong to a router, so listen on every interface, and for a name in both families.
    return f"0.0.0.0:{port}" if re.fullmatch(r"[\d.]+", host) else f"[::]:{port}"


def create_home(
    home: Home,
    name: str,
    address: str | None,
    settings: Mapping[str, object],
    listen: str,
    passphrase: bytes | None = None,
    relays: Sequence[str] = (),
) -> Member:
    """Create the home of a member that will join a network. Returns its card, for the genesis.

    Args:
        home: an empty or missing folder.
        name: the member's name in the genesis.
        address: host:port at which the others reach it; None if it has only relays.
        settings: further entries of its `node.toml`.
        listen: host:port that it listens on.
        passphrase: encrypts the key; None stores it unencrypted.
        relays: URLs of the relays at which it listens.

    Raises:
        ConfigError: if a value is wrong, the home already has a key, or it cannot be written.
    """
    identity, place = NodeKey.generate(), MemberSpec(name, address, settings, listen, relays)
    card = check(Member, _card(place, identity), "settings")
    check(NodeConfig, entries := _settings(place), f"settings of {name}")
    with _writing():
        home.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        _write_home(home, identity, card, toml_entries(entries), passphrase)
    return card


def genesis_from_cards(cards: Sequence[Path], values: Mapping[str, object]) -> Genesis:
    """Create a genesis from the members' cards, sorted by name.

    Args:
        cards: files that `create_home` wrote.
        values: `seed`, `f`, `recipe`, `vectors`, `training` of the genesis.

    Raises:
        ConfigError: if a card or a value is wrong, two members share a name, key or address, or no theorem covers the
            network.
    """
    members = sorted(map(Member.load, cards), key=lambda member: member.name)
    return genesis_of(values, [member.model_dump() for member in members])


def build_genesis(places: Sequence[MemberSpec], values: Mapping[str, object]) -> tuple[Genesis, list[NodeKey]]:
    """Create a genesis with new keys for all members.

    Args:
        places: the members, in order.
        values: `seed`, `f`, `recipe`, `training` of the genesis.

    Raises:
        ConfigError: if a value is wrong, or no theorem covers the network.
    """
    identities = [NodeKey.generate() for _ in places]
    return genesis_of(values, [*map(_card, places, identities)]), identities


def genesis_of(values: Mapping[str, object], members: Sequence[Mapping[str, object]]) -> Genesis:
    """The genesis of these members. If they exchange vectors in circles, it has new random bytes for the deal."""
    values = {**values, "version": GENESIS.version, "members": members, "deal": secrets.token_hex(32)}
    genesis = Genesis.checked(scoring.with_defaults(values), "settings")
    deal = None if genesis.resolved_recipe.circle is None else genesis.deal
    recipe, training = genesis.recipe.for_new_network().with_stated_collusion(genesis.committee), genesis.training
    return genesis.model_copy(
        update={"deal": deal, "recipe": recipe, "training": training.for_new_network(recipe.name, genesis.f)}
    )


def create_network(
    folder: Path, places: Sequence[MemberSpec], values: Mapping[str, object], start: bytes | StartFile | None = None
) -> Genesis:
    """Write `folder/genesis.json`, and the home `folder/NAME` of each member.

    Args:
        folder: may exist already.
        places: the members, in order.
        values: `seed`, `f`, `recipe`, `training` of the genesis.
        start: the initial weights, copied into each home.

    Raises:
        ConfigError: if a value is wrong, a home exists, or the folder cannot be written.
    """
    genesis, identities = build_genesis(places, values)
    rule = {"rule": own_rule_file(genesis.recipe.rule)}
    entries = [_settings(replace(place, settings={**rule, **place.settings})) for place in places]
    configs = [check(NodeConfig, own, f"settings of {own['name']}") for own in entries]
    genesis_file = NetworkFolder(folder).genesis
    taken = [path for path in (genesis_file, *(folder / place.name for place in places)) if exists(path)]
    if taken:
        raise ConfigError(f"{taken[0]}: exists; choose another folder, a home is never overwritten", code="home.exists")
    for config in configs:
        admit(Home(folder / config.name), config, genesis)
    with _writing():
        folder.mkdir(parents=True, exist_ok=True)
        genesis.save(genesis_file)
        for place, member, identity, own in zip(places, genesis.members, identities, entries, strict=True):
            home = Home(folder / member.name)
            home.path.mkdir(mode=0o700)
            _write_home(home, identity, member, toml_entries(own))
            genesis.save(home.genesis)
            for key, copy in _copies(place).items():
                (home.path / key).mkdir()
                shutil.copyfile(str(place.settings[key]), home.path / copy)
            if start is not None:
                with home.start.open("wb") as file:
                    file.writelines([start] if isinstance(start, bytes) else start)
    return genesis


def _write_home(home: Home, identity: NodeKey, card: Member, config: str, passphrase: bytes | None = None) -> None:
    for file in () if exists(home.key) else (home.certificate, home.member_card, home.config):
        require_replaceable(file, lambda _: False)  # A home's own files come after its key.
    identity.save(home.key, passphrase)
    DurableSigner.begin(identity, home.journal)
    home.certificate.write_text(card.certificate, encoding="utf-8")
    home.member_card.write_text(card.card_text, encoding="utf-8")
    home.config.write_text(config, encoding="utf-8")
    sync(home.path.absolute().parent)


def _copies(place: MemberSpec) -> dict[str, str]:
    return {key: f"{key}/{file.name}" for key, file in place.settings.items() if isinstance(file, Path)}


def _card(place: MemberSpec, key: NodeKey) -> dict[str, object]:
    identity = {"name": place.name, "public_key": key.public_key.hex(), "certificate": key.certificate(place.name)}
    return identity | {"address": place.address, "relays": place.relays}


@contextmanager
def _writing() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        text = f"{error.filename}: {error.strerror}; choose another folder"
        raise ConfigError(text, code="home.not-writable") from error


def _settings(place: MemberSpec) -> dict[str, object]:
    entries = {
        "name": place.name,
        "listen": place.listen or place.address or NO_PORT,
        **place.settings,
        **_copies(place),
    }
    return {key: value for key, value in entries.items() if value is not None}


def toml_entries(values: Mapping[str, object]) -> str:
    """The lines of a `node.toml`, for the values that are not None."""
    return "".join(f"{key} = {_toml(value)}\n" for key, value in values.items() if value is not None)


def _toml(value: object) -> str:
    """Format a value as JSON, which is valid TOML except for the character DEL."""
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
