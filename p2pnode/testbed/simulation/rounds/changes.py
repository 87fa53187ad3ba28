"""Simulates a network of `consensus` that changes its members.

Real cores run the old network to its end, and then the next one from the disks that they left. In between, a member
that has left only says so, and with which state. On top of its schedule, a run has faults that aim at the move: one
member is cut off until the first has left, and others lose power. Liars ignore some peers, and claim to have left.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, TypeAlias

from p2pnode.node.events import Action, ChangeReceived, Compute, Event, Finish, OwnerApproves, Started
from p2pnode.node.rounds.replica import Replica
from p2pnode.node.rounds.round_engine import RoundEngine
from p2pnode.protocols.change import STOP_MARGIN, Change, Decision
from p2pnode.protocols.header import DIGEST_BYTES, Digest, PeerId, Slot
from p2pnode.protocols.reconfiguration import Decided, Memory, Reconfiguration, Remember, SendChange
from p2pnode.protocols.rounds.effects import PeerMoved, Removed, RoundJob, SendRound, StateReady
from p2pnode.protocols.rounds.handover import Succession, staying_min
from p2pnode.protocols.rounds.messages import RoundMessage, Vouch
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.protocols.rounds.sequence import STUCK_S
from p2pnode.testbed.attacks.rounds.delays import LinkAction
from p2pnode.testbed.simulation.computers import CommittedModel
from p2pnode.testbed.simulation.cost import Cost, fault_free_cost
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.learners import ComputeConfig
from p2pnode.testbed.simulation.links import Delivery
from p2pnode.testbed.simulation.process import Disk, Process
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.scenario import Scenario

OLD_STEPS = 1000
"""Of the old network, which the change ends long before."""

AWAY_MAX_S = 3000.0
"""A member that is cut off returns by then, as liars may keep the others from going on without it."""

_ROUNDS_MAX = 3 * STOP_MARGIN
"""Rounds that the old network is expected to take, for the limit on deliveries."""

_Held: TypeAlias = tuple[Slot, Digest] | None


class Shift(NamedTuple):
    """How many honest and Byzantine members leave, how many honest ones join, and the next network's f."""

    honest: int
    liars: int
    joining: int
    f: int


def _lower_f(n: int, byzantine: int, f: int) -> Shift:
    """As many members leave as may."""
    liars, staying = max(0, byzantine - f + 1), max(3 * f - 2, 2)
    return Shift(n - liars - staying, liars, 0, f - 1)


CHANGES: dict[str, Callable[[int, int, int], Shift]] = {
    "join": lambda n, byzantine, f: Shift(0, 0, 1, f),
    "leave": lambda n, byzantine, f: Shift(1, 0, 0, f),
    "replace": lambda n, byzantine, f: Shift(1, 0, 1, f),
    "expel": lambda n, byzantine, f: Shift(0, 1, 0, f - 1),
    "raise-f": lambda n, byzantine, f: Shift(0, 0, max(1, 3 * f + 4 - n), f + 1),
    "lower-f": _lower_f,
}
"""Name → the change of a network with n members, so many Byzantine ones, and the bound f."""


def shift_of(change: str, n: int, byzantine: int, f: int, collusion: int) -> Shift:
    """With masks, a change of f keeps or adds as many members as they need."""
    shift = CHANGES[change](n, byzantine, f)
    lacking = max(0, _shortfall(shift, n, collusion))
    if change == "lower-f":
        return shift._replace(honest=max(0, shift.honest - lacking))
    return shift._replace(joining=shift.joining + lacking) if change == "raise-f" else shift


def _shortfall(shift: Shift, n: int, collusion: int) -> int:
    needed = max(2 * shift.f + 2 * collusion + 1, 3 * shift.f + collusion)
    return needed - (n - shift.honest - shift.liars + shift.joining) if collusion else 0


def possible_changes(
    n: int, byzantine: int, f: int, collusion: int = 0, *, shared_noise: bool = False
) -> tuple[str, ...]:
    """The changes after which enough members stay for the guarantees.

    With shared noise, no member may join, and f may fall only by as many as leave.
    """

    def is_covered(shift: Shift) -> bool:
        staying = n - shift.honest - shift.liars
        enough = staying >= staying_min(f, shift.f) and staying + shift.joining > 3 * shift.f
        enough &= _shortfall(shift, n, collusion) <= 0
        if shared_noise and (shift.joining or shift.f < f - (n - staying)):
            return False
        return enough and byzantine <= f and 0 <= byzantine - shift.liars <= shift.f

    return tuple(name for name in CHANGES if is_covered(shift_of(name, n, byzantine, f, collusion)))


