"""The messages that may reach one honest member: all that honest peers may send, and one lie of each kind."""

from enum import Flag, auto
from typing import NamedTuple

from p2pnode.masking.seeds import Sender
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.messages import CoinShares, Pieces, Seeds, WantSeeds
from tests.search.unmasking_rounds import EARLIER, LATER, UNMASKED

FALSE = b"f" * 32


class Scope(Flag):
    """What a search adds to restarts, lost links, and the honest messages that a member needs."""

    REORDERING = auto()
    """Honest shares and digests arrive in any order and any number of times, and a piece may arrive twice."""
    ALL_PEERS = auto()
    """All honest peers send, and not only the fewest with which the member must finish. It needs `REORDERING`."""
    FALSE_VOTES = auto()
    """The liar sends true and false shares and digests, and changes them at will."""
    MISPLACED_VOTES = auto()
    """The liar sends the true shares and digests of other sets."""
    FALSE_ANSWERS = auto()
    """The liar sends true and false seeds."""
    REQUESTS = auto()
    """The victim requests the seeds of the liar's update."""
    FALSE_REQUESTS = auto()
    """The liar requests seeds of its own update, of an honest one, and of one under a false origin."""
    STRAYS = auto()
    """Honest messages of the earlier round arrive late. The liar's name another round, or are malformed."""
    TWO_ROUNDS = auto()
    """The member begins a round earlier. It finishes or skips that round, and later forgets it."""

    def __str__(self):
        return ", ".join(one.name.lower().replace("_", " ") for one in self)


class Message(NamedTuple):
    """`content` describes the body in a trace."""

    sender: int
    slot: Slot
    body: object
    content: str

    def __str__(self):
        return f"{self.sender} sends {type(self.body).__name__} of round {self.slot.step}: {self.content}"


