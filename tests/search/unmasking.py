"""Searches all states of the real `Unmasking` and `MaskedWork`, with the coin of shared noise and with masks alone.

**A state** is one honest member: its `Unmasking`, its `MaskedWork` with the log, its waiting jobs, and what it has sent
and received since its last restart. The payloads, boxes, shares and pieces are real, for a model of six parameters.
The liar is member 2. Its payload is in the decision, and has false seeds for member 3, the victim.

**A move** is one of these. `Scope` says which of them a search has.

* The member learns the decision. Any message may arrive before that.
* A message arrives, or a piece that the member requested. Or the worker finishes its oldest job.
* All peers enter the round on a new link, and request every piece.
* A link of the victim breaks and returns. It loses the answers that were due, and the real `ask` must ask again.
* The member restarts from its log, by the real `recover`. It loses its jobs and all messages. No step writes more than
  one record, so this covers a restart between any two writes. The number of restarts has no bound.
* The member enters the next round, with or without the sum of this one. Later it forgets the earlier round.

**Members are searched one by one**, and not as a product of their states. That loses no behaviour:

* *Safety.* A member may receive, at any time, each message that is true for the decision. The search checks that it
  sends only true messages. So no honest member can be the first in a network to send another, and each run of the
  network is a path in each member's search. `unmasking_checks` has the guarantees.
* *Progress.* A member must finish by fair moves, which rest only on what the search proves of its peers in an earlier
  stage. First, a member that has an update answers each request for its seeds, without any other input. Second, with
  such answers alone, it sends its shares. Only then is the arrival of its peers' shares fair. Third, it names its
  pieces, and only then is the arrival of its peers' digests and pieces fair. A message is fair once after each
  restart, because in every state the real `retransmit` must repeat all that a member has sent to all. Only f+t honest
  peers help. Once the member has all its pieces, none does, because they may have forgotten the round.

**Further reductions**, and what they lose:

* The liar has one false value for shares and digests. The code only compares them, so one liar gains nothing by more.
  Its false seeds and malformed messages are samples of each kind.
* Without `Scope.ALL_PEERS`, only f+t honest peers send. Without `Scope.REORDERING`, their shares and digests arrive
  once, in one order. No search has all scopes, so a fault that needs a combination which none has is missed.
* Two states that differ only in the order of a dictionary count as one. With t > 1, pieces arrive in one order,
  and the bytes that a member serves are not compared between the arrivals of its first and its last piece.
* The member proceeds after each input, and not after a batch. Only the forgetting of a round comes between
  the computation of a job and its report.

**The search leaves out** the ballots, the check of a payload's proofs, the download of updates, and the strength of
the cryptography. It also leaves out `Rounds`, the driver, `Downloads`, `Serving` and the links, and assumes what they
promise: they call `proceed` only with a stored decision, and `ask` and `retransmit` for each new link; they flush the
log before they send; they try each source; and they drop bytes with another digest than the requested one. So false
bytes can do harm only under a false digest, which the search checks. `test_unmasking` checks the promises of `Rounds`
on single examples. The disk loses no flushed record. With f = 1, only one origin gives false seeds.
"""

from typing import NamedTuple

from tests.search.graph import Move, Search
from tests.search.unmasking_messages import Scope
from tests.search.unmasking_moves import MemberMoves
from tests.search.unmasking_rounds import DecidedRounds, Network


class _Start(NamedTuple):
    """The state before a member is chosen."""

    moves: tuple


class UnmaskingSearch(Search):
    """Searches these honest members one by one, and by default all of them."""

    def __init__(self, network, scope, members=None):
        self._network, self._scope, self._members = network, scope, members or network.honest

    def __str__(self):
        members = ", ".join(f"{me} (victim)" if me == self._network.victim else str(me) for me in self._members)
        return f"{self._network}; members {members}; {self._scope or 'no further scope'}"

    def first(self):
        """Begins anew. Only the states hold results of real calls, so none of these outlives a search."""
        rounds = DecidedRounds(self._network)
        firsts = {me: MemberMoves(rounds, me, self._scope).first() for me in self._members}
        return _Start(tuple(Move(f"member {me} starts", first, fair=True) for me, first in firsts.items()))

    def moves(self, state):
        return state.moves if isinstance(state, _Start) else state.member.moves(state)

    def is_finished(self, state):
        return not isinstance(state, _Start) and state.member.is_finished(state)


COIN, MASKS = Network(coin=True), Network(coin=False)
TWO_COLLUDERS = Network(n=7, t=2)
"""A member lacks six shares and pieces here. With t = 1 it lacks one of each, so their order cannot matter."""

_VICTIM = (COIN.victim,)
_VOTES = Scope.REORDERING | Scope.FALSE_VOTES
_ALL_REQUESTS = Scope.REQUESTS | Scope.FALSE_REQUESTS

SMALL = (
    UnmaskingSearch(COIN, Scope.FALSE_VOTES, members=(0,)),
    UnmaskingSearch(COIN, Scope.REORDERING, members=(4,)),
    UnmaskingSearch(COIN, Scope.STRAYS, _VICTIM),
    UnmaskingSearch(COIN, Scope.FALSE_ANSWERS, _VICTIM),
    UnmaskingSearch(COIN, Scope.TWO_ROUNDS, members=(4,)),
    UnmaskingSearch(MASKS, _VOTES, members=(1,)),
    UnmaskingSearch(MASKS, _ALL_REQUESTS, members=(4,)),
    UnmaskingSearch(MASKS, Scope.TWO_ROUNDS | Scope.REQUESTS, members=(1,)),
    UnmaskingSearch(MASKS, Scope.TWO_ROUNDS, _VICTIM),
    UnmaskingSearch(Network(coin=False, idle=(2,)), Scope.STRAYS, _VICTIM),
    UnmaskingSearch(Network(coin=False, idle=(2, 4)), Scope.STRAYS, _VICTIM),
    UnmaskingSearch(TWO_COLLUDERS, Scope(0), members=(4,)),
)

LARGE = (
    UnmaskingSearch(COIN, _VOTES | Scope.ALL_PEERS, members=(0,)),
    UnmaskingSearch(COIN, _VOTES, members=(1, 3, 4)),
    UnmaskingSearch(COIN, Scope.FALSE_VOTES | Scope.FALSE_ANSWERS, _VICTIM),
    UnmaskingSearch(COIN, _ALL_REQUESTS, members=(1,)),
    UnmaskingSearch(COIN, Scope.TWO_ROUNDS | Scope.STRAYS, members=(0, *_VICTIM)),
    UnmaskingSearch(MASKS, _VOTES | Scope.ALL_PEERS | Scope.MISPLACED_VOTES | Scope.STRAYS, members=(0, 1, 4)),
    UnmaskingSearch(MASKS, _VOTES | Scope.FALSE_ANSWERS, _VICTIM),
    UnmaskingSearch(MASKS, Scope.FALSE_REQUESTS, _VICTIM),
    UnmaskingSearch(TWO_COLLUDERS, Scope.FALSE_VOTES, members=(0,)),
    UnmaskingSearch(TWO_COLLUDERS, Scope(0), _VICTIM),
)
