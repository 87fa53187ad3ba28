"""Performs with asyncio what `NodeCore` decides: links, disk, timers, and a thread that computes.

One loop: take all events that are here, ask the core, make durable what it signed, perform its actions.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from p2pnode.config.genesis import Genesis
from p2pnode.config.home import Home
from p2pnode.config.keys import NodeKey
from p2pnode.config.node_config import NodeConfig
from p2pnode.errors import ConfigError, Interrupted, LinkError, WireError, disk_errors
from p2pnode.json_text import dump_json
from p2pnode.monitoring.activity import Activity, ProgressLog, reminding
from p2pnode.monitoring.history import History
from p2pnode.monitoring.log import Log
from p2pnode.monitoring.phase_timer import PhaseTimer
from p2pnode.monitoring.server import AdminServer
from p2pnode.monitoring.usage import Usage
from p2pnode.monitoring.usage_reports import UsageReporter
from p2pnode.network.codec import Described, Done, Have, Heartbeat, Want, WireMessage
from p2pnode.network.mesh import Mesh
from p2pnode.node.certificate_checks import ParallelVerifier
from p2pnode.node.compute import Computed, ComputeWorker
from p2pnode.node.core import NodeCore
from p2pnode.node.decisions import decision_of, load_decision, save_memory, successor
from p2pnode.node.events import (
    Action,
    ChangeReceived,
    CommitModel,
    Compute,
    Connected,
    Disconnect,
    Disconnected,
    Event,
    Finish,
    Leave,
    OwnerApproves,
    PauseReading,
    Received,
    ResultReady,
    SendTransfer,
    SetTimer,
    Started,
    TimerExpired,
    TransferMessage,
    VectorIncomplete,
    VectorStored,
)
from p2pnode.node.events import Log as LogAction
from p2pnode.node.fault_log import FaultLog
from p2pnode.node.owner import Owner
from p2pnode.node.reserved_steps import ReservedSteps
from p2pnode.node.rounds.work import Outcome as RoundOutcome
from p2pnode.node.rounds.work import RoundWork
from p2pnode.node.status import NodeStatus, Result
from p2pnode.node.transfers import VectorSend
from p2pnode.node.worker import Worker
from p2pnode.protocols.change import Approval, Decision, document_digest
from p2pnode.protocols.effects import Aggregate, Evidence, Hello, Message, ReportFault, Send, SendAll
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.reconfiguration import Decided, Reconfiguration, Remember, SendChange
from p2pnode.protocols.rounds.effects import (
    ApplyChoice,
    Forget,
    Hurry,
    Keep,
    PeerMoved,
    Removed,
    RoundAction,
    RoundReceived,
    SendRound,
    SendUpdate,
)
from p2pnode.protocols.rounds.messages import RoundMessage
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.sitedata.site import Site
from p2pnode.storage.signer import DurableSigner
from p2pnode.storage.vector_store import Admission
from p2pnode.user_code import describe_error, user_code_errors
from p2pnode.vectors import Vector, WireVector, digest_of

Outcome = TypeVar("Outcome")

_LOG_PROGRESS_EVERY_S = 5.0

_SERVE_OWNER_EVERY_S = 1.0

_STAY_AFTER_REFUSAL_S = 3.0
"""A node that refuses its peers' data keeps its links so long, so that they all learn the cause."""

_UNREAD_MAX = 256
"""Messages of one peer that may wait for the core, while the disk is slow or other peers send much. At this number the
peer is not read any more."""

PHASES = ("gradient", "aggregation", "hash", "evaluation", "monitoring", "journal", "signatures", "messages")
"""What a node spends its time on. Of phases that overlap, the first in this order counts: the worker's come first.
`monitoring` is `p2pnode.monitoring.history`, `journal` writes that a step waits for, `messages` handling and sending.
At rest a node is `waiting` for its peers, or `idle`."""