class Inbox:
    """The messages for the member `me`, while it is in the round `slot`.

    Attributes:
        helpers: the f+t honest peers on which progress may rest. At least f+1 of them are outside each set with `me`.
            At f = 0 they are t+1, which the victim needs for its seeds.
        votes: the honest shares, and then the honest digests.
        answers: the honest answers to a request for the seeds of the liar's update.
        requests: the victim's requests for these seeds, which the member must answer.
        others: all else that may arrive at any time, and on which no progress may rest.
    """

    def __init__(self, rounds, me, slot, scope):
        self._rounds, self._network, self._me = rounds, rounds.network, me
        assert Scope.REORDERING in scope or Scope.ALL_PEERS not in scope
        network = rounds.network
        peers = sorted(set(network.honest) - {me}, key=lambda peer: (peer - me) % network.n)
        self.helpers = tuple(peers[: max(network.f, 1) + network.t])
        senders = peers if Scope.ALL_PEERS in scope else self.helpers
        self.votes = self._votes(senders, slot)
        self.answers = self._answers(senders, slot)
        self.requests, self.others = [], []
        if Scope.REQUESTS in scope and me != network.victim:
            slots = [EARLIER, LATER] if Scope.TWO_ROUNDS in scope else [slot]
            self.requests = [self._request(network.victim, one, network.liar) for one in slots if one <= slot]
        if Scope.FALSE_VOTES in scope:
            self.others += self._false_votes(slot)
        if Scope.MISPLACED_VOTES in scope:
            self.others += self._misplaced_votes(slot)
        if Scope.FALSE_ANSWERS in scope and me == network.victim:
            self.others += self._false_answers(slot)
        if Scope.FALSE_REQUESTS in scope:
            self.others += self._false_requests(slot)
        if Scope.STRAYS in scope:
            self.others += self._strays(slot) + self._malformed(slot)

    def _votes(self, senders, slot):
        truth = self._rounds.truths[slot]
        return [
            Message(sender, slot, kind(tuple(values[index] for index in self._network.sets_without(sender))), "true")
            for kind, values in ((CoinShares, truth.shares), (Pieces, truth.pieces))
            for sender in senders
            if values
        ]

    def _false_votes(self, slot):
        """The member compares values only for equality, so one false value stands for all that no honest peer names."""
        true = self._votes([self._network.liar], slot)
        return true + [_altered(vote, (FALSE,) * len(values_of(vote.body)), "false for all sets") for vote in true]

    def _misplaced_votes(self, slot):
        true = self._votes([self._network.liar], slot)
        return [_altered(vote, (*values_of(vote.body)[1:], values_of(vote.body)[0]), "of other sets") for vote in true]

    def _answers(self, senders, slot):
        if self._me != self._network.victim:
            return []
        seeds = self._rounds.truths[slot].seeds[self._network.liar]
        return [
            self._answer(
                sender, slot, {one: seeds[one] for one in self._network.sets_without(sender, self._me)}, "true"
            )
            for sender in senders
        ]

    def _false_answers(self, slot):
        """The liar is the origin, so it knows all seeds, also those that the member must not have."""
        network, seeds = self._network, self._rounds.truths[slot].seeds[self._network.liar]
        held, forbidden = network.sets_without(self._me), network.sets_with(self._me)
        contents = {
            "all true seeds": {index: seeds[index] for index in held},
            "false seeds": dict.fromkeys(held, FALSE),
            "seeds of sets with the member, and of no set": {index: seeds[index] for index in forbidden} | {255: FALSE},
        }
        return [self._answer(network.liar, slot, content, name) for name, content in contents.items()]

    def _answer(self, sender, slot, seeds, content):
        member, origin = self._rounds.members[self._me], self._network.liar
        key = Sender(bytes([sender]) * 32, member.place(slot.step, origin))
        entries = b"".join(bytes([index]) + seed for index, seed in seeds.items())
        box = key.box("answer", entries, self._me, member.public_keys[self._me])
        return Message(sender, slot, Seeds(origin, key.public_key + box), content)

    def _request(self, sender, slot, origin, owner=None):
        owner = origin if owner is None else owner
        body = WantSeeds(origin, self._rounds.truths[slot].updates[owner])
        return Message(sender, slot, body, f"the update of {owner}, as that of {origin}")

    def _false_requests(self, slot):
        liar, honest = self._network.liar, self.helpers[0]
        return [self._request(liar, slot, *pair) for pair in ((liar, liar), (honest, honest), (liar, honest))]

    def _strays(self, slot):
        """An honest peer sends the messages of a round only to members that have entered it."""
        liar = self._network.liar
        if slot == EARLIER:
            return self._votes([liar], LATER)
        early = Message(self.helpers[0], slot, WantSeeds(liar, FALSE), "an update that has not arrived here")
        return [*self._votes([*self.helpers, liar], EARLIER), *self._answers(self.helpers, EARLIER), early]

    def _malformed(self, slot):
        network, honest, truth = self._network, self.helpers[0], self._rounds.truths[slot]
        count = len(network.sets_without(network.liar))
        bodies = [
            (slot, CoinShares((FALSE,) * (count - 1)), "too few"),
            (slot, Pieces((FALSE,) * (count + 1)), "too many"),
            (slot, WantSeeds(honest, FALSE), "an unknown update"),
            (slot, WantSeeds(network.n, truth.updates[honest]), "an origin that is no member"),
            (UNMASKED, WantSeeds(honest, self._rounds.unmasked_update), "an update without masks"),
            (slot, Seeds(network.honest[slot.step], FALSE), "an origin that the decision leaves out"),
        ]
        if self._me == network.victim:
            bodies.append((slot, Seeds(network.liar, b"short"), "too short for a box"))
        if not network.coin:
            bodies.append((slot, CoinShares((FALSE,) * count), "shares without a coin"))
        return [Message(network.liar, *body) for body in bodies]


def _altered(vote, values, content):
    return vote._replace(body=type(vote.body)(values), content=content)


def values_of(body):
    return body.shares if isinstance(body, CoinShares) else body.digests
