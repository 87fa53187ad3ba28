"""What a running node knows of its own data, and what its home remembers of them in `data.json`."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from p2pnode.config.data_schema import DataSchema
from p2pnode.config.genesis import Genesis
from p2pnode.config.settings import Settings, check
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, TrainingError
from p2pnode.legacy.formats import Format
from p2pnode.monitoring.log import Log
from p2pnode.outputs.comparison import ModelKind
from p2pnode.sitedata import statistics
from p2pnode.sitedata.cohort import Cohort, record_own
from p2pnode.sitedata.description import Description, PeerData
from p2pnode.sitedata.evaluation.comparison import Comparison
from p2pnode.sitedata.evaluation.measures import Calibration
from p2pnode.sitedata.evaluation.roc import Roc
from p2pnode.sitedata.statistics import AGREED, Numbers, Scaler
from p2pnode.storage.json_records import load_json, save_json
from p2pnode.system.user_files import RECORD_FILE_BYTES_MAX

if TYPE_CHECKING:
    from p2pnode.sitedata.evaluation.choice import Candidate
    from p2pnode.sitedata.fit_record import ModelOutcome

type Split = tuple[NDArray[np.uint64], NDArray[np.uint64] | None]
"""A hash of each training row, and one of each test row. A script does not show its test rows."""

DATA = Format("data")
"""Of `data.json`."""

MODEL_DATA = Format("data", 4)
"""Of the entry `data` in the metadata of a model's file. It states the version of its schema."""


@dataclass(frozen=True)
class Counts:
    """How many samples a node has, trains on and tests on. Without test data it tests on its training data."""

    has: int
    trains_on: int
    tests_on: int


class _Record(Settings):
    network: str
    samples: int = 0
    digest: str = ""
    statistics: Annotated[str, Field(pattern=r"^([0-9a-f]{80})*$")] | None = None


def _recorded(home: Home, genesis: Genesis) -> _Record:
    new = _Record(network=genesis.first_network.hex())
    record = load_json(_Record, DATA, home.data, "delete it; the node writes it again", RECORD_FILE_BYTES_MAX)
    return record if record is not None and record.network == new.network else new


def _record(home: Home, genesis: Genesis, **changes: object) -> None:
    old = _recorded(home, genesis).model_dump()
    if old | changes != old:
        save_json(home.data, DATA, old | changes, indent=2)


def scaler_of(home: Home, genesis: Genesis) -> Scaler | None:
    """The common statistics of a home's network; None if it has none, or has not agreed on them yet."""
    schema = genesis.training.data
    if schema is None or (schema.statistics is None and schema.target is None):
        return None
    if (kept := genesis.training.scaling) is not None:
        return Scaler(kept.centre, kept.scale)
    if not genesis.training.opens:
        return Scaler.of_schema(schema)
    result = _recorded(home, genesis).statistics
    return None if result is None else Scaler.of_result(bytes.fromhex(result))


def export_metadata(home: Home, genesis: Genesis) -> dict[str, str]:
    """What a model's file must carry to be of use alone: schema and statistics. It is the same at every site.

    Raises:
        ConfigError: if the home lacks the agreed statistics.
    """
    scaler = scaler_of(home, genesis)
    if genesis.training.opens and scaler is None:
        raise ConfigError(
            f"{home.data}: no common statistics", remedy="run the node until it has them", code="home.no-statistics"
        )
    if genesis.training.data is None:
        return {}
    from p2pnode.sitedata.fit_record import fit_metadata  # Only networks with a schema load it.

    return data_metadata(genesis.training.data, scaler) | fit_metadata(home, genesis)


def data_metadata(schema: DataSchema, scaler: Scaler | None) -> dict[str, str]:
    about = {"version": schema.version, "schema": schema.model_dump(mode="json")}
    return {"data": json.dumps(about | (asdict(scaler) if scaler else {}), sort_keys=True)}


class _Exported(Settings):
    described: DataSchema = Field(alias="schema")
    centre: list[float] = Field([])
    scale: list[Annotated[float, Field(gt=0)]] = Field([])


