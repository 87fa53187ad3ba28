"""Compares all that one honest member sends, stores, fetches and opens with what follows from the decision."""

from functools import cache

from p2pnode.masking.scheme import KEY_BYTES
from p2pnode.masking.seeds import unbox
from p2pnode.protocols.rounds.messages import CoinShares, Pieces
from p2pnode.protocols.rounds.transfers.downloads import Source
from tests.search.graph import Broken
from tests.search.unmasking_messages import values_of


class Checks:
    """Each method raises `Broken` if the member `me` breaks a guarantee."""

    def __init__(self, rounds, me):
        self._rounds, self._network, self._me = rounds, rounds.network, me
        self._seeds = {
            seed: rounds.network.sets_without()[index]
            for truth in rounds.truths.values()
            for seeds in truth.seeds.values()
            for index, seed in seeds.items()
        }
        """The set of each seed of each update."""
        self.votes, self.answer, self.stored = cache(self.votes), cache(self.answer), cache(self.stored)

    def due(self, slot):
        """Returns the kinds of votes that the member must send in this round."""
        truth = self._rounds.truths[slot]
        return [kind for kind, values in ((CoinShares, truth.shares), (Pieces, truth.pieces)) if values]

    def lacked_pieces(self, slot):
        """Returns the set of each piece that the member must fetch, by its digest."""
        pieces = self._rounds.truths[slot].pieces
        return {pieces[index]: members for index, members in self._network.sets_with(self._me).items() if pieces}

    def job(self, job, decided):
        if job.slot not in decided or job.choice != self._rounds.truths[job.slot].choice:
            raise Broken("after the decision", f"{self._me} sums masks of {job.slot} that it has not decided")

    def votes(self, slot, body, decided):
        """Checks shares of the coin, or digests of pieces."""
        if slot not in decided:
            raise Broken("after the decision", f"{self._me} sends {type(body).__name__} of the undecided {slot}")
        truth = self._rounds.truths[slot]
        true = truth.shares if isinstance(body, CoinShares) else truth.pieces
        if not true or values_of(body) != tuple(true[index] for index in self._network.sets_without(self._me)):
            guarantee = "one coin" if self._network.coin else "one sum"
            raise Broken(guarantee, f"{self._me} sends other {type(body).__name__} than those of the decided sum")

    def answer(self, slot, body, peer):
        """Checks seeds that reach a peer. Returns whether they are all that the two members may both know."""
        place, secret = self._rounds.members[peer].place(slot.step, body.origin), self._rounds.members[peer].secret
        key, box = body.sealed[:KEY_BYTES], body.sealed[KEY_BYTES:]
        contents = [unbox("answer", box, key, place, member, secret) for member in range(self._network.n)]
        for seed, members in self._seeds.items():
            if seed in body.sealed:
                raise Broken("secrecy", f"{self._me} sends a seed outside a box")
            if peer in members and any(seed in content for content in contents):
                raise Broken("secrecy", f"{self._me} gives {peer} the seed of the set {members}")
        seeds = self._rounds.truths[slot].seeds[body.origin]
        shared = self._network.sets_without(self._me, peer)
        return all(bytes([index]) + seeds[index] in contents[peer] for index in shared)

    def stored(self, data):
        if any(seed in data for seed in self._seeds):
            raise Broken("secrecy", f"{self._me} stores a seed outside a box")

    def blamed(self, peer):
        if peer != self._network.liar:
            raise Broken("no false blame", f"{self._me} reports the honest member {peer}")

    def repeated(self, repeated, announced, decided):
        """Checks that each peer gets again, on a new link, all votes that the member has announced."""
        for peer, slot, effects in repeated:
            for effect in effects:
                self.votes(effect.message.slot, effect.message.body, decided)
            arriving = [one.message for one in effects if one.to is None or peer in one.to]
            kinds = {(message.slot, type(message.body)) for message in arriving}
            for kind in (CoinShares, Pieces):
                if (slot, kind) in announced and (slot, kind) not in kinds:
                    raise Broken("no veto", f"{self._me} does not repeat its {kind.__name__} of {slot} to {peer}")

    def granted(self, served, announced, decided):
        """Checks that the member grants each peer the pieces that the peer lacks, and nothing else."""
        for slot, truth in self._rounds.truths.items():
            sets = self._network.sets_without(self._me).items() if truth.pieces and slot in decided else ()
            allowed = {(peer, slot, truth.pieces[index]) for index, members in sets for peer in members}
            of_round = {request for request in served if request[1] == slot}
            if forbidden := of_round - allowed:
                raise Broken("secrecy", f"{self._me} serves {min(forbidden)[0]} what is no piece for it in {slot}")
            if (slot, Pieces) in announced and (refused := allowed - of_round):
                raise Broken("no veto", f"{self._me} refuses {min(refused)[0]} a piece that it named in {slot}")

    def served(self, slot, digest, data):
        if data is None:
            raise Broken("no veto", f"{self._me} cannot compute a piece that it grants in {slot}")
        if data != self._rounds.truths[slot].piece_data[digest]:
            raise Broken("one sum", f"{self._me} serves other bytes than the piece of the decided sum in {slot}")

    def wanted(self, slot, digest, sources):
        """Checks a download, which accepts any bytes with this digest. Returns the sources that have the piece."""
        if (members := self.lacked_pieces(slot).get(digest)) is None:
            raise Broken("one sum", f"{self._me} fetches what is not its piece of the decided sum in {slot}")
        if len({source.peer for source in sources}) <= self._network.f:
            raise Broken("no veto", f"{self._me} asks so few peers for a piece that all of them may be liars")
        nbytes = len(self._rounds.truths[slot].piece_data[digest])
        return {one.peer for one in sources if one == Source(one.peer, slot, digest, nbytes)} - set(members)

    def opened(self, slot, origins, entries):
        truth = self._rounds.truths[slot]
        if origins != truth.summed or (origins and list(entries) != truth.total.tolist()):
            raise Broken("one sum", f"{self._me} opens another sum than the plain one of {truth.summed} in {slot}")
