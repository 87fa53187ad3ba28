"""Offers the node's proposals to its peers, and bounds the bytes that each peer can request. It sends nothing itself.

A peer gets each offered proposal once in its shortest form. Anything more costs *credit*: a whole vector in place of
codes, or a repetition. A request without credit waits, and is never dropped in silence. Credit returns with the node's
steps, and with time if it takes none, so the bound cannot stop a network.
"""

from collections import defaultdict
from dataclasses import dataclass, field

from p2pnode.arrays.vectors import WireVector
from p2pnode.network.codec import Available, Gone, Pull, Want
from p2pnode.node.events import Action, GrantCredit, SendTransfer, SetTimer, VectorSend
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.storage.vector_store import VectorStore

CREDIT_MAX = 4
"""A peer's credit at the start and at most, in whole vectors. A new link does not renew it."""

CREDIT_STEPS, CREDIT_S = 8, 10.0
"""A peer gains one whole vector in so many steps of the node, or in so many seconds without a step."""


@dataclass(slots=True)
class _Account:
    credit: float = CREDIT_MAX
    waiting: dict[Digest, Pull | Want] = field(default_factory=dict)
    """This has at most one request for each vector that the node holds."""


class Supply:
    """Answers the peers' requests for the vectors and codes in one node's store."""

    def __init__(self, vectors: VectorStore) -> None:
        self._vectors = vectors
        self._accounts = defaultdict[PeerId, _Account](_Account)
        self._offered: dict[PeerId, Slot] = {}
        """The latest slot that the node has offered on its present link to each peer."""
        self._is_free: dict[tuple[Slot, Digest], dict[PeerId, bool]] = {}
        """For the shortest form of each offer, this says whether a peer has yet to get it."""
        self._forwarded: set[tuple[PeerId, Digest]] = set()
        self._step = 0
        self._has_timer = False

    def connected(self, peer: PeerId) -> None:
        self._offered.pop(peer, None)
        self._accounts[peer].waiting.clear()

    def offers(self, peer: PeerId, slot: Slot, digest: Digest) -> tuple[Available, ...]:
        """Returns the offer of a proposal, after those of the earlier codes that this link has not carried.

        These connect a base from before a lost link, or from before a jump, with the proposal.
        """
        since = self._offered.get(peer, Slot(-1))
        self._offered[peer] = max(since, slot)
        missed = [key for key in self._vectors.codes if since < key[0] < slot and key[0].sub_round == 0]
        return tuple(self._offer(peer, *key) for key in (*missed, (slot, digest)))

    def _offer(self, peer: PeerId, slot: Slot, digest: Digest) -> Available:
        codes = self._vectors.codes.get((slot, digest))
        self._is_free.setdefault((slot, digest if codes is None else codes.digest), {}).setdefault(peer, True)
        if codes is None:
            return Available(slot, digest)
        return Available(slot, digest, codes.base, codes.digest, codes.nbytes)

    def answer(self, peer: PeerId, request: Pull | Want) -> list[Action]:
        """Returns the transfer that a peer requests, or its refusal. Without credit, the request waits."""
        is_free = self._is_free.get((request.slot, request.digest), {})
        if is_free.get(peer):
            is_free[peer] = False
            return [self._transfer(peer, request)]
        account = self._accounts[peer]
        account.waiting[request.digest] = request
        return self._serve(peer, account)

    def forward(self, peer: PeerId, request: Want) -> list[Action]:
        """Answers a request for any member's vector, in a broadcast that relies on that. The first one is free.

        A liar can make an honest peer ask in every step, and must not thereby make it wait for credit.
        """
        if (peer, request.digest) in self._forwarded or not self._vectors.has(request.digest):
            return self.answer(peer, request)
        self._forwarded.add((peer, request.digest))
        return [self._transfer(peer, request)]

    def note_position(self, step: int, oldest: Slot) -> list[Action]:
        """Records that the store's window has moved, and returns the answers that need wait no longer."""
        kept = min([oldest, *(slot for slot, _ in self._vectors.codes)])
        self._is_free = {key: peers for key, peers in self._is_free.items() if key[0] >= kept}
        self._forwarded = {(peer, digest) for peer, digest in self._forwarded if self._vectors.has(digest)}
        steps, self._step = step - self._step, step
        return self._grant(steps / CREDIT_STEPS)

    def expire(self, timer: GrantCredit) -> list[Action]:
        self._has_timer = False
        return self._grant(1 if timer.step == self._step else 0)

    def _grant(self, credit: float) -> list[Action]:
        actions = []
        for peer, account in self._accounts.items():
            account.credit = min(CREDIT_MAX, account.credit + credit)
            actions += self._serve(peer, account)
        return actions

    def _serve(self, peer: PeerId, account: _Account) -> list[Action]:
        actions: list[Action] = []
        for digest in list(account.waiting):
            if account.credit >= 1 or not (self._vectors.has(digest) or self._codes(digest) is not None):
                actions.append(answer := self._transfer(peer, account.waiting.pop(digest)))
                if isinstance(answer, VectorSend):
                    # The offset earns no discount, because the node may have read all bytes from its disk.
                    account.credit -= answer.vector.nbytes / self._vectors.nbytes
        if account.waiting and not self._has_timer:
            self._has_timer = True
            actions.append(SetTimer(GrantCredit(self._step), CREDIT_S))
        return actions

    def _transfer(self, peer: PeerId, request: Pull | Want) -> VectorSend | SendTransfer:
        codes = self._codes(request.digest)
        data = self._vectors.get(request.digest) if codes is None else codes
        if data is None:
            return SendTransfer(peer, Gone(request.digest))
        return VectorSend(peer, request.slot, request.digest, data, min(request.offset, data.nbytes))

    def _codes(self, digest: Digest) -> WireVector | None:
        return next((codes.data for codes in self._vectors.codes.values() if codes.digest == digest), None)
