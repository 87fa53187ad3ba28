"""Opens the sum of the masked updates that a round has chosen. `docs/reference/secure-aggregation.md` has the scheme.

An update has a mask for each set of t members, whose seed all other members get. A *piece* is the sum of one set's
masks over the chosen updates. A member computes the pieces of the sets without it, and fetches the others.

    member: if an origin gave it false seeds: WANT SEEDS(origin, update) → all
    peer:   SEEDS(origin, those of the sets with neither of the two, encrypted) → member
    member: with shared noise, once it has all its seeds: COIN SHARES(one for each set without it) → all
    member: once it has all its seeds, and f+1 members name the same for each share that it lacks:
            PIECES(the digest of each piece that it can compute) → all
    member: once f+1 members name the same digest for a piece that it lacks: FETCH(digest) → one of them

Guarantees, for n ≥ 3f+t and n ≥ 2f+2t+1:

* one sum: an honest member computes shares and pieces only of a decision, and no request names a set of updates;
* no veto: each seed of a certified update is on the disks of t+1 honest members, and more than f honest members can
  compute each piece. They answer as long as they keep the round, also after a restart;
* a member gets no seed of a set that contains it.

This module sees only digests and ciphertexts.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from itertools import combinations

from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.rounds.effects import (
    Kept,
    MasksSummed,
    PieceKept,
    RoundEffect,
    SealSeeds,
    SeedsSealed,
    SendRound,
    SumMasks,
)
from p2pnode.protocols.rounds.messages import (
    Choice,
    CoinShares,
    Members,
    Pieces,
    RoundMessage,
    Seeds,
    Unmask,
    WantSeeds,
)
from p2pnode.protocols.rounds.plan import Plan
from p2pnode.protocols.rounds.transfers.downloads import Source
from p2pnode.protocols.rounds.transfers.holdings import Holdings
from p2pnode.protocols.rounds.transfers.serving import Held
from p2pnode.protocols.rounds.transfers.sources import shuffled


class _Sum:
    """What a member knows of the sum of its present round."""

    def __init__(self, slot: Slot) -> None:
        self.slot = slot
        self.named: dict[PeerId, dict[Members, Digest]] = {}
        """The digests that each peer named for the pieces that the member lacks."""
        self.shares: dict[PeerId, dict[Members, Digest]] = {}
        """Likewise for the shares of the coin."""
        self.tossing = False
        """Whether the member has sent its shares, and needs the others for its pieces."""
        self.lacking: dict[PeerId, Digest] = {}
        """The updates whose seeds the member asks for, by origin."""
        self.seeds: dict[tuple[PeerId, PeerId], bytes] = {}
        """The first answer for each origin, of each peer."""
        self.tried: int | None = None
        """The number of those answers in the last `SumMasks`."""
        self.summing = False
        self.needed: int | None = None
        """Pieces to fetch, once the member has computed its own."""
        self.malformed: set[PeerId] = set()


class Unmasking:
    """One member's part in all rounds. Without masks, it only reports peers that send these messages.

    Args:
        connected: the peers with a link. The caller changes them, and adds to `holdings`.
    """

    def __init__(
        self, party: Context, plan: Plan, kept: Kept, holdings: Holdings, connected: Collection[PeerId]
    ) -> None:
        self._me, self._committee = party.me, party.committee
        self._plan = plan
        self._holdings = holdings
        self._connected = connected
        self._sets = list(combinations(party.committee.members, plan.collusion))
        self._own = {slot: summed.pieces for slot, summed in kept.summed.items()}
        self._shares = {slot: summed.shares for slot, summed in kept.summed.items() if summed.shares}
        self._fetched = {slot: set(digests) for slot, digests in kept.pieces.items()}
        self._answers: dict[Slot, dict[tuple[PeerId, PeerId], bytes | None]] = {}
        """Each origin's seeds for each peer that asked; None while they are encrypted. So a peer costs that once."""
        self._sum = _Sum(plan.first)

    @property
    def slots(self) -> set[Slot]:
        """The rounds of which anything is kept."""
        return {*self._own, *self._shares, *self._fetched, *self._answers}

    @property
    def pieces(self) -> tuple[Digest, ...]:
        """The pieces of the present round that the member has fetched."""
        return tuple(sorted(self._fetched.get(self._sum.slot, ())))

    @property
    def is_complete(self) -> bool:
        return len(self.pieces) == self._sum.needed

    @property
    def missing(self) -> dict[PeerId, str]:
        """What the member waits for, by peer."""
        peers, present = self._committee.receivers(self._me), self._sum
        if present.lacking:
            answered = {peer for _, peer in present.seeds}
            return {peer: "seeds" for peer in peers if peer not in answered}
        if present.tossing:
            return {peer: "coin" for peer in peers if peer not in present.shares}
        return {peer: "piece" for peer in peers if peer not in present.named} if present.needed else {}

    def enter(self, slot: Slot) -> None:
        if slot != self._sum.slot:
            self._sum = _Sum(slot)

    def forget(self, step: int) -> None:
        for table in (self._own, self._shares, self._fetched, self._answers):
            for slot in [slot for slot in table if slot.step < step]:
                del table[slot]

    # What the member needs.

    def proceed(self, choice: Choice) -> list[RoundEffect]:
        """Compute the member's pieces of the round's decision, and try again when more seeds or the coin have come."""
        present = self._sum
        if present.summing or present.needed is not None:
            return []
        agreed = self._agreed(present.shares)
        lacked = [agreed.get(members) for members in self._sets if self._me in members] if agreed else [None]
        shares = tuple(filter(None, lacked)) if all(lacked) else ()
        if not (shares if present.tossing else present.tried != len(present.seeds)):
            return []
        present.summing, present.tried = True, len(present.seeds)
        seeds = tuple((origin, sealed) for (origin, _), sealed in present.seeds.items())
        return [SumMasks(present.slot, choice, seeds, shares)]

    def ask(self, peers: Collection[PeerId]) -> list[RoundEffect]:
        """Ask for the missing seeds. A peer in any round may have them."""
        present, to = self._sum, tuple(sorted(peers))
        return [SendRound(RoundMessage(present.slot, WantSeeds(*one)), to) for one in present.lacking.items()]

    def wanted(self) -> dict[bytes, list[Source]]:
        """The missing pieces whose digest an honest member has named, and their sources."""
        present, wanted = self._sum, {}
        for members, digest in self._agreed(present.named).items() if present.needed else ():
            if digest not in self.pieces:
                holders = [peer for peer in self._connected if present.named.get(peer, {}).get(members) == digest]
                order = shuffled(holders, digest, self._me)
                wanted[digest] = [Source(peer, present.slot, digest, self._plan.piece_bytes) for peer in order]
        return wanted

    def _agreed(self, named: Mapping[PeerId, Mapping[Members, Digest]]) -> dict[Members, Digest]:
        """For each set, what f+1 peers named, and so an honest one."""
        votes = Counter(vote for of_peer in named.values() for vote in of_peer.items())
        return dict(vote for vote, count in votes.items() if count >= self._committee.ready_amplification_quorum)

    def take(self, event: MasksSummed | PieceKept | SeedsSealed) -> list[RoundEffect]:
        if event.slot.step < self._holdings.forgotten:
            return []
        match event:
            case PieceKept(slot, digest):
                self._fetched.setdefault(slot, set()).add(digest)
                return []
            case SeedsSealed(to, slot, origin, sealed):
                self._answers[slot][origin, to] = sealed
                return [SendRound(RoundMessage(slot, Seeds(origin, sealed)), (to,))]
            case MasksSummed():
                return self._summed(event)

    def _summed(self, summed: MasksSummed) -> list[RoundEffect]:
        present, out = self._sum, []
        if summed.slot == present.slot:
            asked, present.lacking, present.summing = present.lacking, dict(summed.lacking), False
            out = [] if asked else self.ask(self._connected)
            present.tossing = bool(summed.shares and not summed.pieces)
            if not (summed.lacking or present.tossing):
                present.needed = len(self._sets) - len(summed.pieces) if summed.pieces else 0
        if summed.shares and summed.slot not in self._shares:
            self._shares[summed.slot] = summed.shares
            out.append(SendRound(RoundMessage(summed.slot, CoinShares(summed.shares))))
        if summed.pieces:
            self._own[summed.slot] = summed.pieces
            out.append(SendRound(RoundMessage(summed.slot, Pieces(summed.pieces))))
        return out

    def handle(self, sender: PeerId, slot: Slot, message: Unmask) -> list[RoundEffect]:
        present, theirs = self._sum, self._sets_without(sender)
        match message:
            case Pieces(digests) | CoinShares(digests):
                fits = len(digests) == len(theirs)
            case _:
                fits = True
        if not (fits and self._plan.masks(slot)):
            known = sender in present.malformed
            present.malformed.add(sender)
            return [] if known else [ReportFault(sender, Fault.MALFORMED)]
        match message:
            case WantSeeds(origin, update) if origin < self._committee.n and self._holdings.find(slot, update):
                return self._answer(sender, slot, origin, update)
            case Seeds(origin, sealed) if slot == present.slot and origin in present.lacking:
                present.seeds.setdefault((origin, sender), sealed)
            case Pieces(digests) | CoinShares(digests) if slot == present.slot:
                named = zip(theirs, digests, strict=True)
                table = present.named if isinstance(message, Pieces) else present.shares
                table[sender] = {members: digest for members, digest in named if self._me in members}
        return []

    # What its peers need.

    def retransmit(self, peer: PeerId, slot: Slot) -> list[RoundEffect]:
        """For a peer that has entered this round, which the member may have left."""
        sent: list[Unmask] = [CoinShares(self._shares[slot])] if slot in self._shares else []
        sent += [Pieces(self._own[slot])] if self._own.get(slot) else []
        return [SendRound(RoundMessage(slot, message), (peer,)) for message in sent]

    def find(self, peer: PeerId, slot: Slot, digest: Digest) -> Held | None:
        """Whether this is a piece that the member can compute, and the peer cannot."""
        if digest not in self._own.get(slot, ()):
            return None
        return Held.PIECE if peer in self._sets_without(self._me)[self._own[slot].index(digest)] else None

    def _answer(self, peer: PeerId, slot: Slot, origin: PeerId, update: Digest) -> list[RoundEffect]:
        answers = self._answers.setdefault(slot, {})
        if (origin, peer) not in answers:
            answers[origin, peer] = None
            return [SealSeeds(peer, slot, origin, update)]
        sealed = answers[origin, peer]
        return [] if sealed is None else [SendRound(RoundMessage(slot, Seeds(origin, sealed)), (peer,))]

    def _sets_without(self, member: PeerId) -> list[Members]:
        return [members for members in self._sets if member not in members]
