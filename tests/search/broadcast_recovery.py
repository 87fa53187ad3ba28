"""Checks progress in a search of a broadcast: after the last fault, the honest members finish without the liar.

A recovery begins at any combination of the members' lives. All messages and requests on the way are lost, and the liar
falls silent. Each honest member calls the real `retransmit` once for each honest peer. From then on each message
arrives exactly once, in rounds, and nothing else does. A vector arrives only if a member that keeps it sends it, or is
asked for it. A member keeps the vectors that it has proposed or echoed.

Each recovery runs in two orders, and must succeed in both:

* promptly: the origin starts first, messages arrive in the order of their sending, and vectors as soon as possible;
* reluctantly: each round's messages arrive backwards. Vectors and the origin's start wait until no message is left.

The lives of one member that send the same in a round stay together as one *group*. A state has one group for each
member, and so stands for all combinations of their lives. It has a move for each way in which the groups split in the
next round. These moves form no cycle, so each branch must end in a finished state.
"""

from collections import defaultdict
from functools import cache
from itertools import product
from typing import NamedTuple

from p2pnode.protocols.effects import FetchVector, SendVector
from tests.ideal import A, B
from tests.search.broadcast_member import NAMES, Input, describe
from tests.search.graph import Broken, Move
from tests.search.members import Numbering

ALL_OR_NONE = "all or none"
"""The promise that every member delivers if one has delivered in the life in which the recovery ends."""


class Terms(NamedTuple):
    """What stays the same during a recovery.

    Args:
        prompt: which of the two orders it has.
        promise: the guarantee by which every member must deliver, if there is one.
        kept: for each honest member, the vectors that it keeps.
        value: the vector with which the origin starts, if it has not started yet.
    """

    prompt: bool
    promise: str | None
    kept: tuple[frozenset, ...]
    value: bytes


class Group(NamedTuple):
    """Lives of one member that look the same to its peers.

    Args:
        vectors: those that have reached the member's caller.
        sent: the (receiver, message) pairs of the last round.
        is_due: whether a vector or the start still waits to be passed to the protocol.
    """

    lives: frozenset[int]
    vectors: frozenset[bytes]
    sent: tuple = ()
    is_due: bool = False
    fetches: bool = False
    delivered: bool = False


class Recovering(NamedTuple):
    """A state of a recovery, with the numbers of its terms and of each member's group."""

    terms: int
    groups: tuple[int, ...]


class Round(NamedTuple):
    """Describes a round of a recovery in a trace."""

    title: str
    recovery: Recovery
    groups: tuple[int, ...]

    def __str__(self):
        parts = []
        for member, number in zip(self.recovery.members, self.groups, strict=True):
            sent = [f"{describe(message)} to {to}" for to, message in self.recovery.groups[number].sent]
            parts.append(f"member {member.me} sends {', '.join(sent) or 'nothing'}")
        return f"{self.title}: {'; '.join(parts)}"


