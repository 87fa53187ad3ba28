"""Chooses how each vector travels between two nodes, and handles the events of these transfers. It does no I/O.

A vector is *pushed* as soon as it is proposed, which is fastest if the peer needs all of its bytes (`transfers`). It is
only *offered* if the peer may need fewer: in a network with a codec, and in a later sub-round, whose aggregate the peer
has probably computed itself (`p2pnode.protocols.steps.accord`). The peer then pulls what it lacks (`pulls`), and the
node answers within a bound (`supply`). The protocols see no difference.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from p2pnode.network.codec import Available, Gone, Have, Pull, Want
from p2pnode.node.events import (
    Action,
    CodesArrived,
    Decoded,
    Disconnected,
    Event,
    GrantCredit,
    OfferVector,
    RequestVector,
    SendTransfer,
    SetTimer,
    TimerExpired,
    TransferMessage,
    VectorIncomplete,
    VectorSend,
    VectorStored,
)
from p2pnode.node.steps.pulls import Pulls
from p2pnode.node.steps.supply import Supply
from p2pnode.node.steps.transfers import VectorTransfers
from p2pnode.protocols.broadcasts.direct_echo import DirectEchoBroadcast
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.protocols.effects import Hello, ReportFault, Send
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, Header, PeerId, Slot
from p2pnode.protocols.steps.accord import Accord
from p2pnode.protocols.steps.effects import Connected
from p2pnode.protocols.steps.progress import Progress
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission, VectorStore

PUSHED_BYTES_MAX = 2**18
"""Without a codec, a vector of this size is always pushed. On a LAN, it takes about as long as a request would."""

_BACKOFF_MAX = 8
"""A node waits at most this many usual delays before it asks the next holder. A third of them may be Byzantine."""

_DEFERRALS_MAX = 256
"""Without a codec, a node puts a request off at most so often. A peer may have lost its vector in a crash."""

_DEFERRALS_PER_DEADLINE = 4
"""The pause grows by a deadline after so many. A node that has just started has far too short a deadline."""


def may_offer(nbytes: int, *, chained: bool) -> bool:
    """Returns whether a network with vectors of this size offers any of them."""
    return chained or nbytes > PUSHED_BYTES_MAX


class Delivery:
    """The transfers of one node's vectors and of its peers'.

    Args:
        deadline: Returns the seconds after which a peer's vector is late in a slot.
    """

    def __init__(
        self,
        progress: Progress,
        vectors: VectorStore,
        partials: PartialTransfers[Any],
        deadline: Callable[[Slot], float],
    ) -> None:
        self.transfers = VectorTransfers(vectors, partials)
        self.accord = Accord()
        self._pulls = Pulls(progress, vectors, partials)
        self._supply = Supply(vectors)
        self._progress = progress
        self._vectors = vectors
        self._deadline = deadline
        self._chained = progress.plan.chained
        self.may_offer = may_offer(vectors.nbytes, chained=self._chained)
        echoes_to_all = issubclass(BROADCASTS[progress.plan.exchanges[0].broadcast], DirectEchoBroadcast)
        self._asks_holders = not self._chained or echoes_to_all
        """Whole vectors would crowd out the codes. Under signed echo, those of the honest origins always suffice."""
        self._linked: set[PeerId] = set()
        self._deferrals = Counter[Header]()
        self._postponed: dict[Header, tuple[PeerId, ...]] = {}
        """The holders of each missing vector whose slot the node has not reached."""

    def take(self, event: Event) -> list[Action]:
        """Returns what follows from an event for the transfers. It ignores unrelated events."""
        match event:
            case TransferMessage(peer, Want() | Have() | Available() | Pull() | Gone() as message):
                return self._take_message(peer, message)
            case CodesArrived():
                return [job] if (job := self._pulls.note_codes(event)) else []
            case Decoded(peer, _, valid):
                self._pulls.note_decoded(event)
                return [] if valid else [ReportFault(peer, Fault.MALFORMED)]
            case VectorIncomplete(peer, digest):
                request = self._pulls.again(peer, digest) or self.transfers.request(digest, peer, 0)
                return [SendTransfer(peer, request)] if request else []
            case TimerExpired(RequestVector() as timer):
                return self._ask_holder(timer)
            case TimerExpired(GrantCredit() as timer):
                return self._with_hellos(self._supply.expire(timer))
            case Connected(peer):
                self._linked.add(peer)
                self._pulls.forget_link(peer)
                self._supply.connected(peer)
                return [SendTransfer(peer, self.transfers.connected(peer))]
            case Disconnected(peer):
                self._linked.discard(peer)
                self._pulls.forget_link(peer)
        return []

    def _take_message(self, peer: PeerId, message: Want | Have | Available | Pull | Gone) -> list[Action]:
        match message:
            case Available():
                return [] if self._pulls.note_offer(peer, message) else [ReportFault(peer, Fault.MALFORMED)]
            case Gone(digest):
                self._pulls.note_gone(peer, digest)
                return []
            case Have():
                sent = self._pushed_or_offered(self.transfers.peer_has(peer, message))
                return [*sent, self._hello(peer)] if self.transfers.pruned(peer) else sent
            case Want() if self._chained and self._asks_holders:
                return self._with_hellos(self._supply.forward(peer, message))
            case Want(slot) if not self._chained:
                sent = [*self.transfers.peer_wants(peer, message)]
                return [*sent, self._hello(peer)] if slot.step < self._progress.oldest_retained_step else sent
            case _:
                return self._with_hellos(self._supply.answer(peer, message))

    # Sending.

    def send(self, header: Header, to: PeerId | None) -> list[Action]:
        """Returns the transfers or the offers of a proposed vector, to the peer `to`, or to all if it is None."""
        self.accord.note(header)
        return self._pushed_or_offered(self.transfers.stream(header, to))

    def _pushed_or_offered(self, transfers: Iterable[VectorSend]) -> list[Action]:
        return [
            OfferVector(one.to, self._supply.offers(one.to, one.slot, one.digest))
            if self._chained or (self.may_offer and self.accord.is_expected(one.slot))
            else one
            for one in transfers
        ]

    def _with_hellos(self, answers: list[Action]) -> list[Action]:
        refused = (one.to for one in answers if isinstance(one, SendTransfer) and one.to is not None)
        return [*answers, *map(self._hello, refused)]

    def _hello(self, peer: PeerId) -> Send:
        """Returns the message that makes a peer jump, if it would wait forever for vectors that the node has pruned."""
        return Send(peer, Hello(self._progress.oldest_retained_step))

    # Receiving.

    def admit(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        """Decides whether the node receives a vector now. A vector whose header is still on its way must wait.

        So must a vector of a later slot. But if it blocks the link for a vector that the node has requested, the node
        discards it, and requests it again later.
        """
        if (admission := self._pulls.admit(peer, digest, nbytes)) is not None:
            return admission
        admission = self._vectors.admit(peer, slot, digest, nbytes)
        if slot <= self._progress.lookahead_slot:
            self.accord.note_difference(slot)
        elif admission is Admission.WAIT and self.transfers.should_skip(peer, digest):
            return Admission.DISCARD
        return admission

    def note_stored(self, stored: VectorStored) -> None:
        self._pulls.note_vector(stored.digest, stored.vector if stored.finite else None)

    def pull(self) -> tuple[list[Digest], list[Action]]:
        """Returns the missing vectors that the node has decoded or computed since the last call, and its requests."""
        found, due = self._pulls.proceed()
        for peer, pull in due.items():
            self.transfers.request(pull.digest, peer)  # From now on, no pushed vector blocks the answer.
        return found, [SendTransfer(peer, pull) for peer, pull in due.items()]

    def request_later(self, header: Header, holders: tuple[PeerId, ...], attempt: int = 0) -> list[Action]:
        """Sets the timer for asking the next holder. The pauses grow, because the vector may still arrive unasked.

        A holder sends the whole vector, which takes as long as several codes. So codes get the longest pause at once,
        unless the broadcast is total. There, the node cannot end its slot without a vector that a liar withholds.
        """
        if not (holders and self._asks_holders):
            return []
        slot = header.slot
        if self._chained or (self.may_offer and slot.sub_round > 0):
            if self._progress.position < slot:
                self._postponed[header] = holders
                return []
            slot = slot._replace(sub_round=0)  # The usual delay of a later sub-round includes no transfer.
        can_wait = self._chained and not self._progress.plan.total
        backoff = max(2**attempt, self._deferrals[header] // _DEFERRALS_PER_DEADLINE)
        pause = self._deadline(slot) * (_BACKOFF_MAX if can_wait else min(backoff, _BACKOFF_MAX))
        return [SetTimer(RequestVector(header, holders, attempt), pause)]

    def _ask_holder(self, timer: RequestVector) -> list[Action]:
        """Asks for a vector that is still missing, once the node's link is idle. A codec needs an open slot."""
        header, holders = timer.header, timer.holders
        if not self._vectors.wants(header.digest) or (self._chained and header.slot < self._progress.position):
            return []
        if self._is_downloading(header.origin) and self._deferrals[header] < _DEFERRALS_MAX:
            self._deferrals[header] += not self._chained
            return self.request_later(header, holders, timer.attempt)
        if (want := self.transfers.request(header.digest, holders[0])) is None:
            return []
        return [SendTransfer(holders[0], want), *self.request_later(header, holders[1:], timer.attempt + 1)]

    def _is_downloading(self, missing: PeerId) -> bool:
        """Returns whether the node awaits bytes from so many peers that an honest one is among them.

        A holder's answer would then delay that holder's own next vector, and the node would ask others for that one.
        """
        if self._chained:
            senders = self._pulls.asked
        else:
            senders = len((self._vectors.awaited_origins(self._progress.position) & self._linked) - {missing})
        return senders >= one_honest_quorum(self._progress.party.committee.f)

    def prune(self, oldest: Slot) -> list[Action]:
        """Drops the state of vectors that the store has forgotten, and returns what has waited for the next slot."""
        self.transfers.prune(keeps_parts=self._chained)
        self.accord.forget(oldest)
        self._deferrals = Counter({header: count for header, count in self._deferrals.items() if header.slot >= oldest})
        postponed, self._postponed = self._postponed, {}
        timers = [timer for header, holders in postponed.items() for timer in self.request_later(header, holders)]
        return timers + self._with_hellos(self._supply.note_position(self._progress.position.step, oldest))
