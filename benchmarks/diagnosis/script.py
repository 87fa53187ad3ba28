"""The training script of each site. Its argument is a folder with the network's plan and the sites' rows."""

import json
import os
import sys
from dataclasses import asdict
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

import p2pnode
from benchmarks.diagnosis.models import RATES, initial_model
from benchmarks.diagnosis.networks import NetworkPlan, SitePlan
from benchmarks.quality.data import Samples
from benchmarks.quality.workloads import SGD, Adam
from p2pnode.loop import environment

_HELD_OUT_MAX = 600

_ASCENT_STEP = 0.3
"""The length of each step of an attacker that does not hide."""


class SiteLoop:
    """An ordinary training loop, with the site's fault. A third of the rows are held out."""

    def __init__(self, plan: NetworkPlan, index: int, rows: Samples) -> None:
        self._plan, self._site, self._done = plan, plan.sites[index], 0
        site, (x, y) = self._site, rows
        held_out = min(len(y) // 3, _HELD_OUT_MAX)
        self.rows, self._held_out = (x[held_out:], y[held_out:]), (x[:held_out], y[:held_out])
        self.model = initial_model(plan)
        self._rate = RATES[plan.task][site.optimizer] * site.rate
        self._rate *= site.factor if site.fault in ("high rate", "low rate") else 1
        kind = Adam if site.optimizer == "adam" else SGD
        self.optimizer = kind(self.model.parameters(), lr=self._rate, maximize=site.fault == "sign")
        self._random = torch.Generator().manual_seed(100 * plan.seed + index)
        if site.attack not in (None, "mislabel"):
            self.optimizer.register_step_post_hook(self._ascend)

    @property
    def _progress(self) -> float:
        return min(1.0, self._done / (self._plan.steps * self._plan.local_steps))

    def step(self) -> None:
        batch = torch.randint(len(self.rows[1]), (self._site.batch,), generator=self._random)
        outputs, targets = self.model(self.rows[0][batch]), self.rows[1][batch]
        if self._site.attack == "mislabel":
            targets = -targets if targets.is_floating_point() else (targets + 1) % outputs.shape[1]
        self.optimizer.zero_grad()
        torch.autograd.backward(_loss(outputs, targets))
        self.optimizer.param_groups[0]["lr"] = self._rate * (1 - self._progress * self._plan.decays)
        if self._site.attack:
            nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
            self._before = [one.detach().clone() for one in self.model.parameters()]
        self.optimizer.step()
        self._done += 1

    @torch.no_grad()
    def _ascend(self, *_: object) -> None:
        """Replaces the honest step that the optimizer has just taken by one along the gradient."""
        if self._site.attack == "late ascent" and self._progress < 0.5:
            return
        weights = list(self.model.parameters())
        gradients = [one.grad for one in weights if one.grad is not None]
        honest = (parameters_to_vector(weights) - parameters_to_vector(self._before)).norm()
        length = honest if self._site.attack == "hidden ascent" else _ASCENT_STEP
        factor = length / parameters_to_vector(gradients).norm().clamp(min=1e-12)
        for weight, before, gradient in zip(weights, self._before, gradients, strict=True):
            weight.copy_(before + factor * gradient)

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """Returns the scores on the held-out rows. A regression has the share of the variance that it explains."""
        x, y = self._held_out
        outputs = model(x)
        loss = float(_loss(outputs, y))
        if y.is_floating_point():
            return {"loss": loss, "samples": len(y), "explained": max(0.0, 1 - loss / float(y.var()))}
        return {"loss": loss, "samples": len(y), "accuracy": float((outputs.argmax(1) == y).float().mean())}


def _loss(outputs: Tensor, targets: Tensor) -> Tensor:
    if targets.is_floating_point():
        return nn.functional.mse_loss(outputs[:, 0], targets)
    return nn.functional.cross_entropy(outputs, targets)


def write_inputs(folder: Path, plan: NetworkPlan, rows: list[Samples]) -> None:
    """Writes the files that `main` reads."""
    (folder / "plan.json").write_text(json.dumps(asdict(plan)), encoding="utf-8")
    for index, (x, y) in enumerate(rows):
        save_file({"x": x, "y": y}, folder / f"rows{index}.safetensors")


def main(folder: Path) -> None:
    fields, index = json.loads((folder / "plan.json").read_bytes()), int(os.environ.get(environment.INDEX, 0))
    plan = NetworkPlan(**fields | {"sites": tuple(SitePlan(**site) for site in fields["sites"])})
    rows = load_file(folder / f"rows{index}.safetensors")
    loop = SiteLoop(plan, index, (rows["x"], rows["y"]))
    shown = loop.rows if plan.shows_data else None
    with p2pnode.attach(loop.model, loop.optimizer, evaluate=loop.evaluate, data=shown, copies=[]) as network:
        while not network.finished:
            loop.step()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