def read_metadata(metadata: Mapping[str, str], file: Path) -> tuple[DataSchema, Scaler]:
    """The schema and the statistics in a model's file; empty ones if it has none.

    Raises:
        ConfigError: if they are damaged.
    """
    damaged = ConfigError(f"{file}: its data schema is damaged", remedy="export it again", code="model.damaged-schema")
    try:
        values = dict(json.loads(metadata.get("data", '{"schema": {}}')))
    except (ValueError, TypeError, RecursionError) as error:
        raise damaged from error
    about = check(_Exported, MODEL_DATA.content(values, file), file)
    if len(about.centre) != len(about.scale):
        raise damaged
    return about.described, Scaler(tuple(about.centre), tuple(about.scale))


class CommonStatistics:
    """A site's part in the opening round; see `p2pnode.training.extra_round`.

    Args:
        names, columns: the site's training data.
        use: rescales the site's data. Until the round is over they are scaled by its own statistics, for rehearsals.
    """

    def __init__(
        self,
        home: Home,
        genesis: Genesis,
        names: Sequence[str],
        columns: Sequence[Numbers],
        use: Callable[[Scaler], None],
    ) -> None:
        self._home, self._genesis, self._names, self._use = home, genesis, names, use
        self._payload = statistics.report(columns)
        self._applied: bytes | None = None
        self.length, self.result_length = len(self._payload), len(columns) * AGREED.itemsize
        self.warn: Callable[[str], None] = lambda _: None
        self.rescale(scaler_of(home, genesis) or Scaler.of_result(statistics.combine([self._payload], 0)))

    def rescale(self, scaler: Scaler) -> None:
        self._use(scaler)
        self.scaler = scaler

    def propose(self) -> bytes:
        return self._payload

    def combine(self, payloads: Sequence[bytes], f: int) -> bytes:
        return statistics.combine(payloads, f)

    def apply(self, result: bytes) -> None:
        if result == self._applied:
            return
        _record(self._home, self._genesis, statistics=result.hex())
        self.rescale(Scaler.of_result(result))
        self._applied = result
        for doubt in self.doubts():
            self.warn(doubt)

    def doubts(self) -> list[str]:
        """What the owner should know of the agreed statistics, if there are any yet."""
        result = _recorded(self._home, self._genesis).statistics
        return (
            []
            if result is None
            else statistics.doubts(self._names, self._payload, bytes.fromhex(result), self._genesis.f)
        )


def scale(
    home: Home, genesis: Genesis, names: Sequence[str], columns: Sequence[Numbers], use: Callable[[Scaler], None]
) -> CommonStatistics | None:
    """Scale a site's data as the genesis says. Returns its part in the opening round, if there is one."""
    if genesis.training.opens:
        return CommonStatistics(home, genesis, names, columns, use)
    if (scaler := scaler_of(home, genesis)) is not None:
        use(scaler)
    return None


