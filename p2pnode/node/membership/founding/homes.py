"""What the founder and the sites write to their homes. Each step can be repeated after a crash."""

import fcntl
import os
import shutil
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import blake3

from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.identity.keys import NodeKey, PassphrasePrompt, certified_key
from p2pnode.config.settings import Settings, check
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError, disk_errors
from p2pnode.legacy.formats import Format
from p2pnode.node.membership.decisions import enter, require_not_past
from p2pnode.node.membership.founding.draw import Ticket
from p2pnode.node.membership.founding.invitation import Invitation
from p2pnode.node.membership.founding.roll import Memory
from p2pnode.node.membership.network_creation import toml_entries
from p2pnode.protocols.change import Decision
from p2pnode.storage.homes.run_changes import replace_genesis
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.runs import Runs
from p2pnode.storage.json_records import load_json, save_json
from p2pnode.storage.signer import DurableSigner
from p2pnode.system.files import exists, make_folder, replace_file, sync, write_all
from p2pnode.system.user_files import RECORD_FILE_BYTES_MAX, SETTINGS_BYTES_MAX, read_text

FOUNDING = Format("founding", 2)

_ROLL, _APPLICATION = "roll.json", "application.json"


class Receipt(Settings):
    """Of the invitation that a home has used: its digest, that of the terms, and the network's hash."""

    invitation: str
    terms: str
    network: str


class Application(Settings):
    """Of a site that has accepted an invitation into a running network, and waits for the members' approval.

    Args:
        invitation, terms: their digests.
        trusted, running: as for `joining.admission`.
        settings: the changes to `node.toml`.
    """

    invitation: str
    terms: str
    trusted: dict[str, object]
    running: dict[str, object]
    settings: dict[str, object]


