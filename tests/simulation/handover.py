"""Networks of `consensus` that change their members, at virtual time, with liars and power cuts.

Real cores run the old network to its end, and then the new one from the disks that they left. In between, a member that
has left only says so, and with which state. On top of its schedule, a run has faults that aim at the move: one member
is cut off until the first has left, others lose power, and liars fall silent towards some and claim to have left.

    python -m tests.simulation.handover SEEDS
"""

import sys
from collections import Counter
from dataclasses import replace
from typing import NamedTuple

from p2pnode.node.events import ChangeReceived, Compute, Finish, OwnerApproves, Started
from p2pnode.protocols.header import Slot
from p2pnode.protocols.reconfiguration import STOP_MARGIN, Decided, Reconfiguration, Remember, SendChange
from p2pnode.protocols.rounds.effects import PeerMoved, Removed, SendRound, StateReady
from p2pnode.protocols.rounds.handover import Succession
from p2pnode.protocols.rounds.messages import Vouch
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.protocols.rounds.retention import FORGET_EVERY
from p2pnode.protocols.rounds.sequence import STUCK_S
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.network import SimulatedNetwork
from p2pnode.testbed.simulation.rounds.machine import HashReplica
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.schedules import SCHEDULES
from p2pnode.testbed.simulation.sweep import ROUND_ATTACKS_IN_TURN, Sweep

STEPS = 1000
"""Of the old network, which the change ends long before."""

AWAY_MAX_S = 3000.0
"""A member that is cut off returns by then, as liars may keep the others from going on without it."""


class Kind(NamedTuple):
    """A change. The last f members of the old network lie."""

    n: int
    f: int
    leaving: tuple
    joining: int
    next_f: int


KINDS = {
    "one joins": Kind(4, 1, (), 1, 1),
    "one leaves": Kind(5, 1, (0,), 0, 1),
    "the liar is expelled": Kind(4, 1, (3,), 0, 0),
    "one is replaced": Kind(5, 1, (0,), 1, 1),
    "f rises": Kind(5, 1, (), 2, 2),
    "f falls": Kind(7, 2, (0, 1, 6), 0, 1),
}

ATTACKS = [attacks for attacks in ROUND_ATTACKS_IN_TURN if "twins" not in attacks]


def scenario(n, liars, f, steps, attacks, schedule):
    return Sweep(n, liars, f, "consensus", (attacks if liars else (),), (schedule,), steps).scenario(0)


