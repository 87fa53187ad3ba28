"""Draws tiny runs of three sites, each with a fault and with a sound twin, and trains them by plain averaging.

Only the loss on the pooled held-out data says what a run is, so no rule of the node has a part in that. A twin is
*sound* if its loss is a tenth below that of the best constant answer. A faulty run is *ruined* if it closes less than a
tenth of the gap from that constant to its sound twin. Runs that are not finite always fail, and are left out.
"""

import copy
import math
import random

import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector, vector_to_parameters

SITES, ROUNDS, LOCAL_STEPS, ROWS, BATCH = 3, 12, 4, 400, 32
DATA = ("numbers", "large units", "unlike numbers", "classes", "unequal classes", "unlike classes", "rare outcome")
FAULTS = ("high rate", "high rate at one site", "late leap", "rising rate", "slow ascent")
HOSTS = ("consensus", "trimmed task", "trimmed script")


class Draw:
    """Holds the data, the initial model, the optimizer and the fault of one seed."""

    def __init__(self, seed):
        draw, self.seed = random.Random(seed), seed
        torch.manual_seed(seed)
        self.data, self.fault, self.host = draw.choice(DATA), draw.choice(FAULTS), draw.choice(HOSTS)
        self.classes = 0 if self.data in DATA[:3] else 2 if self.data == "rare outcome" else draw.choice([2, 4, 10])
        self.by_hand, self.has_accuracy = draw.random() < 0.2, self.classes and draw.random() < 0.7
        self.unit = 10 ** draw.uniform(2, 5) if self.data == "large units" else 1
        self.factor, self.turn = 10 ** draw.uniform(1, 3.5), draw.randrange(4, ROUNDS - 1) * LOCAL_STEPS
        depth, layer = draw.randrange(3), draw.choice([nn.ReLU, nn.ReLU, nn.Tanh])
        hidden = [each for _ in range(depth) for each in (nn.Linear(8, 8), layer())]
        self.model = nn.Sequential(*hidden, nn.Linear(8, self.classes or 1))
        self.adam = draw.random() < 0.6
        self.rate = 0.03 * self.unit ** (1 / (depth + 1)) if self.adam else 0.3 if self.classes else 0.05
        truth, offset, held_out = torch.randn(self.classes or 1, 8), draw.choice([0, 1, 3]), draw.choice([60, 300])
        rows = [self._rows(truth, offset, ROWS + held_out) for _ in range(SITES)]
        self.train, self.test = ([(x[part], y[part]) for x, y in rows] for part in (slice(ROWS), slice(ROWS, None)))

    def _rows(self, truth, offset, rows):
        x = torch.randn(rows, 8)
        if not self.classes:
            if self.data == "unlike numbers":
                x, offset = x / 2 + torch.randn(8), offset + torch.randn(()) / 2
            return x, self.unit * (x @ truth.T / 3 + offset + 0.3 * torch.randn(rows, 1))
        shares = {
            "classes": torch.ones(self.classes),
            "unequal classes": 0.25 ** torch.arange(self.classes),
            "unlike classes": torch.distributions.Dirichlet(torch.full([self.classes], 0.2)).sample(),
            "rare outcome": torch.tensor([0.95, 0.05]),
        }[self.data]
        y = torch.multinomial(shares, rows, replacement=True)
        return x + truth[y] * (0.4 if self.data == "rare outcome" else 0.7), y

    def loss(self, outputs, y):
        if self.by_hand:
            return -outputs.log_softmax(1).gather(1, y[:, None]).mean() if self.classes else (outputs - y).pow(2).mean()
        return (functional.cross_entropy if self.classes else functional.mse_loss)(outputs, y)

    def evaluate(self, site, model):
        x, y = self.test[site]
        outputs = model(x)
        accuracy = {"accuracy": (outputs.argmax(1) == y).float().mean()} if self.has_accuracy else {}
        return {"loss": self.loss(outputs, y), "samples": len(y), **accuracy}

    def optimizer(self, parameters):
        return (torch.optim.Adam if self.adam else torch.optim.SGD)(parameters, self.rate, fused=True)

    def faulty_rate(self, site, step):
        factors = {
            "high rate": self.factor,
            "high rate at one site": 1 if site else self.factor,
            "late leap": 10 * self.factor if step >= self.turn else 1,
            "rising rate": self.factor ** (step / (ROUNDS * LOCAL_STEPS)),
            "slow ascent": -1 if step >= self.turn else 1,
        }
        return self.rate * factors[self.fault]

    def step(self, site, step, model, optimizer, faulty):
        optimizer.param_groups[0]["lr"] = self.faulty_rate(site, step) if faulty else self.rate
        x, y = (each[step * BATCH % (ROWS - BATCH) :][:BATCH] for each in self.train[site])
        optimizer.zero_grad()
        self.loss(model(x), y).backward()
        optimizer.step()

    def run(self, faulty):
        """Returns the common weights after 0, 1, … rounds."""
        models = [copy.deepcopy(self.model) for _ in range(SITES)]
        optimizers = [self.optimizer(model.parameters()) for model in models]
        path = [parameters_to_vector(self.model.parameters()).detach()]
        for first in range(0, ROUNDS * LOCAL_STEPS, LOCAL_STEPS):
            for site, model in enumerate(models):
                vector_to_parameters(path[-1].clone(), model.parameters())
                for step in range(first, first + LOCAL_STEPS):
                    self.step(site, step, model, optimizers[site], faulty)
            path.append(sum(parameters_to_vector(model.parameters()).detach() for model in models) / SITES)
        return path

    def model_of(self, weights):
        vector_to_parameters(weights, (model := copy.deepcopy(self.model)).parameters())
        return model

    def gain(self, weights):
        """Returns the share of the best constant's loss that these weights save on the pooled held-out data."""
        x, y = map(torch.cat, zip(*self.test, strict=True))
        constant = torch.special.entr(y.bincount() / len(y)).sum() if self.classes else y.var(correction=0)
        return 1 - (self.loss(self.model_of(weights)(x), y) / constant).item()

    def is_sound(self, twin):
        return self.gain(twin) >= 0.1

    def is_ruined(self, weights, twin):
        return -math.inf < self.gain(weights) < 0.1 * self.gain(twin)


def runs(seeds):
    """Yields each sound and each ruined run of these seeds, as its draw, whether it is ruined, and its weights."""
    for draw in map(Draw, seeds):
        if draw.is_sound((twin := draw.run(faulty=False))[-1]):
            yield draw, False, twin
            if draw.is_ruined((path := draw.run(faulty=True))[-1], twin[-1]):
                yield draw, True, path
