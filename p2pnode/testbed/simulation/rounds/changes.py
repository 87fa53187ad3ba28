"""Simulates a network of `consensus` that changes its members or its schedule.

Real cores run the old network to its end, and then the next one from the disks that they left. The product's rules say
which changes are possible, and which network follows. In between, a member that has left only says so, and with which
state. A member that has finished stays until the change is decided.

On top of its schedule, a run has faults that aim at the move: one member is cut off until the first has left, or
gets no votes on the change, and others lose power. Liars lie in the change, ignore some peers, and claim to have left.
Their lies are silence, an early or a late step, a false proof, and the accusation of an honest member.

About half of the runs are private, where the change allows it. Each honest member then keeps a real ledger: it must
accept the next network, and all sums that it sends must stay within its budget.

A run is excused in two cases:

* More Byzantine members stay than a lower f tolerates, without shared noise. From the decision on, the members may then
  stall or end with different models. In the next network, only each site's budget and the secrecy of its seeds hold.
* So few members stay that a Byzantine one is needed to hand over the model. The members may then stall, from the old
  network's last state until all honest members of the next one have it.

Even in a run that stalls, every honest member must decide the change. Only a removed member may miss the decision, once
another member has left for the next network.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any

from p2pnode.config.changes import ChangeDocument, applies, next_genesis, succession, unproven
from p2pnode.node.events import Action, ChangeReceived, Compute, Event, Leave, OwnerApproves
from p2pnode.node.rounds.round_engine import RoundEngine
from p2pnode.protocols.change import STOP_MARGIN, Change, Decision, Stop
from p2pnode.protocols.effects import Evidence, ReportFault
from p2pnode.protocols.faults import Equivocation
from p2pnode.protocols.header import DIGEST_BYTES, Digest, PeerId, SignedHeader, Slot
from p2pnode.protocols.reconfiguration import Decided, Reconfiguration, Remember, SendChange
from p2pnode.protocols.rounds.effects import PeerMoved, Removed, SendRound, StateReady
from p2pnode.protocols.rounds.handover import Succession
from p2pnode.protocols.rounds.messages import RoundMessage, Vouch
from p2pnode.protocols.rounds.sequence import STUCK_S
from p2pnode.protocols.steps.effects import Finish, Received, Started
from p2pnode.testbed.attacks.rounds.changes import ChangeAttacker, Lies
from p2pnode.testbed.attacks.rounds.delays import LinkAction
from p2pnode.testbed.simulation.computers import CommittedModel
from p2pnode.testbed.simulation.cost import Cost, fault_free_cost
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.learners import ComputeConfig
from p2pnode.testbed.simulation.links import Delivery
from p2pnode.testbed.simulation.process import Process
from p2pnode.testbed.simulation.rounds.budget import AccountedNetwork, BudgetChecker
from p2pnode.testbed.simulation.rounds.change_invariants import ChangeChecker
from p2pnode.testbed.simulation.rounds.machine import RoundDisk
from p2pnode.testbed.simulation.rounds.next_network import NextNetwork
from p2pnode.testbed.simulation.rounds.proposals import draw_proposal
from p2pnode.testbed.simulation.scenario import Scenario

AWAY_MAX_S = 3000.0
"""A member that is cut off returns by then, as liars may keep the others from going on without it."""

_ROUNDS_MAX = 3 * STOP_MARGIN
"""Rounds that the old network is expected to take, for the limit on deliveries."""

type _Held = tuple[Slot, Digest] | None


class ChangingNetwork(AccountedNetwork):
    """One run with a change, whose counters include the next network. The arguments are those of `SimulatedNetwork`.

    Attributes:
        proposal: the network's genesis, and the change that its owners want.
        moved: the honest members that have left for the next network, with the states that they took along.
        following: the next network, once it has begun.
    """

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        watch: Callable[[Delivery], None] | None = None,
        machine: ComputeConfig | None = None,
        committed: CommittedModel | None = None,
    ) -> None:
        assert scenario.train is None, "so `machine` and `committed` have no use"
        self.scenario, self.seed = scenario, seed
        self._aim = aim = self._stream("handover")
        self.proposal = genesis, change, _ = draw_proposal(scenario, self._stream("proposal"))
        self.change_checks = ChangeChecker(scenario, self.proposal)
        self.moved: dict[PeerId, _Held] = {}
        self.decision: Decision | None = None
        self.following: NextNetwork | None = None
        self._applies = cache(partial(applies, genesis))
        self._successions = cache(partial(succession, genesis))
        self._staying = self._successions(Change(change.encoded, genesis.first_step)).staying
        accused = (genesis.members[aim.choice(scenario.honest)].name,)
        accusation = ChangeDocument(network=change.network, remove=accused, proven=accused, f=max(0, genesis.f - 1))
        self.lies = Lies.draw(self._stream("lies"), accusation.encoded)
        self._wanted = [change]
        """The documents that the owners approve. They believe a false accusation, and their nodes must not."""
        if "false-accusation" in self.lies.names and scenario.byzantine and self._applies(accusation.encoded):
            self._wanted.insert(0, accusation)
        self._last_state: bytes | None = None
        self._deaf: set[tuple[PeerId, PeerId]] = set()
        super().__init__(replace(scenario, steps=genesis.training.steps), seed, watch, genesis, BudgetChecker())
        self._away = aim.choice((None, *sorted(self._staying & self._honest)))
        self._away_trains = self._stream("away").random() < 1 / 3
        """Whether that member misses only the votes. It then trains in a step that belongs to the next network."""
        self._witness = aim.choice(scenario.honest)
        self.fault_stretch = aim.choice((1, 4, 4 * STOP_MARGIN))

    def run(self) -> None:
        """Raises `Violation` unless the next network certifies one model, which continues the old one's.

        A run also ends if it breaks a guarantee that the change gave up; see `ChangeChecker.is_promised`.
        """
        self._at_time(0.0, lambda: self._at_time(AWAY_MAX_S, self._come_back))  # no schedule stretches it
        try:
            super().run()
            self._run_next_network()
        except Violation as violation:
            in_next_network = self.following is not None
            handed_over = self.following is not None and self.following.has_state
            if self.change_checks.is_promised(violation, in_next_network=in_next_network, handed_over=handed_over):
                raise
            self.unpromised = violation
        if self.following is not None or self._has_stalled:  # any other violation cuts the old network short
            self.change_checks.ended(has_moved=bool(self.moved))
        self.budget.ended(self.genesis)

    @property
    def _has_stalled(self) -> bool:
        return self.unpromised is not None and self.unpromised.guarantee == "liveness"

    @property
    def quiet_cost(self) -> Cost:
        """As if the old network took all steps."""
        return fault_free_cost(replace(self.scenario, steps=(self.following or self).scenario.steps), self.length)

    def _check_end(self) -> None:
        if stuck := sorted(self._staying & self._honest - self.moved.keys()):
            raise Violation("liveness", f"{stuck} never leave the old network; {sorted(self.moved)} have")
        self.round_checks.included((), self._plan.final)

    def _run_next_network(self) -> None:
        assert self.decision is not None
        genesis = next_genesis(self.genesis, self.proposal.change, self.decision.change.step, decided=True)
        disks = {member: self._of[member][0].disk for member in self._staying}
        self.following = following = NextNetwork(self, genesis, disks, self._last_state, self._watch)
        try:
            following.run()
        finally:
            self.deliveries += following.deliveries
            self.messages += following.messages
            self.bytes += following.bytes
            self.now += following.now
            self._trace.update(following.digest)

    def _fault_free_deliveries(self) -> int:
        return self.scenario.nodes**2 * _ROUNDS_MAX

    # The votes.

    def _changes(self, engine: RoundEngine, disk: RoundDisk) -> Reconfiguration:
        party = engine.rounds.party
        arguments = party, self.scenario.steps, lambda: engine.present_step, self._applies, disk.change_memory
        if self._is_liar(party.me):
            return ChangeAttacker(*arguments, disk.sign_anything, self.lies)
        return Reconfiguration(*arguments)

    def _is_liar(self, member: PeerId) -> bool:
        return member not in self._honest and member != self.scenario.restored

    def _succession(self, change: Change) -> Succession:
        return self._successions(change)

    def _enqueue(self, process: Process, event: Event) -> None:
        super()._enqueue(process, event)
        if isinstance(event, StateReady):
            if process.member in self._honest:
                self.change_checks.reached(process.member, event.slot.step)
            self._ask_owner(process, event.slot.step)
        elif isinstance(event, Started):
            for member, held in self.moved.items():
                self._tell(member, process, held)

    def _record_fault(self, process: Process, report: ReportFault) -> None:
        super()._record_fault(process, report)
        if report.evidence is not None:
            self._ask_owner(process, process.rounds.position.step)

    def _ask_owner(self, process: Process, step: int) -> None:
        """Hand a node the documents that its owner approves, once it has the proofs that they claim."""
        if step < self.proposal.approved_in:
            return
        members, me = self.genesis.members, process.member
        for liar in self.scenario.byzantine_members if me == self._witness else ():
            if members[liar].name in self.proposal.change.proven and liar not in process.disk.evidence:
                self._enqueue(process, Received(liar, Evidence(self._equivocation(liar))))
        # Byzantine nodes collect no proofs. They approve the true change, unless they lie about it.
        proven = process.disk.evidence if me in self._honest else self.scenario.byzantine_members
        for change in self._wanted:
            if not unproven(change, [members[member].name for member in proven]):
                self._enqueue(process, OwnerApproves(change.encoded))

    def _equivocation(self, liar: PeerId) -> Equivocation:
        """The member signs two updates for the first round, whatever its attacks are."""
        party, sign = self._of[liar][0].core.party, self._signs[liar]
        headers = (party.header(liar, self._plan.first, bytes([byte]) * DIGEST_BYTES) for byte in (0, 1))
        return Equivocation.of(*(SignedHeader(header, sign(header.proposal().statement)) for header in headers))

    def _run_batch(self, process: Process, actions: Sequence[Action]) -> None:
        assert isinstance(process.disk, RoundDisk)
        for action in actions:
            match action:
                case Remember(memory):
                    process.disk.change_memory = memory
                case SendChange(Stop(step)) if process.member in self._honest:
                    self.change_checks.stopped(process.member, step)
        super()._run_batch(process, actions)

    def _perform(self, process: Process, action: Action | LinkAction) -> None:
        me = process.member
        match action:
            case SendChange(message, to):
                peers = tuple(peer for peer in (self.others(me) if to is None else (to,)) if peer != self._away)
                self._send(process, peers, message, ChangeReceived(me, message))
            case Decided(decision):
                self._decided(process, decision)
            case SendRound(RoundMessage(slot, Vouch())) if self._is_last(slot):
                self._reach_end(process)
                super()._perform(process, action)
            case Compute(Finish()) if me not in self._staying and process.rounds.sealing.certificate is not None:
                super()._perform(process, action)  # as at the end of any run, it stays for the peers that lack it
            case Compute(Finish()) if process.core.changes is not None and process.core.changes.done:
                self._leave(process)
            case Leave():
                pass
            case _:
                super()._perform(process, action)

    def _decided(self, process: Process, decision: Decision) -> None:
        self.decision = self.decision or decision
        if process.member in self._honest:
            self.change_checks.decided(process.member, decision.change)
        if process.member not in self._staying:
            self._enqueue(process, Removed())
        elif process.rounds.finished:
            self._leave(process)

    # The move.

    def _is_last(self, slot: Slot) -> bool:
        return self.decision is not None and slot.step >= self.decision.change.step

    def _leave(self, process: Process) -> None:
        if process.left:
            return
        me, held, replica = process.member, process.core.engine.held, self._work[process.disk].replica
        self.runtimes[process].drivers.save_last_state(finished=False)
        process.left = True
        self._stop(process)
        if me not in self._honest:
            return
        if not self._is_last(replica.position) and me not in self._staying and not self.moved:
            self._at_time(self.now + AWAY_MAX_S + STUCK_S, self._restart_removed, process)
            return
        if self._is_last(replica.position):
            self._last_state = replica.state()[0].tobytes()
        if me in self._staying:
            self.moved[me] = held
            for peer in self._processes:
                self._tell(me, peer, held)
        for member in sorted(self._honest):
            if self._aim.random() < 0.25:
                self.schedule_crash(member)
                self._at_time(self.now + self._aim.expovariate(0.2), self.restart, member)
        self._come_back()

    def _restart_removed(self, process: Process) -> None:
        """A removed member that was cut off takes its peers for gone. If they need it, its owner starts it again."""
        if not self.moved and self._last_state is None and self.now < 100 * AWAY_MAX_S:
            process.left = False
            self.restart(process.member)

    def _tell(self, member: PeerId, process: Process, held: _Held) -> None:
        """Let a process learn that a member has left. Removed members fail the handshake."""
        if self.decision is not None and member in self._staying and process.member in self._staying:
            at = self.now + self._aim.expovariate(0.2)
            for event in (ChangeReceived(member, self.decision), PeerMoved(member, held)):
                self._at_time(at, self._expire, process, process.epoch, event)

    # Faults that aim at the move.

    def connect(self, one: PeerId, other: PeerId) -> None:
        if self._away_trains or self._away not in (one, other):
            super().connect(one, other)

    def _come_back(self) -> None:
        member, self._away = self._away, None
        if member is not None:
            for peer in self.others(member):
                self.sever(member, peer)  # a new link repeats the votes
                self.connect(member, peer)

    def _reach_end(self, process: Process) -> None:
        me, position, aim = process.member, process.rounds.position, self._aim
        if self._is_liar(me) and all(liar != me for liar, _ in self._deaf):
            present = sorted(self._honest - {self._away})
            hearing = aim.sample(present, min(len(present), aim.choice((0, 1, 1, 2))))
            self._deaf |= {(me, peer) for peer in self._members if peer not in hearing}
            for peer in sorted(self._honest) if aim.random() < 0.5 else ():
                if aim.random() < 0.5:
                    self._tell(me, self._of[peer][0], (position, bytes(DIGEST_BYTES)))

    def _send(self, process: Process, to: tuple[PeerId, ...], message: Any, event: Event) -> None:  # noqa: ANN401
        super()._send(process, tuple(peer for peer in to if (process.member, peer) not in self._deaf), message, event)
