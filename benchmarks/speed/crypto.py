"""The cost of a node's signatures in one step of signed echo broadcast: real keys and protocols, no network.

Every member proposes one vector in the same slot. The benchmark counts and times the signatures of one member, and
reports the minimum of several repeats.
"""

import time
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from benchmarks.app import AsJson, Quick, app, report, tracked
from p2pnode.config.identity.keys import NodeKey, SignatureVerifier
from p2pnode.protocols.broadcasts.signed_echo import SignedEchoBroadcast
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import (
    AcceptVector,
    Certificate,
    Echo,
    Effect,
    Evidence,
    FetchVector,
    Hello,
    Message,
    Proposal,
    Send,
    SendAll,
)
from p2pnode.protocols.gather import Gather
from p2pnode.protocols.header import (
    DIGEST_BYTES,
    FLOAT32,
    NETWORK_BYTES,
    PeerId,
    Signature,
    Slot,
)
from p2pnode.protocols.protocol import Context
from p2pnode.testbed.attacks.forged_messages import UnrestrictedSigner

SIZES = (4, 7, 10, 16, 26, 32)
QUICK_SIZES = (4, 7)
REPEATS, QUICK_REPEATS = 5, 1

_SLOT = Slot(0)
_MEASURED = PeerId(0)
_CHECKED_IN = {Proposal: "headers", Echo: "echoes", Certificate: "certificates"}
_KINDS = ("signed", *_CHECKED_IN.values())


@dataclass(frozen=True, slots=True)
class Row:
    """One kind of signature, for one node and one step.

    Args:
        what: `signed`, or the message in which the node checked them: `headers`, `echoes`, `certificates`.
        n: members, (n−1)/3 of which may be Byzantine.
        microseconds: processor time of all signatures of this kind.
        share: of the time that all kinds take.
    """

    what: str
    n: int
    signatures: int
    microseconds: float
    share: float


@app.command()
def crypto(quick: Quick = False, as_json: AsJson = False) -> None:
    """Count and time the signatures of a node in a step of signed echo broadcast."""
    rows = measure(QUICK_SIZES if quick else SIZES, QUICK_REPEATS if quick else REPEATS)
    report(rows, as_json, "Signatures of one node in a step of signed echo")


def measure(sizes: Sequence[int], repeats: int) -> Iterator[Row]:
    """The rows of all network sizes."""
    for n in tracked(sizes, lambda n: f"n={n}"):
        runs = [_Broadcast(n) for _ in range(repeats)]
        least = {what: 1e6 * min(run.seconds[what] for run in runs) for what in _KINDS}
        for what in _KINDS:
            yield Row(what, n, runs[0].count[what], least[what], least[what] / sum(least.values()))


class _Broadcast:
    """One slot of a whole network, run to its end in this process."""

    def __init__(self, n: int) -> None:
        self.count: Counter[str] = Counter()
        self.seconds: defaultdict[str, float] = defaultdict(float)
        self._checked_in = ""
        self._queue: deque[tuple[PeerId, PeerId, Message]] = deque()
        self._keys = [NodeKey.generate() for _ in range(n)]
        self._verifier = SignatureVerifier([key.public_key for key in self._keys])
        committee = Committee(n, (n - 1) // 3)
        self._gathers = [Gather(self._context(PeerId(me), committee), _SLOT, SignedEchoBroadcast) for me in range(n)]
        for me, gather in enumerate(self._gathers):
            self._perform(PeerId(me), gather.start(me.to_bytes(DIGEST_BYTES, "big")))
        while self._queue:
            sender, to, message = self._queue.popleft()
            self._checked_in = _CHECKED_IN[type(message)]
            self._perform(to, self._gathers[to].handle(sender, message))
        assert all(gather.done for gather in self._gathers)

    def _context(self, me: PeerId, committee: Committee) -> Context:
        """Only the measured member checks signatures: the others would take time without changing the result."""
        measured = me == _MEASURED
        signer = UnrestrictedSigner(self._sign if measured else self._keys[me].sign)
        verify = self._verify if measured else lambda *_: True
        return Context(me, committee, bytes(NETWORK_BYTES), FLOAT32, 1, signer, verify)

    def _sign(self, statement: bytes) -> Signature:
        began = time.thread_time()
        signature = self._keys[_MEASURED].sign(statement)
        self._add("signed", began)
        return signature

    def _verify(self, member: PeerId, statement: bytes, signature: Signature, /) -> bool:
        began = time.thread_time()
        valid = self._verifier(member, statement, signature)
        self._add(self._checked_in, began)
        return valid

    def _add(self, what: str, began: float) -> None:
        self.seconds[what] += time.thread_time() - began
        self.count[what] += 1

    def _perform(self, me: PeerId, effects: list[Effect]) -> None:
        """Queue messages in the order in which they were sent; vectors arrive at once."""
        for effect in effects:
            match effect:
                case Send(to, message):
                    assert not isinstance(message, Hello | Evidence)
                    self._queue.append((me, to, message))
                case SendAll(message):
                    assert not isinstance(message, Hello | Evidence)
                    self._queue.extend((me, PeerId(to), message) for to in range(len(self._gathers)) if to != me)
                case AcceptVector(header) | FetchVector(header, _):
                    self._perform(me, self._gathers[me].payload_received(header.digest))
                case _:
                    continue
