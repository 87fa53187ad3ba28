"""What a member that lies about its scores costs `keep_best`, in a run that diverges in its last third.

The workers of four real nodes take their rounds in one process, without links. Each scores on a fifth of its digits.
"""

import statistics
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated

import typer

from benchmarks.app import AsJson, BenchFailed, Repeats, app, report, tracked
from benchmarks.support.networks import NO_LOG

if TYPE_CHECKING:
    from torch import Tensor

    from p2pnode.node.rounds.round_worker import RoundWorker

_SITES, _ROUNDS, _LOCAL_STEPS, _TRAINING_ROWS = 4, 30, 10, 1400

CASES = (
    (False, 1, "none"),
    *((True, 1, attack) for attack in ("none", "scores-better", "scores-worse", "scores-opposite")),
    *((True, 0, attack) for attack in ("none", "scores-worse")),
)
"""Whether the network keeps its best round, its f, and the last member's attack."""


@dataclass(frozen=True, slots=True)
class Row:
    """The exported model's accuracy on 397 digits that no site has, over the seeds, and its round in each."""

    keep_best: bool
    f: int
    attack: str
    accuracy: float
    by_seed: str
    rounds: str


@app.command("false-scores")
def false_scores(
    alpha: Annotated[float, typer.Option(help="Dirichlet concentration of the sites' labels.")] = 0.5,
    repeats: Repeats = None,
    as_json: AsJson = False,
) -> None:
    """Measure what false scores cost a network that keeps its best round, with three seeds."""

    def row(keep_best: bool, f: int, attack: str) -> Row:
        runs = [_run(keep_best, f, attack, alpha, seed) for seed in range(repeats or 3)]
        accuracies, rounds = zip(*runs, strict=True)
        by_seed = " ".join(f"{one:.3f}" for one in accuracies)
        return Row(keep_best, f, attack, statistics.mean(accuracies), by_seed, " ".join(map(str, rounds)))

    report((row(*case) for case in tracked(CASES)), as_json, "The learning rate explodes in round 20 of 30")


def _run(keep_best: bool, f: int, attack: str, alpha: float, seed: int) -> tuple[float, int]:
    import torch
    from sklearn.datasets import load_digits

    from p2pnode.protocols.header import PeerId
    from p2pnode.testbed.attacks.false_scores import with_false_scores

    torch.manual_seed(seed)
    pixels, digits = load_digits(return_X_y=True)
    order = torch.randperm(len(digits))
    images, labels = torch.tensor(pixels / 16, dtype=torch.float32)[order], torch.tensor(digits)[order]
    with TemporaryDirectory() as folder:
        values = {"f": f, "seed": seed, "keep_best": keep_best}
        first, *_, liar = workers = list(_workers(Path(folder), values, images, labels, alpha, seed))
        while (slot := first.position) != first.plan.final:
            payloads = [worker.propose(slot, lambda: False) for worker in workers]
            payloads[-1] = with_false_scores(liar, slot, payloads[-1], [attack])
            for worker in workers:
                worker.apply(slot, {PeerId(member): payload for member, payload in enumerate(payloads)})
        if len({worker.model_digest() for worker in workers}) > 1:
            raise BenchFailed("the sites would sign different models")
    right = first.trainer.module(images[_TRAINING_ROWS:]).argmax(1) == labels[_TRAINING_ROWS:]
    return right.float().mean().item(), first.scores.exported_round


def _workers(
    folder: Path, values: dict[str, int], images: "Tensor", labels: "Tensor", alpha: float, seed: int
) -> Iterator["RoundWorker"]:
    import torch
    from torch import nn

    from p2pnode.config.site.home import Home
    from p2pnode.node.membership.network_creation import MemberSpec, create_network
    from p2pnode.node.rounds.round_worker import RoundWorker
    from p2pnode.node.runtime.build import build_node
    from p2pnode.training.datasets.partition import partition
    from p2pnode.training.parameters import weights
    from p2pnode.training.tasks.user_task import make_task

    def model() -> nn.Module:
        return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))

    def optimizer(module: nn.Module) -> tuple[torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler]:
        sgd, calm = torch.optim.SGD(module.parameters(), 0.3), 2 * _ROUNDS // 3 * _LOCAL_STEPS
        return sgd, torch.optim.lr_scheduler.LambdaLR(sgd, lambda step: 1 if step < calm else 100)

    start, recipe = model(), {"name": "consensus", "local_steps": _LOCAL_STEPS}
    schedule = {"steps": _ROUNDS, "local_batch": 32, "momentum": 0.0, "lr": 0.3}
    training = {"task": "diverging", "model": asdict(weights.fingerprint(start, None)), **schedule}
    members = [MemberSpec(f"node{i}", f"127.0.0.1:{i + 1}", {"device": "cpu", "threads": 1}) for i in range(_SITES)]
    initial = weights.to_safetensors(start, {}, start=True)
    create_network(folder, members, {**values, "recipe": recipe, "training": training}, initial)
    for site, member in enumerate(members):
        own = partition(labels[:_TRAINING_ROWS], site, _SITES, seed, alpha)
        train, test = ((images[rows], labels[rows]) for rows in (own[torch.arange(len(own)) % 5 > 0], own[::5]))
        task = make_task("diverging", model, train, nn.functional.cross_entropy, test=test, optimiser=optimizer)
        worker = build_node(Home(folder / member.name), NO_LOG, task=task).worker
        assert isinstance(worker, RoundWorker)
        yield worker
