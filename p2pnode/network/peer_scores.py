"""Keeps a score of each peer's faults, and bans a peer for a while when its score gets too high.

A fault raises its peer's score, and scores halve every `score_half_life_s` seconds. At `THRESHOLD` the node bans the
peer and resets its score. Each ban lasts twice as long as the last, up to `BAN_MAX_S`. A small file with a checksum
keeps scores and bans across restarts. The module does no I/O: the caller passes the time, and reads and writes the
file.

**No honest peer is ever banned.** The score counts only faults that no honest peer commits, whatever happens to its
links and its machine. There are two kinds:

- A protocol reports a fault. The law `innocent` in `tests/laws` checks that no protocol reports an honest peer, under
  any schedule and any crash.
- A peer sends a malformed message or vector. TLS delivers the peer's bytes in order or ends the stream, so neither a
  crash in the middle of a frame nor an attacker on the path can cause this fault.

Closed links, failed handshakes, silence, lateness, backlogs and bursts do not count. No peer is blamed for another's
fault, because the handshake identifies the sender. An accusation of a third node counts only with a proof, or for bytes
whose digest the accused node signed.

**Bans cost honest nodes nothing.** If at most f members are Byzantine, only they are banned. Honest nodes then see them
as silent, which every guarantee allows. If more members misbehave, at most `banned_max` are banned at a time. That is
never more than f, nor more than n minus the largest quorum. So a ban alone never stops a node.
"""

import json
import math
from dataclasses import dataclass

import blake3

from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import PeerId

THRESHOLD = 5.0
"""The fault score at which a node bans a peer.

A peer reaches it with five ordinary faults at once, or with eight at intervals of a fifth of the half-life. One fault
would justify a ban, because no honest peer commits any. The margin gives an operator time to find a broken node.
"""

BAN_MAX_S = 86400.0
"""The longest ban of a peer, in seconds.

It is one day, so that the operator of a repaired node can wait for its end.
"""

_WEIGHTS = {Fault.EQUIVOCATED: THRESHOLD}
"""The amount by which a kind of fault raises a peer's score. Every fault that is not listed adds 1.

One equivocation is enough for a ban, because it has a proof that anyone can verify.
"""

_DOUBLINGS_MAX = 64
_MAGIC = b"p2pnode conduct 1\n"
_CHECKSUM_BYTES = 32


@dataclass(slots=True)
class _Record:
    """The record of one peer's faults and bans.

    Attributes:
        score: the peer's fault score at the time `at`. It decays from then on.
        at: the time, in seconds, at which the score was last set.
        bans: the number of times that the peer has been banned.
        until: the time, in seconds, at which the peer's latest ban ends.
    """

    score: float = 0.0
    at: float = -math.inf
    bans: int = 0
    until: float = -math.inf


