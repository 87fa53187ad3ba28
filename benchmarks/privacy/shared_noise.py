"""Accuracy with shared noise and all defaults, beside each site's own noise, no defence, and Opacus on pooled data."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Annotated, Any

import torch
import typer

from benchmarks.app import AsJson, BenchFailed, app, report, tracked
from benchmarks.searched import finalists
from p2pnode.cli.console import people
from p2pnode.cli.draft.drafting import draft_network
from p2pnode.config.settings.table import choose
from p2pnode.errors import ConfigError
from p2pnode.testbed.attacks.aiming.worst import SEARCH_SEED
from p2pnode.testbed.simulation.trial import Trial, perform
from p2pnode.training.tasks.user_task import load_task

TASK = f"{Path(__file__).parents[2] / 'examples' / 'private_sites.py'}:task"
ALPHA, SEEDS = 0.5, (51, 52, 53)

_MASKED = {"secure_aggregation": True}
SCHEMES: dict[str, dict[str, Any]] = {
    "shared": _MASKED | {"shared_noise": True},
    "own": _MASKED,
    "undefended": {"rule": "mean"},
}
"""Name → settings beside --privacy."""

CASES = ("shared", "shared:false-labels", "shared:sign-flip", "own", "own:false-labels", "undefended:ipm=10", "opacus")

_OF_TRAINING = ("steps", "local_batch", "momentum", "lr", "lr_decay_every", "lr_cooldown", "clip", "clip_samples")


@dataclass(frozen=True, slots=True)
class Row:
    """The accuracy of the common model on the test set."""

    case: str
    seeds: dict[int, float]
    mean: float


@app.command("shared-noise")
def shared_noise(
    *,
    data_dir: Annotated[Path, typer.Option(help="Folder with the task's data; by default, Fashion-MNIST.")],
    task: Annotated[str, typer.Option(help="FILE.py:NAME of a task with classes.")] = TASK,
    sites: Annotated[int, typer.Option(min=5, help="Number of sites, of which one may be Byzantine.")] = 5,
    privacy: Annotated[float, typer.Option(min=0, help="ε.")] = 3.0,
    case: Annotated[
        list[str] | None,
        typer.Option(help=f"SCHEME or SCHEME:ATTACKS, or opacus. Default: each of {', '.join(CASES)}."),
    ] = None,
    seed: Annotated[list[int] | None, typer.Option(help="Of the split and the run. Default: 51, 52 and 53.")] = None,
    as_json: AsJson = False,
) -> None:
    """Simulate private sites with one attacker, which sees the honest gradients. Opacus must be installed."""
    if unknown := [name for name in case or () if name.partition(":")[0] not in (*SCHEMES, "opacus")]:
        raise ConfigError(f"--case {unknown[0]}: no such scheme. Remedy: choose from {', '.join(SCHEMES)}, opacus")
    torch.set_num_threads(1)
    network = Trial(task, "consensus", sites, 1, 1, alpha=ALPHA, privacy=privacy, data_dir=data_dir)

    def row(name: str, seeds: Sequence[int]) -> Row:
        scheme, _, attacks = name.partition(":")
        trial = _with_defaults(network, SCHEMES.get(scheme, SCHEMES["shared"]))
        trial = replace(trial, attack=tuple(filter(None, attacks.split(","))))
        run = _pooled if scheme == "opacus" else _simulated
        accuracies = {one: run(replace(trial, seed=one)) for one in seeds}
        return Row(name, accuracies, fmean(accuracies.values()))

    def harm(name: str) -> float:
        return -row(name, [SEARCH_SEED]).mean

    rows = (row(name, seed or SEEDS) for one in tracked(case or list(CASES)) for name in finalists(one, harm))
    report(rows, as_json, f"Accuracy of {sites} sites at ε = {privacy:g}")


def _with_defaults(trial: Trial, settings: dict[str, Any]) -> Trial:
    """With the schedule that `init` would write into the genesis."""
    chosen = choose(task=trial.task, data_dir=trial.data_dir, recipe=trial.recipe, privacy=trial.privacy, **settings)
    with people.capture():
        values = draft_network(chosen, trial.f, sites=trial.nodes).values
    options = {name: value for name, value in values["recipe"].items() if value not in (None, trial.recipe)}
    training = {name: values["training"][name] for name in (*_OF_TRAINING, "noise_multiplier")}
    return replace(trial, rule=options.pop("rule", None), options=options, **training)


def _simulated(trial: Trial) -> float:
    if (outcome := perform(trial)).violations:
        raise BenchFailed(outcome.violations)
    return outcome.worst


def _pooled(trial: Trial) -> float:
    """A trusted curator with all sites' samples in one batch. With less noise, it can afford a longer run."""
    try:
        from opacus import PrivacyEngine  # type: ignore[import-not-found, unused-ignore]
    except ImportError as error:
        raise BenchFailed("opacus is missing. Remedy: pip install opacus, or leave that case out") from error

    task, training = load_task(trial.task, trial.data_dir), trial.training()
    torch.manual_seed(trial.seed)
    model, samples = task.model(trial.seed), task.train.take(torch.arange(len(task.train)))
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*samples), trial.nodes * training.local_batch)
    epochs = math.ceil(training.steps * math.sqrt(trial.nodes / (trial.nodes - 3)) / len(loader))
    model, optimizer, loader = PrivacyEngine(accountant="prv").make_private_with_epsilon(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), training.lr),
        data_loader=loader,
        target_epsilon=training.privacy,
        target_delta=training.delta,
        epochs=epochs,
        max_grad_norm=training.clip_samples,
    )
    cooldown = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, epochs * len(loader))
    for _ in range(epochs):
        for features, labels in loader:
            optimizer.zero_grad()
            torch.autograd.backward(task.loss(model(features), labels))
            optimizer.step()
            cooldown.step()
    features, labels = task.test.take(torch.arange(len(task.test)))
    with torch.no_grad():
        return float((model.eval()(features).argmax(1) == labels).float().mean())
