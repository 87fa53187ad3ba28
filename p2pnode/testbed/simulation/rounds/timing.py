"""Checks what Byzantine members cost the honest ones in rounds: time, while the network is timely, and bytes.

The bounds are promises to users, so they are not computed from the protocol's timers.
"""

from collections import Counter
from itertools import pairwise
from math import comb

from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.messages import PREFIX_BYTES
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.testbed.simulation.speeds import Speeds

MESSAGES = 24
"""Mean message delays that a calm round takes at most. It has ten in a row."""

OPENING_MESSAGES = 12
"""Further ones with masks: the checks, the seeds that were false, and the pieces."""

COIN_MESSAGES = 3
"""Further ones with shared noise: the shares of the coin, and the second job that waits for them."""

LEADER_S = 2.0
"""Seconds that a Byzantine leader may cost."""

LOCKS_S = 0.5
"""Seconds for which the honest leader after them waits for locks."""

WAVE_S = 1.0
"""Seconds that Byzantine holders may add to the download of an update, each time that their number doubles."""

STATE_HOLDER_S = 4.0
"""Seconds that each may add to the download of a state. In both cases, slow ones may add two transfers."""

PATIENCES = 1.25
"""Patiences that a Byzantine member may cost in a run, beyond the allowance of each round."""

SERVED_BYTES_PER_S = 500_000
SERVED_AGAIN_S = 300.0
"""Beyond its share of the rounds, a peer may get this rate, and an update and a state once in so many seconds."""


class CostChecker:
    """Checks one run, whose protocol sees this `plan`. Its methods take what honest nodes do."""

    def __init__(self, scenario: Scenario, plan: Plan) -> None:
        self._scenario = scenario
        self._plan = plan
        self._pieces = comb(scenario.nodes - 1, plan.collusion - 1) if plan.collusion else 0
        """That a member fetches in a round."""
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
        """Check that a peer's requests cost a node a bounded number of bytes between two restarts, on all links."""
        self._served[me, life, peer] += nbytes
        update, state = PREFIX_BYTES + self._plan.update_bytes[TRAINING], PREFIX_BYTES + self._plan.state_bytes
        rounds, served = len(self._ends) + 1, self._served[me, life, peer]
        most = (2 * self._scenario.f + 10 + 3 * rounds) * update + (4 + rounds / 16) * state
        most += rounds * self._pieces * self._plan.piece_bytes
        most += now * (SERVED_BYTES_PER_S + (update + state) / SERVED_AGAIN_S)
        if served > most:
            raise Violation("bytes served", f"{me} reads {served:,} bytes for {peer}; the bound is {most:,.0f}")

    def ended(self, speeds: Speeds, since: Slot, *, fetches_state: bool) -> None:
        """Check the time of each round from `since` on, and of all together. A node may have needed a state."""
        plan, liars = self._plan, self._scenario.byzantine
        calm = max(speeds.gradient_s.values(), default=0.0) + 2 * speeds.vector_s + MESSAGES * speeds.message_s
        calm += self._pieces * speeds.vector_s + bool(self._pieces) * OPENING_MESSAGES * speeds.message_s
        calm += self._scenario.recipe.shares_noise * COIN_MESSAGES * speeds.message_s
        state_s = speeds.vector_s * plan.state_bytes / plan.update_bytes[TRAINING]
        quorum_s = calm + (2 if self._pieces else 1) * liars.bit_length() * (WAVE_S + 2 * speeds.vector_s)
        if fetches_state:
            quorum_s += calm + 2 * state_s + liars * (STATE_HOLDER_S + 2 * state_s)
        worst = quorum_s + plan.patience(quorum_s) + liars * LEADER_S + bool(liars) * LOCKS_S

        # A run has an allowance for each round, and one for all: for a state, the patiences, and leaders in a row.
        each = 2 * calm + plan.patience_s + plan.patience(calm) / 16
        allowed = worst - calm - plan.patience(calm) + liars * (PATIENCES * plan.patience(calm) + liars * LEADER_S / 2)
        total, timely = 0.0, [(slot, seconds) for slot, seconds in self.seconds.items() if slot >= since]
        for count, (slot, seconds) in enumerate(timely, 1):
            total, allowed = total + seconds, allowed + each
            if seconds > worst:
                raise Violation("round time", f"{slot} takes {seconds:.1f} s; the bound is {worst:.1f} s")
            if total > allowed:
                raise Violation("total time", f"{count} rounds take {total:.1f} s; the bound is {allowed:.1f} s")
