"""Adds up what a node did in a run, over restarts and changes of the network: who contributed, bytes and seconds.

The tally names the last slot that it has counted, so a round that the node repeats after a restart counts once. It
names members, as their indices change. `tally.json` is durable with each checkpoint and at a stop. Each step also
overwrites `tally.recent`, which nobody flushes: a killed process loses no count, and a power cut those since the
checkpoint. The node never depends on these files.
"""

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import blake3
from pydantic import BaseModel, NonNegativeFloat, NonNegativeInt

from p2pnode import compat
from p2pnode.config.genesis import Genesis
from p2pnode.config.home import Home
from p2pnode.errors import ConfigError
from p2pnode.files import replace_file, write_all
from p2pnode.formats import TALLY, NewerFormat
from p2pnode.json_text import dump_json
from p2pnode.monitoring.earlier_history import read_history
from p2pnode.monitoring.history import History
from p2pnode.monitoring.log import Log
from p2pnode.monitoring.usage import PeerUsage
from p2pnode.node.runtime.spans import Spans, extended
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.user_files import RESULTS_BYTES_MAX, read_bytes, read_json

_HISTORY_EVERY_S = 30.0
"""Shortest interval between two histories that are saved with a checkpoint. One may have a megabyte."""

Loaded = TypeVar("Loaded")


class Totals(BaseModel, frozen=True, allow_inf_nan=False):
    """The fields of a `Result` that add up over processes."""

    first_step_at: float = 0.0
    last_step_at: float = 0.0
    bytes_sent: NonNegativeInt = 0
    bytes_received: NonNegativeInt = 0
    peak_rss_mib: NonNegativeFloat = 0.0
    seconds: NonNegativeFloat = 0.0
    phases: dict[str, float] = {}
    computing_share: float | None = None
    """Of the last process that has one."""

    def then(self, later: "Totals") -> "Totals":
        phases = {**later.phases, **self.phases}
        return Totals(
            first_step_at=self.first_step_at or later.first_step_at,
            last_step_at=later.last_step_at or self.last_step_at,
            bytes_sent=self.bytes_sent + later.bytes_sent,
            bytes_received=self.bytes_received + later.bytes_received,
            peak_rss_mib=max(self.peak_rss_mib, later.peak_rss_mib),
            seconds=self.seconds + later.seconds,
            phases={name: self.phases.get(name, 0.0) + later.phases.get(name, 0.0) for name in phases},
            computing_share=self.computing_share if later.computing_share is None else later.computing_share,
        )


class _Saved(BaseModel, allow_inf_nan=False):
    network: str
    last: tuple[int, int, int] = (-1, 0, 0)
    aggregated: dict[str, NonNegativeInt] = {}
    included: dict[str, NonNegativeInt] = {}
    seen: Spans | None = None
    totals: Totals = Totals()
    usage: dict[str, PeerUsage] = {}