class Applicant:
    """A home on its way into a new network. It may not exist yet.

    Args:
        name: of its member.
        ask: gives the passphrase of its key, if that is sealed.

    Attributes:
        key: the home's, or a new one that `enrol` stores.
        former_name: the other name under which the home has begun to join, if any. `enrol` replaces it.
        stored: the entries of its `node.toml`.
        offer: a folder in the home, with the offered genesis and initial weights. See `stage`.
    """

    def __init__(self, home: Home, name: str, ask: PassphrasePrompt) -> None:
        self.home, self.name = home, name
        self.offer = self._kept = Home(home.founding / "offer")
        self._staged = Home(home.founding / "staged")
        self._roll, self._receipt = home.founding / _ROLL, home.founding / "receipt.json"
        self._ticket, self._application = home.founding / "draw.json", home.founding / _APPLICATION
        self.former_name: str | None = None
        home.require_active()
        if exists(home.key):
            self.stored: dict[str, object] = NodeConfig.load(home.config).model_dump(exclude_unset=True)
            known = str(self.stored["name"])
            if known != name and not _may_be_renamed(home):
                raise ConfigError(
                    f"{home.path} is the home of {known}, not of {name}",
                    remedy=f"use the line or the --name of {known} here. A second site needs another folder",
                    code="home.other-site",
                )
            self.key = NodeKey.load(home.key, ask)
            self._certificate = read_text(home.certificate, SETTINGS_BYTES_MAX, "copy it from the home's genesis")
            # A crash during `enrol` may have left the certificate of one name beside the settings of the other.
            if _may_be_renamed(home) and not (known == name and _is_of(self._certificate, name)):
                self.former_name, self.stored["name"], self._certificate = known, name, self.key.certificate(name)
        elif exists(home.genesis) or (exists(home.config) and not exists(home.founding)):
            raise ConfigError(
                f"{home.path} has the files of a home, but no key", remedy="choose another folder", code="home.no-key"
            )
        else:
            self.stored, self.key = {"name": name}, NodeKey.generate()
            self._certificate = self.key.certificate(name)

    def card(self, address: str | None, relays: tuple[str, ...]) -> Member:
        values = {"name": self.name, "public_key": self.key.public_key.hex(), "certificate": self._certificate}
        return check(Member, values | {"address": address, "relays": relays}, "settings")

    def config(self, settings: Mapping[str, object]) -> NodeConfig:
        """The home's settings after these changes, in which None removes one. Nothing is written."""
        return _changed(self.stored, settings, "settings")

    @contextmanager
    def held(self) -> Iterator[None]:
        """Create and lock the home. If it gets no key inside, nothing is left of it."""
        home, existed = self.home, exists(self.home.path)
        with disk_errors(home.path):
            home.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        with home.lock():
            try:
                with negotiating(home):
                    try:
                        yield
                    finally:
                        self._unstage()
            finally:
                if unused := not (exists(home.key) or exists(home.config)):
                    shutil.rmtree(home.founding, ignore_errors=True)
                if unused and not existed:
                    with suppress(OSError):
                        home.pid.unlink()
                        home.path.rmdir()

    def stage(self, draft: Genesis) -> None:
        """Make a draft the `offer`, without initial weights, until the end of `held`. The kept offer stays on disk."""
        self._unstage()
        make_folder(self._staged.path)
        self.offer = self._staged
        _write(self.offer.genesis, draft.text)

    def keep_offer(self) -> None:
        """Let a staged offer outlast the command. It replaces the kept one, and any application for that."""
        if self.offer is self._kept:
            return
        make_folder(self._kept.path)
        with disk_errors(self._kept.path):
            self._application.unlink(missing_ok=True)
            self._kept.start.unlink(missing_ok=True)
            sync(self.home.founding)
            self.offer.genesis.replace(self._kept.genesis)
            if exists(self.offer.start):
                sync(self.offer.start)
                self.offer.start.replace(self._kept.start)
            sync(self._kept.path)
        self._unstage()

    def _unstage(self) -> None:
        shutil.rmtree(self._staged.path, ignore_errors=True)
        self.offer = self._kept

    def enrol(self, card: Member, settings: Mapping[str, object], passphrase: bytes | None) -> None:
        """Store a new key, with all that a home needs. The key comes last: before that, nothing has been signed.

        A home that gets another name keeps its key, by which the founder knows that the former seat is free again.
        """
        home = self.home
        if self.former_name is not None:
            _write(home.certificate, card.certificate)
            _write(home.member_card, card.card_text)
            configure(self.home, {**settings, "name": self.name})
        if exists(home.key):
            return
        with disk_errors(home.journal):
            home.journal.unlink(missing_ok=True)
        DurableSigner.begin(self.key, home.journal)
        _write(home.certificate, card.certificate)
        _write(home.member_card, card.card_text)
        _write(home.config, toml_entries(self.config(settings).model_dump(exclude_unset=True)))
        self.key.save(home.key, passphrase)

    def install(self, genesis: Genesis, settings: Mapping[str, object]) -> None:
        """Make this the home's network, with the offer's initial weights. The home keeps its earlier runs.

        Raises:
            ConfigError: as `configure`. The home then stays in its present network.
        """
        home = self.home
        _configured(home, settings)
        if not self.has(genesis):
            replace_genesis(home, genesis, self.offer.start if exists(self.offer.start) else None)
        self._keep_card(Genesis.load(home.genesis))
        configure(self.home, settings)

    def _keep_card(self, genesis: Genesis) -> None:
        if (card := next((one for one in genesis.members if one.name == self.name), None)) is not None:
            _write(self.home.member_card, card.card_text)

    def trusted(self, running: Genesis) -> Genesis:
        """The genesis from which this home follows a running network: its own, if it has one of that run.

        Any inviter can claim to continue one of the home's runs. Only decisions of that run's members prove it.

        Raises:
            ConfigError: if the home has lost that genesis; or if its key is a member, so that no decision is needed;
                or if it knows of a change that has ended the running network.
        """
        if any(member.public_key == self.key.public_key.hex() for member in running.members):
            raise ConfigError(
                "the running network has this home's key already",
                remedy="to get a new key, name a new home by --home FOLDER",
                code="member.key-exists",
            )
        if (run := Runs(self.home).of(running)) is None:
            own = genesis_in(self.home.genesis)
            if own is None or own.first_network != running.first_network:
                return running
        elif (own := run.genesis) is None or run.entry.deleted:
            raise ConfigError(
                f"{self.home.path} has been in this run, and its files are gone",
                remedy="name a new home by --home FOLDER",
                code="home.run-files-gone",
            )
        require_not_past(own, running)
        places = {member.certificate: member for member in running.members}
        members = tuple(places.get(member.certificate, member) for member in own.members)
        return own.model_copy(update={"members": members})

    def apply(
        self, invitation: Invitation, terms: str, running: Genesis, settings: Mapping[str, object]
    ) -> Application:
        """Keep all that the home needs to wait for its admission, with the offer."""
        application = Application(
            invitation=_digest(invitation),
            terms=terms,
            trusted=self.trusted(running).model_dump(mode="json"),
            running=running.model_dump(mode="json"),
            settings=dict(settings),
        )
        self.keep_offer()
        _write_record(self._application, application)
        return application

    def application(self, invitation: Invitation) -> Application | None:
        """None unless this home waits for its admission by that invitation."""
        application = _read_record(Application, self._application)
        return application if application is not None and application.invitation == _digest(invitation) else None

    def follow(self, trusted: Genesis, decisions: Sequence[Decision], settings: Mapping[str, object]) -> None:
        """As `install`, for the network to which these decisions lead. The home keeps them."""
        _configured(self.home, settings)
        replace_genesis(self.home, trusted, self.offer.start if exists(self.offer.start) else None)
        for decision in decisions:
            trusted = enter(self.home, trusted, decision)
        self._keep_card(trusted)
        configure(self.home, settings)

    def has(self, genesis: Genesis) -> bool:
        """Whether the home is in this network, or in one that continues it."""
        try:
            return Genesis.load(self.home.genesis).first_network == genesis.network
        except ConfigError:
            return False

    def has_had(self, genesis: Genesis) -> bool:
        """Whether this is the home's present experiment, or an earlier one."""
        return self.has(genesis) or Runs(self.home).of(genesis) is not None

    def memory(self, invited: str | None = None) -> Memory:
        """Of this home as a founder; or as the member that has invited this site into its running network."""
        return _read_record(Memory, self._roll_of(invited)) or Memory()

    def remember(self, memory: Memory, invited: str | None = None) -> None:
        _write_record(self._roll_of(invited), memory)

    def _roll_of(self, invited: str | None) -> Path:
        return self._roll if invited is None else self._roll.with_stem(f"roll-{invited}")

    def ticket(self, terms: str) -> Ticket:
        """This site's part in the draw of circles, for the terms of this digest. A new one is kept from now on."""
        kept = _read_record(Ticket, self._ticket)
        if kept is None or kept.terms != terms:
            self.keep_ticket(kept := Ticket.new(terms))
        return kept

    def keep_ticket(self, ticket: Ticket) -> None:
        _write_record(self._ticket, ticket)

    def receipt(self, invitation: Invitation) -> Receipt | None:
        """None unless this home has joined by that invitation."""
        receipt = _read_record(Receipt, self._receipt)
        return receipt if receipt is not None and receipt.invitation == _digest(invitation) else None

    def conclude(self, invitation: Invitation | None, terms: str, genesis: Genesis) -> None:
        """As a guest that has installed the genesis: keep a receipt, and drop the offer and any own open proposal."""
        if invitation is not None:
            receipt = Receipt(invitation=_digest(invitation), terms=terms, network=genesis.first_network.hex())
            _write_record(self._receipt, receipt)
        with disk_errors(self.home.founding):
            for record in (self._roll, self._ticket, self._application):
                record.unlink(missing_ok=True)
            if exists(self._kept.path):
                shutil.rmtree(self._kept.path)