class Recovery:
    """The recoveries of one search."""

    def __init__(self, members):
        self.members = members
        self.groups, self._terms = Numbering(), Numbering()
        self._reconnect, self._receive = cache(self._reconnect), cache(self._receive)

    def begin(self, lives, voters, promise):
        """Yields the moves in which the links come back. `lives` has the possible lives of each member."""
        lost = voters["lost", A]
        keepers = {digest: (voters["echo", digest] | voters["proposal", digest]) - lost for digest in NAMES}
        if not lost and not self.members[0].cast.origin_lies:
            keepers[A].add(self.members[0].cast.origin)
        kept = tuple(frozenset(one for one in NAMES if member.me in keepers[one]) for member in self.members)
        for prompt in (True, False):
            terms = Terms(prompt, promise, kept, B if lost else A)
            splits = [
                self._reconnect(member, own, vectors, prompt, terms.value)
                for member, own, vectors in zip(self.members, lives, kept, strict=True)
            ]
            title = f"the liar falls silent, and all links come back {'promptly' if prompt else 'reluctantly'}"
            yield from self._combinations(title, self._terms.number(terms), splits)

    def moves(self, state):
        terms, groups = self._terms[state.terms], [self.groups[number] for number in state.groups]
        is_quiet = not any(group.sent for group in groups)
        if is_quiet and not any(group.is_due for group in groups):
            self._check_end(terms, groups)
            return
        splits = []
        for member, number in zip(self.members, state.groups, strict=True):
            inbox = self._inbox(member, terms, groups)
            splits.append(self._receive(member, number, inbox, terms.prompt or is_quiet, terms.value))
        yield from self._combinations("next round", state.terms, splits)

    def is_finished(self, state):
        return not any(self.groups[number].sent or self.groups[number].is_due for number in state.groups)

    def _check_end(self, terms, groups):
        promise = terms.promise
        if promise == ALL_OR_NONE and not any(group.delivered for group in groups):
            promise = None
        for member, group in zip(self.members, groups, strict=True):
            if not group.delivered and (promise or group.fetches):
                raise Broken("progress", f"member {member.me} never delivers, against {promise or 'availability'}")

    def _combinations(self, title, terms, splits):
        for groups in product(*splits):
            yield Move(Round(title, self, groups), Recovering(terms, groups), fair=True)

    def _inbox(self, member, terms, groups):
        """Returns what reaches the member in this round: inputs, and the digests of vectors."""
        inbox, keeps = [], dict(zip(member.cast.honest, terms.kept, strict=True))
        for sender, group in zip(member.cast.honest, groups, strict=True):
            for to, message in group.sent:
                if isinstance(message, FetchVector):
                    if sender == member.me and message.header.digest in keeps[to]:
                        inbox.append(message.header.digest)
                elif isinstance(message, SendVector):
                    if to == member.me and message.header.digest in keeps[sender]:
                        inbox.append(message.header.digest)
                elif to == member.me:
                    inbox.append(Input("handle", (sender, message)))
        return tuple(inbox if terms.prompt else reversed(inbox))

    def _reconnect(self, member, lives, vectors, prompt, value):
        start = member.inputs.bit(Input("start", (value,)))
        links = [member.inputs.bit(Input("retransmit", (peer,))) for peer in member.cast.honest if peer != member.me]
        outcomes = []
        for number in lives:
            starts = prompt and member.lives[number].may_start
            outcomes.append(self._feed(member, number, [start, *links] if starts else links))
        return self._split(member, outcomes, vectors)

    def _receive(self, member, group, inbox, settles, value):
        """Passes the inbox to each life of a group. If it `settles`, the start and the awaited vectors follow."""
        lives, vectors, *_ = self.groups[group]
        vectors |= {one for one in inbox if isinstance(one, bytes)}
        messages = [member.inputs.bit(one) for one in inbox if isinstance(one, Input)]
        start = member.inputs.bit(Input("start", (value,)))
        arrivals = {digest: member.inputs.bit(Input("payload_received", (digest,))) for digest in sorted(vectors)}
        outcomes = []
        for number in lives:
            number, sent = self._feed(member, number, messages)
            if settles:
                number, started = self._feed(member, number, [start] if member.lives[number].may_start else [])
                awaited = [bit for digest, bit in arrivals.items() if digest in member.lives[number].awaited]
                number, received = self._feed(member, number, awaited)
                sent += started + received
            outcomes.append((number, sent))
        return self._split(member, outcomes, vectors)

    @staticmethod
    def _feed(member, life, inputs):
        sent = ()
        for bit in inputs:
            life, _, more = member.step(life, bit)
            sent += more
        return life, sent

    def _split(self, member, outcomes, vectors):
        """Sorts the (life, sent) pairs into groups, and returns their numbers."""
        alike = defaultdict(set)
        for number, sent in outcomes:
            life = member.lives[number]
            is_due = life.may_start or bool(life.awaited & vectors)
            alike[sent, is_due, life.fetches and not life.delivered, life.delivered].add(number)
        return [self.groups.number(Group(frozenset(lives), vectors, *looks)) for looks, lives in alike.items()]
