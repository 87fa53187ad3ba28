"""Two decided rounds on tiny payloads, and all that honest members may say about them.

The true shares, pieces and sums come from the simulator's checkers, which have every key and follow the specification
without the nodes' code. Every threshold here is computed from n, f and t.
"""

from dataclasses import dataclass, replace
from itertools import combinations
from random import Random
from typing import NamedTuple

import numpy as np

from p2pnode.masking.origin import mask
from p2pnode.masking.scheme import NoisyScheme, Scheme
from p2pnode.node.rounds.masked.member import UNTRAINED
from p2pnode.node.rounds.payloads import PEER_UPDATE, own_update
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.messages import Choice
from p2pnode.protocols.rounds.plan import OPENING, TRAINING, Plan
from p2pnode.testbed.simulation.rounds.invariants import RoundChecker
from p2pnode.testbed.simulation.rounds.machine import SimulatedLog
from p2pnode.testbed.simulation.rounds.masks import MaskChecker
from p2pnode.testbed.simulation.rounds.noise import NoiseChecker

UNMASKED, EARLIER, LATER = Slot(0, OPENING), Slot(0, TRAINING), Slot(1, TRAINING)
PARAMETERS, BASE = 6, b"b" * 32


@dataclass(frozen=True)
class Network:
    """The sizes of a network, and the roles of its members.

    Args:
        coin: whether the network has shared noise, or masks alone.
        victim: the honest member for which the liar's certified payloads have false seeds.
        idle: the members that state that they did not train. Only masks alone allow that.
    """

    n: int = 5
    f: int = 1
    t: int = 1
    coin: bool = True
    liar: int = 2
    victim: int = 3
    idle: tuple[int, ...] = ()

    def __str__(self):
        idle = f", {len(self.idle)} idle" if self.idle else ""
        return f"n = {self.n}, f = {self.f}, t = {self.t}, {'coin' if self.coin else 'masks alone'}{idle}"

    @property
    def honest(self):
        return tuple(member for member in range(self.n) if member != self.liar)

    def sets_without(self, *members):
        """Returns the sets of t that contain none of these members, by their index."""
        sets = enumerate(combinations(range(self.n), self.t))
        return {index: one for index, one in sets if not set(one) & set(members)}

    def sets_with(self, member):
        return {index: one for index, one in self.sets_without().items() if member in one}


class Truth(NamedTuple):
    """What follows from the decision of one round. Shares and pieces are in the order of the sets, if there are any.

    Args:
        updates: the digest of each member's update, also of those that the decision leaves out.
        seeds: all seeds of each of these updates, by origin and by the index of the set.
        summed: the origins in the sum.
    """

    choice: Choice
    updates: dict
    seeds: dict
    shares: tuple
    pieces: tuple
    piece_data: dict
    summed: tuple
    total: np.ndarray


class DecidedRounds:
    """Every member holds the updates of all members in both rounds. Each round leaves out other honest origins.

    Attributes:
        members: the keys of each member. They draw zeros, so that equal calls give equal ciphertexts.
        records: the updates on each member's disk.
        unmasked_update: the digest of an update in the round before, which has no masks.
    """

    def __init__(self, network):
        self.network = network
        sizes = network.n, network.f, network.t, PARAMETERS
        scheme = NoisyScheme(*sizes, UNTRAINED) if network.coin else Scheme(*sizes)
        update_bytes = {OPENING: 8, TRAINING: scheme.nbytes}
        self.plan = Plan(0, 3, update_bytes, 0, 0.0, collusion=network.t, piece_bytes=scheme.piece_bytes)
        self._log, self._decisions = SimulatedLog(), RoundChecker(scenario=None)
        self._decisions.logs[0] = self._log
        checker = NoiseChecker if network.coin else MaskChecker
        self._checker = checker(scheme, b"n" * 32, self._decisions, Random(0))
        self.members = [replace(member, random=bytes) for member in self._checker.members]
        self.unmasked_update = self._store(UNMASKED, np.zeros(8, np.uint8))
        self.truths = {slot: self._decide(slot) for slot in (EARLIER, LATER)}
        self.records = tuple(self._log.recover())

    def _decide(self, slot):
        network, checker = self.network, self._checker
        updates = {origin: self._store(slot, self._payload(slot, origin)) for origin in range(network.n)}
        left_out = network.honest[slot.step :][: network.f]
        choice = Choice(BASE, tuple(update for update in updates.items() if update[0] not in left_out))
        self._decisions.choices[slot] = choice
        payloads = {origin: checker._payload(slot, origin, digest) for origin, digest in updates.items()}
        seeds = {origin: checker._all_seeds(payload) for origin, payload in payloads.items()}
        shares = tuple(checker._toss(0, slot)[0]) if network.coin else ()
        true = checker._sum(0, slot)
        terms = [checker._terms(0, slot, payloads[one], checker._unmasked(payloads[one])) for one in true.origins]
        data = np.sum(terms, axis=0)[1:].astype(np.uint32).view(np.uint8) if terms else ()
        pieces = tuple(true.pieces.values())
        piece_data = {digest: piece.tobytes() for digest, piece in zip(pieces, data, strict=True)}
        return Truth(choice, updates, seeds, shares, pieces, piece_data, true.origins, true.total)

    def _payload(self, slot, origin):
        network, member = self.network, self._checker.members[origin]
        update = np.random.default_rng([slot.step, origin]).normal(size=PARAMETERS).astype(np.float32)
        place, x = member.place(slot.step, origin), member.integers(update, bound=0.0)
        trained, cheated = origin not in network.idle, [network.victim] if origin == network.liar else []
        return mask(member.scheme, place, x, member.public_keys, trained, member.random, false_seeds_for=cheated)

    def _store(self, slot, update):
        record = own_update(slot, BASE, update)._replace(kind=PEER_UPDATE)
        self._log.add(record)
        self._log.flush()
        return record.digest
