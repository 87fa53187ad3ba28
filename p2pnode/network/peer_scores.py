"""Fault scores and bans of peers. Pure: the caller passes the time.

A fault raises its peer's score, and scores halve every `score_half_life_s` seconds. At `THRESHOLD` the node bans the
peer and resets its score. Each ban lasts twice as long as the last, up to `BAN_MAX_S`. A small file with a checksum
keeps scores and bans over restarts.

**No honest peer is ever banned.** Only faults that no correct peer commits, whatever its links and machine do, count:

* those that a protocol reports: by the law `innocent` (`tests/laws`) it reports no correct peer, over any schedule and
  crash;
* malformed messages and vectors. TLS delivers the peer's bytes in order or ends the stream, so neither a crash in the
  middle of a frame nor an attacker on the path can cause them.

Closed links, failed handshakes, silence, lateness, backlogs and bursts do not count. No peer is charged for another:
the handshake identifies the sender, and an accusation of a third node counts only with a proof, or for bytes whose
digest the accused node signed.

**Bans cost honest nodes nothing.** If at most f members are Byzantine, only they are banned. Honest nodes then see them
as silent, which every guarantee allows. If more misbehave, at most `banned_max` are banned at a time: never more than
f, nor more than n less the largest quorum. So a ban alone never stops a node.
"""

import json
import math
from dataclasses import dataclass

import blake3

from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import PeerId

THRESHOLD = 5.0
"""Five faults at once, or eight at intervals of a fifth of the half-life. One would do, as no correct peer commits any;
the rest gives an operator time to find a broken node."""

BAN_MAX_S = 86400.0
"""Longest ban: the operator of a repaired node can wait for its end."""

_WEIGHTS = {Fault.EQUIVOCATED: THRESHOLD}
"""Equivocation has a proof that anyone can verify. Every other fault weighs 1."""

_DOUBLINGS_MAX = 64
_MAGIC = b"p2pnode conduct 1\n"
_CHECKSUM_BYTES = 32


@dataclass(slots=True)
class _Record:
    """One peer's score at time `at`, its number of bans, and the end of the last one."""

    score: float = 0.0
    at: float = -math.inf
    bans: int = 0
    until: float = -math.inf


class PeerScores:
    """Scores and bans of all members at one node.

    It bans at most `banned_max` members at a time, each for `ban_s` seconds at first. With `ban_s` = 0 it bans nobody.
    """

    def __init__(self, members: int, banned_max: int, ban_s: float, score_half_life_s: float) -> None:
        self._members = members
        self._banned_max = banned_max
        self._ban_s = ban_s
        self._score_half_life_s = score_half_life_s
        self._records: dict[PeerId, _Record] = {}

    def __len__(self) -> int:
        """Members with a record."""
        return len(self._records)

    def penalize(self, peer: PeerId, fault: Fault, now: float) -> float:
        """Record a fault, and return the seconds of the ban that it causes, or 0.

        Faults of a banned peer do not count: it sent them before the ban. `now` must never decrease.
        """
        assert 0 <= peer < self._members
        if self.banned(peer, now):
            return 0.0
        record = self._records.setdefault(peer, _Record())
        record.score = self._decayed(record, now) + _WEIGHTS.get(fault, 1.0)
        record.at = now
        if record.score < THRESHOLD or self._ban_s == 0 or len(self.all_banned(now)) >= self._banned_max:
            record.score = min(record.score, THRESHOLD)  # bounded while others use up `banned_max`
            return 0.0
        period = min(self._ban_s * 2.0 ** min(record.bans, _DOUBLINGS_MAX), BAN_MAX_S)
        record.score, record.bans, record.until = 0.0, record.bans + 1, now + period
        return period

    def score(self, peer: PeerId, now: float) -> float:
        record = self._records.get(peer)
        return self._decayed(record, now) if record is not None else 0.0

    def banned(self, peer: PeerId, now: float) -> float:
        """Remaining seconds of the peer's ban; 0 without one."""
        record = self._records.get(peer)
        return max(0.0, record.until - now) if record is not None else 0.0

    def all_banned(self, now: float) -> tuple[PeerId, ...]:
        return tuple(peer for peer in sorted(self._records) if self.banned(peer, now))

    def dump(self, network: bytes, now: float, wall: float) -> bytes:
        """The content of a file for `restore`.

        `wall` is the time since the epoch in seconds, from which `restore` computes the downtime.
        """
        peers = {
            str(peer): [self._decayed(record, now), record.bans, self.banned(peer, now)]
            for peer, record in sorted(self._records.items())
        }
        body = json.dumps({"network": network.hex(), "at": wall, "peers": peers}).encode()
        return _MAGIC + blake3.blake3(body).digest() + body

    def restore(self, data: bytes, network: bytes, now: float, wall: float) -> bool:
        """Load a file's content. False, without any change, if it is damaged or another network's.

        A wall clock that went back counts as no downtime, so that no ban gets longer.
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
        except (AttributeError, KeyError, OverflowError, RecursionError, TypeError, ValueError):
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
