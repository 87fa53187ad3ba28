"""What `--overlap` gains in time, and what it costs in memory and accuracy."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from threading import Semaphore
from typing import Annotated

import torch
import typer

from benchmarks.app import AsJson, BenchFailed, app, report, tracked
from benchmarks.overhead.loops import testnet
from p2pnode.cli.draft.drafting import draft_network
from p2pnode.cli.options import names, one_of
from p2pnode.config.genesis import RecipeSettings, Training
from p2pnode.config.settings.table import choose
from p2pnode.node.rounds.learning import LearningReplica
from p2pnode.node.rounds.replica_config import ReplicaConfig, RoundTerms, SiteOptions
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.testnet.netns import NetnsProvider
from p2pnode.testbed.testnet.provider import PORTS
from p2pnode.training.overlap import Overlap
from p2pnode.training.tasks.task import Task
from p2pnode.training.tasks.user_task import load_task
from p2pnode.training.trainer import Trainer

SYSTEMS = ("overlap", "consensus", "torch")
ACCELERATORS, SITES = 4, 5

_STEP_S_MAX = 600


@dataclass(frozen=True, slots=True)
class Busy:
    """One system.

    Args:
        least_share, mean_share: of the time in which a site computed, from the second round to the last local step.
        last_exchange_s: from then until the final model is there, at the slowest site. No overlap can hide it.
        peak_mib: of the largest process.
    """

    system: str
    least_share: float
    mean_share: float
    last_exchange_s: float
    peak_mib: float


@app.command()
def accelerator(
    millions: Annotated[float, typer.Option(min=0.001, help="Parameters of the model.")] = 20,
    seconds: Annotated[float, typer.Option(min=0.001, help="Of a local step.")] = 0.3,
    link_mbit: Annotated[float, typer.Option(min=1, help="10⁶ bits a second of each link and direction.")] = 100,
    rounds: Annotated[int, typer.Option(min=2, help="Rounds of each run.")] = 6,
    local_steps: Annotated[int, typer.Option(min=2, help="Steps of a round.")] = 30,
    systems: Annotated[str, typer.Option(help="A list of runs.")] = ",".join(SYSTEMS),
    as_json: AsJson = False,
) -> None:
    """The share of the time in which four imitated accelerators compute, beside torch's local SGD in float16."""

    def measure(system: str, folder: Path) -> Busy:
        arguments = map(str, (folder, millions, seconds))
        script = [sys.executable, "-m", "benchmarks.support.imitated_accelerator", *arguments]
        if system == "torch":
            _run_torch([*script, str(rounds), str(local_steps)], link_mbit)
        else:
            options = f"--nodes {ACCELERATORS} --byzantine 0 --f 1 --steps {rounds} --local-steps {local_steps}"
            links = f"--engine netns --link-mbit {link_mbit:g}" + (" --overlap" if system == "overlap" else "")
            testnet(folder / "net", f"{options} {links}", script)
        sites = [json.loads(file.read_bytes()) for file in folder.glob("*.json")]
        if len(sites) < ACCELERATORS:
            raise BenchFailed(f"{system}: a site failed; its error is above")
        shares, ends, peaks = ([site[key] for site in sites] for key in ("share", "end", "peak"))
        return Busy(system, min(shares), fmean(shares), max(ends), max(peaks) / 2**20)

    def rows() -> Iterator[Busy]:
        for system in tracked([one_of("systems", each, SYSTEMS) for each in names(systems)]):
            with TemporaryDirectory(prefix="p2pnode-") as folder:
                yield measure(system, Path(folder))

    report(
        rows(), as_json, f"{millions:g} million parameters, {local_steps} steps of {seconds:g} s, {link_mbit:g} Mbit/s"
    )


def _run_torch(script: list[str], link_mbit: float) -> None:
    with NetnsProvider(ACCELERATORS, link_mbit) as hosts:
        command = [*script, f"{hosts.address(0)}:{PORTS[2]}", *map(hosts.namespace, range(ACCELERATORS))]
        subprocess.run(command, check=False, env={**os.environ, "TORCH_CPP_LOG_LEVEL": "ERROR"})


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
