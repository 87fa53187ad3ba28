"""This module works out which files belong to which run, in a home that has no index of its runs. It changes no file.

Earlier releases let a new genesis overwrite a home file by file. So a home may have the model and the result of one run
beside the checkpoint of the next. Most files name their network. Each other file is assigned to the same run as the
files that a node writes at the same time.
"""

from contextlib import suppress
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home, NetworkFolder
from p2pnode.protocols.header import NETWORK_BYTES
from p2pnode.storage.homes.run_files import NAMES, about, as_hash, files_in, genesis_in, network_of, step_of
from p2pnode.storage.homes.run_index import Entry, Index
from p2pnode.storage.signer import signed_networks

_UNKNOWN = ""
"""This value stands in for the network's hash of a run that no remaining file names, such as one with only a result."""

_RESUMED_FROM = {NAMES.checkpoint.name, NAMES.rounds.name, NAMES.outbox.name}
_OF_FIRST_NETWORK = (NAMES.checkpoint, NAMES.data, NAMES.work, NAMES.tally)
_OF_THE_MODEL = (NAMES.model, NAMES.model_certificate, NAMES.description, NAMES.base)
_OF_THE_RESULT = (NAMES.result, NAMES.alone, NAMES.report)


def genesis_files(home: Home) -> list[Path]:
    """Return the other paths at which a run's genesis may be, if the run's own folder has no copy.

    They are the home's genesis, the one in the folder above the home, and those stored with proofs of equivocation.
    """
    beside = NetworkFolder(home.path.absolute().parent).genesis
    return [home.genesis, beside, *sorted(home.evidence.glob("*.genesis.json"))]


def find_runs(home: Home, known: Index | None) -> Index:
    """Return an index of the home's runs that assigns each run file at the top of the home to the run that wrote it.

    `known` is the home's outdated index, or None if it has none. The runs that it lists keep their numbers.
    """
    entries = list(_entries_of_folders(home) if known is None else known.runs)
    survey = _Survey(home, entries)
    owners = survey.owners()
    numbers = {entry.network or _UNKNOWN: entry.number for entry in entries if not entry.deleted}
    for run in survey.in_order(set(owners.values()) - set(numbers)):
        numbers[run] = 1 + max((entry.number for entry in entries), default=0)
        entries.append(Entry(number=numbers[run], network=run or None))
    for place, entry in enumerate(entries):
        run = entry.network or _UNKNOWN
        names = [*files_in(home.runs / str(entry.number)), *(name for name in owners if owners[name] == run)]
        if run != survey.latest and not any(name.parts[0] in _RESUMED_FROM for name in names):
            entries[place] = entry.model_copy(update={"overwritten": True})
    present = numbers.get(survey.latest) if owners else None
    strays = {str(name): numbers[run] for name, run in owners.items() if numbers[run] != present}
    return Index(runs=tuple(entries), present=present, strays=strays)


def _entries_of_folders(home: Home) -> list[Entry]:
    """Rebuild the entries of a lost index of runs from the folders `runs/NUMBER`, and return them sorted by number.

    A folder without a genesis, a checkpoint, a model or a result counts as that of a deleted run.
    """
    entries = []
    for folder in home.runs.glob("[1-9]*"):
        if folder.name.isascii() and folder.name.isdecimal():
            kept = Home(folder)
            genesis = genesis_in(kept.genesis)
            network = genesis.first_network.hex() if genesis else network_of(kept.checkpoint) or network_of(kept.model)
            deleted = network is None and not any(file.exists() for file in (kept.checkpoint, kept.model, kept.result))
            entries.append(Entry(number=int(folder.name), network=network, deleted=deleted))
    return sorted(entries, key=lambda entry: entry.number)


