"""A network of `consensus` that trains one linear layer, whose inputs make the loss steep, flat or level."""

import math
from typing import get_args

import numpy as np

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.defence.stages.accounts import Cause, factors_of, verdict
from p2pnode.defence.stages.fold import Fold
from p2pnode.defence.stages.judge import Judge
from p2pnode.node.rounds.first_model import first_model
from p2pnode.protocols.committee import Committee
from p2pnode.updates.payload import Claim

SHAPE = (16, 48)
LENGTH = SHAPE[0] * SHAPE[1]
STEEP, FLAT, UNFELT = (np.arange(LENGTH) % SHAPE[1] // 16 == kind for kind in range(3))
"""The weights of the inputs that are large, that are small, and that no usual site has."""


def unit(vector):
    return vector / max(np.linalg.norm(vector), 1e-30)


def direction(where, seed=0):
    return unit(np.random.default_rng([seed, 1]).normal(size=len(where)) * where)


SIGNAL = direction(np.arange(LENGTH) >= LENGTH // 32)


class Network:
    """Each site steps towards its own optimum, with noise that follows its inputs, as under SGD.

    The first `liars` members have no judge. They accuse all others as hard as they can.
    """

    def __init__(self, n=5, f=1, rule=None, *, liars=None, seed=0, unlike=0.3, names=None, judged=True, **training):
        recipe = build_recipe("consensus", Committee(n, f), rule=rule, codec="float32")
        training = Training(**{"steps": 10**6, "local_batch": 1, "momentum": 0.9, "lr": 1.0} | training)
        self.n, self.liars, self.step, self.stated = n, f if liars is None else liars, 0, None
        self.names, self.random = [*(names or map(str, range(n)))], np.random.default_rng(seed)
        self.model = first_model(np.zeros(LENGTH, np.float32), recipe, training, f, self.names)
        self.optima = self.random.normal(size=LENGTH) + unlike * self.random.normal(size=(n, LENGTH))
        self.curvatures = np.tile(STEEP + 0.01 * FLAT, (n, 1))
        self.judges = {}
        for member in range(self.liars, n) if judged and self.model.needs_opinions else ():
            self.start_judge(member)

    def start_judge(self, member):
        self.judges[member] = Judge(Fold([SHAPE], self.names[member].encode()), self.names, member)
        self.model.judges[:] = self.judges.values()
        return self.judges[member]

    def opinions(self, members):
        lie = np.where(np.arange(self.n) < self.liars, 0, 255).astype(np.uint8)
        return {one: self.judges[one].opinions() if one in self.judges else lie for one in members}

    def run(self, rounds, change=lambda rows, network: None, absent=(), samples=None):
        claims = [Claim(1, number) for number in samples or [0] * self.n]
        for _ in range(rounds):
            noise = np.sqrt(self.curvatures) * self.random.normal(size=self.optima.shape)
            rows = 0.1 * self.curvatures * (self.optima - self.model.vector) + 0.05 * noise
            change(rows, self)
            sent = {i: self.model.format.encode(row, claims[i]) for i, row in enumerate(rows) if i not in absent}
            opinions = self.opinions(sent) if self.judges else None
            self.contributions = self.model.advance(self.step, sent, self.stated, opinions)
            self.step += 1
        return self

    @property
    def factors(self):
        """The factors that the verdicts ask for."""
        return factors_of(verdict(self.opinions(range(self.n))))

    @property
    def causes(self):
        """The cause of each verdict that takes more than a fifth of a weight."""
        verdicts, causes = verdict(self.opinions(range(self.n))), get_args(Cause)
        return {member: causes[verdicts[member] % len(causes)] for member in np.flatnonzero(self.factors < 0.8)}

    def lowest_factors(self, rounds, change=lambda rows, network: None):
        return np.min([self.run(1, change).factors for _ in range(rounds)], axis=0)


def spread(rows, network, signal=0.3):
    """The updates are a common signal and noise in all weights, as under Adam."""
    rows[:] = signal * SIGNAL + network.random.normal(size=rows.shape) / LENGTH**0.5


def pulling(way, reach=1.0):
    """The liars pull from the honest mean. With the reach 1, they sit at the honest radius, so nothing clips them."""

    def change(rows, network):
        honest = rows[network.liars :]
        mean = honest.mean(axis=0)
        radius = np.linalg.norm(honest - mean, axis=1).max()
        rows[: network.liars] = mean + reach * radius * unit(way(mean, network) if callable(way) else way)

    return change


def model_of(shapes, codec, n=4, rounds=100):
    """Returns a common model of zeros, under the default rule."""
    f = (n - 1) // 3
    recipe = build_recipe("consensus", Committee(n, f), codec=codec, local_steps=10)
    training = Training(steps=rounds, local_batch=1, momentum=0.9, lr=1.0)
    return first_model(np.zeros(sum(map(math.prod, shapes)), np.float32), recipe, training, f, shapes=shapes)
