"""What `--overlap` costs in accuracy. `busy --options=--overlap` measures what it gains in time."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from threading import Semaphore
from typing import Annotated

import torch
import typer

from benchmarks.app import AsJson, BenchFailed, app, report, tracked
from p2pnode.cli.draft.drafting import draft_network
from p2pnode.cli.options import names
from p2pnode.config.genesis import RecipeSettings, Training
from p2pnode.config.settings.table import choose
from p2pnode.node.rounds.learning import LearningReplica
from p2pnode.node.rounds.replica_config import ReplicaConfig, RoundTerms, SiteOptions
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.training.overlap import Overlap
from p2pnode.training.tasks.task import Task
from p2pnode.training.tasks.user_task import load_task
from p2pnode.training.trainer import Trainer

SITES = 5

_STEP_S_MAX = 600


@dataclass(frozen=True, slots=True)
class Learned:
    """The final model's accuracy if each site takes so many steps of each round ahead."""

    steps_ahead: int
    accuracy: float
    of_each_seed: str


@app.command("overlap-accuracy")
def overlap_accuracy(
    task: Annotated[str, typer.Option(help="A built-in task, or FILE.py:NAME.")] = "digits",
    data_dir: Annotated[Path | None, typer.Option(help="Folder with the task's data files.")] = None,
    alpha: Annotated[float, typer.Option(min=0.001, help="Dirichlet concentration of the sites' labels.")] = 0.1,
    balance: Annotated[bool, typer.Option(help="Whether the sites correct for their skew.")] = True,
    rounds: Annotated[int, typer.Option(min=2, help="Rounds of each run.")] = 50,
    local_steps: Annotated[int, typer.Option(min=2, help="Steps of a round.")] = 10,
    ahead: Annotated[str, typer.Option(help="A list of steps before the common model arrives.")] = "0,5,9",
    seeds: Annotated[int, typer.Option(min=1, help="Runs of each number.")] = 3,
    as_json: AsJson = False,
) -> None:
    """Five sites run the nodes' code of rounds in one process, so they take exactly so many steps ahead."""
    torch.set_num_threads(1)
    chosen = choose(task=task, data_dir=data_dir, alpha=alpha, steps=rounds, balance=balance, local_steps=local_steps)
    values = draft_network(chosen | {"recipe": "consensus"}, 1).values
    settings, training = RecipeSettings(**values["recipe"]).for_new_network(), Training(**values["training"])
    loaded = load_task(task, data_dir)

    def rows() -> Iterator[Learned]:
        for steps in tracked([min(int(each), local_steps - 1) for each in names(ahead)]):
            reached = [_learn(loaded, settings, training, steps, seed) for seed in range(1, 1 + seeds)]
            yield Learned(steps, fmean(reached), " ".join(f"{each:.3f}" for each in reached))

    report(rows(), as_json, f"{loaded.name}, {rounds} rounds of {local_steps} steps, Dirichlet({alpha:g})")


class _Steps:
    """Takes the place of `Learner.before_gradient`, to wait for local steps. A step that has begun is completed."""

    def __init__(self) -> None:
        self._begun = Semaphore(0)

    def __call__(self) -> None:
        self._begun.release()

    def wait_for(self, steps: int) -> None:
        if not all(self._begun.acquire(timeout=_STEP_S_MAX) for _ in range(steps)):
            raise BenchFailed("a site stopped running ahead")


def _learn(task: Task, settings: RecipeSettings, training: Training, ahead: int, seed: int) -> float:
    recipe, steps, sites = settings.recipe(Committee(SITES, 1)), _Steps(), []
    terms = RoundTerms(recipe, training, 1, names=tuple(map(str, range(SITES))))
    for site in range(SITES):
        trainer = Trainer(task, task.part(site, SITES, seed, training.alpha), seed, site, training, recipe, "cpu")
        trainer.before_gradient = steps
        trainer.overlap(Overlap(ahead, training.steps))
        sites.append(LearningReplica(trainer, ReplicaConfig(terms, SiteOptions(PeerId(site)))))
    for t in range(training.steps):
        slot, updates = sites[0].position, {}
        for member, replica in enumerate(sites):
            updates[PeerId(member)] = replica.propose(slot, lambda: False)
            steps.wait_for(recipe.local_steps + ahead * ((t + 1 < training.steps) - (t > 0)))
        for replica in sites:
            replica.apply(slot, updates)
    seen = sites[0].learner.evaluate()
    assert seen is not None
    return seen.accuracy