class _Survey:
    """A survey examines the files at the top of a home, to find out which run wrote each of them.

    It identifies a run by the hexadecimal hash of the network with which the run began, as far as that is known.
    """

    def __init__(self, home: Home, entries: list[Entry]) -> None:
        self._home = home
        self._files = files_in(home.path)
        kept = [Home(home.runs / str(entry.number)).genesis for entry in entries]
        found = map(genesis_in, [*reversed(genesis_files(home)), *kept])
        self._geneses: dict[str, Genesis] = {one.first_network.hex(): one for one in found if one is not None}
        self._ended = {path.name for path in home.changes.glob("*")}
        self._firsts = [network for name in _OF_FIRST_NETWORK if (network := network_of(home.path / name))]
        self._signed = [self._run_of(network.hex()) for network in signed_networks(home.journal)]
        self._named = {name: self._run_of(network) for name in self._files if (network := self._network_in(name))}
        resumable = [run for name, run in self._named.items() if name.parts[0] in _RESUMED_FROM]
        given = genesis_in(home.genesis)
        present = [] if given is None else [given.first_network.hex()]
        self.latest = (self.in_order(set(resumable)) or self._signed or present or [_UNKNOWN])[-1]
        """This is the hash that identifies the run which wrote to the home last."""

    def owners(self) -> dict[Path, str]:
        """Return a map from each run file at the top of the home to the hash that identifies the run which wrote it."""
        model = self._named.get(NAMES.model) or self._named.get(NAMES.model_certificate)
        result = self._run_of_result(model)
        stopped = self._named.get(NAMES.checkpoint, self.latest)
        beside = {
            **dict.fromkeys(_OF_THE_MODEL, model or result),
            **dict.fromkeys(_OF_THE_RESULT, result),
            NAMES.history: stopped,
        }
        owners = {name: self._named.get(name, beside.get(name, self.latest)) for name in self._files}
        minor = (NAMES.changes.name, NAMES.votes.name, NAMES.data.name, NAMES.work.name, NAMES.tally.name)
        runs = {self.latest, *(run for name, run in owners.items() if name.parts[0] not in minor)}
        return {name: run if run in runs else self.latest for name, run in owners.items()}

    def in_order(self, runs: set[str]) -> list[str]:
        """Return these runs from the oldest to the newest, in the order in which the node last signed in them.

        A run in which the node never signed has not got far, so it counts as the newest. The unknown run comes first.
        """
        places = {run: place for place, run in enumerate(self._signed)} | {_UNKNOWN: -1}
        return sorted(runs, key=lambda run: (places.get(run, len(self._signed)), run))

    def _network_in(self, name: Path) -> str | None:
        """Return the hash of the network that this file of the home names, by content or name, or None if it names
        none.
        """
        file, folder = self._home.path / name, name.parent
        if name in (*_OF_FIRST_NETWORK, NAMES.model, NAMES.model_certificate) or folder == NAMES.outbox:
            return network_of(file)
        if folder == NAMES.rounds:
            return as_hash(name.name.partition("-")[2])
        if folder == NAMES.changes:
            return as_hash(name.stem)
        if folder == NAMES.evidence:
            genesis = genesis_in(file.with_name(f"{name.name.partition('.')[0]}.genesis.json"))
            return None if genesis is None else genesis.first_network.hex()
        if name == NAMES.votes:
            with suppress(OSError), file.open("rb") as votes:
                start = votes.read(NETWORK_BYTES)
                return None if start.startswith(b"p2pnode ") else as_hash(start.hex())
        return None

    def _run_of(self, network: str) -> str:
        """Return the hash of the first network of the run to which `network` belongs, or else `network` itself.

        A run goes through several networks if its members or steps change. So a network that no file names as a first
        one may continue a run for which the home has stored a decided change.
        """
        for first, genesis in self._geneses.items():
            if network in (first, genesis.network.hex(), genesis.previous and genesis.previous.network):
                return first
        if network in self._firsts:
            return network
        for first in self._firsts:
            last = self._geneses.get(first)
            went_on = first in self._ended if last is None else last.network.hex() in self._ended
            if went_on or (network in self._ended and last is not None and last.previous is not None):
                return first
        return network

    def _run_of_result(self, model: str | None) -> str:
        """Return the hash that identifies the run which finished last, and so wrote the home's `result.json`.

        `model` identifies the run that wrote the home's model file. It is None if that run is unknown.
        """
        result, saved = about(self._home.result), self._named.get(NAMES.checkpoint)
        others = [run for run in (*self._signed, model) if run not in (None, saved)]
        if not result or (saved is not None and not others):
            return model or saved or self.latest
        if model is not None and result.get("certified"):
            return model
        step, genesis = step_of(self._home.checkpoint), self._geneses.get(saved or _UNKNOWN)
        taken = sum(count for count in (result.get("steps"), result.get("skipped")) if isinstance(count, int))
        if saved is not None and step == (taken if genesis is None else genesis.training.steps):
            return saved
        if model is not None and not self._home.model_certificate.exists():
            return model
        earlier = [run for run in others if run is not None and run not in (self.latest, model)]
        return earlier[-1] if earlier else saved or self.latest
