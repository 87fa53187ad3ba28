"""Compares a network of one node with a plain PyTorch loop, on unmodified models of well-known libraries.

Both start from the same weights and have the same batches and random noise. `scripts/models` runs it.

The node's SGD rounds differently from `torch.optim.SGD`. Deep models with BatchNorm and ReLU therefore get torch's own
optimizer: they amplify rounding so much that even a plain loop ends with other weights if the last bits of the initial
ones change.
"""

import argparse
import json
import sys
import tempfile
from collections.abc import Mapping
from functools import partial
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils.data import DataLoader

import p2pnode
from p2pnode.export.trained_model import export_from_home
from p2pnode.node.runtime.task_setup import describe_task
from p2pnode.training.datasets.partition import Stream, batch, seed_sequence
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.tasks.user_task import UserTask
from p2pnode.training.trainer import CALIBRATION_BATCHES, EVALUATION_BATCH
from tests.comparison import models
from tests.loopback import found_network

NAMES = [name for name, value in vars(models).items() if isinstance(value, UserTask)]

APART_MAX = 1e-4
"""Largest relative difference. Training multiplies the rounding of single steps, some 1e-7."""


def network(name, folder):
    """Train with a network of one node. Returns its genesis, loss, accuracy and exported weights."""
    task = getattr(models, name)
    described = describe_task(f"{models.__file__}:{name}", None, 0, None)
    defaults = described.defaults
    training = {"task": defaults.name, "model": described.model, "lr": defaults.lr, "local_batch": defaults.local_batch}
    settings = {"steps": defaults.steps, "start": described.start, "task": described.source}
    genesis, [home] = found_network(folder, 1, training=training, **settings)
    test = task.test and task.test()
    options = {"test": test, "metric": task.metric, "optimiser": task.optimiser, "shared": True}
    fitted = p2pnode.fit(task.factory(), task.train(), task.loss, home.path, **options)
    export_from_home(home, folder / "model.safetensors")
    return genesis, fitted.loss, fitted.accuracy, load_file(folder / "model.safetensors")


def plain_loop(task, genesis, start):
    """Train as PyTorch's tutorials do. Returns loss, accuracy and weights."""
    settings = genesis.training

    def noise(stream, *key):
        return seeded(seed_sequence(genesis.seed, stream, 0, *key), torch.device("cpu"))

    data, collate = parts(task.train())
    order = [batch(len(data), settings.local_batch, genesis.seed, 0, t).tolist() for t in range(settings.steps)]
    loader = iter(DataLoader(data, batch_sampler=order, collate_fn=collate))
    batches = []
    for t in range(settings.steps):
        with noise(Stream.SAMPLES, t):
            batches.append(next(loader))

    model = task.factory()
    model.load_state_dict({name: start[name] for name in model.state_dict()})
    sgd = partial(torch.optim.SGD, lr=settings.lr, momentum=settings.momentum)
    optimiser = task.optimiser(model) if task.optimiser else sgd(model.parameters())
    model.train()
    for t, drawn in enumerate(batches):
        with noise(Stream.LAYERS, t):
            _, _, loss = forward(task, model, drawn)
        optimiser.zero_grad()
        loss.backward()
        optimiser.step()

    with noise(Stream.LAYERS):
        recompute_statistics(task, model, batches[:CALIBRATION_BATCHES])
    return *evaluated(task, model), model.state_dict()


@torch.no_grad()
def recompute_statistics(task, model, batches):
    """As PyTorch's `update_bn`, which would also reset layers that stay in evaluation mode."""
    layers = [layer for layer in model.modules() if isinstance(layer, _BatchNorm) and layer.training]
    for layer in layers:
        layer.reset_running_stats()
        layer.momentum = None  # the plain mean over all batches
    for drawn in batches if layers else ():
        forward(task, model, drawn)


def parts(data):
    """The data set and the collate function."""
    return (data.dataset, data.collate_fn) if isinstance(data, DataLoader) else (data, None)


