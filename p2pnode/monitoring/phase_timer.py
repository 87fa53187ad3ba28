"""Measures how a node spends its time. Each moment counts for exactly one phase.

Phases overlap, as a node receives messages while a thread trains. The first active phase in a fixed order counts. So
the sums add up to the elapsed time.
"""

import threading
import time
from collections.abc import Callable, Sequence

from p2pnode.protocols.header import PeerId, Signature, Signer, SigningRequest, Verify


class PhaseTimer:
    """A thread-safe stopwatch; a change of phase costs about a microsecond.

    Args:
        order: the phases by priority.
        rest: the phase while no other is active.
        clock: monotonic seconds.
    """

    def __init__(self, order: Sequence[str], rest: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._names = (*order, rest)
        self._active = [0] * len(order) + [1]
        self._seconds = dict.fromkeys(self._names, 0.0)
        self._now = len(order)
        self._since = clock()
        self._contexts = {phase: _During(self, rank) for rank, phase in enumerate(order)}

    def begin(self) -> float:
        """Reset all phases, and return the time."""
        with self._lock:
            self._seconds = dict.fromkeys(self._seconds, 0.0)
            self._since = self._clock()
            return self._since

    def during(self, phase: str) -> _During:
        """A context in which the phase is active."""
        return self._contexts[phase]

    def is_active(self, phase: str) -> bool:
        """Whether any thread is in this phase, even if another phase counts."""
        return bool(self._active[self._names.index(phase)])

    def rest(self, phase: str) -> None:
        """Set the phase for moments in which no other is active."""
        if phase == self._names[-1]:
            return
        with self._lock:
            self._count()
            self._names = (*self._names[:-1], phase)

    def seconds(self) -> dict[str, float]:
        """Seconds by phase, in order."""
        with self._lock:
            self._count()
            return dict(self._seconds)

    def enter(self, rank: int) -> None:
        with self._lock:
            self._active[rank] += 1
            if rank < self._now:
                self._count()
                self._now = rank

    def leave(self, rank: int) -> None:
        with self._lock:
            self._active[rank] -= 1
            if rank == self._now and not self._active[rank]:
                self._count()
                while not self._active[self._now]:
                    self._now += 1

    def _count(self) -> None:
        """Add the time since the last change to the current phase."""
        now, name = self._clock(), self._names[self._now]
        self._seconds[name] = self._seconds.get(name, 0.0) + now - self._since
        self._since = now


class _During:
    """A context manager without a generator, which would take twice as long: a step has a hundred of these."""

    __slots__ = ("_phases", "_rank")

    def __init__(self, phases: PhaseTimer, rank: int) -> None:
        self._phases = phases
        self._rank = rank

    def __enter__(self) -> None:
        self._phases.enter(self._rank)

    def __exit__(self, *_: object) -> None:
        self._phases.leave(self._rank)


class TimedSigner:
    """Counts the time of signing."""

    def __init__(self, signer: Signer, phases: PhaseTimer) -> None:
        self._signer = signer
        self._signing = phases.during("signatures")
        self.reserve = signer.reserve
        self.reserved = signer.reserved

    def sign(self, request: SigningRequest) -> Signature | None:
        with self._signing:
            return self._signer.sign(request)


def timed(verify: Verify, phases: PhaseTimer) -> Verify:
    """The same verification, with its time counted."""
    verifying = phases.during("signatures")

    def check(member: PeerId, statement: bytes, signature: Signature, /) -> bool:
        with verifying:
            return verify(member, statement, signature)

    return check
