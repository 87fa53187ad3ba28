"""Searches all states of `ReliableBroadcast`, and of its base `DirectEchoBroadcast`.

`tests.search.broadcast` explains states, moves and reductions. The search checks:

* consistency, integrity, and that no honest member proposes, echoes or is ready for two vectors;
* availability: a member echoes and delivers only what it holds;
* that a ready or a delivery has the honest echoes of a quorum behind it;
* that f+1 honest members are ready before one delivers, on which totality rests;
* that no honest member is reported, and that a second header yields a valid proof of equivocation;
* progress: all deliver if the origin is honest and has its vector. Each member that asks for a vector gets it, and
  delivers. In reliable broadcast all deliver if one has, also if that one has restarted since.

Beside the limits of every search of a broadcast, most invalid messages reach only one of the lives that differ in
nothing but the votes that they have counted. A check that depends on the count of votes may therefore be missed.
"""

from dataclasses import replace

from p2pnode.protocols.broadcasts.direct_echo import DirectEchoBroadcast
from p2pnode.protocols.broadcasts.reliable import ReliableBroadcast
from p2pnode.protocols.effects import HeaderEcho, Proposal, UncertifiedHeader
from tests.ideal import JUNK, A, B, certificate, ready
from tests.search.broadcast import CALM, EVERYTHING, BroadcastSearch, Exposure, F, lying_origin, lying_peer
from tests.search.broadcast_member import NAMES
from tests.search.graph import Broken


class DirectEchoSearch(BroadcastSearch):
    name = "direct echo"
    carriers = (Proposal, UncertifiedHeader, HeaderEcho)

    def first(self):
        self._gets_invalid, self._probed = {}, set()
        return super().first()

    def make(self, party, slot, origin):
        return DirectEchoBroadcast(party, slot, origin)

    def messages(self, exposure, proposed, echoed):
        messages = []
        for digest, signed in self.cast.headers.items():
            if digest in exposure.headers and digest in proposed:
                messages += [Proposal(signed), UncertifiedHeader(signed)]
            if digest in exposure.votes:
                messages.append(ready(signed))
                if digest in exposure.headers and digest in proposed:
                    messages.append(HeaderEcho(signed))
                if exposure.invalid:  # it counts as a vote, but shows no header
                    messages.append(HeaderEcho(replace(signed, signature=JUNK)))
        return [(self.cast.liar, message) for message in messages]

    def invalid_messages(self, proposed, echoed):
        return [*self.liar.invalid(proposed, frozenset()), certificate(self.cast.headers[A], ())]

    def admitted(self, member, life, offer):
        if not offer.invalid:
            return offer.usual
        if (member, life) not in self._gets_invalid:
            one = member.lives[life]
            all_but_votes = member, one.protocol.signed, member.lives.frozen(vars(one) | {"protocol": None})
            self._gets_invalid[member, life] = all_but_votes not in self._probed
            self._probed.add(all_but_votes)
        return offer.usual | offer.invalid if self._gets_invalid[member, life] else offer.usual


class ReliableSearch(DirectEchoSearch):
    name = "reliable broadcast"

    def make(self, party, slot, origin):
        return ReliableBroadcast(party, slot, origin)

    def check(self, voters):
        super().check(voters)
        for digest, name in NAMES.items():
            if voters["delivery", digest] and len(voters["ready", digest]) <= F:
                raise Broken("totality", f"a member delivers {name} before f+1 honest members are ready for it")

    def promise(self, voters):
        return super().promise(voters) or ("totality" if voters["delivery", A] or voters["delivery", B] else None)


NO_VOTES = CALM._replace(votes=())
RESTARTS = CALM._replace(restarts=True)

SMALL = (
    ReliableSearch(lying_origin(4), "one header, two members restart", [Exposure(headers=(A,)), RESTARTS, NO_VOTES]),
    ReliableSearch(
        lying_origin(4),
        "one member restarts and gets two headers, but no votes of the liar",
        [CALM, CALM, Exposure(votes=(), invalid=False)],
    ),
    ReliableSearch(
        lying_peer(4), "only the origin restarts and gets the liar's votes for A", [RESTARTS, NO_VOTES, NO_VOTES]
    ),
    DirectEchoSearch(lying_origin(4), "faults reach one member", [EVERYTHING, CALM, CALM]),
    DirectEchoSearch(lying_peer(4)),
    DirectEchoSearch(lying_origin(5), "one header, valid messages, no restarts", [CALM] * 4),
)

LARGE = (
    ReliableSearch(lying_origin(4), "all restart, the other faults reach one member", [EVERYTHING, RESTARTS, RESTARTS]),
    ReliableSearch(lying_peer(4)),
    ReliableSearch(lying_origin(5), "one header, valid messages, no restarts", [CALM, CALM, NO_VOTES, NO_VOTES]),
    DirectEchoSearch(lying_origin(4)),
    DirectEchoSearch(lying_peer(4)),
)
