"""Keeps an index of the updates and votes of recent rounds that a member has on its disk."""

from p2pnode.protocols.ballots import Votes
from p2pnode.protocols.header import Digest, Slot
from p2pnode.protocols.rounds.effects import Kept, UpdateKept
from p2pnode.protocols.rounds.messages import Choice
from p2pnode.protocols.rounds.transfers.serving import Held
from p2pnode.protocols.votes import Decision


class Holdings:
    """An index in memory of the updates and votes on a member's disk, by round.

    It begins with the content of `kept`.
    """

    def __init__(self, kept: Kept) -> None:
        self.bases: dict[Slot, dict[Digest, Digest | None]] = {slot: {**of} for slot, of in kept.updates.items()}
        """The digest of each stored update's base state, by round and update. It is None for an invalid update."""
        self.own = dict(kept.own)
        self.votes: dict[Slot, Votes[Choice]] = dict(kept.votes)
        self.forgotten = 0
        """The first step that may still have records. Those of all earlier steps have been dropped."""

    @property
    def slots(self) -> set[Slot]:
        return {*self.bases, *self.own, *self.votes}

    def add(self, update: UpdateKept) -> None:
        self.bases.setdefault(update.slot, {})[update.digest] = update.base
        if update.own:
            self.own[update.slot] = update.digest

    def find(self, slot: Slot, digest: Digest) -> Held | None:
        """Returns whether the stored update with this digest is the member's own or a peer's, as a `Held`.

        Returns None if the round has no valid update with this digest.
        """
        if self.bases.get(slot, {}).get(digest) is None:
            return None
        return Held.OWN_UPDATE if self.own.get(slot) == digest else Held.UPDATE

    def own_update(self, slot: Slot, base: Digest) -> Digest | None:
        """Returns the digest of the member's own update in this round if it was computed from `base`, or else None."""
        return self.own[slot] if slot in self.own and self.bases[slot][self.own[slot]] == base else None

    def decision(self, slot: Slot) -> Decision[Choice] | None:
        return self.votes[slot].decision if slot in self.votes else None

    def has_all(self, slot: Slot, choice: Choice) -> bool:
        """Returns whether the disk holds a valid copy of every update that the round has decided on."""
        return all(self.find(slot, digest) for _, digest in choice.updates)

    def forget(self, step: int) -> None:
        self.forgotten = step
        for table in (self.bases, self.own, self.votes):
            for slot in [slot for slot in table if slot.step < step]:
                del table[slot]
