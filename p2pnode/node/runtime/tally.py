"""Adds up what a node did in a run, over restarts and changes of the network: who contributed, bytes and seconds.

The tally names the last slot that it has counted, so a round that the node repeats after a restart counts once. It
names members, as their indices change. `tally.json` is durable with each checkpoint and at a stop. Each step also
overwrites `tally.recent`, which nobody flushes: a killed process loses no count, and a power cut those since the
checkpoint. The node never depends on these files.

With `keep_best`, the exported model may be that of an earlier round. So the tally also keeps its counts as they were
after the best round.
"""

import os
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import blake3
from pydantic import BaseModel, Field, NonNegativeFloat, NonNegativeInt

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import TALLY, NewerFormat
from p2pnode.legacy.keys import present_result
from p2pnode.monitoring.earlier_history import read_history
from p2pnode.monitoring.history import History
from p2pnode.monitoring.log import Log
from p2pnode.monitoring.members.figures import Figures
from p2pnode.monitoring.usage import PeerUsage
from p2pnode.node.runtime.member_counts import MemberCounts
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.storage.json_records import write_json
from p2pnode.system.files import exists, write_all
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_bytes, read_json

_HISTORY_EVERY_S = 30.0
"""Shortest interval between two histories that are saved with a checkpoint. One may have a megabyte."""


class Totals(BaseModel, frozen=True, allow_inf_nan=False):
    """The fields of a `Result` that add up over processes."""

    first_step_at: float = 0.0
    last_step_at: float = 0.0
    bytes_sent: NonNegativeInt = 0
    bytes_received: NonNegativeInt = 0
    peak_rss_mib: NonNegativeFloat = 0.0
    seconds: NonNegativeFloat = 0.0
    phases: dict[str, float] = {}
    miscalculations: NonNegativeInt = 0
    computing_share: float | None = None
    """Of the last process that has one."""

    def then(self, later: Totals) -> Totals:
        phases = {**later.phases, **self.phases}
        return Totals(
            first_step_at=self.first_step_at or later.first_step_at,
            last_step_at=later.last_step_at or self.last_step_at,
            bytes_sent=self.bytes_sent + later.bytes_sent,
            bytes_received=self.bytes_received + later.bytes_received,
            peak_rss_mib=max(self.peak_rss_mib, later.peak_rss_mib),
            seconds=self.seconds + later.seconds,
            phases={name: self.phases.get(name, 0.0) + later.phases.get(name, 0.0) for name in phases},
            miscalculations=self.miscalculations + later.miscalculations,
            computing_share=self.computing_share if later.computing_share is None else later.computing_share,
        )


class Tie(NamedTuple):
    """The round from which the members last could not start, because they tied, and the node's own state for it."""

    network: str
    step: int
    exchange: int
    state: str


class _Saved(MemberCounts, frozen=True):
    network: str
    at_best: MemberCounts | None = None
    totals: Totals = Totals()
    tie: Tie | None = None
    usage: dict[str, PeerUsage] = Field(default_factory=dict)
    figures: dict[str, Figures] = Field(default_factory=dict)

    @property
    def counts(self) -> MemberCounts:
        if not self.aggregated:
            return MemberCounts.empty()
        return MemberCounts.model_construct(**{name: getattr(self, name) for name in MemberCounts.model_fields})


