"""How long messages, vectors and gradients take in a simulated run. The nodes' own timers are never scaled."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from random import Random

from p2pnode.protocols.header import PeerId

FASTEST_S, SLOWEST_S = 0.001, 180.0

SLOW_MEMBER = 10
"""One member may need so many times as long for a gradient as the others."""

LINK_BYTES_PER_S = 12.5e6
"""A timely link has 100 Mbit/s, or as much more as it needs to carry an update in a second."""


@dataclass(frozen=True, slots=True)
class Speeds:
    """Mean virtual seconds. By default messages are as slow as the nodes' timers, which mixes the order of events most.

    Args:
        message_s: of a message. Handling a batch of events, and small jobs, take a fixed share of it.
        vector_s: of a vector.
        gradient_s: of each member's gradient, beyond a small job.
        timely: whether links are so fast and steady that a timer runs out only if a member is at fault.
    """

    message_s: float = 1.0
    vector_s: float = 1.0
    gradient_s: Mapping[PeerId, float] = field(default_factory=dict)
    timely: bool = False

    @property
    def fault_scale(self) -> float:
        """Stretches the times of a schedule, so that its faults cover as many steps at any speed."""
        return (3 * self.message_s + self.vector_s + min(self.gradient_s.values(), default=0.0)) / 4


def draw_speeds(random: Random, members: Sequence[PeerId]) -> Speeds:
    """Messages of up to a second, and vectors and gradients from a millisecond to minutes; all log-uniform."""
    message_s, vector_s, gradient_s = (
        FASTEST_S * (most / FASTEST_S) ** random.random() for most in (1.0, SLOWEST_S, SLOWEST_S)
    )
    gradients = dict.fromkeys(members, gradient_s)
    gradients[random.choice(members)] *= random.choice((1, SLOW_MEMBER))
    return Speeds(message_s, vector_s, gradients)


def draw_timely(random: Random, members: Sequence[PeerId], update_bytes: int) -> Speeds:
    """The speeds of a healthy network, whose members train for a moment or for minutes, within 20 % of each other."""
    message_s, gradient_s = random.choice((0.001, 0.025)), random.choice((0.05, 1.0, 60.0, 300.0))
    gradients = {member: gradient_s * random.uniform(1.0, 1.2) for member in members}
    return Speeds(message_s, min(update_bytes / LINK_BYTES_PER_S, 1.0), gradients, timely=True)
