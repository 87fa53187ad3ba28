"""Simulates honest nodes that miscalculate a round, also more of them than the network tolerates.

The seed chooses the round, the nodes, and whether their faults last. A run fails:

* if a node takes, builds on or certifies a wrong state;
* if a node reports a miscalculation although its state is right, or a tie although no state was wrong;
* if the run comes to rest unfinished, and no node has failed. Without other faults, all must have failed;
* if a node fails without other faults, although computing the round again gives the right state;
* if the run does not finish once the owners have repaired their machines and started the failed nodes again.
"""

from collections import Counter
from functools import partial

from p2pnode.node.rounds.disputes import STAY_S
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.effects import ApplyChoice, Outvoted, RoundJob, StateReady, Tied
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.process import Disk, Process
from p2pnode.testbed.simulation.rounds.machine import HashReplica
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.testbed.simulation.schedules import TIMELY_SCHEDULE

_REPAIR_S = 1e9
"""The virtual seconds after which the owners act on a failure. By then, the run has come to rest."""


class MiscalculatingNetwork(RoundNetwork):
    """One run in which some honest nodes miscalculate. The nodes act on a tie as `DisputeDriver` does.

    Attributes:
        outcomes: how often a node was "outvoted", "tied" or "failed". It shows what a search has reached.
    """

    _troubles = ("", "", "joins")

    def __init__(self, scenario: Scenario, seed: int) -> None:
        self.outcomes = Counter[str]()
        self._errors: dict[PeerId, bytes] = {}
        self._erring: set[PeerId] = set()
        self._wrong: dict[Digest, Slot] = {}
        self._last_ties: dict[PeerId, Slot] = {}
        self._failed: list[Process] = []
        super().__init__(scenario, seed)
        random, slots = self._stream("miscalculations"), [self._plan.first]
        while (following := self._plan.after(slots[-1])) != self._plan.final:
            slots.append(following)
        self._faulty_round, self._lasts = random.choice(slots), random.random() < 0.5
        culprits = random.sample(scenario.honest, random.randrange(1, len(scenario.honest)))
        # Equal errors must stay too few to prevail, because nothing could tell them from the truth.
        alike = scenario.f - scenario.byzantine if scenario.f else scenario.nodes - len(culprits)
        alike = random.choice((0, alike))
        self._errors = {one: b"alike" if place < alike else b"%d" % one for place, one in enumerate(culprits)}

    def _hash_replica(self, member: PeerId, disk: Disk, first: Slot, errs_in: Slot | None) -> HashReplica:
        replica = super()._hash_replica(member, disk, first, errs_in)
        replica.error = partial(self._error, member)
        return replica

    def _error(self, member: PeerId, slot: Slot) -> bytes:
        if slot != self._faulty_round or member not in self._errors:
            return b""
        self._erring.add(member)
        return self._errors[member] if self._lasts else self._errors.pop(member)

    def _has_erred(self, process: Process, job: RoundJob, ready: StateReady) -> bool:
        if isinstance(job, ApplyChoice) and process.member in self._erring:
            self._erring.remove(process.member)
            self._wrong[ready.digest] = ready.slot
        return ready.digest in self._wrong

    def _differs(self, process: Process, action: Outvoted | Tied) -> None:
        me = process.member
        if isinstance(action, Outvoted):
            self.outcomes["outvoted"] += 1
            if process.rounds.vouches.states(action.slot)[me] not in self._wrong:
                raise Violation("one model", f"{me} gives up its right state in {action.slot}")
            return
        self.outcomes["tied"] += 1
        if action.slot not in self._wrong.values():
            raise Violation("liveness", f"{me} stops in {action.slot}, although no state was wrong")
        self._at_time(self.now + STAY_S, self._end_tied, process, process.epoch, action.slot)

    def _after_tie(self, process: Process, slot: Slot) -> None:
        if self._last_ties.get(process.member) != slot:
            self._last_ties[process.member] = slot
            self._revive(process)
            return
        self.outcomes["failed"] += 1
        if self._is_calm and not self._lasts:
            raise Violation("liveness", f"{process.member} fails in {slot}, although no fault has lasted")
        if not self._failed:
            self._at_time(self.now + _REPAIR_S, self._repair)
        self._failed.append(process)
        process.left = True

    def _repair(self) -> None:
        failed, self._failed, self._errors = self._failed, [], {}
        if self._is_calm and (waiting := self._honest - {process.member for process in failed}):
            raise Violation("liveness", f"{sorted(waiting)} wait for ever, while their peers have failed")
        for process in failed:
            process.left = False
            self._revive(process)

    @property
    def _is_calm(self) -> bool:
        """Returns whether the miscalculations are the only faults of the run."""
        return self.scenario.schedule == TIMELY_SCHEDULE and not self.scenario.byzantine

    def _timely(self) -> tuple[set[PeerId], Slot]:
        return set(), self._plan.final
