"""Delivers received vectors to the protocol in batches, so that one signature covers many echoes.

A slot needs n−f vectors, so no peer needs the first echo before the last of these vectors arrives. The batcher holds
vectors back until then, or until the usual delay is over. Later vectors, and certified ones, are delivered at once. For
the protocol this is only a slower network: safety does not depend on it. The caller keeps the time.
"""

from collections import Counter
from collections.abc import Collection

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Digest, Header, Slot
from p2pnode.protocols.steps.plan import StepPlan


class EchoBatcher:
    """Holds back the vectors that one node has received, until their slot has enough for a batch of echoes.

    Args:
        plan: The network's steps, or None if the node holds nothing back.
        committee: All members of the network.
    """

    def __init__(self, plan: StepPlan | None, committee: Committee) -> None:
        self._batch_sizes = {
            number: together
            for number, exchange in enumerate(plan.exchanges if plan else ())
            if (together := exchange.echo_batch_size(committee))
        }
        """The number of peers' vectors that fill a batch, for each exchange whose echoes leave together."""
        self._expected: dict[Digest, list[Slot]] = {}
        self._arrived: Counter[Slot] = Counter()
        self._held: dict[Slot, list[Digest]] = {}
        self._urgent: set[Digest] = set()

    def expect(self, header: Header) -> None:
        """Records that the protocol waits for this header's vector. Several members may propose the same vector."""
        if header.slot.exchange in self._batch_sizes:
            self._expected.setdefault(header.digest, []).append(header.slot)

    def vector_received(self, digest: Digest) -> tuple[list[Digest], list[Slot]]:
        """Takes a vector that has arrived.

        Returns:
            The vectors to pass to the protocol now, and the slots that have just begun to hold vectors back. The caller
            must `flush` each such slot after the usual delay.
        """
        slots = self._expected.pop(digest, [])
        urgent = digest in self._urgent or not slots
        self._urgent.discard(digest)
        ready, began = [digest] if urgent else [], []
        for slot in slots:
            self._arrived[slot] += 1
            if not urgent:
                began += [slot] if slot not in self._held else []
                self._held.setdefault(slot, []).append(digest)
            if self._arrived[slot] >= self._batch_sizes[slot.exchange]:
                ready += self.flush(slot)
        return ready, [slot for slot in began if slot in self._held]

    def prioritize(self, digest: Digest) -> None:
        """Lets this vector pass as soon as it arrives, because it is certified and no peer needs the node's echo."""
        if digest in self._expected:
            self._urgent.add(digest)

    def flush(self, slot: Slot) -> list[Digest]:
        """Returns the vectors that are held back in a slot, and holds them no longer."""
        return list(dict.fromkeys(self._held.pop(slot, [])))

    def forget(self, before: Slot) -> None:
        """Drops the state of all slots before this one."""
        self._arrived = Counter({slot: count for slot, count in self._arrived.items() if slot >= before})
        self._held = {slot: digests for slot, digests in self._held.items() if slot >= before}
        self._expected = {
            digest: later
            for digest, slots in self._expected.items()
            if (later := [slot for slot in slots if slot >= before])
        }
        self._urgent &= self._expected.keys()

    @property
    def known(self) -> Collection[Slot]:
        """Returns the slots for which the batcher keeps any state."""
        return {*self._arrived, *self._held, *(slot for slots in self._expected.values() for slot in slots)}
