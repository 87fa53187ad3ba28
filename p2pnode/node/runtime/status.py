"""A node's status, its result, and the reason why it waits."""

import math
import shutil
import time
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields, is_dataclass, replace
from typing import cast

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import RunFailed, with_remedy
from p2pnode.findings import Finding
from p2pnode.legacy.formats import NewerFormat
from p2pnode.monitoring.members.account import completed
from p2pnode.monitoring.phase_timer import PhaseTimer
from p2pnode.monitoring.run_warnings import RunWarning, with_result
from p2pnode.monitoring.situation.state import PeerState, RunState, Situation
from p2pnode.network.codec import BODY_KINDS, KINDS, WireMessage
from p2pnode.network.mesh import Mesh
from p2pnode.node.core import NodeCore
from p2pnode.node.endings.last_status import LastStatus
from p2pnode.node.endings.record import write_record
from p2pnode.node.endings.states import RunRecord
from p2pnode.node.engine import Waiting
from p2pnode.node.membership.removals import removals
from p2pnode.node.rounds.scores.verdicts import ModelVerdict
from p2pnode.node.runtime.fault_log import FaultLog
from p2pnode.node.runtime.model_checks import AGAINST_DIVERGENCE
from p2pnode.node.runtime.spans import Spans
from p2pnode.node.runtime.tally import Totals
from p2pnode.node.runtime.worker import Worker
from p2pnode.outputs.account import AccountJson
from p2pnode.outputs.comparison import ChoiceJson
from p2pnode.outputs.insight import UsedByPeersJson
from p2pnode.outputs.result import LoweredJson, PrivacyJson, ResultJson
from p2pnode.outputs.scores import ScoresJson
from p2pnode.outputs.status import (
    DiskJson,
    LastMessageJson,
    LinkJson,
    NodeStateJson,
    PositionJson,
    ProposalJson,
    RunStateJson,
    SlotJson,
    StatusJson,
    WaitingJson,
)
from p2pnode.protocols.change import document_digest
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.messages import RoundMessage
from p2pnode.sitedata.evaluation.comparison import Comparison
from p2pnode.sitedata.evaluation.measures import Calibration
from p2pnode.sitedata.evaluation.roc import Roc
from p2pnode.sitedata.site import Counts
from p2pnode.storage.homes.model_record import note_final_score
from p2pnode.storage.json_records import write_json
from p2pnode.system.files import exists
from p2pnode.system.json_text import finite
from p2pnode.system.memory import peak_bytes
from p2pnode.system.network_name import network_name
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.version import __version__

VECTOR = "vector"
"""Stands for a peer's last message where that was a vector."""

_DISK_SPARE_BYTES = 50 * 2**20
"""For logs, evidence and the journal of a node that runs. It is half of what `doctor` wants before the start."""

