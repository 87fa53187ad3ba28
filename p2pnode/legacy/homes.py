"""Works out which files belong to which run, in a home that has no index of its runs. It changes no file.

The first releases let a new genesis overwrite a home file by file. So a home may have the model and the result of one
run beside the checkpoint of the next. Most files name their network. Each other file belongs to the same run as the
files that a node writes at the same time. A run is identified by the hexadecimal hash of its first network.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from p2pnode.system.files import exists

_UNKNOWN = ""
"""This value identifies a run that no remaining file names, such as one with only a result."""

_CHECKPOINT, _RESULT = "checkpoint.safetensors", "result.json"
_MODEL, _CERTIFICATE = "model.safetensors", "model.safetensors.certificate"
_RESUMED_FROM = (_CHECKPOINT, "rounds", "outbox")
_COUNTS = ("data.json", "work.json", "tally.json")


class Lineage(NamedTuple):
    """The hashes of a genesis' first, own and previous network, and the number of its steps."""

    first: str
    network: str
    previous: str | None
    steps: int


class Readers(NamedTuple):
    """These functions read the files of a home. None of them raises an error for a missing or damaged file.

    Args:
        files_in: lists the files of a run in a folder, relative to that folder.
        about: returns the metadata of a safetensors file, or the object in a JSON file.
        lineage_in: reads a genesis file.
    """

    files_in: Callable[[Path], list[Path]]
    about: Callable[[Path], dict[str, Any]]
    lineage_in: Callable[[Path], Lineage | None]


def genesis_files(home: Path) -> list[Path]:
    """Returns the paths at which a run's genesis may be, if a release has kept no copy in the run's folder."""
    return [
        home / "genesis.json",
        home.absolute().parent / "genesis.json",
        *sorted(home.glob("evidence/*.genesis.json")),
    ]


def index_of(home: Path, known: list[dict[str, Any]], signed: list[str], read: Readers) -> dict[str, Any]:
    """Returns the values of an index of runs that assigns each run file at the top of the home to its run.

    Args:
        known: the entries of the runs that have a number already.
        signed: the networks in which the home's key has signed, the latest one last.
    """
    entries, survey = list(known), _Survey(home, signed, read)
    owners = survey.owners()
    numbers = {entry["network"] or _UNKNOWN: entry["number"] for entry in entries if not entry["deleted"]}
    for run in survey.in_order(set(owners.values()) - set(numbers)):
        numbers[run] = 1 + max((entry["number"] for entry in entries), default=0)
        entries.append({"number": numbers[run], "network": run or None})
    for place, entry in enumerate(entries):
        run = entry["network"] or _UNKNOWN
        names = [*read.files_in(home / "runs" / str(entry["number"])), *(one for one in owners if owners[one] == run)]
        if run != survey.latest and not any(name.parts[0] in _RESUMED_FROM for name in names):
            entries[place] = entry | {"overwritten": True}
    present = numbers.get(survey.latest) if owners else None
    strays = {str(name): numbers[run] for name, run in owners.items() if numbers[run] != present}
    return {"runs": entries, "present": present, "strays": strays}