class NodeRuntime:
    """Runs one node, as `p2pnode.node.build.build_node` put it together.

    Args:
        home, genesis, config: the node's files and settings.
        key: signs as this node on its links.
        core: decides.
        worker: computes.
        signer: signs, and remembers on disk what it signed.
        verifier: checks many signatures at once.
        faults: records the peers' faults.
        phases: a stopwatch of what the node does.
        history: what the owner may look at.
        log: receives the node's events.
        stopped: set to end the run.
        worker_thread: runs the worker, and has built its task: some databases serve one thread only.
        rounds: handles the bytes of rounds, if the recipe has any.
    """

    def __init__(
        self,
        home: Home,
        genesis: Genesis,
        config: NodeConfig,
        key: NodeKey,
        core: NodeCore,
        worker: Worker,
        signer: DurableSigner,
        verifier: ParallelVerifier,
        faults: FaultLog,
        phases: PhaseTimer,
        history: History,
        log: Log,
        stopped: asyncio.Event,
        worker_thread: ThreadPoolExecutor,
        rounds: RoundWork | None = None,
    ) -> None:
        self.home = home
        self.config = config
        self.core = core
        self.worker = worker
        self.mesh = Mesh(core.protocol.party.me, home, genesis, config, self, log, key, core.partials)
        self.faults = faults
        self.site: Site | None = None
        """The node's data; None if only the user's own loop knows them."""
        self._first_model_step = worker.model_step
        self._refusing = False
        self._names = [member.name for member in genesis.members]
        self._signer = signer
        self._verifier = verifier
        self._phases = phases
        self._history = history
        self._log = log
        self._activity = Activity()
        self._usage = UsageReporter(history.usage, self._names, self._send_usage, log)
        self._status = NodeStatus(home, config.name, genesis, core, self.mesh, faults, worker, phases)
        names = [config.name, *config.allowed_hosts]
        self._admin = AdminServer(config.admin, self.status, self._status.not_ready_reason, self.history, names)
        self._worker_thread = worker_thread
        self._rounds = rounds
        self._trains_in_rounds = core.protocol.recipe.consensus is not None
        self._journal_thread = ThreadPoolExecutor(1, thread_name_prefix="journal")
        protocol = core.protocol
        last_pass = protocol.recipe.last_pass(protocol.steps)
        self._reserved = ReservedSteps(protocol.position.step, last_pass, time.monotonic())
        self._reserving = False
        self._began_finished = protocol.position.step >= genesis.training.steps
        self._inbox: list[Event] = []
        self._unread: defaultdict[PeerId, int] = defaultdict(int)
        self._paused: set[PeerId] = set()
        self._new_links: Counter[PeerId] = Counter()
        """Links to a peer that the core does not know yet. What it sends of vectors until then is for an earlier link:
        the new one repeats it, without what arrived meanwhile."""
        self._offered = -1
        """The store's revision when the vectors that wait on the wire were last offered to it."""
        self._wake = asyncio.Event()
        self._stop = stopped
        self._batch = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()
        self._failure: BaseException | None = None
        self.decision: Decision | None = None
        """Set where the run ends because the network goes on as another one, of which this node is a member."""
        self._genesis = genesis
        self._asked: set[PeerId] = set()
        """Members in another network that are being asked how this one ended."""
        self._latest_model: tuple[int, Vector] | None = None
        self._result: Result | None = None

    async def run(self) -> Result | None:
        """Take part until the last step is taken and no peer needs this node, or `stop`; None if stopped before.

        Raises:
            LinkError: if the node cannot listen.
            DiskError: if the disk refuses what must be written: the node halts, and signs no more.
            UserCodeError: if user code raised StopIteration, SystemExit or their like. Its other exceptions are passed
                on.
        """
        self._log.info(
            "node starts",
            step=self.core.protocol.position.step,
            model_step=self.worker.model_step,
            model=digest_of(self.worker.exchanged_model).hex(),
            network=self.core.protocol.party.network.hex(),
        )
        self._status.begin()
        self._watch_gradients(self._before_gradient)
        try:
            await self._admin.start()
            with disk_errors(self.home.admin):
                self.home.admin.write_text(self._admin.address + "\n")
            await self.mesh.start()
            self._post(Started())
            self._spawn(self._run_event_loop())
            self._spawn(self._log_progress())
            if self.core.changes is not None:
                self._spawn(self._serve_owner(self.core.changes))
            await self._stop.wait()
        finally:
            await self._shut_down()
        if self._failure is not None:  # perhaps of a job that ended during the shutdown
            raise self._failure
        return self._result

    def stop(self) -> None:
        """End the run in good order, whatever network follows. A signal handler of the loop may call it."""
        self.decision = None
        self._stop.set()

    def status(self) -> dict[str, Any]:
        """What the node does right now, as `/status` answers."""
        return {**self._status.snapshot(), **self._activity.snapshot(), **self._history.insight()}

    def history(self, since: int = 0) -> dict[str, Any]:
        """What the node saw from step `since` on, with its proofs, as `/history` answers; in any thread."""
        return {**self._history.snapshot(since), **self._history.insight(), "evidence": self.faults.evidence()}

    def log_context(self) -> dict[str, Any]:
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
        await self._verifier.verify_ahead(events, self.core.protocol)
        with self._phases.during("messages"), user_code_errors():  # a Byzantine node may run the user's attack
            actions = self.core.handle(events, time.monotonic())
        for action in actions:
            if isinstance(action, Remember):  # before the votes, which mean nothing without it
                await self._write(partial(save_memory, self.home, self._genesis.network, action.memory))
            elif isinstance(action, Keep) and self._rounds is not None:
                self._rounds.keep(action)
        if self._signer.dirty or (self._rounds is not None and self._rounds.log.dirty):
            await self._write(self._flush)  # before any signature is sent
        with self._phases.during("messages"):
            for action in actions:
                self._perform(action)
            for peer in full:
                self.mesh.pause(peer, peer in self._paused)
            if self.core.vectors.revision != self._offered:
                self._offered = self.core.vectors.revision
                self.mesh.retry()
        if not self._trains_in_rounds:  # a node must go on in the round in which its power was cut
            self._reserve_steps()
        self._usage.update(time.monotonic())

    def _send_usage(self, peer: PeerId, report: Usage) -> None:
        if not self._new_links[peer]:
            self.mesh.send(peer, report)

    def _flush(self) -> None:
        if self._rounds is not None:  # first what the signatures are about
            self._rounds.log.flush()
        self._signer.flush()

    def _reserve_steps(self) -> None:
        """Reserve further steps in time, so that no signature waits for the disk."""
        protocol = self.core.protocol
        if self._reserving or (until := self._reserved.next(protocol.position.step, time.monotonic())) is None:
            return
        oldest, self._reserving = protocol.oldest_retained_step, True

        async def reserve() -> None:
            await self._in_thread(lambda: self._signer.reserve_steps(until, oldest))
            self._reserving = False

        self._spawn(reserve())

    async def _write(self, job: Callable[[], None]) -> None:
        with self._phases.during("journal"):
            await self._in_thread(job)

    def _in_thread(self, job: Callable[[], None]) -> asyncio.Future[None]:
        """Write to disk after all earlier jobs, in a thread that `_shut_down` waits for: a cancelled one goes on."""
        return asyncio.get_running_loop().run_in_executor(self._journal_thread, job)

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
                if not self._new_links[to]:
                    self.mesh.send(to, message)
            case SendTransfer(_, message):
                self.mesh.broadcast(message)
            case VectorSend(to, slot, digest, vector, offset):
                if not self._new_links[to]:
                    self.mesh.stream(to, slot, digest, vector, offset)
            case Compute():
                self._compute(action)
            case SetTimer(timer, seconds):
                asyncio.get_running_loop().call_later(seconds, self._post, TimerExpired(timer))
            case PauseReading(peer, paused):
                (self._paused.add if paused else self._paused.discard)(peer)
                self.mesh.pause(peer, paused)
            case ReportFault():
                if (save := self.faults.record(action)) is not None:
                    self._in_worker(save)
            case Disconnect(peer, seconds):
                self._log.warning("banned", peer=self._names[peer], seconds=seconds)
                self.mesh.disconnect_banned(peer, LinkError(f"banned for {seconds:g} s"))
                self._spawn(self._write(self.faults.save_scores_job()))
            case LogAction(event, fields, about, warning):
                named = fields if about is None else {"peer": self._names[about], **fields}
                (self._log.warning if warning else self._log.info)(event, **named)
            case SendChange(message, to):
                self.mesh.broadcast(message, None if to is None else (to,))
            case Remember():
                pass  # it is durable
            case Decided(decision):
                change = decision.change
                self._log.info("network changes", at_step=change.step, change=document_digest(change.document).hex())
                if self.core.protocol.finished:  # perhaps long ago: it has stayed for its peers
                    self._follow(decision)
                elif self._trains_in_rounds and not self._stays(decision):
                    self._post(Removed())
            case Leave():
                self._stop.set()
            case _:
                assert self._rounds is not None
                self._perform_in_round(self._rounds, action)

    def _perform_in_round(self, rounds: RoundWork, action: RoundAction) -> None:
        match action:
            case SendRound(message, to):
                self.mesh.broadcast(message, to)
            case SendUpdate():
                self._perform(rounds.sending(action))
            case Hurry():
                rounds.hurry()
            case Forget(step):
                self._spawn(self._write(partial(self._forget_rounds, rounds, step)))
            case Keep():
                pass  # it is durable
            case _:
                self._in_worker(rounds.job(action), partial(self._round_computed, rounds, action))

    def _round_computed(self, rounds: RoundWork, job: RoundAction, outcome: RoundOutcome) -> None:
        if isinstance(job, ApplyChoice) and job.slot.exchange == TRAINING:
            self._status.record_aggregate(job.choice.origins)
            self._status.record_step()
            self._history.record_step(job.slot.step, self._phases.seconds(), self.core.protocol.received_from)
        if isinstance(result := rounds.finished(outcome), VectorSend):
            self._perform(result)
        else:
            self._post(result)
        self._computed(None)

    def _forget_rounds(self, rounds: RoundWork, step: int) -> None:
        if self._trains_in_rounds:
            self._signer.forget(step)
            rounds.log.forget(step)

    def _compute(self, action: Compute) -> None:
        match action.job:
            case Aggregate(gathered):
                self._status.record_aggregate([peer for peer, _ in gathered.values])
            case CommitModel(step):
                self._status.record_step()
                self._history.record_step(step, self._phases.seconds(), self.core.protocol.received_from)
                self._latest_model = step + 1, action.vectors[0]
            case Finish() if self.core.changes is not None and self._follow(self.core.changes.decision):
                return
            case Finish():
                self._in_worker(self.worker.finish, lambda _: self._spawn(self._conclude()))
                return
        assert isinstance(self.worker, ComputeWorker)
        self._in_worker(partial(self.worker.perform, action), self._computed)

    def _follow(self, decision: Decision | None) -> bool:
        """End this run if the decision leads to another network of which this node is a member: whether it does."""
        if decision is None or self._stop.is_set():
            return self.decision is not None
        if not self._stays(decision):
            return False
        self.decision = decision
        self._stop.set()
        return True

    def _stays(self, decision: Decision) -> bool:
        """Whether this node is a member of the next network. Raises ConfigError if the decision does not hold."""
        me = self._genesis.members[self.mesh.me]
        return me.public_key in {member.public_key for member in successor(self._genesis, decision).members}

    def _computed(self, computed: Computed | None) -> None:
        if computed is not None:
            self.core.vectors.keep_computed(computed.into, computed.digest, computed.vector)
            self._post(computed.event)
        if self.worker.enough and not self.core.done:
            self._post(ResultReady())

    async def _conclude(self) -> None:
        """Save the result, and tell the peers that this node is done."""
        of_the_data: dict[str, Any] = {}
        if self.site is not None:
            conclude = self._activity.computing()(user_code_errors()(partial(self.site.conclude, self._log)))
            of_the_data = await asyncio.get_running_loop().run_in_executor(self._worker_thread, conclude)
        if self._stop.is_set():  # the evaluation may be incomplete; the next run repeats it
            return
        self._usage.update(time.monotonic(), final=True)
        result = replace(self._status.result(), used_by_peers=self._history.usage.summary(), **of_the_data)
        await self._write(partial(result.save, self.home))
        self._result = result
        self._log.info("finished", accuracy=result.accuracy, loss=result.loss, result=str(self.home.result))
        if self._began_finished and self.core.changes is not None:
            await Owner(self.home, self._genesis, self._log).wait_for_more_steps(self.core.changes)
        self._post(ResultReady())

    async def _log_progress(self) -> None:
        """Log the node's position at intervals, and the missing peers if it makes no progress."""
        progress = ProgressLog(self._log)
        while True:
            await asyncio.sleep(_LOG_PROGRESS_EVERY_S)
            progress.note(self._status.snapshot() | self._activity.snapshot())
            if not self.faults.scores_saved:
                await self._write(self.faults.save_scores_job())

    async def _serve_owner(self, changes: Reconfiguration) -> None:
        """Take up the changes that the owner approves, and tell the owner what the members approve.

        An approval waits until n−f members know how to change the network: fewer could stop for a change, and never
        decide it.
        """
        owner = Owner(self.home, self._genesis, self._log)
        while True:
            able = 1 + self.mesh.reach(Approval) >= self._genesis.committee.gather_quorum
            for document in owner.new_approvals(self.faults.proofs) if able else ():
                self._post(OwnerApproves(document))
            await self._in_thread(partial(owner.tell, changes.approvals, self.core.protocol.position.step))
            await asyncio.sleep(_SERVE_OWNER_EVERY_S)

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
        self._status.record_message(peer, message)
        if isinstance(message, Want | Have | Done):
            self._post(TransferMessage(peer, message))
        elif isinstance(message, RoundMessage):
            self._post(RoundReceived(peer, message))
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
            self._spawn(refuse(error))

    def admit_vector(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        return self.core.admit(peer, slot, digest, nbytes)

    def vector(self, peer: PeerId, digest: Digest, vector: WireVector) -> None:
        self._status.record_vector(peer)
        incoming = None if self.core.rounds is None else self.core.rounds.downloads.incoming.get(peer)
        if self._rounds is not None and incoming is not None:
            self._post(self._rounds.arrived(incoming, vector))
            return
        finite = self.core.vectors.take(digest, vector.view(self.core.vectors.array))
        if not finite:
            self._log.info("vector not finite", peer=self._names[peer])
        self._post(VectorStored(digest, finite))

    def retransmission_needed(self, peer: PeerId, digest: Digest) -> None:
        self._post(VectorIncomplete(peer, digest))

    def is_allowed(self, peer: PeerId) -> bool:
        return self.core.is_allowed(peer, time.monotonic())

    def connected(self, peer: PeerId) -> None:
        self._log.info("connected", peer=self._names[peer])
        if self.site is not None and (document := self.site.peers.own.document):
            self.mesh.send(peer, Described(document))  # before all that a step needs
        self._paused.discard(peer)
        self._new_links[peer] += 1
        self._post(Connected(peer))

    def disconnected(self, peer: PeerId, reason: BaseException | None) -> None:
        self._log.info("disconnected", peer=self._names[peer], reason=str(reason) if reason else "closed by the peer")
        self._post(Disconnected(peer, isinstance(reason, WireError)))

    def in_other_network(self, peer: PeerId) -> None:
        if peer not in self._asked:
            self._asked.add(peer)
            self._spawn(self._ask_for_decision(peer))

    async def _ask_for_decision(self, peer: PeerId) -> None:
        """Go on with a member that has left this network, if a decision proves that it may."""
        data = await self.mesh.ask_for_decision(peer)
        self._asked.discard(peer)
        if data is None or self.decision is not None:
            return
        try:
            decision = decision_of(data)
            if not self._trains_in_rounds or self.core.protocol.finished:
                self._follow(decision)
                return
            successor(self._genesis, decision)
            self._post(ChangeReceived(peer, decision))
            self._post(PeerMoved(peer))  # one member's word must not make the node leave without the last state
        except (WireError, ConfigError) as error:
            self._log.warning("no proof of a change", peer=self._names[peer], reason=str(error))

    def decision_after(self, network: bytes) -> bytes | None:
        return load_decision(self.home, network)

    # Threads, tasks and the end.

    def _in_worker(self, job: Callable[[], Outcome], then: Callable[[Outcome], object] = lambda _: None) -> None:
        """Do the job in the worker's thread, after those before it; `then` takes its outcome on the loop.

        Whatever the user's code raises there ends the run.
        """
        watched = self._activity.computing()(user_code_errors()(job))
        future = asyncio.get_running_loop().run_in_executor(self._worker_thread, watched)

        async def finish() -> None:
            with suppress(Interrupted):
                then(await future)

        self._spawn(finish())

    def _watch_gradients(self, before: Callable[[], None]) -> None:
        self.worker.trainer.before_gradient = before

    def _before_gradient(self) -> None:
        """A step may take minutes, and supervisors kill a node that does not stop within seconds."""
        if self._stop.is_set():
            raise Interrupted("the node stops")
        self._activity.begin_gradient()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: "asyncio.Task[None]") -> None:
        """A failed task ends the run, so that our own errors are noticed."""
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self._failure = self._failure or task.exception()
            self.stop()

    async def _shut_down(self) -> None:
        """Stop all work, save the model of the last step, and close everything."""
        self._stop.set()  # a cancelled run has not set it
        async with self._batch:  # the actions of a batch that the core has handled are performed, not lost
            for task in list(self._tasks):
                task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.mesh.stop()
        await self._admin.stop()
        with suppress(OSError):  # a stale address does no harm
            self.home.admin.unlink()
        with suppress(OSError):  # only `p2pnode report` reads it
            self.home.history.write_text(dump_json(self.history()))
        with reminding(self._log_slow_stop):
            self._worker_thread.shutdown(cancel_futures=True)
        self._watch_gradients(lambda: None)
        self._journal_thread.shutdown(cancel_futures=True)
        self._verifier.shut_down()
        try:
            self._save_last_state()
        except Exception as error:
            if self._failure is None:
                raise
            self._log.warning("last model not saved", reason=describe_error(error))
        finally:
            self._signer.close()
            self._log.info("node stops", step=self.core.protocol.position.step)

    def _log_slow_stop(self, seconds: int) -> None:
        completed, saved = self.worker.model_step, max(0, self.worker.saved_step)
        risk = f"a kill now loses {completed - saved} steps" if completed > saved else "a kill now loses no step"
        self._log.warning("still stopping", seconds=seconds, saved_steps=saved, reason=f"a computation runs; {risk}")

    def _save_last_state(self) -> None:
        """Save the model of the last step, also after a failure: the user's code may have failed long after it."""
        if not isinstance(self.worker, ComputeWorker):
            self.worker.save_checkpoint()
        elif self._result is None:
            if self._latest_model is not None and self._latest_model[0] > self.worker.model_step:
                self.worker.load_model(*self._latest_model)
            self.worker.save_checkpoint()
            self.worker.proposals.flush()
        if not self.faults.scores_saved:
            self.faults.save_scores_job()()
