"""The site that the attackers of a workload train together. Their own rows are those of all f of them."""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import nn

from benchmarks.quality.training import Site
from benchmarks.quality.workloads import SGD, Workload, constant
from p2pnode.errors import ConfigError
from p2pnode.testbed.attacks.aiming.aims import MISLABEL, OPPONENTS_ROWS, OWN_ROWS, Aim
from p2pnode.testbed.attacks.aiming.training import AttackerOptimizer, rows_among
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
            return Site(replace(work, parts=[torch.cat(work.parts)], first_parts=None), model, [0], seed)
    return None


def _steered_site(work: Workload, model: nn.Module, aim: Aim, f: int, seed: int) -> Site:
    if aim.goal == MISLABEL and work.loss is not None:
        raise ConfigError(
            f"--attacks {aim}: it needs samples with one class, and a workload has a loss of its own",
            remedy="choose another goal, or leave out table, vae and gpt",
        )
    if aim.rows == OPPONENTS_ROWS:
        rows = work.parts[min(aim.opponent or 0, len(work.parts) - f - 1)]
    else:
        rows = torch.cat(work.parts[-f:]) if aim.rows == OWN_ROWS else rows_among(torch.cat(work.parts), aim)
    site = Site(replace(work, parts=[rows], first_parts=None, clip=None, balance=None), model, [0], seed)
    site.steer, site.mislabels = AttackerOptimizer(aim).step, aim.goal == MISLABEL
    return site
