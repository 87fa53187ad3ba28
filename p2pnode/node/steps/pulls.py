"""Decides what a node requests of the proposals that its peers offer. It sends and decodes nothing itself.

The node requests only a vector that a valid header has announced, and that it lacks. It keeps each peer's latest
proposal of a first sub-round as that peer's *base*. If the offered codes lead from there to the vector in fewer bytes,
it requests these one by one, also those of steps that it has skipped. Otherwise it requests the whole vector.

The receiver alone knows which bases it has, so no loss, restart or jump needs a case of its own. For each peer, it
holds at most the base, one transfer, and the vector that it is decoding.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from p2pnode.arrays.vectors import WireVector
from p2pnode.network.codec import Available, Pull
from p2pnode.node.events import CodesArrived, Decode, Decoded
from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.steps.progress import Progress
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission, VectorStore

OFFERS_MAX = 1024
"""The node keeps so many open offers of each peer, and drops the oldest. No peer retains as many proposals."""


class _Base(NamedTuple):
    slot: Slot
    digest: Digest
    vector: WireVector


@dataclass(slots=True)
class _Request:
    """A request for an offer's codes, or for its whole vector. `digest` and `nbytes` are those of these bytes."""

    offer: Available
    digest: Digest
    nbytes: int
    is_admitted: bool = False


@dataclass(slots=True)
class _Peer:
    offers: dict[Slot, Available] = field(default_factory=dict)
    base: _Base | None = None
    request: _Request | None = None
    is_decoding: bool = False

    def extends_base(self, offer: Available) -> bool:
        return offer.slot.sub_round == 0 and (self.base is None or self.base.slot < offer.slot)

    def note_vector(self, offer: Available, vector: WireVector) -> None:
        if self.extends_base(offer):
            self.base = _Base(offer.slot, offer.digest, vector)