_NO_REPORTS = UsedByPeersJson(counted=None, weight=None, reports=0, problem=None, warning=None)


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a node's run. Its attributes are the keys of `result.json`, which `ResultJson` describes.

    Args:
        logged: the warnings of the run in the log. The file has them among the `findings`.
    """

    name: str
    accuracy: float | None
    loss: float | None
    privacy: PrivacyJson | None
    steps: int
    first_step_at: float
    last_step_at: float
    aggregated: dict[str, int]
    included: dict[str, int]
    bytes_sent: int
    bytes_received: int
    peak_rss_mib: float
    seconds: float
    phases: dict[str, float]
    skipped: int = field(default=0, kw_only=True)
    discarded: int = field(default=0, kw_only=True)
    miscalculations: int = field(default=0, kw_only=True)
    seen: Spans | None = field(default=None, kw_only=True)
    missed: Spans | None = field(default=None, kw_only=True)
    failure: str | None = field(default=None, kw_only=True)
    certified: bool | None = field(default=None, kw_only=True)
    kept_step: int | None = field(default=None, kw_only=True)
    computing_share: float | None = field(default=None, kw_only=True)
    used_by_peers: UsedByPeersJson = field(default_factory=_NO_REPORTS.copy, kw_only=True)
    metrics: dict[str, float | None] = field(default_factory=dict, kw_only=True)
    samples: Counts | None = field(default=None, kw_only=True)
    data_notes: tuple[str, ...] = field(default=(), kw_only=True)
    choice: ChoiceJson | None = field(default=None, kw_only=True)
    comparison: Comparison | None = field(default=None, kw_only=True)
    calibration: Calibration | None = field(default=None, kw_only=True)
    roc: tuple[Roc, ...] = field(default=(), kw_only=True)
    version: str = field(default=__version__, kw_only=True)
    scores: ScoresJson | None = field(default=None, kw_only=True)
    verdicts: tuple[ModelVerdict, ...] = field(default=(), kw_only=True)
    account: AccountJson | None = field(default=None, kw_only=True)
    lowered: tuple[LoweredJson, ...] = field(default=(), kw_only=True)
    logged: tuple[RunWarning, ...] = field(default=(), kw_only=True, repr=False, compare=False)

    @property
    def findings(self) -> list[Finding]:
        """The run's warnings, verdicts and failure, each with its code and remedy."""
        return self._findings(self._without_findings())

    def as_json(self) -> ResultJson:
        """Returns the content of `result.json`."""
        values = self._without_findings()
        values["findings"] = [one.as_json() for one in self._findings(values)]
        return values

    def _findings(self, values: ResultJson) -> list[Finding]:
        return [one.finding for one in with_result(self.logged, values)]

    def _without_findings(self) -> ResultJson:
        values = {one.name: getattr(self, one.name) for one in fields(self) if one.name != "logged"}
        return cast(ResultJson, {name: _as_json(value) for name, value in values.items()} | {"findings": []})

    def save(self, home: Home) -> None:
        """Write `result.json` durably."""
        write_json(home.result, self.as_json(), indent=2)

    def record(self, home: Home, genesis: Genesis, *, removed: bool) -> RunRecord:
        """Save this result as the end of the run of this genesis, and return the run's record."""
        note_final_score(home, genesis.network.hex(), self.loss, self.accuracy)
        self.save(home)
        state: RunStateJson = "removed" if removed else "failed" if self.failure else "finished"
        return write_record(
            home, genesis, state=state, cause=self.failure, result_steps=genesis.training.steps, process=None
        )

    def require_success(self) -> None:
        """Raise `RunFailed` if the run is a failure."""
        if self.failure is not None:
            # The failure is one string with its remedy last, because `result.json` stores it so.
            stored = Finding.of(RunFailed.code, "bad", self.failure)
            raise RunFailed(stored.text, remedy=stored.remedy)


