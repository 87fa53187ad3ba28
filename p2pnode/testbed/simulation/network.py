"""Simulates the nodes, links and disks of one run in virtual time. A seed determines the whole run.

Each node is a real `NodeCore`. This module performs its actions in virtual time, as `p2pnode.node.runtime` does over
real links. One heap holds all pending events, ordered by virtual time.
"""

from collections.abc import Callable, Sequence
from hashlib import blake2b
from heapq import heappop, heappush
from math import inf
from random import Random
from struct import Struct
from typing import Any
from weakref import WeakValueDictionary

from p2pnode.arrays.vectors import WireVector, from_wire, is_finite
from p2pnode.network.codec import encode
from p2pnode.network.health.liveness import HEARTBEAT_S, SILENCE_S
from p2pnode.network.peer_scores import PeerScores
from p2pnode.node.assembly import bans_max
from p2pnode.node.core import NodeCore
from p2pnode.node.events import (
    Action,
    CheckStragglers,
    CodesArrived,
    Compute,
    Decode,
    Disconnect,
    Disconnected,
    Event,
    Leave,
    OfferVector,
    PauseReading,
    SendTransfer,
    SetTimer,
    TimerExpired,
    TransferMessage,
    VectorIncomplete,
    VectorSend,
    VectorStored,
)
from p2pnode.node.steps.step_engine import STRAGGLERS_EVERY_S, StepEngine
from p2pnode.protocols.effects import Echo, Evidence, Hello, Message, Proposal, ReportFault, Send, SendAll
from p2pnode.protocols.header import DIGEST_BYTES, Digest, PeerId, Verify
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.steps.effects import Connected, Finish, Received, Started
from p2pnode.protocols.steps.meeting import reserved_steps_max
from p2pnode.protocols.steps.sequence import StepProtocol
from p2pnode.protocols.steps.stale_model import ModelAge
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission, VectorStore
from p2pnode.testbed.attacks.byzantine_node import ByzantineNode
from p2pnode.testbed.attacks.forged_messages import Sign
from p2pnode.testbed.simulation.computers import CommittedModel, NodeComputers
from p2pnode.testbed.simulation.cost import Cost, fault_free_cost
from p2pnode.testbed.simulation.invariants import InvariantChecker, Violation
from p2pnode.testbed.simulation.learners import ComputeConfig
from p2pnode.testbed.simulation.links import Beginning, Delivery, MessageDelays, VectorLink
from p2pnode.testbed.simulation.process import (
    RESERVED_STEPS,
    SCORE_HALF_LIFE_S,
    BroadcastVectors,
    Disk,
    Learner,
    OneBroadcast,
    Process,
    signatures,
)
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.testbed.simulation.schedules import HEAL_AT, RUSH, RUSHING_SCHEDULE, SCHEDULES
from p2pnode.testbed.simulation.speeds import Speeds
from p2pnode.training.parameters.rotation import slice_bases
from p2pnode.updates.differences import DifferenceFormat

BATCH_S = 0.2
"""Virtual seconds for which a node collects events before it handles them together."""

QUIET_S = 1e7
"""After this many virtual seconds without a delivery, a run has come to rest."""

LOOK_MESSAGES = 4
"""A node looks for stragglers no more often than once in so many message delays."""

_LOOK = TimerExpired(CheckStragglers())

BROADCAST_QUIET_S = HEAL_AT + 10.0
"""The same for a single broadcast, in which no step can be skipped."""

RECONNECT_S = 1.0
"""Virtual seconds until a closed link is opened again."""

DELIVERIES_MAX_PER_MESSAGE = 200
"""Limit on deliveries, relative to the messages and slots of a fault-free run. Above it, a run counts as endless."""

_DELIVERY = Struct(">dHH")


