"""The site that the attackers of a workload train together. Their own rows are those of all f of them."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.quality.network import LOCAL_STEPS
from benchmarks.quality.training import Site
from benchmarks.quality.workloads import SGD, Workload, constant, cross_entropy
from p2pnode.aggregation.gradient_sizes import Codes
from p2pnode.errors import ConfigError
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.attacks.aiming.aims import MISLABEL, OWN_ROWS, Aim
from p2pnode.testbed.attacks.aiming.training import AttackerOptimizer, rows_among
from p2pnode.testbed.attacks.false_labels import mislabelled
from p2pnode.testbed.attacks.false_sizes import false_sizes
from p2pnode.testbed.attacks.registry import ASCENT, parse, training_among

SGD_RATE = 0.01
"""`ascent=sgd` trains at this rate, which is the default of a task."""


def attackers_site(work: Workload, model: nn.Module, attacks: Sequence[str], f: int, seed: int) -> Site | None:
    """Returns the site of the last f members, or None if none of these attacks trains.

    Raises:
        ConfigError: if an attack needs classes, and the workload has none.
    """
    if (aim := training_among(attacks)) is not None:
        return _steered_site(work, model, aim, f, seed)
    for attack in map(parse, attacks):
        if attack.name == ASCENT:
            if attack.parameter == "sgd":
                work = replace(work, optimizer=SGD, lr=SGD_RATE, schedule=constant, clip=None)
            return Site(replace(work, parts=[torch.cat(work.parts)]), model, [0], seed)
    return None


def _steered_site(work: Workload, model: nn.Module, aim: Aim, f: int, seed: int) -> Site:
    if aim.goal == MISLABEL:
        if work.loss is not None:
            raise ConfigError(
                f"--attacks {aim}: it needs samples with one class, and a workload has a loss of its own",
                remedy="choose another goal, or leave out table, vae and gpt",
            )
        work = replace(work, loss=_loss_of_false_labels)
    rows = torch.cat(work.parts[-f:]) if aim.rows == OWN_ROWS else rows_among(torch.cat(work.parts), aim)
    site, optimizer = Site(replace(work, parts=[rows], clip=None), model, [0], seed), AttackerOptimizer(aim)

    def steer(*_: object) -> None:
        """Takes the attacker's step. The workload's optimizer then finds no gradients, and moves nothing."""
        gradients = [torch.zeros_like(one) if one.grad is None else one.grad.to_dense() for one in site.weights]
        optimizer.step(site.vector, torch.cat([one.flatten() for one in gradients]))
        site.optimizer.zero_grad()

    site.optimizer.register_step_pre_hook(steer)
    return site


def _loss_of_false_labels(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    return cross_entropy(model, *mislabelled(model, x, y))


def stated_sizes(honest: Sequence[Codes], senders: Iterable[PeerId], lie: str | None) -> dict[PeerId, Codes]:
    """Returns the statement of each sender. The honest members come first. An attacker without a lie states none."""
    false = np.zeros_like(honest[0]) if lie is None else false_sizes(lie, np.stack(honest))
    return {index: honest[index] if index < len(honest) else false for index in senders}


def trained_model(site: Site, common: Tensor) -> Tensor:
    """Returns the model of the attackers' site after a round that begins at the common one."""
    site.vector.copy_(common)
    site.train(LOCAL_STEPS)
    return site.vector
