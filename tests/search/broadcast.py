"""Searches all states of one broadcast with one liar, on the real protocol objects.

A **state** has the facts of each honest member: its votes, the messages that it has sent, and its deliveries. It stands
for every combination of lives, that is of real objects and disks, in which the members can have these facts.

A **move** lets one member take inputs until it adds a fact. An input is a message, a valid or invalid vector, a call of
`retransmit` or `finalize`, the origin's start, or a restart. A restart keeps only the signer's disk, also in the middle
of a call that writes twice. A restarted origin may have lost its vector A, and start with B. Further moves begin a
recovery from each state, which checks progress: see `tests.search.broadcast_recovery`.

These reductions lose no behaviour:

* A message that was sent can arrive at any later time, repeatedly or never. This covers lost links, and a crash that
  loses any suffix of a call's effects.
* Inputs that add no fact are invisible to other members. So each member's lives are searched alone, by `Futures`.
  That search does not know in which order the peers' facts arose, and so it can only add behaviour.
* The liar knows each signature as soon as it is made, and any vector can arrive at any time.
* A member that has sent a valid certificate may have sent any valid one for that header.
* A and B are interchangeable if the origin lies. So at most half of the honest members echo B.

These are left out:

* There is one slot, one liar and two vectors. Signatures are ideal, and the signer's disk is never lost.
* An `Exposure` may spare a member some faults. Each search names what it spares.
* A member that gets invalid messages has reported the liar for them from the start of each life. Any other member
  forgets such reports after each call. So no life has reported only some kinds of invalid messages.
* Inputs that are expected to do nothing are tried in a row. Two of them that undo each other's change are missed.
* Progress is checked in two orders of messages from each state, not in all.
* The callers of a broadcast are not run: routing by slot and origin, the transfer of vectors, and timers.
"""

from abc import abstractmethod
from collections import defaultdict
from functools import cache
from typing import NamedTuple

from tests.ideal import A, B
from tests.search.broadcast_liar import Cast, Liar
from tests.search.broadcast_member import NAMES, RESTART, Fact, Input, Member
from tests.search.broadcast_recovery import Recovering, Recovery
from tests.search.graph import Broken, Move, Search

F = 1


def echo_quorum(n):
    """Returns the least size at which any two sets of members share an honest one. It does not ask `Committee`."""
    return next(size for size in range(n + 1) if 2 * size - n > F)


def lying_origin(n, quorum=None):
    return Cast(n, origin=n - 1, liar=n - 1, quorum=quorum or echo_quorum(n))


def lying_peer(n, quorum=None):
    """The origin is the first honest member, and the liar has honest members on both sides."""
    return Cast(n, origin=0, liar=2, quorum=quorum or echo_quorum(n))


class Exposure(NamedTuple):
    """The faults that reach one honest member.

    Args:
        headers: the vectors whose signed headers the liar shows to it.
        votes: the vectors for which the liar sends it votes.
        invalid: whether the liar sends it invalid messages.
    """

    restarts: bool = True
    headers: tuple[bytes, ...] = (A, B)
    votes: tuple[bytes, ...] = (A, B)
    invalid: bool = True


EVERYTHING = Exposure()
CALM = Exposure(restarts=False, headers=(A,), votes=(A,), invalid=False)
"""The liar only chooses when, and whether, to send this member the valid messages for A."""


class Offer(NamedTuple):
    """The inputs that can reach a member. Invalid messages are apart, since some lives do not get them."""

    usual: int
    invalid: int


