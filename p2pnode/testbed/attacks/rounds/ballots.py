"""What Byzantine leaders and voters send in the ballots of a round."""

from collections.abc import Collection
from dataclasses import replace
from random import Random

from p2pnode.protocols.header import PeerId
from p2pnode.protocols.rounds.messages import (
    Body,
    Choice,
    Listing,
    Members,
    Missing,
    ModelCertificate,
    Seal,
    UnionOffer,
    listing,
    round_name,
    seal,
)
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.votes import Commit, Decision, Prepare, Prepared, Renewal, Wish, commit, prepare
from p2pnode.testbed.attacks.forged_messages import Sign


class FalseVotes:
    """Makes false messages from what an honest core knows of its round."""

    def __init__(self, current: Round, sign: Sign, random: Random) -> None:
        self._round = current
        self._party = current.party
        self._name = round_name(current.party.network, current.slot)
        self._sign = sign
        self._random = random

    def listed(self, without: Collection[PeerId] = ()) -> Listing:
        """A list of the node's certificates, without these members if enough are left."""
        origins = tuple(sorted(self._round.certificates))
        fewer = tuple(origin for origin in origins if origin not in without)
        origins = fewer if len(fewer) >= self._party.committee.gather_quorum else origins
        return Listing(origins, self._sign(listing(self._name, origins).statement))

    def offer(self, ballot: int, own: Listing, without: PeerId | None = None) -> UnionOffer:
        """The union of this list and the peers' that lack `without`, whatever was prepared. They may be too few."""
        lists = tuple(
            (member, one.origins, one.signature)
            for member, one in sorted((self._round.ballots.lists | {self._party.me: own}).items())
            if without not in one.origins and self._round.certificates.keys() >= set(one.origins)
        )
        return UnionOffer(ballot, self._choice(tuple(sorted({one for _, of, _ in lists for one in of}))), lists)

    def censored(self, ballot: int, victim: PeerId) -> UnionOffer:
        """An offer without the victim: a valid one if there is any, else of too few lists or not of their union."""
        own = self.listed([victim])
        offer = self.offer(ballot, own, victim)
        if len(offer.lists) >= self._party.committee.gather_quorum or self._random.random() < 0.5:
            return offer
        offer = self.offer(ballot, own)
        return replace(offer, change=self._choice(tuple(one for one in offer.change.origins if one != victim)))

    def agreeing(self, vote: Body) -> Body | None:
        """The same vote as a peer's, so that each peer sees its own choice win."""
        match vote:
            case Prepare(ballot, digest):
                return Prepare(ballot, digest, self._sign(prepare(self._name, ballot, digest).statement))
            case Commit(prepared):
                return Commit(
                    prepared, self._sign(commit(self._name, prepared.ballot, prepared.change.digest).statement)
                )
            case Wish():
                return vote
        return None

    def forged(self, steps: int) -> Body:
        """A random message that claims a quorum, with the forger's signature repeated or under other names."""
        party, random = self._party, self._random
        choice, model = self._choice(tuple(sorted(self._round.certificates))), random.randbytes(32)
        names = random.choice([party.committee.members, (party.me,) * party.committee.n, (party.me,), ()])
        requests = (
            prepare(self._name, 0, choice.digest),
            commit(self._name, 0, choice.digest),
            seal(party.network, steps, model),
        )
        signatures = [self._sign(request.statement) for request in requests]
        prepares, commits, seals = (tuple((name, signature) for name in names) for signature in signatures)
        own, ballot = self.listed(), random.randrange(party.committee.n)
        forgeries: list[Body] = [
            Decision(0, choice, commits),
            Commit(Prepared(0, choice, prepares), signatures[1]),
            Renewal(ballot, Prepared(0, choice, prepares)),
            UnionOffer(ballot, choice, tuple((name, own.origins, own.signature) for name in names)),
            Listing((*names, PeerId(party.committee.n)), own.signature),
            Missing((*names, PeerId(party.committee.n))),
            ModelCertificate(model, seals),
            Seal(model, signatures[2]),
        ]
        return random.choice(forgeries)

    def _choice(self, origins: Members) -> Choice:
        updates = tuple((one, self._round.certificates[one].signed.header.digest) for one in origins)
        return Choice(self._round.ballots.base or self._name, updates)