class PeerScores:
    """One node's record of its peers' faults, which decides when a peer is banned and for how long.

    In all methods, `now` is the present time in seconds, on a clock that never goes back.

    Args:
        members: the number of members in the network.
        banned_max: the most peers that may be banned at the same time.
        ban_s: the length of a peer's first ban, in seconds. Each further ban doubles it. With 0, no peer is ever
            banned.
        score_half_life_s: the seconds in which a fault score decays to half its value.
    """

    def __init__(self, members: int, banned_max: int, ban_s: float, score_half_life_s: float) -> None:
        self._members = members
        self._banned_max = banned_max
        self._ban_s = ban_s
        self._score_half_life_s = score_half_life_s
        self._records: dict[PeerId, _Record] = {}

    def __len__(self) -> int:
        """Returns the number of peers that have a record, which a peer gets with its first fault."""
        return len(self._records)

    def penalize(self, peer: PeerId, fault: Fault, now: float) -> float:
        """Adds a fault to a peer's score. Returns the seconds of the ban that this causes, or 0 if it causes none.

        Faults of a banned peer do not count, because it sent those messages before the ban. `now` must never decrease
        from one call to the next.
        """
        assert 0 <= peer < self._members
        if self.banned(peer, now):
            return 0.0
        record = self._records.setdefault(peer, _Record())
        record.score = self._decayed(record, now) + _WEIGHTS.get(fault, 1.0)
        record.at = now
        if record.score < THRESHOLD or self._ban_s == 0 or len(self.all_banned(now)) >= self._banned_max:
            # The score must stay bounded while the peer cannot be banned, as when `banned_max` others are banned.
            record.score = min(record.score, THRESHOLD)
            return 0.0
        # The exponent is capped, because a very large power of two would overflow a float.
        period = min(self._ban_s * 2.0 ** min(record.bans, _DOUBLINGS_MAX), BAN_MAX_S)
        record.score, record.bans, record.until = 0.0, record.bans + 1, now + period
        return period

    def score(self, peer: PeerId, now: float) -> float:
        """Returns the peer's fault score, decayed to the time `now`. It is 0 for a peer without faults."""
        record = self._records.get(peer)
        return self._decayed(record, now) if record is not None else 0.0

    def banned(self, peer: PeerId, now: float) -> float:
        """Returns the seconds that remain of the peer's ban at the time `now`, or 0 if the peer is not banned."""
        record = self._records.get(peer)
        return max(0.0, record.until - now) if record is not None else 0.0

    def was_banned(self, peer: PeerId) -> bool:
        """Returns whether the peer has been banned in this network, even if that ban has ended."""
        record = self._records.get(peer)
        return record is not None and record.bans > 0

    def all_banned(self, now: float) -> tuple[PeerId, ...]:
        return tuple(peer for peer in sorted(self._records) if self.banned(peer, now))

    def dump(self, network: bytes, now: float, wall: float) -> bytes:
        """Returns all scores and bans as the content of a file with a checksum, which `restore` loads after a restart.

        Args:
            network: the hash that identifies the network.
            now: the present time on the node's monotonic clock, in seconds.
            wall: the present time in seconds since the epoch, from which `restore` computes how long the node was down.
        """
        peers = {
            str(peer): [self._decayed(record, now), record.bans, self.banned(peer, now)]
            for peer, record in sorted(self._records.items())
        }
        body = json.dumps({"network": network.hex(), "at": wall, "peers": peers}).encode()
        return _MAGIC + blake3.blake3(body).digest() + body

    def restore(self, data: bytes, network: bytes, now: float, wall: float) -> bool:
        """Loads the scores and bans from bytes that `dump` returned, and returns whether it could.

        It returns False and changes nothing if the bytes are damaged or belong to another network. Scores decay and
        bans get shorter by the node's downtime. A wall clock that went back counts as no downtime, so that no ban gets
        longer.

        Args:
            data: the content of the saved file.
            network: the hash that identifies the present network.
            now: the present time on the node's monotonic clock, in seconds.
            wall: the present time in seconds since the epoch.
        """
        body = data[len(_MAGIC) + _CHECKSUM_BYTES :]
        if data != _MAGIC + blake3.blake3(body).digest() + body:
            return False
        try:
            saved = json.loads(body)
            at, peers = float(saved["at"]), {PeerId(int(peer)): record for peer, record in saved["peers"].items()}
            valid = all(self._is_valid(peer, *record) for peer, record in peers.items()) and math.isfinite(at)
            if saved["network"] != network.hex() or not valid:
                return False
        except AttributeError, KeyError, OverflowError, RecursionError, TypeError, ValueError:
            return False
        down = max(0.0, wall - at)
        for peer, (score, bans, left) in peers.items():
            self._records[peer] = _Record(score * self._decay(down), now, bans, now + min(left, BAN_MAX_S) - down)
        return True

    def _is_valid(self, peer: PeerId, score: float, bans: int, left: float) -> bool:
        member = 0 <= peer < self._members and 0 <= score <= THRESHOLD and 0 <= left < math.inf
        return member and type(bans) is int and bans >= 0

    def _decayed(self, record: _Record, now: float) -> float:
        return record.score * self._decay(now - record.at)

    def _decay(self, seconds: float) -> float:
        return math.exp2(-max(0.0, seconds) / self._score_half_life_s)
