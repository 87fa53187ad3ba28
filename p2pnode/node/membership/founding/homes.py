"""What the founder and the sites write to their homes. Each step can be repeated after a crash."""

import json
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import blake3

from p2pnode.config.genesis import Genesis, Member, read_json
from p2pnode.config.home import Home
from p2pnode.config.keys import NodeKey, PassphrasePrompt
from p2pnode.config.node_config import NodeConfig
from p2pnode.config.settings import Settings, check
from p2pnode.errors import ConfigError, disk_errors
from p2pnode.files import make_folder, replace_file, write_all
from p2pnode.formats import Format
from p2pnode.node.membership.founding.invitation import Invitation
from p2pnode.node.membership.founding.roll import Memory
from p2pnode.node.membership.network_creation import toml_entries
from p2pnode.storage.run_changes import replace_genesis
from p2pnode.storage.signer import DurableSigner
from p2pnode.user_files import SETTINGS_BYTES_MAX, read_text

FOUNDING = Format("founding")


class Receipt(Settings):
    """Of the invitation that a home has used: its digest, that of the terms, and the network's hash."""

    invitation: str
    terms: str
    network: str


class Applicant:
    """A home on its way into a new network. It may not exist yet.

    Args:
        name: of its member.
        ask: gives the passphrase of its key, if that is sealed.

    Attributes:
        key: the home's, or a new one that `enrol` stores.
        stored: the entries of its `node.toml`.
        offer: a folder in the home, with the offered genesis and initial weights.
    """

    def __init__(self, home: Home, name: str, ask: PassphrasePrompt) -> None:
        self.home, self.name = home, name
        self.offer = Home(home.founding / "offer")
        self._roll, self._receipt = home.founding / "roll.json", home.founding / "receipt.json"
        home.require_active()
        if home.key.exists():
            self.stored: dict[str, Any] = NodeConfig.load(home.config).model_dump(exclude_unset=True)
            if self.stored["name"] != name:
                raise ConfigError(
                    f"{home.path} is the home of {self.stored['name']}, not of {name}. Remedy: choose another folder"
                )
            self.key = NodeKey.load(home.key, ask)
            self._certificate = read_text(home.certificate, SETTINGS_BYTES_MAX, "copy it from the home's genesis")
        elif home.genesis.exists() or (home.config.exists() and not home.founding.exists()):
            raise ConfigError(f"{home.path} has the files of a home, but no key. Remedy: choose another folder")
        else:
            self.stored, self.key = {"name": name}, NodeKey.generate()
            self._certificate = self.key.certificate(name)

    def card(self, address: str | None, relays: tuple[str, ...]) -> Member:
        values = {"name": self.name, "public_key": self.key.public_key.hex(), "certificate": self._certificate}
        return check(Member, values | {"address": address, "relays": relays}, "settings")

    def config(self, settings: Mapping[str, Any]) -> NodeConfig:
        """The home's settings after these changes, in which None removes one. Nothing is written."""
        values = {key: value for key, value in {**self.stored, **settings}.items() if value is not None}
        return check(NodeConfig, values, "settings")

    @contextmanager
    def held(self) -> Iterator[None]:
        """Create and lock the home. If it gets no key inside, nothing is left of it."""
        home, existed = self.home, self.home.path.exists()
        with disk_errors(home.path):
            home.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        with home.lock():
            try:
                make_folder(home.founding)
                make_folder(self.offer.path)
                yield
            finally:
                if unused := not (home.key.exists() or home.config.exists()):
                    shutil.rmtree(home.founding, ignore_errors=True)
                if unused and not existed:
                    with suppress(OSError):
                        home.pid.unlink()
                        home.path.rmdir()

    def stage(self, draft: Genesis) -> None:
        """Put a draft into `offer`, without initial weights."""
        with disk_errors(self.offer.start):
            self.offer.start.unlink(missing_ok=True)
        _write(self.offer.genesis, draft.text)

    def enrol(self, card: Member, settings: Mapping[str, Any], passphrase: bytes | None) -> None:
        """Store a new key, with all that a home needs. The key comes last: before that, nothing has been signed."""
        home = self.home
        if home.key.exists():
            return
        with disk_errors(home.journal):
            home.journal.unlink(missing_ok=True)
        DurableSigner.begin(self.key, home.journal)
        _write(home.certificate, card.certificate)
        _write(home.member_card, card.card_text)
        _write(home.config, toml_entries(self.config(settings).model_dump(exclude_unset=True)))
        self.key.save(home.key, passphrase)

    def install(self, genesis: Genesis, settings: Mapping[str, Any]) -> None:
        """Make this the home's network, with the offer's initial weights. The home keeps its earlier runs."""
        home = self.home
        if not self.has(genesis):
            replace_genesis(home, genesis, self.offer.start if self.offer.start.exists() else None)
            _write(home.member_card, next(one for one in genesis.members if one.name == self.name).card_text)
        self.configure(settings)

    def configure(self, settings: Mapping[str, Any]) -> None:
        """Change these entries of the home's `node.toml`."""
        _write(self.home.config, _edited(read_text(self.home.config, SETTINGS_BYTES_MAX, "make it readable"), settings))

    def has(self, genesis: Genesis) -> bool:
        """Whether the home is in this network, or in one that continues it."""
        try:
            return Genesis.load(self.home.genesis).first_network == genesis.network
        except ConfigError:
            return False

    def memory(self) -> Memory:
        """Of this home as a founder."""
        return check(Memory, self._read(self._roll), self._roll) if self._roll.exists() else Memory()

    def remember(self, memory: Memory) -> None:
        _write_record(self._roll, memory)

    def receipt(self, invitation: Invitation) -> Receipt | None:
        """None unless this home has joined by that invitation."""
        receipt = check(Receipt, self._read(self._receipt), self._receipt) if self._receipt.exists() else None
        return receipt if receipt is not None and receipt.invitation == _digest(invitation) else None

    def conclude(self, invitation: Invitation | None, terms: str, genesis: Genesis) -> None:
        """As a guest that has installed the genesis: keep a receipt, and drop the offer and any own open proposal."""
        if invitation is not None:
            receipt = Receipt(invitation=_digest(invitation), terms=terms, network=genesis.network.hex())
            _write_record(self._receipt, receipt)
        with disk_errors(self.home.founding):
            self._roll.unlink(missing_ok=True)
            shutil.rmtree(self.offer.path)

    @staticmethod
    def _read(path: Path) -> dict[str, Any]:
        return FOUNDING.content(read_json(path, "make it readable", "delete it, and invite the sites again"), path)


def _digest(invitation: Invitation) -> str:
    return blake3.blake3(invitation.founder + invitation.secret).hexdigest()


def _edited(text: str, settings: Mapping[str, Any]) -> str:
    """A `node.toml` with these entries, and without those that are None. Other lines and comments stay."""
    replaced = re.compile(rf"""\s*["']?({"|".join(settings) or "(?!)"})["']?\s*=""")
    kept = "".join(f"{line}\n" for line in text.split("\n") if line and not replaced.match(line))
    return kept + toml_entries(settings)


def _write_record(path: Path, record: Settings) -> None:
    _write(path, json.dumps({"version": FOUNDING.version, **record.model_dump(mode="json")}, indent=2) + "\n")


def _write(path: Path, text: str) -> None:
    replace_file(path, partial(write_all, data=text.encode()))
