"""Draws a sound network of unlike sites from a seed. With an odd seed, one of its sites has a fault."""

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass, replace

BUILT_IN = "digits", "table"
"""These tasks need no files."""

TASKS = (*BUILT_IN, "mlp", "cnn", "questions", "letters")

_TEXTS = "questions", "letters"

FAULTS = "units", "classes", "words", "high rate", "low rate", "sign", "attack"

_FACTORS = {"units": (255, 1 / 255, 18, 1000), "high rate": (30, 100, 1000), "low rate": (0.03, 0.01, 0.001)}

_MEMBERS_FOR_A_FAULT = {"trimmed": 4, "consensus": 3}

ATTACKS = "ascent", "hidden ascent", "late ascent", "mislabel"
"""An attacker climbs its loss by SGD, as fast as it can, or with steps as long as its honest ones, or only in the
second half of the run. Or it trains each sample towards the next class, or a number towards its negative."""


@dataclass(frozen=True, slots=True)
class SitePlan:
    """How one site trains.

    Args:
        size: The site's number of rows, relative to the others'.
        contrast: Its instruments multiply the features by this factor.
        rate: The factor on the task's usual learning rate.
        fault: One of `FAULTS`, or None. `factor` is the size of wrong units or of a wrong rate.
        attack: One of `ATTACKS`, if the fault is an attack.
    """

    size: float
    contrast: float
    batch: int
    optimizer: str
    rate: float
    fault: str | None = None
    factor: float = 1.0
    attack: str | None = None


@dataclass(frozen=True, slots=True)
class NetworkPlan:
    """A network, with its task and its sites.

    Args:
        alpha: The sites' shares of the classes follow Dirichlet(alpha). A small value makes them very unlike.
        decays: Whether the learning rates fall to zero.
        shows_data: Whether the scripts give `data=` to `attach`.
    """

    seed: int
    task: str
    recipe: str
    f: int
    steps: int
    local_steps: int
    alpha: float
    decays: bool
    shows_data: bool
    sites: tuple[SitePlan, ...]

    @property
    def faulty(self) -> int | None:
        """Returns the index of the site with the fault, if there is one."""
        return next((index for index, site in enumerate(self.sites) if site.fault), None)

    def without_fault(self) -> NetworkPlan:
        return replace(self, sites=tuple(replace(site, fault=None, factor=1.0, attack=None) for site in self.sites))


def draw_network(seed: int, tasks: Sequence[str] = TASKS) -> NetworkPlan:
    """Returns the network of this seed. The odd seeds take the faults in turn, as far as the tasks allow them."""
    draw = random.Random(seed)
    faults = [fault for fault in FAULTS if _tasks_for(fault, tasks)]
    fault = faults[seed // 2 % len(faults)] if seed % 2 else None
    task, n = draw.choice(_tasks_for(fault, tasks)), draw.randint(3, 7)
    recipe = draw.choice(["trimmed", "consensus"])
    usual, other = draw.sample(["adam", "sgd"], 2)
    sites = [_draw_site(draw, other if draw.random() < 0.05 else usual) for _ in range(n)]
    if fault is not None:
        index, attack = draw.randrange(n), draw.choice(ATTACKS) if fault == "attack" else None
        sites[index] = replace(sites[index], fault=fault, factor=draw.choice(_FACTORS.get(fault, (1,))), attack=attack)
    steps, local_steps = draw.choice([(15, 10), (30, 10), (40, 5), (80, 1) if recipe == "trimmed" else (20, 5)])
    return NetworkPlan(
        seed,
        task,
        recipe,
        f=0 if draw.random() < 0.15 else (n - 1) // _MEMBERS_FOR_A_FAULT[recipe],
        steps=steps,
        local_steps=local_steps,
        alpha=draw.choice([0.1, 0.3, 1.0, 10.0]),
        decays=draw.random() < 0.3,
        shows_data=draw.random() < 0.5,
        sites=tuple(sites),
    )


def _tasks_for(fault: str | None, tasks: Sequence[str]) -> list[str]:
    match fault:
        case "units":
            return [task for task in tasks if task not in _TEXTS]
        case "words":
            return [task for task in tasks if task in _TEXTS]
        case "classes":
            return [task for task in tasks if task not in ("table", "letters")]
    return list(tasks)


def _draw_site(draw: random.Random, optimizer: str) -> SitePlan:
    def up_to(factor: float) -> float:
        return math.exp(draw.uniform(-1, 1) * math.log(factor))

    return SitePlan(up_to(3), up_to(1.3), draw.choice([16, 32, 32, 64]), optimizer, draw.choice([1, 1, up_to(2)]))