class SimulatedNetwork:
    """One run. The seed determines all its randomness.

    Args:
        watch: called with each delivery, before the node handles it.
        committed: called with each model that an honest node commits, and the number of steps it has taken.
    """

    grace_s = inf
    """Seconds for which a finished node stays. The faults of the schedules may outlast any other time."""

    unpromised: Violation | None = None
    """The violation that ended the run, if the sites had given up that guarantee with a change of the network."""

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        watch: Callable[[Delivery], None] | None = None,
        machine: ComputeConfig | None = None,
        committed: CommittedModel | None = None,
    ) -> None:
        self.scenario = scenario
        self.seed = seed
        self.random = self._stream("schedule")
        self.now = 0.0
        self.newest_first = False
        self.speeds = Speeds()
        self.fault_stretch = 1
        """Stretches the times of a schedule further, for steps of many message delays."""
        self._unaware: set[tuple[PeerId, PeerId]] = set()
        """(member, peer) of lost links that the member still takes for open."""
        self.blocked: set[tuple[PeerId, PeerId]] = set()
        self._last_delivery = 0.0
        self.deliveries = self.messages = self.bytes = 0
        self.finished: set[PeerId] = set()
        self.convicted: set[PeerId] = set()
        self._honest = frozenset(scenario.honest)
        self._rushing = frozenset(scenario.byzantine_members if scenario.schedule == RUSHING_SCHEDULE else ())
        self._watch = watch
        self._delays = MessageDelays(self._stream("links"))
        self._crashes = self._stream("crashes")
        self._trace = blake2b(digest_size=16)
        self._heap: list[Any] = []
        self._posted = 0
        self._arrays: WeakValueDictionary[Digest, WireVector] = WeakValueDictionary()
        self._finite: dict[Digest, bool] = {}
        self._link_epochs: dict[tuple[PeerId, PeerId], int] = {}
        self._held_back: list[Any] = []
        save_every = self.random.choice((1, 1, 2, 3))
        self._ban_s = self.random.choice((0.0, 5.0, 60.0))
        self._hold_echoes = self.random.random() < 0.5
        self._network, self._signs, self._verify = self._identities()
        self.checks = InvariantChecker(scenario, self._network, self._verify)
        self._origin = scenario.origin(seed) if scenario.alone else None
        self.computers = NodeComputers(
            scenario, seed, save_every, self.checks, self._stream("work"), machine or ComputeConfig(), committed
        )
        self._members = scenario.committee.members
        self._others = {me: tuple(peer for peer in self._members if peer != me) for me in self._members}
        self._cut = {(me, peer) for me in self._members for peer in self._others[me]}
        self._processes = self._populate()
        self._of = {me: [process for process in self._processes if process.member == me] for me in self._members}
        self._endpoints = self._assign_endpoints()

    def others(self, me: PeerId) -> tuple[PeerId, ...]:
        return self._others[me]

    @property
    def length(self) -> int:
        return self._processes[0].learner.length

    @property
    def quiet_cost(self) -> Cost:
        """The traffic of the same run without faults."""
        return fault_free_cost(self.scenario, self.length)

    @property
    def digest(self) -> bytes:
        """Hash of all deliveries, with their times and order."""
        return self._trace.digest()

    def run(self) -> None:
        """Run the schedule's faults, heal the network, and check that every honest node finishes.

        Raises:
            Violation: if a guarantee is broken.
        """
        self._plan_faults()
        self._at_time(10 * HEAL_AT if self.newest_first else HEAL_AT, self._heal)
        scale = self.speeds.fault_scale * self.fault_stretch
        self._heap = [(key * scale, posted, time * scale, *rest) for key, posted, time, *rest in self._heap]
        for process in self._processes:
            self._enqueue(process, Started())
        for member in self._members:
            for peer in self._members[:member]:
                self.connect(member, peer)
        limit = DELIVERIES_MAX_PER_MESSAGE * self._fault_free_deliveries()
        while self._heap and self.deliveries < limit:
            _, _, time, action, arguments = heappop(self._heap)
            if action == self._look and arguments[0].looks_at != time:  # brought forward; it must not move the clock
                continue
            if self.now < time < inf:
                self.now = time
            action(*arguments)
        if self._heap and self.finished != self._honest:
            raise Violation("liveness", f"no end after {self.deliveries} deliveries")
        self._check_end()

    def _check_end(self) -> None:
        self.checks.ended(self.finished, self._origin)
        self.checks.worked()
        if not self._heap:
            self.checks.told()

    def _plan_faults(self) -> None:
        if self.scenario.schedule in SCHEDULES:
            SCHEDULES[self.scenario.schedule](self)

    def _rushed(self, seconds: float, *members: PeerId) -> float:
        """Returns the time of a node's job, or of a transfer between two nodes, under the schedule."""
        return seconds if self._rushing.isdisjoint(members) else seconds / RUSH

    # The interface for schedules: `p2pnode.testbed.simulation.schedules.Adversary`.

    def at(self, time: float, action: Callable[..., None], *arguments: Any) -> None:  # noqa: ANN401
        """Schedule an action at a virtual time."""
        self._posted += 1
        key = -float(self._posted) if self.newest_first and time != inf else time
        heappush(self._heap, (key, self._posted, time, action, arguments))

    def _at_time(self, time: float, action: Callable[..., None], *arguments: Any) -> None:  # noqa: ANN401
        """Schedule an action at a virtual time, even if the newest message is delivered first."""
        self._posted += 1
        heappush(self._heap, (time, self._posted, time, action, arguments))

    def let_through(self) -> None:
        """Deliver held-back messages and vectors whose link is no longer blocked."""
        held, self._held_back = self._held_back, []
        for action, arguments in held:
            self.at(self.now, action, *arguments)
        for process in self._processes:
            self._admit_waiting(process)

    def sever(self, one: PeerId, other: PeerId) -> None:
        """Cut a link, and lose all messages in transit on it."""
        for me, peer in self._lose_link(one, other):
            self._notice_loss(me, peer)

    def silence(self, one: PeerId, other: PeerId) -> None:
        """Leave a link half-open: it loses all messages, and each end notices only that the heartbeats stay away."""
        for me, peer in self._lose_link(one, other):
            after = SILENCE_S + self._crashes.uniform(-HEARTBEAT_S, HEARTBEAT_S)
            self._at_time(self.now + after, self._time_out, me, peer)

    def _time_out(self, me: PeerId, peer: PeerId) -> None:
        self._notice_loss(me, peer)
        self._at_time(self.now + RECONNECT_S, self.connect, me, peer)

    def _notice_loss(self, me: PeerId, peer: PeerId) -> None:
        if (me, peer) in self._unaware:
            self._unaware.remove((me, peer))
            for process in self._of[me]:
                self._enqueue(process, Disconnected(peer))

    def _lose_link(self, one: PeerId, other: PeerId) -> list[tuple[PeerId, PeerId]]:
        """Drop a link and all in transit on it. Returns its two directions, if it was open."""
        ends = [] if (one, other) in self._cut else [(one, other), (other, one)]
        for me, peer in ends:
            self._cut.add((me, peer))
            self._unaware.add((me, peer))
            self._link_epochs[me, peer] = self._link_epochs.get((me, peer), 0) + 1
            for process in self._of[me]:
                process.unread.pop(peer, None)
                self._cut_vector(process, peer)
        return ends

    def connect(self, one: PeerId, other: PeerId) -> None:
        """Open a link, if both nodes run and neither bans the other."""
        ends = ((one, other), (other, one))
        if ends[0] not in self._cut or not all(process.alive for process in self._of[one] + self._of[other]):
            return
        if self._unaware.issuperset(ends):  # neither end dials
            return
        if banned := max(process.core.scores.banned(peer, self.now) for me, peer in ends for process in self._of[me]):
            self._at_time(self.now + banned, self.connect, one, other)
            return
        self._cut -= set(ends)
        for me, peer in ends:
            self._notice_loss(me, peer)  # a new link replaces a half-open one
            for process in self._endpoints[me, peer]:
                self._enqueue(process, Connected(peer))

    def schedule_crash(self, member: PeerId) -> None:
        """Crash a node after some of its next actions."""
        for process in self._of[member]:
            if process.alive:
                process.crash_after = self._crashes.randint(-1, 4)

    def restart(self, member: PeerId, power_cut: bool = False) -> None:
        """Restart a crashed node from its disk, which a power cut made forget what was not durable."""
        for process in self._of[member]:
            if process.crash_after is not None:  # the crash is still pending, because the node was idle
                self._stop(process)
            if not process.alive and not process.left:
                if power_cut:
                    process.disk.cut_power()
                self._revive(process)

    def _heal(self) -> None:
        self.newest_first = False
        self.blocked.clear()
        self.let_through()
        for member in self._members:
            self.restart(member)
        for one, other in sorted(self._cut):
            if one < other:
                self.connect(one, other)

    # Processes.

    def _identities(self) -> tuple[bytes, dict[PeerId, Sign], Verify]:
        """Returns the network's hash, the function by which each member signs, and the common verifier."""
        return self.scenario.network(self.seed), *signatures(self.scenario, self._stream("keys"))

    def _populate(self) -> list[Process]:
        members = [*self._members, *self.scenario.twins]
        random, last_pass = self._stream("disks"), self.scenario.recipe.last_pass(self.scenario.steps)
        most = max(1, reserved_steps_max(last_pass))
        return [
            self._process(member, self.computers.learner(member, index), min(most, random.choice(RESERVED_STEPS)))
            for index, member in enumerate(members)
        ]

    def _process(self, member: PeerId, learner: Learner, reserved_steps: int) -> Process:
        disk = Disk(self._signs[member], reserved_steps, self.scenario.recipe.last_pass(self.scenario.steps))
        return Process(member, disk, learner, self._core(member, disk, learner.length))

    def _core(self, member: PeerId, disk: Disk, length: int) -> NodeCore:
        """Builds the core of a node that starts, or restarts from its disk."""
        scenario, recipe, committee = self.scenario, self.scenario.recipe, self.scenario.committee
        context = Context(member, committee, self._network, recipe.dtype, length, disk, self._verify)
        plan = recipe.step_plan(scenario.steps)
        options: dict[str, Any] = {"retained": recipe.retained_steps, "convicted": disk.evidence}
        if self._origin is not None:
            vectors: VectorStore = BroadcastVectors(length, recipe.dtype)
            protocol: StepProtocol = OneBroadcast(context, plan, self._origin, **options)
        else:
            vectors = VectorStore(length, recipe.dtype)
            proposed = {slot: digest for slot, (digest, _) in disk.outbox.items()}
            age = ModelAge(recipe.slices, disk.model_step, proposed) if member in self._honest else None
            protocol = StepProtocol(context, plan, first_step=disk.first_step, proposed=proposed, age=age, **options)
        for slot, (digest, vector) in disk.outbox.items():
            vectors.put(slot, digest, vector)
        handler = None
        if attacks := scenario.attacks_of(member):
            bases, shapes = slice_bases(self.checks.basis, recipe), self.computers.shapes
            sign, liars = disk.sign_anything, scenario.byzantine_members
            handler = ByzantineNode(protocol, vectors, sign, attacks, liars, self.seed, bases, recipe.codec, shapes)
        partials: PartialTransfers[Any] = PartialTransfers()
        scores = PeerScores(committee.n, bans_max(committee, recipe), self._ban_s, SCORE_HALF_LIFE_S)
        sign_batch = disk.sign_batch if self._hold_echoes else None
        engine = StepEngine(protocol, vectors, partials, scores.all_banned, sign_batch, handler)
        return NodeCore(context, engine, partials, scores, self.grace_s)

    def _assign_endpoints(self) -> dict[tuple[PeerId, PeerId], list[Process]]:
        """(member, peer) → the member's processes connected to this peer: one of two twins, or both."""
        random = self._stream("twins")
        endpoints = {}
        for me in self._members:
            own = self._of[me]
            for peer in self._others[me]:
                endpoints[me, peer] = own if len(own) == 1 else random.choice((own[:1], own[1:], own))
        return endpoints

    def _stop(self, process: Process) -> None:
        process.stop()
        for peer in self._others[process.member]:
            self.sever(process.member, peer)
            self._unaware.discard((process.member, peer))

    def _revive(self, process: Process) -> None:
        process.alive = True
        self._restore(process)
        process.core = self._core(process.member, process.disk, process.learner.length)
        self._enqueue(process, Started())
        for peer in self._others[process.member]:
            self.connect(process.member, peer)

    def _restore(self, process: Process) -> None:
        process.disk.forget_batches()
        self.checks.restarted(process.core.engine.position.step, process.disk.first_step)
        if process.disk.checkpoint is not None:
            process.learner.restore(process.disk.checkpoint[1])

    # Events.

    def _enqueue(self, process: Process, event: Event) -> None:
        """Queue an event. The process handles it together with others that arrive within `BATCH_S`."""
        if not process.alive:
            return
        process.inbox.append(event)
        if len(process.inbox) == 1:
            seconds = self._rushed(BATCH_S * self.speeds.message_s, process.member)
            self.at(self.now + seconds, self._handle, process, process.epoch)

    def _check_later(self, process: Process) -> None:
        """Schedule the next look for stragglers, unless the run has come to rest.

        All deadlines are those of a real node. But most looks find nothing, so an idle node's pauses double, until its
        next event. Hours of waiting then cost a few looks.
        """
        quiet_s = BROADCAST_QUIET_S if self.scenario.alone else QUIET_S
        if self.finished == self._honest or self.now - self._last_delivery >= quiet_s:
            return
        at = self.now + max(STRAGGLERS_EVERY_S, LOOK_MESSAGES * self.speeds.message_s, self.now - process.active_at)
        if process.looks_at is None or at < process.looks_at:
            process.looks_at = at
            self._at_time(at, self._look, process)

    def _look(self, process: Process) -> None:
        process.looks_at = None
        self._enqueue(process, _LOOK)

    def _expire(self, process: Process, epoch: int, event: Event) -> None:
        if process.epoch == epoch:
            self._enqueue(process, event)

    def _handle(self, process: Process, epoch: int) -> None:
        if process.epoch != epoch:
            return
        events, process.inbox = process.inbox, []
        if len(events) > 1 or events[0] is not _LOOK:
            process.active_at = self.now
            if process.looks_at is not None:
                self._check_later(process)
        actions = process.core.handle(events, self.now)
        until = process.crash_after
        if until is not None and until < 0:
            self._stop(process)
            return
        self._run_batch(process, actions)
        if until is not None:
            self._stop(process)
            return
        if process.core.engine.change_count != process.offered:
            self._admit_waiting(process)

    # Actions.

    def _run_batch(self, process: Process, actions: Sequence[Action]) -> None:
        process.disk.flush()
        self._perform_all(process, actions)

    def _perform_all(self, process: Process, actions: Sequence[Action]) -> None:
        for action in actions[: process.crash_after]:
            self._perform(process, action)

    def _perform(self, process: Process, action: Action) -> None:
        match action:
            case Send(to, message):
                self._send(process, (to,), message, Received(process.member, message))
            case SendAll(message, to):
                self._send(process, to or self._others[process.member], message, Received(process.member, message))
            case SendTransfer(to, message):
                peers = self._others[process.member] if to is None else (to,)
                self._send(process, peers, message, TransferMessage(process.member, message))
            case VectorSend():
                self._send_vector(process, action)
            case OfferVector(to, offers):
                for offer in offers:
                    self._perform(process, SendTransfer(to, offer))
            case Decode():
                self._decode(process, action)
            case Compute(job):
                if process.member in self._honest:
                    if isinstance(process.core.engine, StepEngine):
                        self.checks.bounded(process)
                    if isinstance(job, Finish):
                        self.finished.add(process.member)
                done_at = self._occupy(process, self.computers.begin(process, action, self.speeds))
                self.at(done_at, self._finish_job, process, process.epoch, action)
            case SetTimer(timer, seconds):
                if isinstance(timer, CheckStragglers):
                    self._check_later(process)
                elif seconds != inf:
                    self._at_time(self.now + seconds, self._expire, process, process.epoch, TimerExpired(timer))
            case PauseReading(peer, paused):
                if paused:
                    process.unread.setdefault(peer, [])
                else:
                    for arguments in process.unread.pop(peer, ()):
                        self.at(self.now, self._arrive, *arguments)
            case ReportFault():
                self._record_fault(process, action)
            case Disconnect(peer, seconds):
                self.sever(process.member, peer)
                self._at_time(self.now + seconds, self.connect, process.member, peer)
            case Leave() if self.finished != self._honest:  # otherwise it stays, so that proofs still reach it
                process.left = True
                self._stop(process)

    def _occupy(self, process: Process, seconds: float) -> float:
        """Queues a job behind the node's other ones, and returns the virtual time at which it is done."""
        process.busy_until = max(self.now, process.busy_until) + self._rushed(seconds, process.member)
        return process.busy_until

    def _finish_job(self, process: Process, epoch: int, action: Compute) -> None:
        if process.epoch == epoch and (event := self.computers.perform(process, action)) is not None:
            self._enqueue(process, event)

    def _send(self, process: Process, to: tuple[PeerId, ...], message: Any, event: Event) -> None:  # noqa: ANN401
        me = process.member
        if me in self._honest and isinstance(event, Received) and not isinstance(message, Hello | Evidence):
            self._check_sent(process, message)
        encoded, unit = encode(message), self.speeds.message_s
        for peer in to:
            if (me, peer) in self._cut or process not in self._endpoints[me, peer]:
                continue
            self.messages += 1
            self.bytes += len(encoded)
            epoch = self._link_epochs.get((me, peer), 0)
            for delay in self._delays.draw(me, peer, self.now / unit):
                for target in self._endpoints[peer, me]:
                    arguments = (target, target.epoch, me, epoch, event, encoded, self.now)
                    self.at(self.now + self._rushed(delay * unit, me, peer), self._arrive, *arguments)

    def _arrive(
        self, process: Process, epoch: int, source: PeerId, link: int, event: Event, encoded: bytes, sent_at: float
    ) -> None:
        arguments = (process, epoch, source, link, event, encoded, sent_at)
        if process.epoch != epoch or self._link_epochs.get((source, process.member), 0) != link:
            return
        if (source, process.member) in self.blocked:
            self._held_back.append((self._arrive, arguments))
            return
        if source in process.unread:
            process.unread[source].append(arguments)
            return
        self._deliver(process, source, event, encoded, sent_at)
        self._enqueue(process, event)

    def _deliver(self, process: Process, source: PeerId, payload: Any, encoded: bytes, sent_at: float) -> None:  # noqa: ANN401
        self.deliveries += 1
        self._last_delivery = self.now
        self._trace.update(_DELIVERY.pack(self.now, source, process.member) + encoded)
        if self._watch is not None:
            self._watch(Delivery(self.now, source, process.member, payload, sent_at))

    def _check_sent(self, process: Process, message: Message) -> None:
        self.checks.said(process.member, message)
        if isinstance(message, Echo):
            self.checks.echoed(process.member, message, self._statement_of(process, message))
        if isinstance(message, Proposal) and message.origin == process.member:
            vector = process.steps.vectors.get(message.signed.header.digest)
            if vector is not None:
                self.checks.proposed(process.member, message.slot, from_wire(vector))

    def _statement_of(self, process: Process, echo: Echo) -> bytes:
        """Returns the statement that an honest node's echo signs, which must be the one in its journal."""
        me, any_header = process.member, process.core.party.header(echo.origin, echo.slot, bytes(DIGEST_BYTES))
        statement = process.disk.reserved(any_header.echo().slot_key)
        if statement is None or not self._verify(me, statement, echo.signature):
            raise Violation("consistency", f"{me} sends another echo than its journal has in {echo.slot}")
        return statement

    def _record_fault(self, process: Process, report: ReportFault) -> None:
        if process.member not in self._honest:
            return
        self.checks.accused(process.member, report)
        if report.evidence is not None:
            self.convicted.add(report.peer)
            process.disk.evidence.setdefault(report.peer, report.evidence)

    # Vectors. Each link delivers them in order, and waits until the receiver admits the first.

    def _send_vector(self, process: Process, sent: VectorSend) -> None:
        me, peer = process.member, sent.to
        if (me, peer) in self._cut or process not in self._endpoints[me, peer]:
            return
        # Colluding nodes each build the same vector. Sharing one array lets receivers share its aggregates, too.
        vector = self._arrays.setdefault(sent.digest, sent.vector)
        self.bytes += vector.nbytes - sent.offset
        for target in self._endpoints[peer, me]:
            link = target.incoming.setdefault(me, VectorLink(target.epoch))
            link.queue.append((sent, vector, self.now))
            if len(link.queue) == 1:
                self._next_vector(target, me, link)

    def _next_vector(self, process: Process, source: PeerId, link: VectorLink) -> None:
        if link.queue:
            seconds = self._rushed(self._delays.vector() * self.speeds.vector_s, source, process.member)
            self.at(self.now + seconds, self._vector_arrives, process, source, link, link.epoch)

    def _vector_arrives(self, process: Process, source: PeerId, link: VectorLink, epoch: int) -> None:
        if process.epoch != epoch or process.incoming.get(source) is not link:
            return
        if (source, process.member) in self.blocked:
            self._held_back.append((self._vector_arrives, (process, source, link, epoch)))
            return
        sent, vector, _ = link.queue[0]
        admission = process.core.admit(source, sent.slot, sent.digest, self._nbytes(vector))
        link.waiting = admission is Admission.WAIT
        if link.waiting:
            return
        if admission is Admission.REFUSE:
            link.queue.popleft()
            self._reject_sender(process, source)
        else:
            self._receive(process, source, link, admission)

    def _nbytes(self, vector: WireVector) -> int:
        """The length that a vector's head states."""
        return vector.nbytes

    def _receive(self, process: Process, source: PeerId, link: VectorLink, admission: Admission) -> None:
        """Take or discard the bytes of the link's first vector."""
        sent, vector, sent_at = link.queue.popleft()
        if admission is Admission.TAKE:
            self._deliver(process, source, sent, sent.digest, sent_at)
            self._take_vector(process, source, sent, vector)
        self._next_vector(process, source, link)

    def _admit_waiting(self, process: Process) -> None:
        """Offer waiting vectors to the receiver again."""
        process.offered = process.core.engine.change_count
        for peer, link in list(process.incoming.items()):
            if link.waiting and (peer, process.member) not in self.blocked:
                self._vector_arrives(process, peer, link, link.epoch)

    def _take_vector(self, process: Process, source: PeerId, sent: VectorSend, vector: WireVector) -> None:
        partials = process.core.partials
        if sent.offset and partials.resume(sent.digest, source, sent.offset) is None:
            self._enqueue(process, VectorIncomplete(source, sent.digest))
            return
        partials.drop(sent.digest)
        self._store_vector(process, source, sent, vector)

    def _store_vector(self, process: Process, source: PeerId, sent: VectorSend, vector: WireVector) -> None:
        if vector.nbytes < process.steps.vectors.nbytes:
            self._enqueue(process, CodesArrived(source, sent.digest, vector))
            return
        if sent.digest not in self._finite:
            self._finite[sent.digest] = is_finite(vector)
        finite = process.steps.vectors.take(sent.digest, vector, self._finite[sent.digest])
        if finite:
            self.checks.has(process.member, sent.digest)
        self._enqueue(process, VectorStored(sent.digest, finite, vector))

    def _decode(self, process: Process, job: Decode) -> None:
        assert self.scenario.recipe.codec is not None
        vector = DifferenceFormat(self.scenario.recipe.codec, self.length).decode(job.codes, job.base, job.offer.digest)
        if vector is not None:
            vector = self._arrays.setdefault(job.offer.digest, vector)
            self.checks.has(process.member, job.offer.digest)
        self._enqueue(process, job.result(vector))

    def _cut_vector(self, process: Process, source: PeerId) -> None:
        """Keep the received part of a vector whose link was lost."""
        link = process.incoming.pop(source, None)
        if link is None or link.waiting or not link.queue or not process.alive:
            return
        sent, vector, _ = link.queue[0]
        is_codes = self.scenario.recipe.codec is not None and vector.nbytes < process.steps.vectors.nbytes
        if sent.offset < vector.nbytes - 1 and (is_codes or process.steps.vectors.wants(sent.digest, source)):
            process.core.partials.keep(source, sent.digest, Beginning(vector.nbytes - 1, {source}))

    def _reject_sender(self, process: Process, source: PeerId) -> None:
        """Close the link to a peer that sent an invalid vector, as a real node does."""
        self.sever(process.member, source)
        self._enqueue(process, Disconnected(source, malformed=True))
        if self.finished != self._honest:  # otherwise the run would never come to rest
            self._at_time(self.now + RECONNECT_S, self.connect, process.member, source)

    # Helpers.

    def _stream(self, concern: str) -> Random:
        """A separate random stream for each purpose, so that an extra draw in one leaves the others unchanged."""
        return Random(f"{self.seed} {concern} {self.scenario.schedule} {self.scenario.attacks}")

    def _fault_free_deliveries(self) -> int:
        scenario = self.scenario
        slots = scenario.steps * scenario.recipe.slots(scenario.steps)
        return scenario.nodes * slots + self.quiet_cost.messages