class RunCounts:
    """The counts of one node. The worker's thread counts and saves; any thread may read.

    Attributes:
        counts: those of the run so far. Each count replaces them.
        measured: the totals of this process so far. The status sets them.
        tie: the last tie of the run, if it has had one. The event loop sets it.
    """

    def __init__(self, home: Home, genesis: Genesis, history: History, log: Log) -> None:
        self._home, self._history, self._log = home, history, log
        self._network, self._steps = genesis.first_network.hex(), genesis.training.steps
        self._names = [member.name for member in genesis.members]
        self.counts = MemberCounts.empty()
        self._at_best: MemberCounts | None = None
        self.measured = self._earlier = Totals()
        self.tie: Tie | None = None
        self._concluded: Totals | None = None
        self._history_at = time.monotonic()

    def resume(self, first_step: int) -> None:
        """Go on from what the home has. The node repeats the steps from `first_step` on.

        Raises:
            NewerFormat: if a later release wrote a file.
        """
        home, new = self._home, _Saved(network=self._network)
        result = (
            self._load(home.result, partial(_read_result, network=self._network)) if first_step >= self._steps else None
        )
        durable = self._load(home.tally, _read_durable) or result or new
        recent = self._load(home.recent_tally, _read_recent) or new
        durable, recent = (one if one.network == self._network else new for one in (durable, recent))
        latest = recent if recent.last > durable.last else durable
        self.counts, self._at_best, self._earlier = latest.counts, latest.at_best, latest.totals
        self.tie = durable.tie
        self._concluded = None if result is None else result.totals
        usage = {PeerId(peer): durable.usage[name] for peer, name in enumerate(self._names) if name in durable.usage}
        self._history.usage.restore(usage)
        self._history.members.restore(durable.figures)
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

    def count(
        self,
        slot: Slot,
        aggregated: Iterable[PeerId],
        included: Iterable[PeerId],
        weights: Mapping[PeerId, float | None] | None = None,
        best_round: int | None = None,
    ) -> None:
        """Count an aggregation, unless it was counted before a restart.

        Args:
            weights: those of the included members, where 1 is as much as in a plain mean; None if they are unknown.
            best_round: the round of the best model so far, if the network keeps one.
        """
        if slot <= Slot(*self.counts.last):
            return
        if best_round is not None and self.counts.last_round <= best_round:
            self._at_best = self.counts  # this also holds if the node missed the best round
        names = self._names
        parts = {names[peer]: None if weights is None else weights[peer] for peer in included}
        self.counts = self.counts.after(slot, names, [names[peer] for peer in aggregated], parts)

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
        figures = self._history.members.state()
        saved = self._saved().model_copy(update={"usage": usage, "figures": figures, "tie": self.tie})
        write_json(self._home.tally, {"version": TALLY.version, **saved.model_dump()})
        if stops:
            with suppress(OSError):
                self._home.recent_tally.unlink()
        elif time.monotonic() - self._history_at >= _HISTORY_EVERY_S:
            self._history_at = time.monotonic()
            write_json(self._home.history, {**self._history.snapshot(), **self._history.insight(), "evidence": []})

    def _saved(self) -> _Saved:
        """It runs in every step, and names every field, because pydantic takes long to make a default."""
        own: dict[str, Any] = {
            "network": self._network,
            "at_best": self._at_best,
            "totals": self.totals,
            "tie": None,
            "usage": {},
            "figures": {},
        }
        return _Saved.model_construct(None, **vars(self.counts), **own)

    def _load[Loaded](self, path: Path, read: Callable[[Path], Loaded]) -> Loaded | None:
        try:
            return read(path) if exists(path) else None
        except NewerFormat:
            raise
        except ConfigError, ValueError:
            self._log.warning(
                "file unusable",
                file=str(path),
                reason="it is damaged",
                instead="count without it",
                lost="statistics of earlier steps; nothing signed",
            )
            return None


def counts_up_to(home: Home, genesis: Genesis, last_round: int) -> MemberCounts | None:
    """Returns the latest counts in a home that include no round after this one, or None if it has none.

    The node may be running. A file that is missing, damaged or of a later release is left out.
    """
    network = genesis.first_network.hex()
    readers: dict[Path, Callable[[Path], _Saved | None]] = {
        home.tally: _read_durable,
        home.recent_tally: _read_recent,
        home.result: partial(_read_result, network=network),
    }
    found: list[MemberCounts] = []
    for path, read in readers.items():
        with suppress(ConfigError, ValueError):
            if (saved := read(path)) is not None and saved.network == network:
                found += [saved.counts] if saved.at_best is None else [saved.counts, saved.at_best]
    # Of equally late counts `max` takes the first, and the result comes last because it has no weights.
    return max((one for one in found if one.last_round <= last_round), key=lambda one: one.last_round, default=None)


def _read_result(path: Path, network: str) -> _Saved:
    """The counts of a finished run. A home of an earlier release has no others."""
    result = present_result(read_json(path, RESULTS_BYTES_MAX, "make it readable"))
    counts = {key: result.get(key, {}) for key in ("aggregated", "included")}
    return _Saved.model_validate({"network": network, **counts, "seen": result.get("seen"), "totals": result})


def _read_durable(path: Path) -> _Saved:
    return _Saved.model_validate(TALLY.content(read_json(path, RESULTS_BYTES_MAX, "make it readable"), path))


def _read_recent(path: Path) -> _Saved | None:
    """None after a power cut. The rest of a longer content may follow the first two lines."""
    checksum, body, *_ = [*read_bytes(path, RESULTS_BYTES_MAX, "make it readable").split(b"\n", 2), b""]
    return _Saved.model_validate_json(body) if checksum == _checksum(body) else None


def _checksum(body: bytes) -> bytes:
    return blake3.blake3(body).hexdigest().encode()
