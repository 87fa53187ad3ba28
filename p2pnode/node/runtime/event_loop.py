"""Performs with asyncio what `NodeCore` decides: links, disk, timers, and a thread that computes.

One loop: take all events that are here, ask the core, make durable what it signed, perform its actions. The
drivers perform those of steps, rounds and changes.
"""

import asyncio
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakMethod

from p2pnode.arrays.vectors import WireVector, digest_of
from p2pnode.config.genesis import Genesis
from p2pnode.errors import ConfigError, DiskError, Interrupted, LinkError, PeersLeft, WireError
from p2pnode.extensions.user_code import describe_error, user_code_errors
from p2pnode.extensions.whereabouts import named_threads
from p2pnode.monitoring.activity import Activity, ProgressLog, reminding
from p2pnode.monitoring.history import History
from p2pnode.monitoring.home_server import HomeServer
from p2pnode.monitoring.members.announcer import Announcer
from p2pnode.monitoring.phase_timer import PhaseTimer
from p2pnode.monitoring.run_warnings import logged_warnings
from p2pnode.monitoring.situation.advice import exclusion, known_cause, why_uncounted
from p2pnode.monitoring.situation.state import RunState
from p2pnode.monitoring.usage_message import Usage
from p2pnode.monitoring.usage_reports import UsageReporter
from p2pnode.network.codec import Described, Have, Heartbeat, Notice, Rate, WireMessage, encode
from p2pnode.network.mesh import Mesh
from p2pnode.node.core import NodeCore
from p2pnode.node.events import (
    Action,
    ChangeReceived,
    Compute,
    Disconnect,
    Disconnected,
    Event,
    GiveUp,
    GraceOver,
    Leave,
    PauseReading,
    ResultReady,
    SendTransfer,
    SetTimer,
    TimerExpired,
    TransferMessage,
    VectorIncomplete,
    VectorSend,
)
from p2pnode.node.events import Log as LogAction
from p2pnode.node.membership.change_driver import ChangeDriver
from p2pnode.node.membership.decisions import enter, load_decision, load_vouch
from p2pnode.node.rounds.certified.final_model import Signed
from p2pnode.node.rounds.disputes import DisputeDriver
from p2pnode.node.runtime.driver import Driver, DriverContext, Drivers
from p2pnode.node.runtime.fault_log import FaultLog
from p2pnode.node.runtime.startup.member import AdmittedMember
from p2pnode.node.runtime.status import NodeStatus, Result
from p2pnode.node.runtime.threads import Threads
from p2pnode.node.runtime.worker import Worker
from p2pnode.outputs.history import HistoryJson
from p2pnode.outputs.status import ProgressJson, StatusJson
from p2pnode.protocols.change import Decision
from p2pnode.protocols.effects import Evidence, Hello, Message, ReportFault, Send, SendAll
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.effects import RoundReceived, RoundTimer
from p2pnode.protocols.rounds.messages import RoundMessage
from p2pnode.protocols.steps.effects import Connected, Finish, Received, Started
from p2pnode.sitedata.site import SiteData
from p2pnode.storage.homes.run_sets import main_run
from p2pnode.storage.signer import DurableSigner
from p2pnode.storage.vector_store import Admission
from p2pnode.system import streams
from p2pnode.system.files import replace_file, write_all
from p2pnode.system.json_text import dump_json
from p2pnode.system.outlet import DRAIN_S

if TYPE_CHECKING:
    from p2pnode.node.membership.set_driver import SetDriver
    from p2pnode.node.peer_rates import PeerRates

_LOG_PROGRESS_EVERY_S = 5.0

_STAY_AFTER_REFUSAL_S = 3.0
"""A node that refuses its peers' data keeps its links so long, so that they all learn the cause."""

_LOOK_AGAIN_S = 1.0
"""A node that stays beyond its grace time checks so often whether its peers still need it."""

_UNREAD_MAX = 256
"""Messages of one peer that may wait for the core, while the disk is slow or other peers send much. At this number the
peer is not read any more."""

