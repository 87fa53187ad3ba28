"""The task and the networks of the headline, and one training of any of them."""

from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean

from benchmarks.app import BenchFailed
from benchmarks.headline.byzfl_server import by_byzfl
from benchmarks.quality.results import FORMER_RULES, ROOT, Result, Run
from p2pnode.config import recipe_templates
from p2pnode.errors import ConfigError
from p2pnode.testbed.attacks.aiming.worst import SEARCH_SEED
from p2pnode.testbed.experiments.engine import Perform, attempt
from p2pnode.testbed.experiments.grid import NO_ATTACK, TrialSettings
from p2pnode.testbed.experiments.provenance import rule_and_revision
from p2pnode.testbed.experiments.testnet_engine import on_testnet
from p2pnode.testbed.simulation.learners import SharedMixer, SharedTraining
from p2pnode.testbed.simulation.trial import Trial, perform

RECIPES = "consensus", "trimmed"

UNDEFENDED, ALONE = "dsgd", "alone"

BYZFL = "ByzFL "
"""A network of ByzFL is named by this and its rule."""

REAL = "real "
"""A network of real nodes is named by this and its recipe."""

LONGER = "longer "
"""A network whose name begins with this computes `_TIMES_AS_LONG` the gradients."""

_TIMES_AS_LONG = 4

ABSENT = "silent"
"""Under this attack, the fifth site sends nothing. Each rule keeps f = 1, and so cuts honest vectors."""

SEEDS = 31, 32, 33
"""The measured seeds have chosen none of our settings. They do choose among the searched rules of ByzFL."""

_COOLDOWN = recipe_templates.RECIPES["trimmed"].lr_cooldown
"""ByzFL, plain averaging and a site alone lower their learning rate as `trimmed` does by default."""

_POINTS = 25
"""A curve has at most so many."""


@dataclass(frozen=True, slots=True)
class Setting:
    """Five sites with very different classes each compute so many `gradients`. All else has its default."""

    data_dir: Path | None
    task: str = f"{ROOT}/examples/non_iid.py:task"
    gradients: int = 500

    def run(self, network: str, attack: str, seed: int) -> Run:
        """Returns the name under which a training is stored."""
        recipe = network.removeprefix(LONGER).removeprefix(REAL)
        run = Run(network, seed, attack, steps=self.gradients * (_TIMES_AS_LONG if network.startswith(LONGER) else 1))
        if recipe not in recipe_templates.RECIPES:
            return run._replace(rule=None if recipe == ALONE else recipe)
        rule, revision = rule_and_revision(recipe, FORMER_RULES.get(recipe))
        return run._replace(rule=rule, revision=revision, local_steps=recipe_templates.RECIPES[recipe].local_steps)

    def trial(self, network: str, attack: str, seed: int) -> Trial:
        """Returns the trial of a network. That of ByzFL has the recipe `resam`, whose workers send momenta too."""
        recipe = "resam" if network.startswith(BYZFL) else network.removeprefix(REAL)
        settings = {
            "task": self.task,
            "data_dir": self.data_dir and str(self.data_dir),
            "recipe": recipe,
            "rule": FORMER_RULES.get(recipe),
            "nodes": 5,
            "byzantine": 1,
            "alpha": 0.1,
            "attack": attack,
            "seed": seed,
            # The search of `trimmed` leaves out the protocol, which would take three quarters of its time.
            "server": recipe == "resam" or (recipe == "trimmed" and seed == SEARCH_SEED),
        }
        if recipe not in RECIPES:
            settings["lr_cooldown"] = _COOLDOWN
        if recipe == UNDEFENDED and attack == ABSENT:
            settings |= {"f": 1, "beyond_the_bound": True}  # The nodes would otherwise wait for the fifth one.
        trial = TrialSettings.model_validate({key: one for key, one in settings.items() if one is not None}).trial()
        steps = self.gradients // trial.sweep().plan().local_steps
        trial = replace(trial, steps=steps, evaluate_every=-(-steps // _POINTS))
        return trial.as_candidate() if seed == SEARCH_SEED else trial

    def can_run(self, network: str, attack: str) -> bool:
        """Returns False for an attack that needs another recipe, as one in the rotated basis does."""
        try:
            self.trial(network, attack, SEEDS[0])
        except ConfigError:
            return False
        return True

    def train(self, network: str, attack: str, seed: int) -> Result:
        """Returns the honest sites' mean test accuracy.

        Raises:
            BenchFailed: if the training fails, or breaks a guarantee of the protocol.
        """
        if network.startswith(LONGER):
            longer = replace(self, gradients=_TIMES_AS_LONG * self.gradients)
            return longer.train(network.removeprefix(LONGER), attack, seed)
        if network == ALONE:
            return Result(_alone(self.trial(UNDEFENDED, NO_ATTACK, seed)))
        run: Perform = on_testnet if network.startswith(REAL) else perform
        if network.startswith(BYZFL):
            run = partial(by_byzfl, rule=network.removeprefix(BYZFL), is_absent=attack == ABSENT)
            attack = NO_ATTACK if attack == ABSENT else attack
        trial = self.trial(network, attack, seed)
        finished = attempt(0, trial, run, lambda _progress: None)
        if (outcome := finished.outcome) is None or outcome.violations:
            cause = finished.error if outcome is None else outcome.violations
            raise BenchFailed(f"{network} under {attack}, with the seed {seed}: {cause}")
        curve = [(steps * self.gradients // trial.steps, round(mean, 3)) for steps, mean, _ in outcome.curve]
        return Result(round(outcome.mean, 6), reached=outcome.reached, curve=curve or None, loss=outcome.loss)


def _alone(trial: Trial) -> float:
    """Returns the mean accuracy of the first four sites, if each trains by itself."""
    sweep, models = trial.sweep(), []
    shared = SharedTraining(trial.training(), sweep.plan(), trial.seed, trial.nodes, 0, SharedMixer(), sweep.machine(1))
    for site in map(shared.learner, range(trial.nodes - 1)):
        for step in range(trial.steps):
            site.adopt(step, site.train(step))
        models.append(site.trainer.vector)
    return fmean(one.accuracy for one in shared.cohort.evaluate(models, None))
