"""Predicts whether all members will propose the same aggregate in the later sub-rounds of a step.

They do if all have gathered the same vectors, as in a calm network. Then no bytes need to travel. But a node whose
aggregate differs would alone spend time on transfers, and be late for the next step. An attacker could shut it out so.

So one sign of a difference makes a node send its aggregates again, which is such a sign for all its peers. All return
to the short way in the same step, when the next *period* begins. Only bytes and time depend on the prediction.
"""

from p2pnode.protocols.header import Digest, Header, Slot

PERIOD_STEPS = 64
"""A wrong prediction may cost one node a few steps. With this period, it still counts in nine of ten."""

FIRST_PERIOD_STEPS = 2
"""The first period is short, because members that start at different times often gather different vectors."""


class Accord:
    """Compares the digests that the members propose in later sub-rounds."""

    def __init__(self) -> None:
        self._digests: dict[Slot, Digest] = {}
        self._broken_in = -1

    def is_expected(self, slot: Slot) -> bool:
        """Returns whether the peers will probably compute the very vector that the node proposes in this slot."""
        return slot.sub_round > 0 and _period(slot) > self._broken_in

    def note(self, header: Header) -> None:
        """Records a valid proposal of any member, the node's own included."""
        if self.is_expected(header.slot) and self._digests.setdefault(header.slot, header.digest) != header.digest:
            self.note_difference(header.slot)

    def note_difference(self, slot: Slot) -> None:
        """Records that a member does not expect equal vectors in this slot, which must not lie far ahead."""
        if self.is_expected(slot):
            self._broken_in = _period(slot)

    def forget(self, before: Slot) -> None:
        self._digests = {slot: digest for slot, digest in self._digests.items() if slot >= before}


def _period(slot: Slot) -> int:
    return slot.step // PERIOD_STEPS + (slot.step >= FIRST_PERIOD_STEPS)