class ChangingNetwork(RoundNetwork):
    """One run with a change, whose counters include the next network. The arguments are those of `SimulatedNetwork`.

    Attributes:
        moved: the honest members that have left for the next network, with the states that they took along.
    """

    _troubles = ("",)

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        watch: Callable[[Delivery], None] | None = None,
        machine: ComputeConfig | None = None,
        committed: CommittedModel | None = None,
    ) -> None:
        assert scenario.change is not None
        self.moved: dict[PeerId, _Held] = {}
        self.decision: Decision | None = None
        self._next_steps = scenario.steps
        collusion = scenario.recipe.collusion
        self._shift = shift = shift_of(scenario.change, scenario.nodes, scenario.byzantine, scenario.f, collusion)
        self._last_state: tuple[Slot, bytes] | None = None
        self._memories: dict[PeerId, Memory] = {}
        self._deaf: set[tuple[PeerId, PeerId]] = set()
        super().__init__(replace(scenario, steps=OLD_STEPS), seed, watch, machine, committed)
        self._aim = aim = self._stream("handover")
        leaving = [*aim.sample(scenario.honest, shift.honest), *aim.sample(scenario.byzantine_members, shift.liars)]
        self._staying = frozenset(self._members).difference(leaving)
        self._away = aim.choice((None, *sorted(self._staying & self._honest)))
        self.fault_stretch = aim.choice((1, 4, 4 * STOP_MARGIN))
        self._approved_in = aim.choice((0, 1, self._processes[0].rounds.retention.batch))  # then rounds are forgotten

    def run(self) -> None:
        """Raises `Violation` unless the next network certifies one model, which continues the old one's."""
        self._at_time(0.0, lambda: self._at_time(AWAY_MAX_S, self._come_back))  # no schedule stretches it
        super().run()
        following = self._following()
        try:
            following.run()
        finally:
            self.deliveries += following.deliveries
            self.messages += following.messages
            self.bytes += following.bytes
            self.now += following.now
            self._trace.update(following.digest)

    @property
    def quiet_cost(self) -> Cost:
        """As if the old network took all steps."""
        steps = self._next_steps + (self.decision.change.step if self.decision else STOP_MARGIN)
        return fault_free_cost(replace(self.scenario, steps=steps), self.length)

    def _check_end(self) -> None:
        if stuck := sorted(self._staying & self._honest - self.moved.keys()):
            raise Violation("liveness", f"{stuck} never leave the old network; {sorted(self.moved)} have")
        self.round_checks.included((), self._plan.final)

    def _following(self) -> "_NextNetwork":
        """The joiners follow the members that stay. The liars mostly aim at the joiners' need of a state."""
        assert self.decision is not None
        staying, first = sorted(self._staying), self.decision.change.step
        liars = tuple(PeerId(index) for index, member in enumerate(staying) if member not in self._honest)
        attacks = self._aim.choice((("silent",), ("false-state",), self.scenario.attacks)) if liars else ()
        scenario = replace(self.scenario, nodes=len(staying) + self._shift.joining, f=self._shift.f, change=None)
        scenario = replace(
            scenario, byzantine=len(liars), placed=liars, attacks=attacks, steps=first + self._next_steps
        )
        brought = {PeerId(index): self._of[member][0].disk.checkpoint for index, member in enumerate(staying)}
        return _NextNetwork(scenario, self.seed, self._watch, first, brought, self._last_state)

    def _fault_free_deliveries(self) -> int:
        return self.scenario.nodes**2 * _ROUNDS_MAX

    def _changes(self, engine: RoundEngine) -> Reconfiguration:
        party = engine.rounds.party
        return Reconfiguration(party, OLD_STEPS, lambda: engine.present_step, bool, self._memories.get(party.me))

    def _succession(self, change: Change) -> Succession:
        return Succession(self._staying, self._shift.f)

    def _enqueue(self, process: Process, event: Event) -> None:
        super()._enqueue(process, event)
        if isinstance(event, StateReady) and event.slot.step >= self._approved_in:
            super()._enqueue(process, OwnerApproves(b"change"))
        elif isinstance(event, Started):
            for member, held in self.moved.items():
                self._tell(member, process, held)

    def _make_durable(self, process: Process, actions: Sequence[Action]) -> None:
        for action in actions:
            if isinstance(action, Remember):
                self._memories[process.member] = action.memory
        super()._make_durable(process, actions)

    def _perform(self, process: Process, action: Action | LinkAction) -> None:
        me = process.member
        match action:
            case SendChange(message, to):
                self._send(process, self.others(me) if to is None else (to,), message, ChangeReceived(me, message))
            case Decided(decision):
                self.decision = self.decision or decision
                if decision.change != self.decision.change:
                    raise Violation("one history", f"{me} decides another change")
                if me not in self._staying:
                    self._enqueue(process, Removed())
            case SendRound(RoundMessage(slot, Vouch())) if self._is_last(slot):
                self._reach_end(process)
                super()._perform(process, action)
            case Compute(Finish()):
                self._leave(process)
            case _:
                super()._perform(process, action)

    # The move.

    def _is_last(self, slot: Slot) -> bool:
        return self.decision is not None and slot.step >= self.decision.change.step

    def _leave(self, process: Process) -> None:
        me, held, replica = process.member, process.core.engine.held, self._work[process.disk].replica
        replica.save()
        process.left = True
        self._stop(process)
        if me not in self._honest:
            return
        if not self._is_last(replica.position) and me not in self._staying and not self.moved:
            self._at_time(self.now + AWAY_MAX_S + STUCK_S, self._restart_removed, process)
            return
        if self._is_last(replica.position):
            self._last_state = replica.position, replica.state()[0].tobytes()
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
        if self._away not in (one, other):
            super().connect(one, other)

    def _come_back(self) -> None:
        member, self._away = self._away, None
        if member is not None:
            for peer in self.others(member):
                self.connect(member, peer)

    def _reach_end(self, process: Process) -> None:
        assert self.decision is not None
        me, position, aim = process.member, process.rounds.position, self._aim
        if me in self._honest and position.step > self.decision.change.step:
            raise Violation("one history", f"{me} takes a step of the next network")
        if me not in self._honest and all(liar != me for liar, _ in self._deaf):
            hearing = aim.sample(sorted(self._honest - {self._away}), aim.choice((0, 1, 1, 2)))
            self._deaf |= {(me, peer) for peer in self._members if peer not in hearing}
            for peer in sorted(self._honest) if aim.random() < 0.5 else ():
                if aim.random() < 0.5:
                    self._tell(me, self._of[peer][0], (position, bytes(DIGEST_BYTES)))

    def _send(self, process: Process, to: tuple[PeerId, ...], message: Any, event: Event) -> None:  # noqa: ANN401
        super()._send(process, tuple(peer for peer in to if (process.member, peer) not in self._deaf), message, event)


