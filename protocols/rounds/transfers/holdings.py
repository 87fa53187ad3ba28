"""What a member's disk holds of its recent rounds."""

from p2pnode.protocols.ballots import Votes
from p2pnode.protocols.header import Digest, Slot
from p2pnode.protocols.rounds.effects import Kept, UpdateKept
from p2pnode.protocols.rounds.messages import Choice
from p2pnode.protocols.rounds.transfers.serving import Held


class Holdings:
    """The updates and votes of each round, by their digests. The attributes begin as in `Kept`."""

    def __init__(self, kept: Kept) -> None:
        self.bases: dict[Slot, dict[Digest, Digest | None]] = {slot: {**of} for slot, of in kept.updates.items()}
        """None for an invalid update."""
        self.own = dict(kept.own)
        self.votes: dict[Slot, Votes[Choice]] = dict(kept.votes)
        self.forgotten = 0
        """The first step of which anything may be kept."""

    @property
    def slots(self) -> set[Slot]:
        return {*self.bases, *self.own, *self.votes}

    def add(self, update: UpdateKept) -> None:
        self.bases.setdefault(update.slot, {})[update.digest] = update.base
        if update.own:
            self.own[update.slot] = update.digest

    def find(self, slot: Slot, digest: Digest) -> Held | None:
        """What the member has under this digest, if it is a valid update."""
        if self.bases.get(slot, {}).get(digest) is None:
            return None
        return Held.OWN_UPDATE if self.own.get(slot) == digest else Held.UPDATE

    def own_update(self, slot: Slot, base: Digest) -> Digest | None:
        """The member's update of this round, if it has one that starts from this state."""
        return self.own[slot] if slot in self.own and self.bases[slot][self.own[slot]] == base else None

    def has_all(self, slot: Slot, choice: Choice) -> bool:
        return all(self.find(slot, digest) for _, digest in choice.updates)

    def forget(self, step: int) -> None:
        self.forgotten = step
        for table in (self.bases, self.own, self.votes):
            for slot in [slot for slot in table if slot.step < step]:
                del table[slot]
