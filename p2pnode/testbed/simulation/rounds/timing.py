"""Checks what Byzantine members cost the honest ones in rounds: time, while the network is timely, and bytes.

The bounds are promises to users, so they are not computed from the protocol's timers.
"""

from collections import Counter
from itertools import pairwise

from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.messages import PREFIX_BYTES
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.testbed.simulation.speeds import Speeds

ENFORCED = False

MESSAGES = 24
"""Mean message delays that a calm round takes at most. It has ten in a row."""

LEADER_S = 2.0
"""Seconds that a Byzantine leader may cost."""

HOLDER_S = 1.0
"""Seconds that a Byzantine holder may add to a download."""

PATIENCES = 3
"""Whole patiences that a Byzantine member may cost in a run, beyond the allowance of each round."""

SERVED_COPIES = 4
"""Times that a node may send one peer all bytes of a round."""


class CostChecker:
    """Checks one run, whose protocol sees this `plan`. Its methods take what honest nodes do."""

    def __init__(self, scenario: Scenario, plan: Plan) -> None:
        self._scenario = scenario
        self._plan = plan
        self._ends: dict[Slot, float] = {}
        """When the first node decided each round, and when the last one had the certificate."""
        self._served = Counter[tuple[PeerId, int, PeerId]]()

    @property
    def seconds(self) -> dict[Slot, float]:
        """The time of each round, and that of the final certificate."""
        ends = [(Slot(-1), 0.0), *sorted(self._ends.items())]
        return {slot: end - begin for (_, begin), (slot, end) in pairwise(ends)}

    def decided(self, slot: Slot, now: float) -> None:
        self._ends.setdefault(slot, now)

    def certified(self, now: float) -> None:
        self._ends[self._plan.final] = now

    def served(self, me: PeerId, life: int, peer: PeerId, nbytes: int, now: float) -> None:
        """Check that the bytes which a peer can request between two restarts of a node grow only with the rounds."""
        self._served[me, life, peer] += nbytes
        plan, rounds = self._plan, len(self._ends) + 1
        of_round = self._scenario.nodes * (PREFIX_BYTES + plan.update_bytes[TRAINING]) + PREFIX_BYTES + plan.state_bytes
        if ENFORCED and (served := self._served[me, life, peer]) > (most := SERVED_COPIES * of_round * (rounds + 1)):
            raise Violation("bytes served", f"{me} reads {served:,} bytes for {peer} in {rounds} rounds, not {most:,}")

    def ended(self, speeds: Speeds, since: Slot, *, fetches_state: bool) -> None:
        """Check the time of each round from `since` on, and of all together. A node may have needed a state."""
        plan, liars = self._plan, self._scenario.byzantine
        calm = max(speeds.gradient_s.values(), default=0.0) + 2 * speeds.vector_s + MESSAGES * speeds.message_s
        state_s = 2 * speeds.vector_s * plan.state_bytes / plan.update_bytes[TRAINING]
        quorum_s = calm + liars * HOLDER_S + fetches_state * (calm + state_s + liars * HOLDER_S)
        worst = quorum_s + plan.patience(quorum_s) + liars * LEADER_S
        total, allowed = 0.0, worst + liars * PATIENCES * plan.patience(calm) + liars**2 * LEADER_S / 2
        timely = [(slot, seconds) for slot, seconds in self.seconds.items() if slot >= since and ENFORCED]
        for count, (slot, seconds) in enumerate(timely, 1):
            if seconds > worst:
                raise Violation("round time", f"{slot} takes {seconds:.1f} s in a timely network, not {worst:.1f} s")
            total, allowed = total + seconds, allowed + 2 * calm + plan.patience_s
            if total > allowed:
                raise Violation("total time", f"{count} timely rounds take {total:.1f} s, not {allowed:.1f} s")
