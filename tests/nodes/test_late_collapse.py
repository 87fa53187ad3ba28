"""A model that collapses late never ends a real one-site run unnoticed, whatever `evaluate` reports beside the loss.

Only the held-out loss says what a collapse is, so no rule of the node has a part in that. The model has saved a tenth
of the best constant answer's loss before the fault, and keeps less than a quarter of that gain.
"""

import json
import random
from contextlib import suppress

import pytest
import torch
from torch import nn
from torch.nn import functional

import p2pnode
from p2pnode.errors import RunFailed
from tests.loops import EXACT, homes_for

pytestmark = pytest.mark.nightly

ROUNDS, LOCAL_STEPS, ROWS = 30, 10, 4000

SEEDS = [0, 2, 24, 25, 26, 27, 58, 84, 103]
"""The first two collapse plainly. The others have a rare outcome, and lose little of their gain or their accuracy."""


class Task:
    def __init__(self, seed):
        draw = random.Random(seed)
        torch.manual_seed(seed)
        self.rare = draw.choice([0, 0, 0, 0.1, 0.03, 0.01])
        shares = torch.tensor([1 - self.rare, self.rare]) if self.rare else torch.ones(draw.choice([2, 4, 10]))
        self.y = torch.multinomial(shares, 2 * ROWS, replacement=True)
        self.x = torch.randn(2 * ROWS, 8) + draw.choice([0.4, 0.8, 1.5]) * torch.randn(len(shares), 8)[self.y]
        self.model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, len(shares)))
        self.recipe, self.by_hand = draw.choice(["consensus", "trimmed"]), draw.random() < 0.3
        self.metrics = draw.choice([[], ["accuracy"], ["accuracy"], ["recall", "accuracy"], ["error"]])
        self.fault = draw.choice(["empty labels", "empty labels", "shuffled labels", "blank inputs", "high rate"])
        self.turn = draw.randrange(18, 27) * LOCAL_STEPS

    def loss(self, outputs, y):
        if self.by_hand:
            return -outputs.log_softmax(1).gather(1, y[:, None]).mean()
        return functional.cross_entropy(outputs, y)

    def evaluate(self, model):
        outputs, y = model(self.x[ROWS:]), self.y[ROWS:]
        right = (outputs.argmax(1) == y).float()
        known = {"accuracy": right.mean(), "error": 1 - right.mean(), "recall": right[y == 1].mean()}
        return {"loss": self.loss(outputs, y), "samples": ROWS} | {name: known[name] for name in self.metrics}

    def gain(self):
        constant = torch.special.entr(self.y[ROWS:].bincount() / ROWS).sum()
        return 1 - (self.evaluate(self.model)["loss"] / constant).item()

    def step(self, optimizer, step):
        rows, fault = torch.randint(ROWS, (128,)), self.fault if step >= self.turn else None
        x, y = self.x[rows] * (fault != "blank inputs"), self.y[rows] * (fault != "empty labels")
        optimizer.param_groups[0]["lr"] = 3 if fault == "high rate" else 0.03
        optimizer.zero_grad()
        self.loss(self.model(x), y.flip(0) if fault == "shuffled labels" else y).backward()
        optimizer.step()

    def run(self, folder):
        """Returns the codes of the verdicts, with "fails" if the run does, or None if the model has not collapsed."""
        recipe = {"name": self.recipe, "local_steps": LOCAL_STEPS, **(EXACT if self.recipe == "consensus" else {})}
        scoring = {"rollback": True} if self.recipe == "consensus" else None
        [home] = homes_for(self.model, folder, rounds=ROUNDS, scoring=scoring, **recipe)
        optimizer, gains = torch.optim.Adam(self.model.parameters(), fused=True), []
        with suppress(RunFailed), p2pnode.attach(self.model, optimizer, home.path, evaluate=self.evaluate):
            for step in range(ROUNDS * LOCAL_STEPS):
                if step in (self.turn, ROUNDS * LOCAL_STEPS - 1):
                    gains.append(self.gain())
                self.step(optimizer, step)
        if gains[0] < 0.1 or gains[-1] >= gains[0] / 4:
            return None
        end = json.loads(home.result.read_text())
        codes = [one["code"] for one in end["findings"] if one["code"].startswith("verdict")]
        return codes + ["fails"] * bool(end["failure"])


def collapses(folder, seeds):
    """Yields each of these seeds whose model has collapsed, with what its site is told."""
    for seed in seeds:
        if (codes := Task(seed).run(folder / str(seed))) is not None:
            yield seed, codes


def test_drawn_collapses_get_a_verdict(tmp_path):
    found = dict(collapses(tmp_path, SEEDS))
    assert [seed for seed, codes in found.items() if codes] == SEEDS