class OldNetwork(RoundNetwork):
    """Ends when all honest members that stay have `moved`."""

    def __init__(self, kind, attacks, schedule, seed):
        self.next = Succession(frozenset(range(kind.n)).difference(kind.leaving), kind.next_f)
        self.moved, self.decision, self.last_state = {}, None, None
        self._memories, self._deaf, self._away = {}, set(), None
        super().__init__(scenario(kind.n, kind.f, kind.f, STEPS, attacks, schedule), seed)
        self._aim = self._stream("handover")
        self._away = self._aim.choice((None, *sorted(self.next.staying & self._honest)))
        self.fault_stretch = self._aim.choice((1, 4, 4 * STOP_MARGIN))
        self._approved_in = self._aim.choice((0, FORGET_EVERY))  # then members forget rounds before the end

    def run(self):
        self.checks.ended = self.checks.worked = self.checks.told = lambda *_: None  # they expect all steps
        self._at_time(0.0, lambda: self._at_time(AWAY_MAX_S, self._come_back))  # no schedule stretches it
        SimulatedNetwork.run(self)
        if stuck := sorted(self.next.staying & self._honest - self.moved.keys()):
            raise Violation("liveness", f"{stuck} never leave the old network; {sorted(self.moved)} have")

    def _replica(self, member, disk):
        self._errs_in = None
        return HashReplica(self._plan, self._format, disk, self._plan.first, self._draws, None)

    def _fault_free_deliveries(self):
        return 10 * self.scenario.nodes**2  # of one round

    def _core(self, member, disk, length):
        core = super()._core(member, disk, length)
        core.changes = Reconfiguration(
            core.engine.rounds.party, STEPS, lambda: core.engine.present_step, bool, self._memories.get(member)
        )
        core.engine._succession = lambda _: self.next
        return core

    def _enqueue(self, process, event):
        super()._enqueue(process, event)
        if isinstance(event, StateReady) and event.slot.step >= self._approved_in:
            super()._enqueue(process, OwnerApproves(b"change"))
        if isinstance(event, Started):
            for member, vouch in self.moved.items():
                self._tell(member, process, vouch)

    def connect(self, one, other):
        if self._away not in (one, other):
            super().connect(one, other)

    def _come_back(self):
        member, self._away = self._away, None
        for peer in () if member is None else self.others(member):
            self.connect(member, peer)

    def _make_durable(self, process, actions):
        for action in actions:
            if isinstance(action, Remember):
                self._memories[process.member] = action.memory
        super()._make_durable(process, actions)

    def _perform(self, process, action):
        me = process.member
        match action:
            case SendChange(message, to):
                self._send(process, self.others(me) if to is None else (to,), message, ChangeReceived(me, message))
            case Decided(decision):
                self.decision = self.decision or decision
                if decision.change != self.decision.change:
                    raise Violation("one history", f"{me} decides another change")
                if me not in self.next.staying:
                    self._enqueue(process, Removed())
            case SendRound(message) if isinstance(message.body, Vouch) and self._is_last(message.slot):
                self._reach_end(process)
                super()._perform(process, action)
            case Compute(Finish()):
                self._leave(process)
            case _:
                super()._perform(process, action)

    def _is_last(self, slot):
        return self.decision is not None and slot.step >= self.decision.change.step

    def _reach_end(self, process):
        me = process.member
        if me in self._honest and process.core.engine.rounds.position.step > self.decision.change.step:
            raise Violation("one history", f"{me} takes a step of the next network")
        if me not in self._honest and all(liar != me for liar, _ in self._deaf):
            hearing = self._aim.sample(sorted(self._honest - {self._away}), self._aim.choice((0, 1, 1, 2)))
            self._deaf |= {(me, peer) for peer in self._members if peer not in hearing}
            for peer in sorted(self._honest) if self._aim.random() < 0.5 else ():
                if self._aim.random() < 0.5:
                    self._tell(me, self._of[peer][0], (process.core.engine.rounds.position, bytes(32)))

    def _send(self, process, to, message, event):
        super()._send(process, tuple(peer for peer in to if (process.member, peer) not in self._deaf), message, event)

    def _leave(self, process):
        me, rounds, replica = process.member, process.core.engine.rounds, self._work[process.disk].replica
        replica.save()
        process.left = True
        self._stop(process)
        if me not in self._honest:
            return
        if not self._is_last(replica.position) and me not in self.next.staying and not self.moved:
            self._at_time(self.now + AWAY_MAX_S + STUCK_S, self._restart_removed, process)
            return
        if self._is_last(replica.position):
            self.last_state = process.disk.checkpoint[1]
        if me in self.next.staying:
            self.moved[me] = rounds.held
            for peer in self._processes:
                self._tell(me, peer, rounds.held)
        for peer in sorted(self._honest):
            if self._aim.random() < 0.25:
                self.schedule_crash(peer)
                self._at_time(self.now + self._aim.expovariate(0.2), self.restart, peer)
        self._come_back()

    def _restart_removed(self, process):
        """A removed member that was cut off takes its peers for gone. If they need it, its owner starts it again."""
        if not self.moved and self.last_state is None and self.now < 100 * AWAY_MAX_S:
            process.left = False
            self.restart(process.member)

    def _tell(self, member, process, vouch):
        if member in self.next.staying and process.member in self.next.staying:  # others fail the handshake
            at = self.now + self._aim.expovariate(0.2)
            for event in (ChangeReceived(member, self.decision), PeerMoved(member, vouch)):
                self._at_time(at, self._expire, process, process.epoch, event)


class NewNetwork(RoundNetwork):
    """Takes two more rounds. Its members are the honest ones that stay, the joiners, and then the liars."""

    def __init__(self, old, kind, attacks, schedule, seed):
        staying = [process for process in old._processes if process.member in old.next.staying]
        self._brought = [process.disk.checkpoint for process in staying]
        self._brought[len(old.moved) : len(old.moved)] = [None] * kind.joining
        self._first, self._state = old.decision.change.step, old.last_state
        liars = len(staying) - len(old.moved)
        super().__init__(scenario(len(self._brought), liars, kind.next_f, self._first + 2, attacks, schedule), seed)

    def run(self):
        self.checks.worked = lambda: None
        SimulatedNetwork.run(self)
        self.round_checks.ended((), self._plan.final)

    def _replica(self, member, disk):
        self._plan, self._errs_in = replace(self._plan, first_step=self._first), None
        disk.checkpoint = disk.checkpoint or self._brought[member]
        return HashReplica(self._plan, self._format, disk, Slot(0, TRAINING), self._draws, None)

    def _check_state(self, process, job, ready):
        state = self._work[process.disk].replica.state()[0].tobytes()
        if ready.slot == self._plan.first and (ready.slot, state) != self._state:
            raise Violation("one model", f"{process.member} begins with another state than the old network's last")
        super()._check_state(process, job, ready)


def run(name, seed):
    """Raises `Violation` unless the next network certifies one model, which continues the old one's."""
    kind, schedules = KINDS[name], list(SCHEDULES)
    attacks, schedule = ATTACKS[seed % len(ATTACKS)], schedules[seed % len(schedules)]
    old = OldNetwork(kind, attacks, schedule, seed)
    old.run()
    NewNetwork(old, kind, (("silent",), ("false-state",), attacks)[seed % 3], schedule, seed).run()


def sweep(seeds):
    broken = Counter()
    for name in KINDS:
        for seed in seeds:
            try:
                run(name, seed)
            except Violation as violation:
                broken[name] += 1
                print(f"{name}, seed {seed}: {violation}")
    print(f"{len(KINDS) * len(seeds)} runs, {broken.total()} violations")
    return broken


if __name__ == "__main__":
    sys.exit(bool(sweep(range(int(sys.argv[1])))))