class _Survey:
    """A survey examines the files at the top of a home, to find out which run wrote each of them."""

    def __init__(self, home: Path, signed: list[str], read: Readers) -> None:
        self._home, self._read, self._files = home, read, read.files_in(home)
        found = map(read.lineage_in, [*reversed(genesis_files(home)), *sorted(home.glob("runs/*/genesis.json"))])
        self._geneses = {one.first: one for one in found if one is not None}
        self._ended = {path.name for path in home.glob("changes/*")}
        self._firsts = [network for name in (_CHECKPOINT, *_COUNTS) if (network := self._network_in(Path(name)))]
        self._signed = [self._run_of(network) for network in signed]
        self._named = {name: self._run_of(network) for name in self._files if (network := self._network_in(name))}
        resumable = {run for name, run in self._named.items() if name.parts[0] in _RESUMED_FROM}
        given = read.lineage_in(home / "genesis.json")
        self.latest = (self.in_order(resumable) or self._signed or [given.first if given else _UNKNOWN])[-1]
        """This is the run that wrote to the home last."""

    def owners(self) -> dict[Path, str]:
        """Returns the run that wrote each run file at the top of the home."""
        model = self._named.get(Path(_MODEL)) or self._named.get(Path(_CERTIFICATE))
        saved = self._named.get(Path(_CHECKPOINT))
        result = self._run_of_result(model, saved)
        beside = {
            **dict.fromkeys((_MODEL, _CERTIFICATE, "model.json", "base.json"), model or result),
            **dict.fromkeys((_RESULT, "alone.safetensors", "report.html"), result),
            "history.json": saved or self.latest,
        }
        owners = {name: self._named.get(name, beside.get(str(name), self.latest)) for name in self._files}
        # Counts, votes and decisions alone do not make a run.
        runs = {run for name, run in owners.items() if name.parts[0] not in ("changes", "votes", *_COUNTS)}
        return {name: run if run in runs else self.latest for name, run in owners.items()}

    def in_order(self, runs: set[str]) -> list[str]:
        """Returns these runs from the oldest to the newest, in the order in which the node last signed in them.

        A run in which the node never signed has not got far, so it counts as the newest. The unknown run comes first.
        """
        places = {run: place for place, run in enumerate(self._signed)} | {_UNKNOWN: -1}
        return sorted(runs, key=lambda run: (places.get(run, len(self._signed)), run))

    def _network_in(self, name: Path) -> str | None:
        """Returns the network that this file of the home names, by its content or its name, if it names one."""
        file, kind, found = self._home / name, name.parts[0], None
        if kind in (_CHECKPOINT, _MODEL, _CERTIFICATE, "outbox", *_COUNTS):
            found = self._read.about(file).get("network")
        elif kind in ("rounds", "changes"):
            found = name.stem.rpartition("-")[2]
        elif kind == "evidence":
            genesis = self._read.lineage_in(file.with_name(f"{name.name.partition('.')[0]}.genesis.json"))
            found = None if genesis is None else genesis.first
        elif kind == "votes":
            with suppress(OSError), file.open("rb") as votes:
                start = votes.read(32)
                found = None if start.startswith(b"p2pnode ") else start.hex()
        return found if isinstance(found, str) and re.fullmatch("[0-9a-f]{64}", found) else None

    def _run_of(self, network: str) -> str:
        """Returns the run to which a network belongs. A network that continues no known run is a run of its own.

        A run goes through several networks if its members or steps change. So a network that no file names as a first
        one may continue a run for which the home has stored a decided change.
        """
        for genesis in self._geneses.values():
            if network in (genesis.first, genesis.network, genesis.previous):
                return genesis.first
        if network in self._firsts:
            return network
        for first in self._firsts:
            last = self._geneses.get(first)
            went_on = (first if last is None else last.network) in self._ended
            if went_on or (network in self._ended and last is not None and last.previous is not None):
                return first
        return network

    def _run_of_result(self, model: str | None, saved: str | None) -> str:
        """Returns the run that finished last, given the runs that wrote the model and the checkpoint, if known."""
        result = self._read.about(self._home / _RESULT)
        others = [run for run in (*self._signed, model) if run is not None and run != saved]
        if not result or (saved is not None and not others):
            return model or saved or self.latest
        if model is not None and result.get("certified"):
            return model
        genesis = self._geneses.get(saved or _UNKNOWN)
        taken = sum(count for count in (result.get("steps"), result.get("skipped")) if isinstance(count, int))
        last_step = taken if genesis is None else genesis.steps
        if saved is not None and self._read.about(self._home / _CHECKPOINT).get("step") == str(last_step):
            return saved
        if model is not None and not exists(self._home / _CERTIFICATE):
            return model
        earlier = [run for run in others if run not in (self.latest, model)]
        return earlier[-1] if earlier else saved or self.latest