PHASES = ("gradient", "aggregation", "hash", "evaluation", "monitoring", "journal", "signatures", "messages")
"""What a node spends its time on. Of phases that overlap, the first in this order counts: the worker's come first.
In rounds, `aggregation` includes encoding.
`monitoring` is `p2pnode.monitoring.history`, `journal` writes that a step waits for, `messages` handling and sending.
At rest a node is `waiting` for its peers, or `idle`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeParts:
    """The finished parts of a node, as `p2pnode.node.runtime.build.build_node` makes them.

    Args:
        core: decides.
        worker: computes.
        worker_thread: runs the worker, and has built its task: some databases serve one thread only.
        drivers: make those that the recipe needs.
        site: the node's data; None if only the user's own loop knows them.
        signer: signs, and remembers on disk what it signed.
        signed: returns the signatures on the final model.
        faults: records the peers' faults.
        phases: a stopwatch of what the node does.
        history: what the owner may look at.
        stopped: set to end the run.
        complete_result: adds to the result what only the user's own loop knows.
        script_thread: the id of the thread that runs that loop, if there is one.
    """

    member: AdmittedMember
    core: NodeCore
    worker: Worker
    worker_thread: ThreadPoolExecutor
    drivers: Sequence[Callable[[DriverContext], Driver]]
    site: SiteData | None
    signer: DurableSigner
    signed: Signed
    faults: FaultLog
    phases: PhaseTimer
    history: History
    stopped: asyncio.Event
    complete_result: Callable[[Result], Result]
    script_thread: int | None = None


class NodeRuntime:
    """Runs one node: it connects the node's parts with its links, its timers and its threads."""

    def __init__(self, parts: NodeParts) -> None:
        home, genesis, config, log = parts.member.home, parts.member.genesis, parts.member.config, parts.member.log
        core, worker, phases, history = parts.core, parts.worker, parts.phases, parts.history
        self.home = home
        self.config = config
        self.core = core
        self.worker = worker
        self.mesh = Mesh(core.party.me, home, genesis, config, self, log, parts.member.key, core.partials)
        self.faults = parts.faults
        self.site = parts.site
        self.rates: PeerRates | None = None
        """A script sets this before `run`, so that the node passes its learning rate and the peers'."""
        self._complete_result = parts.complete_result
        self._finish = partial(worker.finish, parts.signed)
        self._final_state = partial(worker.final_state, parts.signed)
        self._genesis = genesis
        self._first_model_step = worker.model_step
        self._refusing = False
        self._names = [member.name for member in genesis.members]
        self._signer = parts.signer
        self._phases = phases
        self._history = history
        self._log = log
        self._activity = Activity()
        self._activity.helpers = lambda: (parts.script_thread, *named_threads("training"))
        self._status = NodeStatus(home, config.name, genesis, core, self.mesh, self.faults, worker, phases)
        self.mesh.knowledge = self._status.knowledge
        history.usage.exclusion = worker.work.exclusion = lambda: exclusion(self._status.situation(), ever=True)
        self._usage = UsageReporter(
            history.usage, self._names, self._send_usage, log, lambda peer: peer in core.connected, self.mesh.knowledge
        )
        self._announcer = Announcer(config.name, log)
        self._admin = HomeServer(home, config, self.status, self.not_ready_reason, self.history)
        self._threads = Threads(parts.worker_thread, self._activity, phases, self.stop)
        context = DriverContext(
            core,
            worker,
            self.mesh,
            self._signer,
            self._threads,
            self._status,
            history,
            phases,
            log,
            self._names,
            _weakly(self._post),
            self._stream,
        )
        self._changes = ChangeDriver(home, genesis, parts.stopped, context)
        self._status.is_removed = lambda: self.is_removed
        self._disputes = DisputeDriver(home, context, self.stop)
        self._drivers = Drivers([self._disputes, *(make(context) for make in parts.drivers), self._changes], context)
        self._inbox: list[Event] = []
        self._unread: defaultdict[PeerId, int] = defaultdict(int)
        self._paused: set[PeerId] = set()
        self._new_links: Counter[PeerId] = Counter()
        """Links to a peer that the core does not know yet. What it sends of vectors until then is for an earlier link:
        the new one repeats it, without what arrived meanwhile."""
        self._offered = -1
        """The engine's `change_count` when the vectors that wait on the wire were last offered to it."""
        self._wake = asyncio.Event()
        self._stop = parts.stopped
        self._batch = asyncio.Lock()
        self._result: Result | None = None
        self._status_due = 0.0
        self._set: SetDriver | None = None
        if genesis.leave_one_out:
            from p2pnode.node.membership import set_driver  # Only a set loads it.

            self._set = set_driver.SetDriver(home, genesis, config.set_stay_s, self.stop, context)
        self._ended_in = [home] if (main := main_run(home, genesis)) is None else [home, main.files]
        """The runs whose decisions the node serves. A late peer needs those of the main run to find its set."""

    @property
    def decision(self) -> Decision | None:
        """Set where the run ends because the network goes on as another one, of which this node is a member."""
        return self._changes.decision

    @property
    def is_removed(self) -> bool:
        """Whether the members have removed this node before its last step."""
        return self._changes.is_removed and self.worker.model_step < self._genesis.training.steps

    def move_on(self) -> bool:
        """After `run`, let the home enter the network that follows. Returns whether there is one, to build a node for.

        After a tie of the members' states, the same network follows, and the new node computes the round again.

        Raises:
            DiskError: if the disk fails.
        """
        if (decision := self.decision) is not None:
            enter(self.home, Genesis.load(self.home.genesis), decision)  # the owner may have corrected an address
        return decision is not None or self._disputes.restarts

    async def run(self) -> Result | None:
        """Take part until the last step is taken and no peer needs this node, or `stop`; None if stopped before.

        Raises:
            LinkError: if the node cannot listen.
            DiskError: if the disk refuses what must be written: the node halts, and signs no more.
            PeersLeft: if the node cannot finish, because its peers have finished and left.
            P2PNodeError: with the code `run.states-differ`, if the members' states differ and none has a majority.
            CalledBack: if the home has returned to an earlier run of its set.
            UserCodeError: if user code raised StopIteration, SystemExit or their like. Its other exceptions are passed
                on.
        """
        self._log.info(
            "node starts",
            step=self.core.engine.position.step,
            model_step=self.worker.model_step,
            model=digest_of(self.worker.exchanged_model).hex(),
            network=self.core.party.network.hex(),
            device=",".join(sorted({str(each.device) for each in self.worker.trainer.exchanged})),
        )
        self._status.begin()
        self.worker.trainer.before_gradient = self._before_gradient
        try:
            await self._admin.start()
            await self._join_peers()
            await self._stop.wait()
        finally:
            await self._shut_down()
        if self._threads.failure is not None:  # perhaps of a job that ended during the shutdown
            raise self._threads.failure
        if self._set is not None:
            self._set.move()
        return self._result

    async def _join_peers(self) -> None:
        await self.mesh.start()
        self._post(Started())
        self._threads.spawn(self._run_event_loop())
        self._threads.spawn(self._log_progress())
        self._threads.spawn(self._changes.serve_owner(self.faults.proofs))

    def stop(self) -> None:
        """End the run in good order, whatever network follows. A signal handler of the loop may call it."""
        self._changes.decision, self._disputes.restarts = None, False
        self._stop.set()

    def status(self) -> StatusJson:
        """What the node does right now, as `/status` answers."""
        return {**self._progress(), **self._history.insight()}  # type: ignore[typeddict-item]  # no `last_known`

    def not_ready_reason(self) -> str | None:
        """Why `/readyz` answers that the node is not ready; None if it is."""
        return self._status.not_ready_reason()

    def _progress(self) -> ProgressJson:
        return {**self._status.snapshot(), **self._activity.snapshot(self._threads.writes)}

    def hangs(self) -> bool:
        """Whether a computation hangs, so that a stop would wait for it in vain. A checkpoint is worth the wait."""
        return self._activity.hangs and not self._phases.is_active("journal")

    def log_forced_stop(self) -> None:
        """Logs that the process ends without waiting for the node, and what that loses. Thread-safe."""
        place = self._activity.held_up_by() or "a computation"
        reason = f"the node was told to stop, and waits no longer for {place}; that loses {self._unsaved_steps()}"
        self._log.warning("stop forced", saved_steps=max(0, self.worker.saved_step), reason=reason)

    def history(self, since: int = 0) -> HistoryJson:
        """What the node saw from step `since` on, with its proofs, as `/history` answers; in any thread."""
        return {
            **self._history.snapshot(since),
            **self._history.insight(),
            "evidence": self.faults.evidence(),
            "scores": self._status.scores(),
        }

    def log_context(self) -> dict[str, object]:
        """Step and slot, for each line of the log. Thread-safe."""
        return self._status.log_context()

    # The loop.

    async def _run_event_loop(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            async with self._batch:
                await self._process_batch()
            self._phases.rest("waiting" if self._status.note_phase() == "waiting" else "idle")

    async def _process_batch(self) -> None:
        events, self._inbox = self._inbox, []
        full = [peer for peer, count in self._unread.items() if count >= _UNREAD_MAX]
        self._unread.clear()
        for driver in self._drivers.all:
            await driver.prepare(events)
        with self._phases.during("messages"), user_code_errors():  # a Byzantine node may run the user's attack
            actions = self.core.handle(events, time.monotonic())
        if self.rates is not None:  # The statement goes before the update, so that the peers have it in time.
            self.rates.send_news(self.mesh.broadcast)
        await self._drivers.run_batch(actions, partial(self._perform_all, actions, full))
        self._usage.update(time.monotonic())

    def _perform_all(self, actions: Sequence[Action], full: Sequence[PeerId]) -> None:
        """Performs the actions of a batch, and reads again from the peers whose share of the inbox was `full`."""
        with self._phases.during("messages"):
            for action in actions:
                self._perform(action)
            for peer in full:
                self.mesh.pause(peer, peer in self._paused)
            if self.core.engine.change_count != self._offered:
                self._offered = self.core.engine.change_count
                self.mesh.retry()

    def _send_usage(self, peer: PeerId, report: Usage) -> None:
        if not self._new_links[peer]:
            self.mesh.send(peer, report)

    def _post(self, event: Event) -> None:
        self._inbox.append(event)
        self._wake.set()

    def _perform(self, action: Action) -> None:
        match action:
            case Send(to, message):
                self.mesh.send(to, message)
            case SendAll(message, to):
                self.mesh.broadcast(message, to)
            case SendTransfer(to, message) if to is not None:
                if isinstance(message, Have):
                    self._new_links[to] -= 1
                    asyncio.get_running_loop().call_soon(self._usage.report_to, to)
                    if self.rates is not None and self.rates.own is not None:
                        asyncio.get_running_loop().call_soon(self.mesh.send, to, self.rates.own)
                if not self._new_links[to]:
                    self.mesh.send(to, message)
            case SendTransfer(_, message):
                self.mesh.broadcast(message)
            case VectorSend():
                self._stream(action)
            case Compute(Finish()):
                if not self._changes.go_on():
                    self._threads.in_worker(self._finish, lambda _: self._threads.spawn(self._conclude()))
            case SetTimer(timer, seconds) if not isinstance(timer, RoundTimer):
                asyncio.get_running_loop().call_later(seconds, _weakly(self._post), TimerExpired(timer))
            case PauseReading(peer, paused):
                (self._paused.add if paused else self._paused.discard)(peer)
                self.mesh.pause(peer, paused)
            case ReportFault():
                if (save := self.faults.record(action)) is not None:
                    self._threads.in_worker(save)
            case Disconnect(peer, seconds):
                self._log.warning("banned", peer=self._names[peer], seconds=seconds)
                self.mesh.disconnect_banned(peer, LinkError(f"banned for {seconds:g} s"))
                self._threads.spawn(self._threads.write(self.faults.save_scores_job()))
            case LogAction(event, fields, about, warning):
                named = fields if about is None else self._about(about, event, fields)
                (self._log.warning if warning else self._log.info)(event, **named)
            case Leave() if self._set and self._set.must_stay and not self._changes.removed_from_set.is_set():
                self._perform(SetTimer(GraceOver(), _LOOK_AGAIN_S))
            case Leave():
                self._stop.set()
            case GiveUp(peers):
                raise PeersLeft(
                    f"{', '.join(self._names[peer] for peer in peers)} finished and left before this node could finish",
                    remedy="start them and this node again, or take a peer's export. A larger shutdown_grace_s in "
                    "every node.toml gives slow nodes more time",
                )
            case _:
                self._drivers.perform(action)

    def _about(self, peer: PeerId, event: str, fields: Mapping[str, object]) -> dict[str, object]:
        """Returns the fields of an engine's line about a peer. An engine does not know why a peer has no link."""
        known = known_cause(*self._status.knowledge(peer)) if event == "waits for start" else None
        return {"peer": self._names[peer], **fields, **({} if known is None else {"reason": str(known)})}

    def _warn_of_uncounted(self) -> None:
        for name in self.worker.never_counted:
            state, _ = self._status.knowledge(PeerId(self._names.index(name)))
            if not state.left_out:
                why = why_uncounted(state, RunState.FINISHED, had_link=None).sentence
                reason = f"the run has ended, and no step of this node had an update of {name}. {why}"
                self._log.warning("member never counted", peer=name, reason=reason)

    def _stream(self, sent: VectorSend) -> None:
        if not self._new_links[sent.to]:
            self.mesh.stream(sent.to, sent.slot, sent.digest, sent.vector, sent.offset)

    async def _conclude(self) -> None:
        """Save the result, and tell the peers that this node is done."""
        of_the_data: dict[str, Any] = {}
        own_models = None
        if self.site is not None:
            of_the_data = await self._threads.compute(partial(self.site.conclude, self._log))
            own_models = await self._threads.compute(partial(self.site.own_models, self._log))
        if self._stop.is_set():  # the evaluation may be incomplete; the next run repeats it
            return
        self._warn_of_uncounted()
        self._announcer.conclude(self._status.account)
        self._usage.update(time.monotonic(), final=True)
        result = replace(self._status.result(), used_by_peers=self._history.usage.summary(), **of_the_data)
        if own_models:
            from p2pnode.node.final_weights.own_models import with_own_models

            result = await self._threads.compute(partial(with_own_models, result, own_models, self.home, self._log))
        with suppress(DiskError):  # the log only adds to the result
            logged = await self._threads.compute(partial(logged_warnings, self.home, self._genesis))
            result = replace(result, logged=tuple(logged.found))
        result = self._complete_result(result)
        await self._threads.write(partial(self._save_result, result))
        self._result = result
        self._status_due = 0.0
        if self.is_removed:
            self._log.info("removed", reason="the members have removed this site, so its run ends here")
        self._log.info("finished", accuracy=result.accuracy, loss=result.loss, result=str(self.home.result))
        await self._changes.wait_for_more_steps()
        self._post(ResultReady())
        # A member of a set stays longer, for the peers of its next run. A removed member has no next run.
        await self._changes.removed_from_set.wait()
        self._perform(SetTimer(GraceOver(), self.config.shutdown_grace_s))

    def _save_result(self, result: Result) -> None:
        if (final := self._final_state()) is not None:
            final.save(self.home)
        self._status.record = result.record(self.home, self._genesis, removed=self.is_removed)

    async def _log_progress(self) -> None:
        """Log the node's position at intervals, and the missing peers if it makes no progress. Save its status."""
        progress = ProgressLog(self._log)
        while True:
            await asyncio.sleep(_LOG_PROGRESS_EVERY_S)
            status = self._progress()
            if status["step"] < status["steps"]:
                self._announcer.update(status["account"], time.monotonic())
            progress.note(status)
            if status["step"] == status["first_step"] and status["waiting_for"]:
                self.mesh.expect_late_starts()
            if not self.faults.scores_saved:
                await self._threads.write(self.faults.save_scores_job())
            if time.monotonic() >= self._status_due:
                self._status_due = math.inf
                await self._threads.in_journal(self._save_status_job())

    def _save_status_job(self) -> Callable[[], None]:
        """Returns the job that saves the present status. The status of a finished run needs no renewal."""
        last = self._status.as_last(self.status())

        def save() -> None:
            pause = last.save(self.home, self._genesis)
            if not last.status["finished"]:
                self._status_due = min(self._status_due, time.monotonic() + pause)

        return save

    # What the links bring: `p2pnode.network.mesh.Delegate`.

    def received(self, peer: PeerId, message: WireMessage) -> None:
        if isinstance(message, Described):
            self._compare_data(peer, message.document)
            return
        if self._refusing:
            return
        if isinstance(message, Usage):
            self._history.usage.receive(peer, message)
            return
        if isinstance(message, Rate):
            if self.rates is not None:
                self.rates.hear(peer, message)
            return
        self._status.record_message(peer, message)
        if isinstance(message, RoundMessage):
            self._post(RoundReceived(peer, message))
        elif isinstance(message, Notice):
            self._post(TransferMessage(peer, message))
        elif isinstance(message, Message | Hello | Evidence):
            self._post(Received(peer, message))
        elif not isinstance(message, Heartbeat):
            self._post(ChangeReceived(peer, message))
        self._unread[peer] += 1
        if self._unread[peer] == _UNREAD_MAX:
            self.mesh.pause(peer, True)

    def _compare_data(self, peer: PeerId, document: bytes) -> None:
        async def refuse(error: ConfigError) -> None:
            self._log.error("refused", reason=str(error))
            await asyncio.sleep(_STAY_AFTER_REFUSAL_S)
            raise error

        if self.site is None or self._refusing:
            return
        training = self.worker.model_step > self._first_model_step
        try:
            if warning := self.site.peers.hear(self._names[peer], document, training=training):
                self.site.warn(self._log, warning)
        except ConfigError as error:
            self._refusing = True
            self._threads.spawn(refuse(error))

    def admit_vector(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        return self.core.admit(peer, slot, digest, nbytes)

    def receiving(self, peer: PeerId, digest: Digest, filled: int) -> None:
        self._drivers.receiving(peer, digest, filled)

    def vector(self, peer: PeerId, digest: Digest, vector: WireVector) -> None:
        self._status.record_vector(peer)
        self._drivers.take_vector(peer, digest, vector)

    def retransmission_needed(self, peer: PeerId, digest: Digest) -> None:
        self._post(VectorIncomplete(peer, digest))

    def is_allowed(self, peer: PeerId) -> bool:
        return self.core.is_allowed(peer, time.monotonic())

    def connected(self, peer: PeerId) -> None:
        self._log.info("connected", peer=self._names[peer])
        if self.site is not None and (document := self.site.peers.own.document):
            self.mesh.send(peer, Described(document))  # before all that a step needs
        self._paused.discard(peer)
        if self._set is not None:
            self._set.connected(peer)
        self._new_links[peer] += 1
        self._post(Connected(peer))

    def disconnected(self, peer: PeerId, reason: BaseException | None) -> None:
        self._log.info("disconnected", peer=self._names[peer], reason=str(reason) if reason else "closed by the peer")
        self._post(Disconnected(peer, isinstance(reason, WireError)))

    def in_other_network(self, peer: PeerId, network: bytes) -> None:
        self._changes.in_other_network(peer)
        if self._set is not None and not self._stop.is_set():
            self._set.in_other_network(peer, network)

    def decision_after(self, network: bytes) -> bytes | None:
        changes = self.core.changes
        if network == self.core.party.network and changes is not None and changes.decision is not None:
            return encode(changes.decision)
        return next(filter(None, (load_decision(files, network) for files in self._ended_in)), None)

    def last_vouch(self, network: bytes) -> bytes | None:
        return next(filter(None, (load_vouch(files, network) for files in self._ended_in)), None)

    # The end.

    def _before_gradient(self) -> None:
        """A step may take minutes, and supervisors kill a node that does not stop within seconds."""
        if self._stop.is_set():
            raise Interrupted("the node stops")
        self._activity.begin_gradient()

    async def _shut_down(self) -> None:
        """Stop all work, save the model of the last step, and close everything."""
        self._stop.set()  # a cancelled run has not set it
        async with self._batch:  # the actions of a batch that the core has handled are performed, not lost
            await self._threads.cancel()
        save_status = self._save_status_job()  # while the links are up
        await self.mesh.stop()
        await self._admin.stop()
        self._save_history()
        with reminding(self._log_slow_stop):
            self._threads.close()
        save_status()  # after any earlier one in the journal's thread
        self.worker.trainer.before_gradient = lambda: None
        with self._activity.computing():  # steps that run ahead of their round may still be under way
            for driver in self._drivers.all:
                driver.close()
        try:
            self._save_last_state()
        except Exception as error:
            if self._threads.failure is None:
                raise
            self._log.warning("last model not saved", reason=describe_error(error))
        finally:
            self._signer.close()
            if streams.dropped_lines() or streams.stalled_s() > DRAIN_S:
                reason = "the terminal is paused, or a pipe's reader has stalled or ended. Remedy: read the log's file"
                self._log.warning("output not read", dropped_lines=streams.dropped_lines(), reason=reason)
            self._log.info("node stops", step=self.core.engine.position.step)

    def _save_history(self) -> None:
        history = dump_json(self.history()).encode()
        with suppress(DiskError):  # the earlier file stays, and it holds only statistics
            replace_file(self.home.history, lambda fd: write_all(fd, history))

    def _save_tally(self) -> None:
        self._status.record_totals()
        self.worker.tally.save(stops=True)

    def _log_slow_stop(self, seconds: int) -> None:
        reason = f"{self._activity.held_up_by() or 'a computation'} runs; a kill now loses {self._unsaved_steps()}"
        self._log.warning("still stopping", seconds=seconds, saved_steps=max(0, self.worker.saved_step), reason=reason)

    def _unsaved_steps(self) -> str:
        steps = self.worker.model_step - max(0, self.worker.saved_step)
        return f"{steps} steps" if steps > 0 else "no step"

    def _save_last_state(self) -> None:
        """Save the model of the last step, also after a failure: the user's code may have failed long after it."""
        self._drivers.save_last_state(finished=self._result is not None)
        self._save_tally()
        if not self.faults.scores_saved:
            self.faults.save_scores_job()()


def _weakly(method: Callable[[Event], None]) -> Callable[[Event], None]:
    """Returns a callback for timers that does not keep an ended node in memory. `fit` goes on in the same loop."""
    reference = WeakMethod(method)
    return lambda event: None if (post := reference()) is None else post(event)