class BroadcastSearch(Search):
    """All states of one broadcast. A subclass names the protocol and the liar's messages, and adds guarantees.

    Args:
        limits: says in words what `exposures` spares.
        exposures: one for each honest member, in order. Without them, every fault reaches every member.
    """

    name: str
    carriers: tuple[type, ...]
    """The protocol's types of messages that carry a header."""

    def __init__(self, cast, limits="", exposures=None):
        self.cast, self.limits = cast, limits
        self.exposures = dict(zip(cast.honest, exposures or [EVERYTHING] * len(cast.honest), strict=True))

    def __str__(self):
        liar = "lying origin" if self.cast.origin_lies else "lying peer"
        return ", ".join(filter(None, [self.name, f"n = {self.cast.n}", liar, self.limits]))

    @abstractmethod
    def make(self, party, slot, origin):
        """Returns the real protocol object."""

    @abstractmethod
    def messages(self, exposure, proposed, echoed):
        """Returns the (sender, message) pairs that can reach a member, beside those that honest members sent to it."""

    @abstractmethod
    def invalid_messages(self, proposed, echoed):
        """Returns the liar's invalid messages. `Liar` explains the arguments."""

    @abstractmethod
    def admitted(self, member, life, offer):
        """Returns those of the offered inputs that the search gives to the life with this number."""

    def check_life(self, life):
        """Raises `Broken` if the life of one member breaks a guarantee of this protocol."""

    def check(self, voters):
        """Raises `Broken` if the facts break a guarantee. `voters[kind, digest]` are the members with that fact."""
        for kind in ("proposal", "echo", "ready"):
            if both := voters[kind, A] & voters[kind, B]:
                raise Broken("no contradiction", f"member {min(both)} makes its {kind} for A and for B")
        if voters["delivery", A] and voters["delivery", B]:
            raise Broken("consistency", "honest members deliver A and B")
        for digest, name in NAMES.items():
            if voters["delivery", digest] and not self.cast.origin_lies and not voters["proposal", digest]:
                raise Broken("integrity", f"a member delivers {name}, which the origin has not signed")
            # A quorum has at least f+1 honest members, which is availability. Two quorums share one: consistency.
            holders = voters["echo", digest] | voters["proposal", digest]
            if (voters["delivery", digest] or voters["ready", digest]) and len(holders) < self.cast.quorum - F:
                raise Broken(
                    "quorum", f"{name} is accepted, but the only honest members behind it are {holders or 'none'}"
                )

    def promise(self, voters):
        """Returns the guarantee by which every honest member must deliver, if there is one."""
        return "validity" if not self.cast.origin_lies and not voters["lost", A] else None

    def first(self):
        """Forgets all calls, since a test may have changed the protocol since the last exploration."""
        self.liar = Liar(self.cast)
        self.members = [Member(me, self) for me in self.cast.honest]
        self._recovery = Recovery(self.members)
        self._futures, self._unsent_inputs = cache(Futures), cache(self._find_unsent_inputs)
        return (0,) * len(self.members)

    def moves(self, state):
        if isinstance(state, Recovering):
            yield from self._recovery.moves(state)
            return
        facts = {member.me: member.facts.values(bits) for member, bits in zip(self.members, state, strict=True)}
        voters = defaultdict(set)
        for me, own in facts.items():
            for kind, what, _ in own:
                voters[kind, what].add(me)
        self.check(voters)
        lives = []
        for index, member in enumerate(self.members):
            futures = self._futures(member, state[index], self._offer(member, facts, voters), self.admitted)
            lives.append(futures.lives)
            is_mirrored = 2 * len(voters["echo", B] | {member.me}) > len(self.members)
            for following, path in futures.exits.items():
                if not (is_mirrored and following & member.facts.bit(Fact("echo", B))):
                    yield Move(path, (*state[:index], following, *state[index + 1 :]), fair=False)
        yield from self._recovery.begin(lives, voters, self.promise(voters))

    def is_finished(self, state):
        return isinstance(state, Recovering) and self._recovery.is_finished(state)

    def _offer(self, member, facts, voters):
        proposed = frozenset(digest for digest in NAMES if self.cast.origin_lies or voters["proposal", digest])
        echoed = frozenset((one, digest) for digest in NAMES for one in voters["echo", digest])
        usual, invalid = self._unsent_inputs(member, proposed, echoed)
        for sender, own in facts.items():
            for kind, what, to in own:
                if to == member.me:
                    messages = self.liar.valid_certificates(what, echoed) if kind == "certificate" else [what]
                    usual |= member.inputs.set_of(Input("handle", (sender, message)) for message in messages)
        return Offer(usual, invalid)

    def _find_unsent_inputs(self, member, proposed, echoed):
        """Returns the inputs other than the messages that honest members have sent."""
        cast, exposure = self.cast, self.exposures[member.me]
        inputs = [RESTART] if exposure.restarts else []
        inputs += [Input("handle", pair) for pair in self.messages(exposure, proposed, echoed) if pair[0] != member.me]
        inputs += [Input("payload_received", (digest,)) for digest in NAMES]
        inputs += [Input("payload_invalid", (digest,)) for digest in NAMES if cast.origin_lies or digest == B]
        inputs += [Input("retransmit", (peer,)) for peer in range(cast.n) if peer != member.me]
        inputs += [Input("start", (digest,)) for digest in NAMES if member.me == cast.origin]
        inputs.append(Input("finalize"))
        invalid = self.invalid_messages(proposed, echoed) if exposure.invalid else []
        return Offer(*map(member.inputs.set_of, (inputs, [Input("handle", (cast.liar, one)) for one in invalid])))


class Futures:
    """Searches one member alone, from its first life, through all inputs that add no fact beyond `facts`.

    `lives` are those that the member can have with exactly these facts. `exits` has the larger sets of facts to which
    one more input leads from there, each with a `Path`.
    """

    def __init__(self, member, facts, offer, admitted):
        self.member, self.exits = member, {}
        nodes = [(member.first, 0)]
        self.parents = {nodes[0]: None}
        for node in nodes:  # the list grows meanwhile
            life, known = node
            inputs = admitted(member, life, offer)
            for bit, steps in self._steps(node, inputs).items():
                for following, added, _ in steps if bit & inputs else ():
                    if added & ~facts:
                        if known == facts and facts | added not in self.exits:
                            self.exits[facts | added] = Path(self, node, bit)
                    elif (target := (following, known | added)) not in self.parents:
                        self.parents[target] = node, bit
                        nodes.append(target)
        self.lives = frozenset(life for life, known in nodes if known == facts)

    def _steps(self, node, inputs):
        try:
            return self.member.steps(node[0], inputs)
        except Broken as broken:
            raise Broken(broken.guarantee, f"{broken.detail}, after the inputs of {Path(self, node, 0)}") from broken


class Path(NamedTuple):
    """Describes a move in a trace, by all inputs since the member's first life. `last` follows the node."""

    futures: Futures
    node: tuple[int, int]
    last: int

    def __str__(self):
        member, bits, node = self.futures.member, [self.last], self.node
        while self.futures.parents[node] is not None:
            node, bit = self.futures.parents[node]
            bits.append(bit)
        inputs = [str(given) for bit in reversed(bits) for given in member.inputs.values(bit)]
        return f"member {member.me}: {', '.join(inputs) or 'none'}"