class Pulls:
    """Follows the offers of one node's peers, with one request to each peer at a time."""

    def __init__(self, progress: Progress, vectors: VectorStore, partials: PartialTransfers[Any]) -> None:
        self._progress = progress
        self._vectors = vectors
        self._partials = partials
        self._peers = defaultdict[PeerId, _Peer](_Peer)
        self._found: list[Digest] = []

    def note_offer(self, peer: PeerId, offer: Available) -> bool:
        """Records a peer's first offer for a slot. It returns False if no honest member makes such an offer."""
        plan, offers = self._progress.plan, self._peers[peer].offers
        needs_chain = offer.nbytes > 0 or offer.slot.sub_round == 0
        if not plan.has(offer.slot) or offer.nbytes >= self._vectors.nbytes or (needs_chain and not plan.chained):
            return False
        offers.setdefault(offer.slot, offer)
        if len(offers) > OFFERS_MAX:
            del offers[next(iter(offers))]
        return True

    def forget_link(self, peer: PeerId) -> None:
        """Drops the offers and the request of a link that has ended. The base stays for the next link."""
        if state := self._peers.get(peer):
            state.offers, state.request = {}, None

    def proceed(self) -> tuple[list[Digest], dict[PeerId, Pull]]:
        """Returns the missing vectors that the node has decoded or computed by now, and the requests that are due."""
        due = {}
        for peer, state in self._peers.items():
            if state.request is not None and not self._is_of_use(state, state.request.offer):
                state.request = None
            if state.request is None and not state.is_decoding and (request := self._follow(peer, state)):
                state.request = request
                due[peer] = Pull(request.offer.slot, request.digest, self._partials.offset(request.digest, peer))
        found, self._found = self._found, []
        return found, due

    @property
    def asked(self) -> int:
        """Returns the number of peers whose bytes the node awaits or decodes."""
        return sum(state.request is not None or state.is_decoding for state in self._peers.values())

    def _is_of_use(self, state: _Peer, offer: Available) -> bool:
        return state.extends_base(offer) or self._vectors.wants(offer.digest)

    def _follow(self, peer: PeerId, state: _Peer) -> _Request | None:
        """Goes through a peer's offers in the node's window, and returns the request for the first missing vector."""
        first, last = Slot(self._progress.oldest_retained_step), self._progress.lookahead_slot
        state.offers = {slot: one for slot, one in state.offers.items() if slot >= first or state.extends_base(one)}
        for slot in sorted(slot for slot in state.offers if first <= slot <= last):
            offer = state.offers[slot]
            if not self._vectors.has_header(peer, slot, offer.digest):
                continue
            if self._is_of_use(state, offer) and (vector := self._held(state, offer.digest)) is not None:
                self._keep(state, offer, vector)
            if not self._is_of_use(state, offer):
                del state.offers[slot]
            elif self._vectors.wants(offer.digest, peer) and (request := self._request_for(state, offer)):
                return request
        return None

    def _held(self, state: _Peer, digest: Digest) -> WireVector | None:
        return state.base.vector if state.base and state.base.digest == digest else self._vectors.get(digest)

    def _keep(self, state: _Peer, offer: Available, vector: WireVector) -> None:
        state.note_vector(offer, vector)
        if self._vectors.keep_if_missing(offer.digest, vector):
            self._found.append(offer.digest)

    def _request_for(self, state: _Peer, offer: Available) -> _Request | None:
        """Returns the next request on the way to a missing vector, or None if the vector may come without one."""
        if offer.slot.sub_round > 0 and not offer.nbytes:
            asked = sum(self._open_request(peer, offer.digest) is not None for peer in self._peers)
            may_compute_it = self._progress.position < offer.slot
            if may_compute_it or asked >= one_honest_quorum(self._progress.party.committee.f):
                return None
        if (first := self._first_codes(state, offer)) is not None:
            return _Request(first, first.codes, first.nbytes)
        return _Request(offer, offer.digest, self._vectors.nbytes)

    def _first_codes(self, state: _Peer, offer: Available) -> Available | None:
        """Returns the first offer on the way from the base to this one, if that way is shorter than a whole vector."""
        earlier = (one for _, one in sorted(state.offers.items(), reverse=True) if state.extends_base(one))
        nbytes = offer.nbytes
        while state.base is not None and offer.nbytes and nbytes < self._vectors.nbytes:
            if offer.base == state.base.digest:
                return offer
            if not (before := next((one for one in earlier if _precedes(one, offer)), None)):
                break
            offer, nbytes = before, nbytes + before.nbytes
        return None

    # These methods take the answers to the node's requests.

    def admit(self, peer: PeerId, digest: Digest, nbytes: int) -> Admission | None:
        """Admits the answer to a request once. It returns None for other whole vectors, on which the store decides."""
        if (request := self._open_request(peer, digest)) is not None and not request.is_admitted:
            request.is_admitted = True
            self._vectors.make_room()
            return Admission.TAKE if nbytes == request.nbytes else Admission.REFUSE
        return Admission.DISCARD if self._progress.plan.chained and nbytes < self._vectors.nbytes else None

    def note_vector(self, digest: Digest, vector: WireVector | None) -> None:
        """Ends the requests for a whole vector that has arrived. `vector` is None if it is not finite."""
        for state in self._peers.values():
            if state.request is not None and state.request.offer.digest == digest:
                if vector is not None:
                    state.note_vector(state.request.offer, vector)
                state.request = None

    def note_codes(self, arrived: CodesArrived) -> Decode | None:
        """Returns the job of decoding these codes, or None if the node no longer awaits them."""
        state, request = self._peers[arrived.sender], self._open_request(arrived.sender, arrived.digest)
        if request is None or request.nbytes == self._vectors.nbytes or state.base is None:
            return None
        state.request, state.is_decoding = None, True
        return Decode(arrived.sender, request.offer, state.base.vector, arrived.codes)

    def note_decoded(self, decoded: Decoded) -> None:
        """Takes the result of a `Decode`. False codes void their offer, so the node does not request them again."""
        state = self._peers[decoded.sender]
        state.is_decoding = False
        if decoded.valid:
            self._keep(state, decoded.offer, decoded.vector)
        else:
            state.offers.pop(decoded.offer.slot, None)

    def note_gone(self, peer: PeerId, digest: Digest) -> None:
        """Drops the offer whose bytes the peer no longer has. It keeps codes at least as long as their vector."""
        if (request := self._open_request(peer, digest)) is not None:
            self._peers[peer].offers.pop(request.offer.slot, None)
            self._peers[peer].request = None

    def again(self, peer: PeerId, digest: Digest) -> Pull | None:
        """Returns the request for all bytes of a transfer that could not resume, if that transfer was pulled."""
        if (request := self._open_request(peer, digest)) is None:
            return None
        request.is_admitted = False
        return Pull(request.offer.slot, digest)

    def _open_request(self, peer: PeerId, digest: Digest) -> _Request | None:
        request = self._peers[peer].request if peer in self._peers else None
        return request if request is not None and request.digest == digest else None


def _precedes(one: Available, other: Available) -> bool:
    return one.slot < other.slot and one.digest == other.base
