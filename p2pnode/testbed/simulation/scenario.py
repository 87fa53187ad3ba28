"""Describes a simulated run: its nodes, the attacks of Byzantine nodes, and the network's schedule."""

import shlex
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from hashlib import blake2b
from random import Random

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.config.settings import check
from p2pnode.config.settings.table import SCHEDULE
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.steps.plan import Exchange

ONE_BROADCAST = "one-broadcast"
"""Name of the recipe that consists of a single broadcast."""

TWINS, RESTORED = "twins", "restored"

SIMULATED_ATTACKS = (TWINS, RESTORED)
"""Faults of honest code, which only the simulator has. Twins are two nodes with one key. With `RESTORED`, the first
Byzantine member is an honest node whose disk goes back to earlier copies."""

ADJACENT = "adjacent"

PLACEMENTS: dict[str, Callable[[int, int, Random], Iterable[int]]] = {
    ADJACENT: lambda n, byzantine, _: range(n - byzantine, n),
    "spread": lambda n, byzantine, _: (index * n // byzantine for index in range(byzantine)),
    "random": lambda n, byzantine, random: random.sample(range(n), byzantine),
}
"""Name → the Byzantine members among n. Leaders take turns in the order of the members, so the places matter."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """One run, without its seed.

    Args:
        nodes: n, of which `byzantine` are Byzantine.
        f: number of Byzantine nodes that the protocols tolerate.
        asked: the recipe's name and its options, as on the command line.
        attacks: attacks that all Byzantine nodes combine: `p2pnode.testbed.attacks.registry.ATTACKS`, and
            `SIMULATED_ATTACKS`.
        schedule: a key of `p2pnode.testbed.simulation.schedules.SCHEDULES`.
        train: settings for real models; None for small random vectors.
        real_signatures: use Ed25519 instead of ideal signatures.
        beyond_the_bound: allow runs that no theorem covers, such as `byzantine` > `f`.
        placement: a key of `PLACEMENTS`.
        placed: the Byzantine members; None for the last ones.
        parameters: the nominal size of the model in rounds without `train`; 0 for the size of the small vectors.
        change: a key of `p2pnode.testbed.simulation.rounds.proposals.CHANGES`. About `steps` rounds follow it,
            unless it comes at the end of the run.
        keep_best: as in a genesis, with `train`.
        states_sizes: whether the sites state gradient sizes, if their task has an optimizer of its own.
        fits_batch: whether the batch of `train` is a default, so that a node with fewer samples takes them all.
    """

    nodes: int
    byzantine: int
    f: int
    recipe: Recipe
    asked: tuple[str, ...]
    attacks: tuple[str, ...]
    schedule: str
    steps: int
    train: Training | None = None
    real_signatures: bool = False
    beyond_the_bound: bool = False
    placement: str = ADJACENT
    placed: tuple[PeerId, ...] | None = None
    parameters: int = 0
    change: str | None = None
    keep_best: bool = False
    states_sizes: bool = False
    fits_batch: bool = False

    @property
    def committee(self) -> Committee:
        return Committee(self.nodes, self.f)

    @property
    def exchanging(self) -> Committee:
        """The size and the tolerated Byzantine members of each group that exchanges vectors: all, or a circle."""
        return self.recipe.exchanging(self.committee)

    @property
    def honest(self) -> tuple[PeerId, ...]:
        liars = set(self.byzantine_members)
        return tuple(PeerId(i) for i in range(self.nodes) if i not in liars)

    @property
    def byzantine_members(self) -> tuple[PeerId, ...]:
        if self.placed is not None:
            return self.placed
        return tuple(PeerId(i) for i in range(self.nodes - self.byzantine, self.nodes))

    @property
    def restored(self) -> PeerId | None:
        """The member whose disk goes back to a backup. It counts among the Byzantine members."""
        return self.byzantine_members[0] if RESTORED in self.attacks and self.byzantine else None

    @property
    def twins(self) -> tuple[PeerId, ...]:
        """The members that run two nodes with one key."""
        liars = tuple(member for member in self.byzantine_members if member != self.restored)
        return liars if TWINS in self.attacks else ()

    def attacks_of(self, member: PeerId) -> list[str]:
        """Returns the attacks that the code of this member runs."""
        if member not in self.byzantine_members or member == self.restored:
            return []
        return [attack for attack in self.attacks if attack not in SIMULATED_ATTACKS]

    @property
    def alone(self) -> bool:
        """Whether the run is a single broadcast."""
        return self.recipe.name == ONE_BROADCAST

    def network(self, seed: int) -> bytes:
        """The network's name. It decides circles and leaders, so each seed has other ones."""
        name = b"p2pnode simulation" + (b" %d" % seed if self.recipe.circle or self.recipe.consensus else b"")
        return blake2b(name, digest_size=32).digest()

    def origin(self, seed: int) -> PeerId:
        """The origin of a single broadcast. For odd seeds it is a Byzantine node, if there is one."""
        return self.byzantine_members[0] if self.byzantine_members and seed % 2 else self.honest[0]

    def command(self, seed: int) -> str:
        """The command that repeats this run."""
        arguments: list[object] = ["p2pnode", "simulate", "--nodes", self.nodes, "--byzantine", self.byzantine]
        arguments += ["--f", self.f, "--recipe", *self.asked]
        arguments += ["--attack", ",".join(self.attacks)] if self.byzantine_members else []
        rounds = self.recipe.consensus is not None and self.train is None
        arguments += ["--colluders", self.placement] if rounds or self.placement != ADJACENT else []
        arguments += ["--parameters", self.parameters] if rounds else []
        arguments += ["--change", self.change] if self.change else []
        arguments += ["--schedule", self.schedule, "--steps", self.steps, "--seeds", 1, "--first-seed", seed]
        arguments += ["--beyond-the-bound"] if self.beyond_the_bound else []
        arguments += ["--train", *_options(self.train, fits_batch=self.fits_batch)] if self.train else []
        arguments += ["--keep-best"] if self.keep_best else []
        arguments += ["--real-signatures"] if self.real_signatures else []
        return shlex.join(map(str, arguments))


def training_settings(
    task: str, recipe: str, steps: int, local_steps: int | None = None, **chosen: float | None
) -> Training:
    """Training settings for a genesis. The recipe or the task replaces each None in `chosen`.

    Raises:
        ConfigError: for an unknown task, code that fails, or a value out of bounds.
    """
    from p2pnode.training.tasks.user_task import defaults_of  # needs torch

    defaults = defaults_of(task)
    if (template := RECIPES.get(recipe)) and local_steps:
        template = replace(template, local_steps=local_steps)
    values = defaults.schedule(template, {**chosen, "steps": steps})
    return check(Training, {"task": defaults.name, **values}, "training")


def _options(train: Training, *, fits_batch: bool) -> list[str]:
    """Returns the options that repeat this training. They state the whole schedule, so that no default replaces it."""
    chosen = train.model_dump(exclude={"task", "balance_floor"}, exclude_none=True)
    chosen |= {name: getattr(train, name) for name in SCHEDULE}
    del chosen["steps"]
    if fits_batch:  # A batch that the command states would not shrink.
        del chosen["local_batch"]
    flags = ["--balance"] if chosen.pop("balance", False) else ["--no-balance"] * (train.alpha is not None)
    return flags + [word for name, value in chosen.items() for word in (f"--{name.replace('_', '-')}", str(value))]


def one_broadcast(kind: str) -> Recipe:
    return Recipe(ONE_BROADCAST, (Exchange("model", kind, "mean", (1,)),))