class NodeStatus:
    """Keeps what the status needs beyond the node's own state: counters, and one message of each peer.

    Args:
        home: the node's files, for the room on their disk.
        name: the node's name.
        genesis: lists the members.
        core, mesh, faults, worker, phases: the parts of the node that the status is of.
    """

    def __init__(
        self,
        home: Home,
        name: str,
        genesis: Genesis,
        core: NodeCore,
        mesh: Mesh,
        faults: FaultLog,
        worker: Worker,
        phases: PhaseTimer,
    ) -> None:
        self._home = home
        self._name = name
        self._genesis = genesis
        self._network = genesis.network.hex()
        self._recipe = genesis.resolved_recipe.name
        self._names = [member.name for member in genesis.members]
        self._core = core
        self._mesh = mesh
        self._faults = faults
        self._worker = worker
        self._phases = phases
        self._last_messages: dict[PeerId, tuple[WireMessage | None, float]] = {}
        self.phase = "starting"
        """The latest snapshot. Thread-safe."""
        self._slot = core.engine.position
        self._since = self._began = 0.0
        self._has_finisher = False
        self._steps_taken = worker.work.taken
        self._first_step_at = self._last_step_at = 0.0
        self._first_phases: dict[str, float] | None = None
        self._computing_share: float | None = None
        self._vectors: Counter[PeerId] = Counter()
        self._has_later_runs = genesis.leave_one_out and genesis.left_out_index != len(genesis.members) - 1
        self._has_failed = False
        self.record = RunRecord(state="running")
        """The run's record, which the runtime replaces once the run has its result."""
        self._miscalculations = 0
        self._removals = removals(home, genesis)
        self._earlier: LastStatus | None = None
        """The last status of an earlier process of this run."""
        with suppress(NewerFormat):
            self._earlier = LastStatus.load(home, genesis)
        self.is_removed: Callable[[], bool] = lambda: False
        """Whether the members have decided to remove this node. It is then no fault that they refuse its links."""

    # What the runtime notes.

    def begin(self) -> None:
        """The run begins now."""
        self._began = self._phases.begin()

    def record_message(self, peer: PeerId, message: WireMessage) -> None:
        """Record a peer's last message."""
        self._last_messages[peer] = message, time.monotonic()

    def record_vector(self, peer: PeerId) -> None:
        """Record a complete vector of a peer."""
        self._vectors[peer] += 1
        self._last_messages[peer] = None, time.monotonic()

    def record_step(self) -> None:
        """Count a completed step."""
        self._steps_taken += 1
        self._last_step_at = time.time()
        self._first_step_at = self._first_step_at or self._last_step_at
        now = self._phases.seconds()
        first = self._first_phases = self._first_phases or now
        if elapsed := sum(now.values()) - sum(first.values()):
            self._computing_share = round((now["gradient"] - first["gradient"]) / elapsed, 4)
        self.record_totals()

    def record_miscalculation(self) -> None:
        """Counts a round whose result the node has computed wrongly."""
        self._miscalculations += 1
        self.record_totals()

    def record_totals(self) -> None:
        """Tell the tally what this process has spent so far."""
        self._worker.tally.measured = Totals(
            first_step_at=self._first_step_at,
            last_step_at=self._last_step_at,
            bytes_sent=self._mesh.bytes_sent,
            bytes_received=self._mesh.bytes_received,
            peak_rss_mib=_peak_rss_mib(),
            seconds=time.monotonic() - self._began,
            phases=self._phases.seconds(),
            miscalculations=self._miscalculations,
            computing_share=self._computing_share,
        )

    def note_phase(self) -> str:
        """Record the current phase and its start, and whether an honest peer must have finished."""
        if not self._has_finisher and (done := self._core.done_peers):
            self._has_finisher = self._core.engine.has_finisher(done)
        phase, slot = self._core.phase, self._core.engine.position
        if (phase, slot) != (self.phase, self._slot):
            self.phase, self._slot, self._since = phase, slot, time.monotonic()
        return phase

    # What the node reports.

    def knowledge(self, peer: PeerId) -> tuple[PeerState, RunState]:
        """Returns all that the node knows of a peer, and the state of its run. Any thread may call this."""
        core, state = self._core, self._mesh.peer_state(peer)
        known = replace(
            state,
            banned=not core.is_allowed(peer, time.monotonic()),
            was_banned=core.scores.was_banned(peer),
            proven=peer in self._faults.proofs,
            finished=self._has_finisher and peer in core.done_peers,
            left_out=state.name == self._genesis.left_out_name,
        )
        return known, self._run_state

    def situation(self) -> Situation:
        """Returns the same for all peers."""
        states = (self.knowledge(peer)[0] for peer in self._genesis.committee.members if peer != self._mesh.me)
        return Situation(self._run_state, {one.name: one for one in states}, self._genesis.f)

    @property
    def _run_state(self) -> RunState:
        if self._core.done and self._has_later_runs:
            return RunState.WAITING
        if self.is_removed():
            return RunState.of(finished=True, failed=self._has_failed)
        has_stepped = self._core.engine.position.step > self._genesis.first_step
        return RunState.of(finished=self._core.done, failed=self._has_failed, has_stepped=has_stepped)

    def snapshot(self) -> NodeStateJson:
        """Returns the part of `/status` that the event loop knows."""
        self.note_phase()
        now = time.monotonic()
        banned = self._core.scores.all_banned(now)
        scores, (accuracy, loss, evaluated_step) = self.scores(), self._last_score()
        return {
            "name": self._name,
            "network": self._network,
            "network_name": network_name(self._network),
            "recipe": self._recipe,
            "f": self._genesis.f,
            "first_step": self._genesis.first_step,
            "proposals": self._proposals(),
            "steps": self._genesis.training.steps,
            "steps_taken": self._steps_taken,
            **self._position(banned, now),
            "connected": self._named(self._mesh.connected),
            "accuracy": accuracy,
            "loss": loss,
            "evaluated_step": evaluated_step,
            "is_kept": evaluated_step is not None and evaluated_step == self._worker.earlier_step,
            "verdicts": [{"kind": one.kind, "text": one.text} for one in self._worker.verdicts],
            "diverged": self._divergence(),
            "scores": None if scores is None else {**scores, "rounds": scores["rounds"][-1:]},
            "privacy": self._worker.privacy,
            "faults": self._faults.snapshot(),
            "evidence": self._named(sorted(self._faults.proofs)),
            "proofs": self._faults.evidence(),
            "links": [self._link(peer) for peer in self._genesis.committee.members if peer != self._mesh.me],
            "aggregated": self._worker.tally.counts.aggregated,
            "included": self._worker.tally.counts.included,
            "account": self.account,
            "lowered": self._worker.lowered,
            "missed": _ranges(self._worker.work.missed),
            "miscalculations": self._worker.tally.totals.miscalculations,
            "bytes_sent": self._mesh.bytes_sent,
            "bytes_received": self._mesh.bytes_received,
            "peak_rss_mib": _peak_rss_mib(),
            "disk": self._disk(),
            "banned": self._named(banned),
            "seconds": now - self._began,
            "phases": self._phases.seconds(),
            "computing_share": self._computing_share,
            "finished": self._core.done,
            "run_follows": self._core.done and self._has_later_runs,
            "failure": self.record.failure,
            "run_state": self.record.state,
            "script_state": None if self.record.script is None else self.record.script.state,
        }

    def _last_score(self) -> tuple[float | None, float | None, int | None]:
        """Returns the accuracy, the loss and their step. Neither a restart nor a change of the network erases them."""
        if (evaluation := self._worker.evaluation) is not None:
            return evaluation.accuracy, evaluation.loss, self._worker.evaluated_step
        known: list[tuple[float | None, float | None, int | None]] = [(None, None, None)]
        if (earlier := self._earlier) is not None:
            known.append((earlier.status["accuracy"], earlier.status["loss"], earlier.status["evaluated_step"]))
        if (scores := self.scores()) is not None:  # A node scores for the network even without a curve of its own.
            owns = ((entry["own"], entry["round"]) for entry in scores["rounds"])
            known += [(own["metrics"].get("accuracy"), own["loss"], step) for own, step in owns if own]
        return max(known, key=lambda one: -1 if one[2] is None else one[2])

    def as_last(self, status: StatusJson) -> LastStatus:
        """Returns the present status with what a report needs beyond it."""
        tally, evaluation, earlier = self._worker.tally, self._worker.evaluation, self._earlier
        metrics: object = None if evaluation is None else dict(evaluation.metrics)
        if evaluation is None and earlier is not None:
            metrics = earlier.beyond.get("metrics")
        beyond = {
            "scores": self.scores(),
            "metrics": metrics,
            "seen": _ranges(tally.counts.seen),
            "skipped": self._worker.work.skipped,
            **tally.totals.model_dump(),
        }
        return LastStatus(time.time(), status, beyond)

    @property
    def account(self) -> AccountJson:
        """The worker's account of the members, with the proofs and the removals."""
        return completed(self._worker.account, self._named(self._faults.proofs), self._removals)

    def _divergence(self) -> str | None:
        evaluation = self._worker.evaluation
        if self._worker.work.is_ruined:
            return with_remedy("training from the model gives updates that are not finite", AGAINST_DIVERGENCE)
        if evaluation is not None and not evaluation.metric_only and not math.isfinite(evaluation.loss):
            return with_remedy("the model's latest test loss is not finite", AGAINST_DIVERGENCE)
        return None

    def _failure(self) -> str | None:
        return self._worker.work.failure or (None if (final := self._worker.final) is None else final.failure)

    def scores(self) -> ScoresJson | None:
        """Of the common model, if there is one. Thread-safe."""
        return None if self._worker.scores is None else self._worker.scores.summary

    def result(self) -> Result:
        """The result of the run, after the final evaluation."""
        evaluation = self._worker.evaluation or Evaluation(math.nan, math.nan, 1)  # a loop evaluates by itself
        final, tally = self._worker.final, self._worker.tally
        self.record_totals()
        # The run's state must not ask for the failure itself, because the words of a failure depend on that state.
        self._has_failed = self._failure() is not None
        return Result(
            self._name,
            finite(evaluation.accuracy),
            finite(evaluation.loss),
            self._worker.privacy,
            self._steps_taken,
            aggregated=tally.counts.aggregated,
            included=tally.counts.included,
            account=self.account,
            lowered=tuple(self._worker.lowered),
            **tally.totals.model_dump(),
            metrics={name: finite(value) for name, value in evaluation.metrics.items()},
            skipped=self._worker.work.skipped,
            discarded=self._worker.work.discarded,
            seen=tally.counts.seen,
            missed=self._worker.work.missed,
            failure=self._failure(),
            certified=None if final is None else final.certified and self._worker.kept_step is None,
            kept_step=self._worker.kept_step,
            scores=self.scores(),
            verdicts=tuple(self._worker.verdicts),
        )

    def not_ready_reason(self) -> str | None:
        """Why the node does not keep up with a quorum of the members; None where it does, or is done."""
        engine = self._core.engine
        if engine.finished:
            return None
        here, needed = 1 + len(self._mesh.connected), self._genesis.committee.gather_quorum
        if here < needed:
            return f"{here} of {needed} members that are waited for are here"
        return f"{engine.lag} steps behind" if engine.lag > 1 else None

    def log_context(self) -> dict[str, object]:
        """Where the node is, for each line of its log. Thread-safe."""
        return {"step": self._core.engine.position.step, "phase": self.phase}

    def _position(self, banned: Collection[PeerId], now: float) -> PositionJson:
        """Where the node is, since when, and which peers keep it waiting."""
        engine = self._core.engine
        waiting = engine.waiting
        # A vector that lacks only the other members' echoes has been sent, so its sender is not late.
        parts = {} if waiting is None else waiting.missing
        sent = {(peer, engine.position) for peer, part in parts.items() if part == "confirmation"}
        late = [one for one in engine.late(now) if one.peer not in banned and (one.peer, one.slot) not in sent]
        return {
            **place(engine.position),
            "phase": self.phase,
            "phase_seconds": round(now - self._since, 3),
            "waiting_for": self._named(() if waiting is None else waiting.missing),
            "waiting": None if waiting is None else self._waiting(waiting, {one.peer for one in late}, now),
            "late": [
                {
                    "peer": self._names[one.peer],
                    **place(one.slot),
                    "seconds": round(one.seconds, 3),
                    "deadline": round(one.deadline, 3),
                    "last_message": self._last_message(one.peer, now),
                }
                for one in late
            ],
        }

    def _waiting(self, waiting: Waiting, late: Collection[PeerId], now: float) -> WaitingJson:
        """Counts of received and needed vectors, and details of each missing one."""
        return {
            "received": waiting.received,
            "needed": waiting.needed,
            "deadline": round(waiting.deadline, 3),
            "begins_in": None if waiting.begins_at is None else round(max(0.0, waiting.begins_at - now), 3),
            "missing": [
                {
                    "peer": self._names[peer],
                    "connected": peer in self._core.connected,
                    "missing_part": part,
                    "late": peer in late,
                    "last_message": self._last_message(peer, now),
                }
                for peer, part in waiting.missing.items()
            ],
        }

    def _last_message(self, peer: PeerId, now: float) -> LastMessageJson | None:
        """The kind, slot and age of a peer's last message; None where there was none."""
        if peer not in self._last_messages:
            return None
        message, at = self._last_messages[peer]
        what, slot = _subject(message)
        seconds = round(now - at, 3)
        return {"what": what, "seconds": seconds} if slot is None else {"what": what, **place(slot), "seconds": seconds}

    def _proposals(self) -> list[ProposalJson]:
        """The open changes of the network, and the members that approve each."""
        changes = self._core.changes
        return [
            {"proposal": document_digest(document).hex(), "approved": self._named(peers)}
            for document, peers in (() if changes is None else changes.approvals.items())
        ]

    def _disk(self) -> DiskJson:
        """Free bytes on the home's disk, and how many the node needs: it writes each checkpoint beside the last one."""
        try:
            free = shutil.disk_usage(self._home.path).free
            checkpoint = self._home.checkpoint.stat().st_size if exists(self._home.checkpoint) else 0
        except OSError:  # a disk that fails has no room
            free = checkpoint = 0
        return {"free": free, "needed": checkpoint + _DISK_SPARE_BYTES}

    def _link(self, peer: PeerId) -> LinkJson:
        traffic, (state, _) = self._mesh.traffic(peer), self.knowledge(peer)
        return {
            "peer": self._names[peer],
            "wire_version": self._mesh.wire_version(peer),
            "obstacle": self._mesh.obstacle(peer),
            "was_linked": state.was_linked,
            "was_banned": state.was_banned,
            "refuses": state.refuses,
            "finished": state.finished,
            "relay": self._mesh.relay(peer),
            "unlinked": list(state.unlinked),
            "receiving": self._mesh.receiving(peer),
            "control_sent": traffic["control_sent"],
            "control_received": traffic["control_received"],
            "bulk_sent": traffic["bulk_sent"],
            "bulk_received": traffic["bulk_received"],
            "vectors": self._vectors[peer],
        }

    def _named(self, peers: Collection[PeerId]) -> list[str]:
        return [self._names[peer] for peer in peers]


def _subject(message: WireMessage | None) -> tuple[str, Slot | None]:
    """Returns the kind of a message, and the slot that it is about. None stands for a vector."""
    if isinstance(message, RoundMessage):  # a round is the only exchange of its step
        return BODY_KINDS[type(message.body)], Slot(message.slot.step)
    return VECTOR if message is None else KINDS[type(message)], getattr(message, "slot", None)


def _as_json(value: object) -> object:
    """Returns a field of a `Result` with lists in place of tuples, and dictionaries in place of dataclasses."""
    if isinstance(value, tuple):
        return [*map(_as_json, value)]
    return finite(asdict(value)) if is_dataclass(value) and not isinstance(value, type) else value


def _ranges(spans: Spans | None) -> list[list[int]] | None:
    return None if spans is None else [[*span] for span in spans]


def place(slot: Slot) -> SlotJson:
    """A slot as JSON."""
    return {"step": slot.step, "exchange": slot.exchange, "sub_round": slot.sub_round}


def _peak_rss_mib() -> float:
    return round(peak_bytes() / 2**20, 1)