class SiteData:
    """A node's checked data. Creating it changes nothing in the home.

    Args:
        digest: changes with the training data.
        notes: what the owner should know.

    Attributes:
        compare: trains alone, and compares with the final model; None if that is not wanted.
        own_models: tunes the final model, and returns it with the site's own ones. Call `conclude` first.
        calibration: measures the final model's calibration on the site's test rows; None if its data are no table.
        roc: measures the final model's ROC curves on these rows.
        marks: returns the hashes of its rows before any scaling, or None if it cannot tell them apart.
        is_part: as in `keep_split`.
        cohort: the summary of its table, which stays in the home; None if its data are no table.
        outcome: how Newton's method has ended, once it has.
    """

    def __init__(
        self,
        home: Home,
        genesis: Genesis,
        counts: Counts,
        digest: str,
        notes: Sequence[str] = (),
        opening: CommonStatistics | None = None,
        description: Description | None = None,
    ) -> None:
        self.home, self.genesis, self.counts, self.opening, self.digest = home, genesis, counts, opening, digest
        self.peers = PeerData(description or Description(), genesis.f)
        self.notes = [*notes, *self._surprises()]
        self.show: Callable[[str], object] = lambda _: None
        self.compare: Callable[[], Comparison | None] | None = None
        self.own_models: Callable[[Log], Mapping[ModelKind, Candidate]] = lambda _: {}
        self.calibration: Callable[[], tuple[Calibration | None, list[str]]] | None = None
        self.roc: Callable[[], tuple[Roc, ...]] = tuple
        self.marks: Callable[[], Split | None] = lambda: None
        self.is_part = False
        self.cohort: Cohort | None = None
        self.outcome: ModelOutcome | None = None
        self._log: Log | None = None

    @property
    def scaler(self) -> Scaler | None:
        """By which its data are scaled now."""
        return scaler_of(self.home, self.genesis) if self.opening is None else self.opening.scaler

    @contextmanager
    def scaled_as(self, *sites: SiteData) -> Iterator[None]:
        """Inside, the data have the statistics of these sites alone. A baseline must owe nothing to the network."""
        if self.opening is None:
            yield
            return
        agreed, reports = self.opening.scaler, [site.opening.propose() for site in sites if site.opening is not None]
        self.opening.rescale(Scaler.of_result(self.opening.combine(reports, 0)))
        try:
            yield
        finally:
            self.opening.rescale(agreed)

    def begin(self, log: Log) -> None:
        """Report the data, and remember them. The log of a private run has nothing that depends on single samples."""
        log.info("samples", **asdict(self.counts))
        notes, self.notes, self._log = self.notes, [], log
        for note in notes if self.genesis.training.privacy is None else ():
            self.warn(log, note)
        if self.opening is not None:
            self.opening.warn = partial(self.warn, log)
        if self.digest:
            _record(self.home, self.genesis, samples=self.counts.has, digest=self.digest)
        if self.cohort is not None:
            record_own(self.home, self.genesis, self.cohort)

    def note(self, note: str) -> None:
        """Tell the owner, now or when the node begins."""
        if self._log is None:
            self.notes.append(note)
        else:
            self.warn(self._log, note)

    def warn(self, log: Log, note: str) -> None:
        self.notes.append(note)
        log.warning("data", note=note)
        self.show(note)

    def show_notes(self, show: Callable[[str], object]) -> None:
        """Also pass all notes, past and future, to a user who does not see the log."""
        self.show = show
        for note in self.notes:
            show(note)

    def conclude(self, log: Log) -> dict[str, Any]:
        """The fields of the node's result that concern its data. It may train, so the worker's thread calls it."""
        comparison = None
        if self.compare is not None:
            log.info("trains alone, for comparison")
            try:
                comparison = self.compare()
            except (TrainingError, ConfigError) as error:
                self.warn(log, f"no comparison with training alone: {error}")
        calibration, doubts = (None, []) if self.calibration is None else self.calibration()
        if self.genesis.training.privacy is None:  # these figures have no noise
            if comparison is not None:
                log.info("compared", verdict=comparison.summary)
            if calibration is not None:
                guessing = {} if comparison is None else {"guessing": comparison.guessing}
                log.info("calibration", of=calibration.of, **asdict(calibration.overall), **guessing)
            for advice in doubts if comparison is None else comparison.advice:
                log.warning("result", advice=advice)
        measured = {"comparison": comparison, "calibration": calibration, "roc": self.roc()}
        return {"samples": self.counts, "data_notes": tuple(self.notes), **measured}

    def _surprises(self) -> list[str]:
        found, before = [], _recorded(self.home, self.genesis)
        if not self.digest.startswith(before.digest):  # earlier releases wrote only its first part
            found.append(
                f"the data have changed since this node last ran: {before.samples:,} samples then, {self.counts.has:,} "
                "now. Remedy: if that is a mistake, restore them"
            )
        average = self.genesis.training.average_samples
        if average is not None and self.counts.trains_on > average * len(self.genesis.members):
            found.append(
                f"this node has {self.counts.trains_on:,} samples, more than average_samples = {average:g} assumes of "
                "all members together. Remedy: create the network with the true average"
            )
        return found