class _NextNetwork(RoundNetwork):
    """Begins at `first_step`, from the checkpoints that members `brought`. Its first state must be `state`."""

    _troubles = ("",)

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        watch: Callable[[Delivery], None] | None,
        first_step: int,
        brought: dict[PeerId, tuple[int, Any] | None],
        state: tuple[Slot, bytes] | None,
    ) -> None:
        self._first_step, self._brought, self._state = first_step, brought, state
        super().__init__(scenario, seed, watch)
        self._fetches_state = True
        for step in range(first_step):
            self.checks.completed(step)

    def _timely(self) -> tuple[set[PeerId], Slot]:
        """A member that must fetch the state may miss rounds."""
        timely, since = super()._timely()
        return {one for one in timely if (self._brought.get(one) or (0, None))[1] == self._state}, since

    def _replica(self, member: PeerId, disk: Disk) -> Replica:
        disk.checkpoint = disk.checkpoint or self._brought.get(member)
        return self._hash_replica(member, disk, Slot(0, TRAINING), None)

    def _check_state(self, process: Process, job: RoundJob, ready: StateReady) -> None:
        state = self._work[process.disk].replica.state()[0].tobytes()
        if ready.slot == self._plan.first and (ready.slot, state) != self._state:
            raise Violation("one model", f"{process.member} begins with another state than the old network's last")
        super()._check_state(process, job, ready)
