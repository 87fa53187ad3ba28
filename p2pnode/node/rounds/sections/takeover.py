"""Lets the members of an upgraded network agree on the state with which their run goes on.

The sites have stopped in different rounds, and none can compute the former rule to catch up. So in the network's first
round, each sends the common state of its checkpoint. The latest one that f+1 members have sent goes on: an honest
member has computed it. All members start this round from the same blank state.
"""

import struct
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Self

from numpy.typing import NDArray

from p2pnode.arrays import scratch
from p2pnode.arrays.vectors import digest_of, digest_of_parts
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.sections.section import AgreedRound, Section
from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.protocols.header import DIGEST_BYTES, Digest, PeerId, Slot
from p2pnode.protocols.rounds.plan import OPENING

_HEAD = struct.Struct(f">QB{DIGEST_BYTES}s")


class StateClaim(NamedTuple):
    """A member's claim that the round `position` starts from the state with this digest."""

    position: Slot
    digest: Digest

    @classmethod
    def in_payload(cls, payload: Payload) -> Self:
        """Returns the claim at the end of a payload of the takeover round."""
        step, kind, digest = _HEAD.unpack(payload[-_HEAD.size :].tobytes())
        return cls(Slot(step, kind), digest)


def latest_attested(claims: Iterable[StateClaim], f: int, first_step: int) -> StateClaim | None:
    """Returns the latest of this network's states that an honest member has claimed, or None if none is certain."""
    counts = Counter(claim for claim in claims if claim.position.step >= first_step)
    return max((claim for claim, count in counts.items() if count >= one_honest_quorum(f)), default=None)


class TakeoverSection(Section):
    """Carries a member's state, and then its `StateClaim`. It must be the last section.

    Args:
        state: the arrays of the common state.
        position: the round that starts from them.
    """

    name = "takeover"
    hears_left_out = True

    def __init__(self, state: Sequence[NDArray[Any]], position: Slot) -> None:
        self.position = position
        self._state = [array.reshape(-1).view("u1") for array in state]
        self.lengths = {OPENING: sum(map(len, self._state)) + _HEAD.size}

    def write(self, slot: Slot, hurry: Callable[[], bool], out: Payload) -> None:
        for part in self._state:
            scratch.copy(part, out[: len(part)])
            out = out[len(part) :]
        out.data[:] = _HEAD.pack(self.position.step, self.position.exchange, digest_of_parts(self._state))

    def receive(self, agreed: AgreedRound) -> None:
        """The replica has adopted the `outcome` before."""

    def outcome(self, parts: Mapping[PeerId, Payload], f: int, first_step: int) -> tuple[Slot, Payload]:
        """Returns the position and the bytes of the state that goes on."""
        claims = {member: StateClaim.in_payload(part) for member, part in parts.items()}
        chosen = latest_attested(claims.values(), f, first_step)
        assert chosen is not None, "no honest member prepares a round without one"
        states = (parts[member][: -_HEAD.size] for member, claim in claims.items() if claim == chosen)
        return chosen.position, next(state for state in states if digest_of(state) == chosen.digest)
