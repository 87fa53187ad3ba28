"""Decides which members get which messages of a liar, and when. Each run of a set has its own draw.

It also forges the decisions that liars offer.
"""

from dataclasses import replace
from math import inf

from p2pnode.config.changes import ChangeDocument
from p2pnode.network.codec import Done, encode
from p2pnode.protocols.change import Approval, Change, Offer, Stop
from p2pnode.protocols.effects import Certificate, Echo, Proposal
from p2pnode.protocols.rounds.messages import Begin, Listing, ModelCertificate, RoundMessage, Seal, UnionOffer, Vouch
from p2pnode.protocols.votes import Commit, Decision, Prepare, Renewal, Wish, commit

_BALLOTS = (Wish, Renewal, Prepare, Commit, Decision)

FAMILIES = {
    "round": (Vouch, Begin, Proposal, Echo, Certificate, Listing, UnionOffer, *_BALLOTS, Seal, ModelCertificate),
    "change": (Approval, Stop, Offer, *_BALLOTS),
    "end": (Done,),
}
"""The kinds of messages in the order of their protocol. A lie withholds several in a row."""


def some_time(random):
    """Returns seconds that are short beside a round, or beside a node's waits of 900 s, or longer than several."""
    return random.choice((1, 30, 300, 900, 3000)) * random.uniform(0.5, 1.5)


def forged_decision(random, run):
    """Returns bytes that claim to end this network, and that the liars can make without an honest member's key."""
    document = run.proposal or ChangeDocument(network=run.network.hex(), steps=1)
    change = Change(document.encoded, random.randint(1, run.scenario.steps))
    statement, liars = commit(run.network, 0, change.digest).statement, run.scenario.byzantine_members
    signed = tuple((liar, run._signs[liar](statement)) for liar in sorted(liars))
    forgeries = [Decision(0, change, signed), Done()]
    forgeries += [Decision(0, change, tuple((member, one) for member in run._members)) for _, one in signed]
    forgeries += [other.decision for other in run.whole.runs.values() if other is not run and other.decision]
    if run.decision is not None and run.decision.change != change:
        forgeries.append(replace(run.decision, change=change))
    return encode(random.choice(forgeries))


class Withholding:
    """The liars of one run keep some kinds of messages from some members, for a time or for good.

    Often they favour a few members, who get everything, and so are ahead of the others.
    """

    def __init__(self, random, members, now):
        self._until = {}
        others = random.sample(members, len(members) - random.randint(1, len(members) // 2))
        for family, kinds in FAMILIES.items():
            for _ in range(random.choice((0, 1, 1))):
                first = random.choice((0, max(0, len(kinds) - 2), random.randrange(len(kinds))))
                last = random.choice((first, len(kinds), len(kinds), random.randrange(first, len(kinds))))
                until = random.choice((inf, inf, now + some_time(random)))
                victims = random.choice((others, others, random.sample(members, random.randint(1, len(members)))))
                self._until |= {(family, kind, one): until for kind in kinds[first : last + 1] for one in victims}

    def until(self, message, peer):
        """Returns the time from which on the peer gets this message."""
        if isinstance(message, RoundMessage):
            return self._until.get(("round", type(message.body), peer), 0.0)
        return self._until.get(("end" if isinstance(message, Done) else "change", type(message), peer), 0.0)