def forward(task, model, batch):
    """The outputs, the labels and the loss."""
    if isinstance(batch, Mapping):
        outputs, labels = model(**batch), batch
    elif isinstance(batch, tuple | list):
        outputs, labels = model(batch[0]), batch[1]
    else:
        outputs, labels = model(batch), batch
    return outputs, labels, task.loss(outputs, labels)


@torch.no_grad()
def evaluated(task, model):
    """The mean loss and the accuracy, or the task's metric, on the test data."""
    given = task.test() if task.test else task.train()
    data, collate = parts(given)
    size = given.batch_size if isinstance(given, DataLoader) else EVALUATION_BATCH
    model.eval()
    total, answers = 0.0, []
    for drawn in DataLoader(data, batch_size=size, collate_fn=collate):
        outputs, labels, loss = forward(task, model, drawn)
        total += loss.item() * min(size, len(data) - size * len(answers))
        answers.append((outputs, labels) if task.metric else classes(outputs, labels))
    quality = task.metric or (lambda guesses, labels: (guesses == labels).float().mean())
    return total / len(data), float(quality(*map(torch.cat, zip(*answers, strict=True))))


def classes(outputs, labels):
    """The guessed and the right classes, without padding."""
    logits = getattr(outputs, "logits", outputs)
    labels = labels["labels"] if isinstance(labels, Mapping) else getattr(labels, "y", labels)
    if logits.dim() == 3:  # each token predicts the next one
        logits, labels = logits[:, :-1], labels[:, 1:]
    return logits.argmax(-1)[labels != -100], labels[labels != -100]


def apart(one, other, start, names):
    """The distance of two results, relative to how far training moved them."""

    def distance(left, right):
        return sum(float((left[name] - right[name]).double().square().sum()) for name in names) ** 0.5

    return distance(one, other) / max(distance(other, start), 1e-9)


def compare(name):
    """One row of the table."""
    with tempfile.TemporaryDirectory() as folder:
        genesis, loss, accuracy, weights = network(name, Path(folder))
        start = load_file(Path(folder) / "node0" / "start.safetensors")
    plain_loss, plain_accuracy, plain = plain_loop(getattr(models, name), genesis, start)
    statistics = {key for key in plain if "running_" in key}
    trained = {key for key in plain.keys() - statistics if plain[key].is_floating_point()}
    return {
        "model": name,
        "loss": loss,
        "accuracy": accuracy,
        "loss_apart": abs(loss - plain_loss) / plain_loss,
        "accuracy_apart": abs(accuracy - plain_accuracy),
        "weights_apart": apart(weights, plain, start, trained),
        "statistics_apart": apart(weights, plain, start, statistics),
    }


def arguments():
    parser = argparse.ArgumentParser(prog="scripts/models", description=__doc__.partition("\n")[0])
    parser.add_argument("models", nargs="*", metavar="MODEL", help=f"Some of {', '.join(NAMES)}; default: all.")
    parser.add_argument("--json", action="store_true", help="Print one JSON object per model.")
    return parser


def main():
    parser = arguments()
    given = parser.parse_args()
    if unknown := set(given.models) - set(NAMES):
        parser.error(f"no such model: {', '.join(unknown)}. Use {', '.join(NAMES)}")
    torch.set_num_threads(1)  # as the node
    failed = False
    if not given.json:
        print(f"{'model':10} {'loss':>8} {'accuracy':>8}   apart: loss, accuracy, weights, statistics")
    for name in given.models or NAMES:
        row = compare(name)
        apart = [value for key, value in row.items() if key.endswith("_apart")]
        failed = failed or not max(apart) <= APART_MAX
        figures = " ".join(f"{value:8.1e}" for value in apart)
        print(
            json.dumps(row) if given.json else f"{name:10} {row['loss']:8.4f} {row['accuracy']:8.4f}   {figures}",
            flush=True,
        )
    sys.exit(failed)


if __name__ == "__main__":
    main()
