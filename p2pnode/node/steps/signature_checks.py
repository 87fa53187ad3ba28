"""Checks the signatures of certificates in parallel threads, before the protocol needs them."""

import asyncio
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from p2pnode.config.identity.keys import VerificationCache
from p2pnode.config.site.cores import usable_cores
from p2pnode.monitoring.phase_timer import PhaseTimer
from p2pnode.protocols.effects import Certificate
from p2pnode.protocols.steps.effects import Received
from p2pnode.protocols.steps.sequence import StepProtocol

_AHEAD_MIN = 64
"""Fewer signatures than this are checked on the event loop, within 4 ms: waking the threads would not pay."""

_CHECKERS = min(4, usable_cores())
"""The number of threads that check signatures. libsodium runs in all of them at once."""


class ParallelVerifier:
    """A pool of threads that check signatures. It only fills a cache: the protocol still verifies each certificate.

    Args:
        keys: Checks signatures, and remembers the valid ones.
        phases: Measures the phase `signatures`.
    """

    def __init__(self, keys: VerificationCache, phases: PhaseTimer) -> None:
        self._keys = keys
        self._phases = phases
        self._threads = ThreadPoolExecutor(_CHECKERS, thread_name_prefix="signatures")

    async def verify_ahead(self, events: Iterable[object], node: StepProtocol) -> None:
        """Checks the certificates among these events, so that the protocol finds the results in the cache.

        It skips those that the protocol would ignore, so that a Byzantine node cannot cause work with them.
        """
        certificates = [
            event.message
            for event in events
            if isinstance(event, Received) and isinstance(event.message, Certificate) and _awaits(node, event.message)
        ]
        if _CHECKERS == 1 or sum(1 + len(certificate.echoes) for certificate in certificates) < _AHEAD_MIN:
            return
        loop, batches = asyncio.get_running_loop(), [certificate.signed_by() for certificate in certificates]
        with self._phases.during("signatures"):
            results = await asyncio.gather(
                *(loop.run_in_executor(self._threads, self._keys.check, signed) for signed in batches)
            )
        for signed, valid in zip(batches, results, strict=True):
            if valid:
                self._keys.remember(signed)

    def shut_down(self) -> None:
        """Waits for the running checks, and cancels the others."""
        self._threads.shutdown(cancel_futures=True)


def _awaits(node: StepProtocol, certificate: Certificate) -> bool:
    """Returns whether the protocol would handle this certificate now, and not drop or defer it."""
    return (
        node.progress.oldest_retained_step <= certificate.slot.step
        and certificate.slot <= node.progress.lookahead_slot
        and len(certificate.echoes) <= node.party.committee.n
    )
