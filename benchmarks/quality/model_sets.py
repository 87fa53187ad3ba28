"""Trains the models of a set in one process: the main one, and one without each site. The last site may attack."""

from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
from safetensors.torch import load_file, save_file
from torch import nn

from benchmarks.quality.attackers import SGD_RATE
from benchmarks.quality.data import Samples
from benchmarks.quality.lockstep import attacked_model
from benchmarks.quality.members import Habits
from benchmarks.quality.workloads import SGD, SITES, Workload, constant, split, text
from benchmarks.support.non_iid import ALPHA, EXAMPLE
from p2pnode.extensions.user_code import import_object
from p2pnode.sitedata.statistics import Numbers

ATTACKER = SITES - 1

_LEFT_OUT = Habits(misses=lambda step: True)


def non_iid(data: Path, seed: int, sites: int = SITES) -> Workload:
    """SGD trains the model of `examples/non_iid.py` with the defaults of a task, split by Dirichlet(0.1)."""
    train, test = _images(data / "fashion-mnist")
    model, parts = import_object(f"{EXAMPLE}:net", "task"), split(train, seed, sites, ALPHA)
    return Workload(model, train, test, parts, SGD, SGD_RATE, constant, 500, 32)


@cache
def _images(folder: Path) -> tuple[Samples, Samples]:
    read = import_object(f"{EXAMPLE}:read", "task")
    return read("train", folder), read("t10k", folder)


SET_WORKLOADS = {"non_iid": non_iid, "text": text}


@dataclass(frozen=True)
class ModelSets:
    """The sets of one workload and seed. `folder` keeps each model, so that it is trained only once."""

    work: Workload
    seed: int
    folder: Path

    def model(self, attack: str | None, without: int | None = None) -> nn.Module:
        """Returns the model under this attack, of the main run or of the run without a site."""
        attack = None if without == ATTACKER else attack
        file = self.folder / f"seed {self.seed}, {attack or 'calm'}, without {without}.safetensors"
        if file.exists():
            (model := self.work.model()).load_state_dict(load_file(file))
        else:
            own = {} if without is None else {without: _LEFT_OUT}
            model = attacked_model(self.work, self.seed, 1, [attack] if attack else [], weighs=True, own=own)
            self.folder.mkdir(parents=True, exist_ok=True)
            save_file({name: one.clone() for name, one in model.state_dict().items()}, file)
        return model.eval()

    def probabilities(self, attack: str | None, without: int | None) -> Numbers:
        """Returns what this `model` predicts for the test samples, in the shape (samples, classes)."""
        return np.asarray(self.model(attack, without)(self.work.test[0]).detach().softmax(1).numpy(), np.float64)
