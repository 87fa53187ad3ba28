"""Opens the sum of the masked updates that a round chose. `docs/specification/secure-aggregation.md` has the scheme.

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
    """A member's progress in removing the masks from the sum of its present round's updates."""

    def __init__(self, slot: Slot) -> None:
        self.slot = slot
        self.named: dict[PeerId, dict[Members, Digest]] = {}
        """The digests that each peer has named for the pieces that the member lacks, by peer and set of members."""
        self.shares: dict[PeerId, dict[Members, Digest]] = {}
        """The shares of the coin that each peer has revealed and the member lacks, by peer and set of members."""
        self.tossing = False
        """True while the member has sent its shares of the coin, and needs the others to compute its pieces."""
        self.lacking: dict[PeerId, Digest] = {}
        """The digests of the updates whose seeds the member lacks and asks its peers for, by origin."""
        self.seeds: dict[tuple[PeerId, PeerId], bytes] = {}
        """The encrypted seeds in each peer's first answer about each origin, by (origin, peer)."""
        self.tried: int | None = None
        """The number of answers with seeds that the last `SumMasks` job had, or None before the first job."""
        self.summing = False
        self.needed: int | None = None
        """The number of pieces that the member must fetch, or None until it has computed its own."""
        self.malformed: set[PeerId] = set()


class Unmasking:
    """One member's part in removing the masks from the sum of each round's updates, under secure aggregation.

    It collects the *pieces*, which are the sums of masks, and answers its peers' requests. In a network without masks,
    it only reports peers that send such messages.

    Args:
        party: The member that this instance acts as.
        plan: The schedule and sizes of the rounds, with the number t of colluders.
        kept: The records of recent rounds that the member found on its disk.
        holdings: The index of the stored updates. The caller adds to it.
        connected: The peers with a link. The caller keeps this collection up to date.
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
        """The encrypted seeds for each peer that asked, by round and (origin, peer), or None while the job runs.

        They are kept so that a peer that asks again causes no further encryption.
        """
        self._sum = _Sum(plan.first)

    @property
    def slots(self) -> set[Slot]:
        """Returns the rounds for which this instance keeps any records in memory."""
        return {*self._own, *self._shares, *self._fetched, *self._answers}

    @property
    def pieces(self) -> tuple[Digest, ...]:
        """Returns the digests of the sums of masks (pieces) that the member has fetched in the present round,
        sorted.
        """
        return tuple(sorted(self._fetched.get(self._sum.slot, ())))

    @property
    def is_complete(self) -> bool:
        """Returns whether the member has computed or fetched every sum of masks that the present round needs."""
        return len(self.pieces) == self._sum.needed

    @property
    def missing(self) -> dict[PeerId, str]:
        """Returns what the member still awaits from each peer to unmask the sum: "seeds", "coin" or "piece"."""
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

    # These methods get what the member itself needs.

    def proceed(self, choice: Choice) -> list[RoundEffect]:
        """Requests the job that sums this member's part of the masks of the round's decided updates.

        If that job lacked seeds or shares of the coin, it requests it again once more of them have arrived.
        """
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
        # Only a decision may be summed. The sums of two different sets of updates would reveal their difference.
        return [SumMasks(present.slot, choice, seeds, shares)]

    def ask(self, peers: Collection[PeerId]) -> list[RoundEffect]:
        """Asks these peers for the seeds of masks that the member lacks. A peer in any round may have them."""
        present, to = self._sum, tuple(sorted(peers))
        return [SendRound(RoundMessage(present.slot, WantSeeds(*one)), to) for one in present.lacking.items()]

    def wanted(self) -> dict[bytes, list[Source]]:
        """Returns the sums of masks that the member must still download, by digest, each with the peers to ask for it.

        A digest appears only once f+1 peers have named it, so that an honest one has.
        """
        present, wanted = self._sum, {}
        for members, digest in self._agreed(present.named).items() if present.needed else ():
            if digest not in self.pieces:
                holders = [peer for peer in self._connected if present.named.get(peer, {}).get(members) == digest]
                order = shuffled(holders, digest, self._me)
                wanted[digest] = [Source(peer, present.slot, digest, self._plan.piece_bytes) for peer in order]
        return wanted

    def _agreed(self, named: Mapping[PeerId, Mapping[Members, Digest]]) -> dict[Members, Digest]:
        """Returns, for each set of members, the digest that f+1 peers have named for it,
        and so at least one honest peer.
        """
        votes = Counter(vote for of_peer in named.values() for vote in of_peer.items())
        return dict(vote for vote, count in votes.items() if count >= self._committee.ready_amplification_quorum)

    def take(self, event: MasksSummed | PieceKept | SeedsSealed) -> list[RoundEffect]:
        """Records a stored piece, or the result of a job on masks, and returns the messages that follow from it."""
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
        """Processes a peer's request for seeds, its answer, or its digests of pieces or shares of the coin.

        A message of the wrong length, or for a round without masks, is reported as a fault.
        """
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

    # These methods give the peers what they need.

    def retransmit(self, peer: PeerId, slot: Slot) -> list[RoundEffect]:
        """Repeats this member's shares of the coin and digests of pieces for a peer that has entered the round `slot`.

        This member may have left that round already.
        """
        sent: list[Unmask] = [CoinShares(self._shares[slot])] if slot in self._shares else []
        sent += [Pieces(self._own[slot])] if self._own.get(slot) else []
        return [SendRound(RoundMessage(slot, message), (peer,)) for message in sent]

    def find(self, peer: PeerId, slot: Slot, digest: Digest) -> Held | None:
        """Returns `Held.PIECE` if the digest names a sum of masks that this member can compute and `peer` cannot.

        Otherwise it returns None, and the peer is not served.
        """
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
