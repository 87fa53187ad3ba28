"""Token buckets that limit what a peer sends and how often an address connects. Pure: the caller passes the time.

The node charges a peer for each message before it decodes it, and for each vector that it discards. It does not read a
peer over its limit until its tokens refill. It closes no link and blames no peer for a burst: after an outage, a
correct peer's load depends on its links. A flood therefore costs bounded time, and memory for one read of the socket.

The limits follow from the recipe. For one slot, a correct peer sends another at most its proposal, its certificate and
two reports; an echo, and a ready or a header echo, for each of n origins; and a request for each vector. When a link
comes up, it repeats everything it retains. The limit is one such repetition a second, and one as a burst.
"""

from collections import OrderedDict
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address

from p2pnode.config.identity.batch_signatures import LENGTHS
from p2pnode.config.recipe import RETAINED_STEPS_MAX, Recipe
from p2pnode.protocols.committee import Committee

_MESSAGE_BYTES = 196
"""Largest framed message but for certificates, reports, proofs and batch-signed echoes. An echo, a header echo and a
request for one origin take less than three times as much together."""

_PROOF_BYTES = 364
_ECHO_BYTES = max(LENGTHS) + 7
"""Of one echo in a certificate."""

CONNECTIONS_PER_S = 4.0
"""Sustained connections from one address. A handshake takes a millisecond of a core before the peer is known."""

CONNECTION_BURST, CONNECTION_BURST_PER_MEMBER = 64, 8
"""Burst of connections from one address. In a testnet all members share one, and may all reconnect at once."""

_ADDRESSES_MAX = 1024
"""Remembered addresses; the least recent is forgotten first."""

_IPV6_PREFIX_BITS = 64
"""One subscriber gets a whole prefix, which counts as one address."""


@dataclass(frozen=True, slots=True)
class RateLimits:
    """Tokens of a peer a second, and as a burst.

    `nbytes` are those of framed messages, and `vectors` those that the node discards.
    """

    messages: float
    nbytes: float
    vectors: float


def allowance(recipe: Recipe, committee: Committee, steps: int) -> RateLimits:
    """The limits that a correct peer stays within, over a run of so many steps."""
    n = committee.n
    slots = (RETAINED_STEPS_MAX + 2) * recipe.slots(steps)
    messages = slots * (4 + 3 * n)
    nbytes = messages * _MESSAGE_BYTES + slots * (_ECHO_BYTES + 6) * n
    return RateLimits(float(messages + n), float(nbytes + n * _PROOF_BYTES), float(slots))


class TokenBucket:
    """Refills by `rate` a second up to `capacity`, by default the tokens of one second. May go below zero."""

    def __init__(self, rate: float, capacity: float | None = None) -> None:
        self._rate = rate
        self._capacity = self._level = rate if capacity is None else capacity
        self._at: float | None = None

    def charge(self, amount: float, now: float) -> float:
        """Take tokens, and return the seconds until the level is back at zero."""
        self._refill(now)
        self._level -= amount
        return max(0.0, -self._level / self._rate)

    def afford(self, amount: float, now: float) -> bool:
        """Take tokens if there are enough."""
        self._refill(now)
        if self._level < amount:
            return False
        self._level -= amount
        return True

    def _refill(self, now: float) -> None:
        elapsed = max(0.0, now - self._at) if self._at is not None else 0.0
        self._at = now
        self._level = min(self._capacity, self._level + elapsed * self._rate)


class PeerRateLimiter:
    """The limits of one peer over all its links: reconnecting refills nothing."""

    def __init__(self, limits: RateLimits) -> None:
        self._messages = TokenBucket(limits.messages)
        self._nbytes = TokenBucket(limits.nbytes)
        self._vectors = TokenBucket(limits.vectors)

    def charge_message(self, nbytes: int, now: float) -> float:
        """Charge a framed message, and return the seconds for which the peer must not be read."""
        return max(self._messages.charge(1.0, now), self._nbytes.charge(nbytes, now))

    def charge_discarded(self, now: float) -> float:
        """Charge a discarded vector, and return the seconds for which the peer must not be read."""
        return self._vectors.charge(1.0, now)


class ConnectionLimiter:
    """Limits connections by source address, as the peer is unknown before the handshake.

    A Byzantine node can keep out an honest one behind the same router while it floods, but no other address.
    """

    def __init__(self, members: int) -> None:
        self._burst = float(CONNECTION_BURST + CONNECTION_BURST_PER_MEMBER * members)
        self._buckets: OrderedDict[str, TokenBucket] = OrderedDict()

    def __len__(self) -> int:
        """Remembered addresses."""
        return len(self._buckets)

    def admits(self, host: str, now: float) -> bool:
        """Count a connection from this address, unless it is over the limit."""
        return self.admits_source(source_of(host), now)

    def admits_source(self, source: str, now: float) -> bool:
        """As `admits`, for any name of where a connection comes from."""
        bucket = self._buckets.pop(source, None) or TokenBucket(CONNECTIONS_PER_S, self._burst)
        self._buckets[source] = bucket
        if len(self._buckets) > _ADDRESSES_MAX:
            self._buckets.popitem(last=False)
        return bucket.afford(1.0, now)


def source_of(host: str) -> str:
    """What counts as one address."""
    address = ip_address(host)
    if isinstance(address, IPv6Address) and address.ipv4_mapped is None:
        return str(int(address) >> (address.max_prefixlen - _IPV6_PREFIX_BITS))
    return host
