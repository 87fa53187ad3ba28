"""The task and the networks of the headline, and one training of any of them."""

import copy
import math
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from torch import Tensor, nn

from benchmarks.app import BenchFailed
from benchmarks.headline.byzfl_server import trained_by_byzfl
from benchmarks.headline.workload import with_flipped_labels, workload_of
from benchmarks.quality import training
from benchmarks.quality.attacked import Grid
from benchmarks.quality.lockstep import attacked_model
from benchmarks.quality.members import Habits
from benchmarks.quality.results import ROOT, Result, Run
from benchmarks.quality.workloads import SITES, Workload
from p2pnode.cli.options import names
from p2pnode.config import recipe_templates
from p2pnode.errors import ConfigError, NonFinite
from p2pnode.testbed.attacks.aiming.worst import SEARCH_SEED, Victim
from p2pnode.testbed.attacks.registry import WITHHOLD
from p2pnode.testbed.experiments.engine import attempt
from p2pnode.testbed.experiments.grid import NO_ATTACK, TrialSettings
from p2pnode.testbed.experiments.provenance import rule_for
from p2pnode.testbed.experiments.testnet_engine import on_testnet
from p2pnode.testbed.simulation.trial import Trial

RECIPES = "consensus", "trimmed"

UNDEFENDED, ALONE = "dsgd", "alone"

BYZFL = "ByzFL "
"""The name of a network of ByzFL begins with this; see `byzfl_network`."""

REAL = "real "
"""A network of real nodes is named by this and its recipe."""

ABSENT, FALSE_LABELS = "silent", "label-flip"
"""The fifth site sends nothing, or trains honestly on false labels. Each rule keeps f = 1."""

SEEDS = 31, 32, 33
"""The measured seeds have chosen none of our settings. They do choose among the searched networks of ByzFL."""

F = 1

_HABITS = {NO_ATTACK: Habits(), ABSENT: Habits(misses=lambda _: True), FALSE_LABELS: Habits(script=with_flipped_labels)}
"""In these runs, the fifth site aims at no rule."""

_COOLDOWN = recipe_templates.RECIPES["trimmed"].lr_cooldown
"""ByzFL, plain averaging and a site alone lower their learning rate as `trimmed` does by default."""

_POINTS = 30
"""A curve has at most so many."""


def byzfl_network(rule: str, lr: float) -> str:
    return f"{BYZFL}{rule} at {lr:g}"


def rule_and_rate(network: str) -> tuple[str, float]:
    """Returns the arguments of `byzfl_network`. The learning rate has the meaning of torch's SGD."""
    rule, _, lr = network.removeprefix(BYZFL).partition(" at ")
    return rule, float(lr)


@dataclass(frozen=True, slots=True)
class Setting:
    """Five sites, split by Dirichlet(`alpha`), each compute so many `gradients`. All else has its default."""

    data_dir: Path | None
    task: str = f"{ROOT}/examples/non_iid.py:task"
    gradients: int = 6000
    alpha: float = 0.1

    def run(self, network: str, attack: str, seed: int) -> Run:
        """Returns the name under which a training is stored."""
        recipe, run = network.removeprefix(REAL), Run(network, seed, attack, steps=self.gradients)
        if recipe not in recipe_templates.RECIPES:
            return run._replace(rule=None if recipe == ALONE else recipe)
        return run._replace(rule=rule_for(recipe), local_steps=recipe_templates.RECIPES[recipe].local_steps)

    def trial(self, network: str, attack: str, seed: int) -> Trial:
        """Returns the settings of a network. ByzFL has those of `resam`, whose workers send momenta too."""
        is_byzfl = network.startswith(BYZFL)
        recipe = "resam" if is_byzfl else UNDEFENDED if network == ALONE else network.removeprefix(REAL)
        settings = {
            "task": self.task,
            "data_dir": self.data_dir and str(self.data_dir),
            "recipe": recipe,
            "nodes": SITES,
            "byzantine": F,
            "alpha": self.alpha,
            "balance": False,
            "attack": attack,
            "seed": seed,
            "server": is_byzfl,
            "lr": rule_and_rate(network)[1] if is_byzfl else None,
            "lr_cooldown": None if recipe in RECIPES else _COOLDOWN,
        }
        trial = TrialSettings.model_validate({key: one for key, one in settings.items() if one is not None}).trial()
        return replace(trial, steps=self.gradients // trial.sweep().plan().local_steps)

    def work(self, network: str, seed: int) -> Workload:
        return workload_of(self.trial(network, NO_ATTACK, seed), self.gradients)

    def victim(self, network: str) -> Victim:
        """Describes a network to the search. ByzFL's attackers know the layers, as those of `trimmed` do."""
        recipe = network if network in RECIPES else "trimmed"
        grid = Grid(self.task, recipe, F, 1, recipe_templates.RECIPES[recipe].local_steps)
        victim = grid.victim("default", self.work(network, SEARCH_SEED))
        return victim if network in RECIPES else replace(victim, rotates=False, judges_work=False)

    def adapted(self, network: str, attack: str) -> str | None:
        """Returns another network's attack as this one can meet it, or None if it needs another recipe."""
        attack = ",".join(one for one in names(attack) if one != WITHHOLD or network == "trimmed")
        try:
            self.trial(network, attack, SEEDS[0])
        except ConfigError:
            return None
        return attack

    def train(self, network: str, attack: str, seed: int) -> Result:
        """Returns the honest sites' test accuracy and loss. A training that diverges has the accuracy 0, and NaN.

        Raises:
            BenchFailed: if real nodes fail.
        """
        if network.startswith(REAL):
            return _on_real_nodes(self.trial(network, attack, seed))
        work = self.work(network, seed)
        if network == ALONE:
            return training.without_network(work, seed, SITES - F, pools=False)
        attacks, own = ((), {SITES - 1: _HABITS[attack]}) if attack in _HABITS else (names(attack), {})
        if network.startswith(BYZFL):
            train = partial(trained_by_byzfl, rule=rule_and_rate(network)[0])
        else:
            local_steps = recipe_templates.RECIPES[network].local_steps
            train = partial(attacked_model, weighs=False, recipe=network, local_steps=local_steps)
        curve = _Curve(work, seed)
        try:
            model = train(work, seed, F, attacks, own=own, watch=None if seed == SEARCH_SEED else curve.note)
        except NonFinite:
            return Result(0.0, curve=curve.points or None, loss=math.nan)
        return Result(round(work.score(model), 6), curve=curve.points or None, loss=round(work.test_loss(model), 4))


class _Curve:
    """Scores the model at even intervals of a run."""

    def __init__(self, work: Workload, seed: int) -> None:
        self._work, self._model = work, copy.deepcopy(training.initial_model(work, seed))
        self.points: list[tuple[int, float]] = []

    def note(self, gradients: int, weights: Tensor) -> None:
        if gradients * _POINTS >= (len(self.points) + 1) * self._work.steps:
            nn.utils.vector_to_parameters(weights.clone(), self._model.parameters())
            self.points.append((gradients, round(self._work.score(self._model), 3)))


def _on_real_nodes(trial: Trial) -> Result:
    finished = attempt(0, trial, on_testnet, lambda _progress: None)
    if (outcome := finished.outcome) is None:
        raise BenchFailed(f"{trial.recipe} under {trial.attack}, with the seed {trial.seed}: {finished.error}")
    return Result(round(outcome.mean, 6), seconds=outcome.seconds, reached=outcome.reached, loss=outcome.loss)
