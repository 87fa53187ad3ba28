"""Stores one JSON line per finished trial in OUT/results.jsonl, so that an interrupted experiment can continue.

Each line is one write, flushed to disk before the next. A crash leaves at most an incomplete last line, whose trial
runs again. The last valid line of a trial counts.
"""

import fcntl
import math
import os
from codecs import BOM_UTF8
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

from pydantic import ConfigDict, Field, ValidationError
from pydantic_core import from_json

from p2pnode.config.settings import Settings
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import TRIALS
from p2pnode.legacy.upgrades import REVISION
from p2pnode.system.files import flush
from p2pnode.system.json_text import finite
from p2pnode.system.overwriting import head, require_replaceable
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_bytes
from p2pnode.testbed.experiments import FILE
from p2pnode.testbed.experiments.grid import canonical, key_of
from p2pnode.testbed.experiments.provenance import rule_of
from p2pnode.testbed.simulation.outcome import Outcome
from p2pnode.testbed.simulation.trial import Trial


class Result(Settings):
    """A stored `Outcome`. A number that is not finite is None. Earlier releases wrote no field that has a default."""

    model_config = ConfigDict(extra="ignore")

    accuracies: dict[str, float | None]
    mean: float | None
    worst: float | None
    honest_diameter: float | None
    curve: tuple[tuple[int, float, float], ...]
    seconds: float
    deliveries: int
    violations: str | None
    backdoor_success: float | None = Field(None, exclude_if=lambda rate: rate is None)
    metric: str | None = Field(None, exclude_if=lambda name: name is None)
    loss: float | None = Field(None, exclude_if=lambda loss: loss is None)
    reached: float | None = Field(None, exclude_if=lambda share: share is None)
    loss_curve: tuple[tuple[int, float | None], ...] = ()
    diameter_curve: tuple[tuple[int, float | None], ...] = ()


class Record(Settings):
    """A finished trial: its key and canonical settings, and either an outcome or an error.

    `rule` and `revision` are those that ran, also if the settings leave them open. Version 1 has neither.
    """

    version: int = TRIALS.version
    key: str
    trial: dict[str, object]
    rule: str | None = None
    revision: int | None = None
    outcome: Result | None
    error: str | None

    @classmethod
    def of(cls, trial: Trial, outcome: Outcome | None, error: str | None) -> Record:
        """The record of a trial. It is an error if the task's metric is no number, or without a metric its loss."""
        result = None
        if outcome is not None and not _has_score(outcome):
            error = f"invalid outcome: no {outcome.metric or 'accuracy and no loss'}. The model may have diverged"
        elif outcome is not None:
            try:
                result = Result.model_validate(finite(asdict(outcome)), strict=False)
            except ValidationError as mistake:
                error = f"invalid outcome: {mistake}"
        key, rule = key_of(trial), rule_of(trial)
        return cls(key=key, trial=canonical(trial), rule=rule, revision=REVISION, outcome=result, error=error)


def _has_score(outcome: Outcome) -> bool:
    has_loss = outcome.loss is not None and math.isfinite(outcome.loss)
    return math.isfinite(outcome.mean) or (outcome.metric is None and has_loss)


class Store:
    """The results in a folder, which it creates if necessary. Only one process at a time can open it.

    Raises:
        ConfigError: if the folder is not writable, or another process uses it.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder / FILE
        require_replaceable(self.path, _has_records)
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self._file = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o644)
        except OSError as error:
            raise ConfigError(
                f"{error.filename}: {error.strerror}", remedy="choose another folder", code="experiment.unusable-folder"
            ) from error
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._file)
            raise ConfigError(
                f"{self.path}: another experiment writes to it",
                remedy="wait for it, or choose another folder",
                code="experiment.folder-in-use",
            ) from error
        try:
            self.records = self._read()
        except ConfigError:
            os.close(self._file)
            raise

    def __enter__(self) -> Store:
        return self

    def __exit__(self, *error: object) -> None:
        os.close(self._file)

    def append(self, record: Record) -> None:
        """Append a record, and flush it to disk.

        Raises:
            ConfigError: if that fails.
        """
        line = record.model_dump_json().encode() + b"\n"
        try:
            if os.write(self._file, line) < len(line):
                raise OSError(0, "incomplete write")  # noqa: TRY301  handled like any other disk error
            flush(self._file)
        except OSError as error:
            raise ConfigError(
                f"{self.path}: {error.strerror}",
                remedy="free some space, and run it again",
                code="experiment.write-failed",
            ) from error
        self.records[record.key] = record

    def _read(self) -> dict[str, Record]:
        """Read the records by key, and truncate an incomplete last line."""
        content = read_bytes(self.path, RESULTS_BYTES_MAX, "make it readable")
        complete = content.rfind(b"\n") + 1
        records = {record.key: record for record in records_in(content[:complete], self.path)}
        if complete < len(content):
            os.ftruncate(self._file, complete)
        return records


def _has_records(file: Path) -> bool:
    """A crash may have cut the first record off after any byte."""
    start = head(file)
    return b'"trial":' in start or (b"\n" not in start and b'{"version":'.startswith(start[: len(b'{"version":')]))


def records_in(content: bytes, source: Path) -> Iterator[Record]:
    """The valid records of a file of results. The trial of a damaged line runs again.

    Raises:
        NewerFormat: if a later release wrote a line.
    """
    for line in content.removeprefix(BOM_UTF8).splitlines():
        try:
            if isinstance(values := from_json(line), dict):
                TRIALS.refuse_newer(values.get("version"), source)
            yield Record.model_validate_json(line)
        except ValueError:
            continue