def has_only_begun_to_join(home: Home) -> bool:
    """Returns whether the home has a key and may still take another name, and is not that of a founder."""
    return exists(home.key) and _may_be_renamed(home) and not exists(home.founding / _ROLL)


def _may_be_renamed(home: Home) -> bool:
    """Returns whether the home has begun to invite or join, but has not entered or applied to a network."""
    return exists(home.founding) and not any(map(exists, (home.genesis, home.runs, home.founding / _APPLICATION)))


@contextmanager
def negotiating(home: Home) -> Iterator[None]:
    """Lock the folder of invitations, which a running node does not use.

    Raises:
        ConfigError: if another command holds it.
    """
    folder = home.founding
    with disk_errors(folder):
        folder.mkdir(exist_ok=True)
        fd = os.open(folder, os.O_RDONLY)
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise ConfigError(
                f"home {home.path}: another command invites or joins from it",
                remedy="let that one end, or stop it",
                code="home.invitation-in-progress",
            ) from error
        make_folder(folder)
        yield
    finally:
        os.close(fd)


def configure(home: Home, settings: Mapping[str, object]) -> None:
    """Change these entries of the home's `node.toml`.

    Raises:
        ConfigError: if its owner has made the file invalid meanwhile, or unfit for these entries. It then stays.
    """
    _write(home.config, _configured(home, settings))


def _configured(home: Home, settings: Mapping[str, object]) -> str:
    """Returns the text of the home's `node.toml` with these entries. It must be valid with and without them."""
    file = home.config
    _changed(NodeConfig.load(file).model_dump(exclude_unset=True), settings, file)
    return _edited(read_text(file, SETTINGS_BYTES_MAX, "make it readable"), settings)


def _is_of(certificate: str, name: str) -> bool:
    try:
        certified_key(certificate, name)
    except ValueError:
        return False
    return True


def _digest(invitation: Invitation) -> str:
    return blake3.blake3(invitation.founder + invitation.secret).hexdigest()


def _changed(stored: Mapping[str, object], settings: Mapping[str, object], source: str | Path) -> NodeConfig:
    return check(NodeConfig, {key: value for key, value in {**stored, **settings}.items() if value is not None}, source)


def _edited(text: str, settings: Mapping[str, object]) -> str:
    """Returns a valid `node.toml` with these entries, and without those that are None. Other lines stay."""
    kept, entry = "", ""
    for line in text.removesuffix("\n").split("\n"):
        entry += f"{line}\n"
        with suppress(tomllib.TOMLDecodeError):  # The value goes on in the next line.
            kept, entry = kept + entry * settings.keys().isdisjoint(tomllib.loads(entry)), ""
    edited = kept + entry + toml_entries(settings)
    tomllib.loads(edited)  # A home must never get a file that does not parse.
    return edited


def _read_record[Record: Settings](kind: type[Record], path: Path) -> Record | None:
    return load_json(kind, FOUNDING, path, "delete it, and invite the sites again", RECORD_FILE_BYTES_MAX)


def _write_record(path: Path, record: Settings) -> None:
    save_json(path, FOUNDING, record.model_dump(mode="json"), indent=2)


def _write(path: Path, text: str) -> None:
    replace_file(path, partial(write_all, data=text.encode()))