class Tally:
    """The counts of one node. The worker's thread counts and saves; any thread may read.

    Attributes:
        aggregated, included, seen: as in `Result`. Each count replaces them.
        measured: the totals of this process so far. The status sets them.
    """

    def __init__(self, home: Home, genesis: Genesis, history: History, log: Log) -> None:
        self._home, self._history, self._log = home, history, log
        self._network, self._steps = genesis.first_network.hex(), genesis.training.steps
        self._names = [member.name for member in genesis.members]
        self._last = Slot(-1)
        self.aggregated: dict[str, int] = {}
        self.included: dict[str, int] = {}
        self.seen: Spans | None = ()
        self.measured = self._earlier = Totals()
        self._concluded: Totals | None = None
        self._history_at = time.monotonic()

    def resume(self, first_step: int) -> None:
        """Go on from what the home has. The node repeats the steps from `first_step` on.

        Raises:
            NewerFormat: if a later release wrote a file.
        """
        home, new = self._home, _Saved(network=self._network)
        result = self._load(home.result, self._read_result) if first_step >= self._steps else None
        durable = self._load(home.tally, _read_durable) or result or new
        recent = self._load(home.recent_tally, _read_recent) or new
        durable, recent = (one if one.network == self._network else new for one in (durable, recent))
        latest = recent if recent.last > durable.last else durable
        self._last, self._earlier = Slot(*latest.last), latest.totals
        self.aggregated, self.included = latest.aggregated, latest.included
        self.seen = latest.seen if latest.aggregated else ()
        self._concluded = None if result is None else result.totals
        usage = {PeerId(peer): durable.usage[name] for peer, name in enumerate(self._names) if name in durable.usage}
        self._history.usage.restore(usage)
        steps, evaluations = self._load(home.history, lambda path: read_history(path, self._names)) or ([], [])
        last_evaluated = min(first_step, self._steps - 1)  # a finished node evaluates its model again
        self._history.resume(
            [one for one in steps if one.step < first_step],
            [one for one in evaluations if one["step"] <= last_evaluated],
        )

    @property
    def totals(self) -> Totals:
        """Of the run. A node that had finished when it started keeps those of its result."""
        return self._concluded or self._earlier.then(self.measured)

    def count(self, slot: Slot, aggregated: Iterable[PeerId], included: Iterable[PeerId]) -> None:
        """Count an aggregation, unless it was counted before a restart."""
        if slot > self._last:
            self._last = slot
            self.seen = extended(self.seen, slot.step + 1, slot.step + 1)
            self.aggregated = self._with(self.aggregated, aggregated)
            self.included = self._with(self.included, included)

    def end_step(self) -> None:
        """Let the counts outlast this process."""
        body = self._saved().model_dump_json().encode()
        with suppress(OSError):
            fd = os.open(self._home.recent_tally, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                write_all(fd, b"\n".join((_checksum(body), body, b"")))
            finally:
                os.close(fd)

    def save(self, *, stops: bool = False) -> None:
        """Let the counts outlast a power cut. A node that stops has saved its history already.

        Raises:
            DiskError: if the disk fails.
        """
        usage = {self._names[peer]: one for peer, one in self._history.usage.state().items()}
        saved = self._saved().model_copy(update={"usage": usage})
        _write(self._home.tally, {"version": TALLY.version, **saved.model_dump()})
        if stops:
            with suppress(OSError):
                self._home.recent_tally.unlink()
        elif time.monotonic() - self._history_at >= _HISTORY_EVERY_S:
            self._history_at = time.monotonic()
            _write(self._home.history, {**self._history.snapshot(), **self._history.insight(), "evidence": []})

    def _saved(self) -> _Saved:
        return _Saved.model_construct(
            network=self._network,
            last=(self._last.step, self._last.exchange, self._last.sub_round),
            aggregated=self.aggregated,
            included=self.included,
            seen=self.seen,
            totals=self.totals,
        )

    def _with(self, counts: Mapping[str, int], members: Iterable[PeerId]) -> dict[str, int]:
        """In the order of the members, with former ones last."""
        total = Counter(counts)
        total.update(self._names[peer] for peer in members)
        return {name: total[name] for name in (*self._names, *total) if name in total}

    def _read_result(self, path: Path) -> _Saved:
        """The counts of a finished run. A home of an earlier release has no others."""
        result = read_json(path, RESULTS_BYTES_MAX, "make it readable")
        counts = {now: result.get(now, result.get(former, {})) for former, now in compat.FIELDS["Result"].items()}
        return _Saved.model_validate({"network": self._network, **counts, "seen": result.get("seen"), "totals": result})

    def _load(self, path: Path, read: Callable[[Path], Loaded]) -> Loaded | None:
        try:
            return read(path) if path.exists() else None
        except NewerFormat:
            raise
        except (ConfigError, ValueError):
            self._log.warning(
                "file unusable",
                file=str(path),
                reason="it is damaged",
                instead="count without it",
                lost="statistics of earlier steps; nothing signed",
            )
            return None


def _read_durable(path: Path) -> _Saved:
    return _Saved.model_validate(TALLY.content(read_json(path, RESULTS_BYTES_MAX, "make it readable"), path))


def _read_recent(path: Path) -> _Saved | None:
    """None after a power cut. The rest of a longer content may follow the first two lines."""
    checksum, body, *_ = [*read_bytes(path, RESULTS_BYTES_MAX, "make it readable").split(b"\n", 2), b""]
    return _Saved.model_validate_json(body) if checksum == _checksum(body) else None


def _checksum(body: bytes) -> bytes:
    return blake3.blake3(body).hexdigest().encode()


def _write(path: Path, content: Mapping[str, Any]) -> None:
    text = dump_json(content) + "\n"
    replace_file(path, lambda fd: write_all(fd, text.encode()))
