"""Delivers received vectors to the protocol in batches, so that one signature covers many echoes.

A slot needs n−f vectors, so no peer needs the first echo before the last of these vectors arrives. The batcher holds
vectors back until then, or until the usual delay is over. Later vectors, and certified ones, are delivered at once. For
the protocol this is only a slower network: safety does not depend on it. Pure: the caller keeps the time.
"""

from collections import Counter
from collections.abc import Collection

from p2pnode.config.recipe import Recipe
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Digest, Header, Slot


class EchoBatcher:
    """Batches the vectors of one node.

    Args:
        recipe: the exchanges of a step; None to hold nothing back.
        committee: all members.
    """

    def __init__(self, recipe: Recipe | None, committee: Committee) -> None:
        self._batch_sizes = {
            number: together
            for number, exchange in enumerate(recipe.exchanges if recipe else ())
            if (together := exchange.echo_batch_size(committee))
        }
        """Batch size in peers' vectors, by exchange that signs echoes together."""
        self._expected: dict[Digest, list[Slot]] = {}
        self._arrived: Counter[Slot] = Counter()
        self._held: dict[Slot, list[Digest]] = {}
        self._urgent: set[Digest] = set()

    def expect(self, header: Header) -> None:
        """The protocol waits for this vector. Several members may propose the same one."""
        if header.slot.exchange in self._batch_sizes:
            self._expected.setdefault(header.digest, []).append(header.slot)

    def vector_received(self, digest: Digest) -> tuple[list[Digest], list[Slot]]:
        """A vector has arrived.

        Returns:
            the vectors to deliver now, and the slots that began to hold vectors back.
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
        """Deliver this vector as soon as it arrives: it is certified, so no peer needs the node's echo."""
        if digest in self._expected:
            self._urgent.add(digest)

    def flush(self, slot: Slot) -> list[Digest]:
        """Release the vectors held back in a slot."""
        return list(dict.fromkeys(self._held.pop(slot, [])))

    def forget(self, before: Slot) -> None:
        """Drop the state of slots before this one."""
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
        """Slots with any state."""
        return {*self._arrived, *self._held, *(slot for slots in self._expected.values() for slot in slots)}
