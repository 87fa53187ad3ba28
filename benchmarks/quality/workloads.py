"""Eight small, ordinary training scripts, each with its data dealt out to the sites.

A workload is a function of the folder of the data sets, a seed and the number of sites.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.quality.data import TOKENS, TRAINING_IMAGES, Samples, image_sets, images, passage_sets, question_sets
from p2pnode.errors import ConfigError
from p2pnode.training.balance import Balance
from p2pnode.training.datasets.partition import partition

SITES = 5

TABLE_ROWS = (4000, 600, 200, 100, 50, 400, 150, 300, 80)
"""The sites of `table` have this many rows. A network of fewer than nine sites takes the first sizes."""

Adam, AdamW = partial(torch.optim.Adam, fused=True), partial(torch.optim.AdamW, fused=True)
SGD = partial(torch.optim.SGD, momentum=0.9, fused=True)


def constant(done: float) -> float:
    return 1.0


def linear(done: float) -> float:
    return 1 - done


def cosine(done: float) -> float:
    """Warms up in the first twentieth of the run, and falls as a cosine."""
    return min(1.0, 0.05 + 20 * done) * (1 + math.cos(math.pi * done)) / 2


def cross_entropy(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    return functional.cross_entropy(model(x).flatten(0, -2), y.flatten())


@dataclass(frozen=True)
class Workload:
    """A model, its data and the settings of its training loop.

    Args:
        parts: Each site has these rows of `train`.
        schedule: It maps the share of the steps that are done to a factor on `lr`.
        loss: The default is the cross-entropy.
        clip: A longer gradient is scaled down to this norm.
        batched: The sites train as one batch if they can, which is faster and rounds differently. The model and the
            loss are then traced once, so their Python code must do the same in every step.
        first_parts: In the first half of the run, each site has these rows in place of its part.
        frozen_at_first: So many of the model's first tensors get no gradient in that half. It must not be `batched`.
        balance: It returns the correction of a site with these labels, as in a task with `--balance`.
    """

    model: Callable[[], nn.Module]
    train: Samples
    test: Samples
    parts: list[Tensor]
    optimizer: Callable[..., torch.optim.Optimizer]
    lr: float
    schedule: Callable[[float], float]
    steps: int
    batch: int
    loss: Callable[[nn.Module, Tensor, Tensor], Tensor] | None = None
    clip: float | None = None
    batched: bool = False
    first_parts: list[Tensor] | None = None
    frozen_at_first: int = 0
    balance: Callable[[Tensor], Balance] | None = None

    @torch.no_grad()
    def score(self, model: nn.Module) -> float:
        """Returns the test loss if the workload has a `loss`, and else the test accuracy."""
        x, y = self.test
        return self.test_loss(model) if self.loss else float((model.eval()(x).argmax(1) == y).float().mean())

    @torch.no_grad()
    def test_loss(self, model: nn.Module) -> float:
        """Returns the mean loss on the test samples. It can grow without bound while the accuracy still holds."""
        torch.manual_seed(0)  # the loss of `vae` draws random numbers
        return float((self.loss or cross_entropy)(model.eval(), *self.test))

    @torch.no_grad()
    def honest_loss(self, model: nn.Module, honest: int) -> float:
        """Returns the test loss with each row weighted by the share of its class that the first `honest` sites have.

        No rule can teach a class that only an attacker has. A workload with a `loss` of its own has no classes.
        """
        if self.loss is not None:
            return self.test_loss(model)
        (x, y), labels = self.test, self.train[1]
        logits = model.eval()(x)
        own, everyones = (
            labels[torch.cat(parts)].bincount(minlength=logits.shape[1]) for parts in (self.parts[:honest], self.parts)
        )
        return float(functional.cross_entropy(logits, y, own / everyones.clamp(min=1)))


class Transformer(nn.Module):
    """Two causal blocks predict the next of 65 letters."""

    def __init__(self, width: int = 48) -> None:
        super().__init__()
        self.letters, self.places = nn.Embedding(65, width), nn.Parameter(0.1 * torch.randn(TOKENS, width))
        nn.init.normal_(self.letters.weight, std=0.1)
        block = partial(nn.TransformerEncoderLayer, width, 2, 2 * width, 0.0, batch_first=True, norm_first=True)
        self.blocks = nn.ModuleList([block(), block()])
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 65))
        self.mask = nn.Transformer.generate_square_subsequent_mask(TOKENS)

    def forward(self, x: Tensor) -> Tensor:
        x = self.letters(x) + self.places
        for block in self.blocks:
            x = block(x, self.mask, is_causal=True)
        logits: Tensor = self.head(x)
        return logits


class Adapter(nn.Module):
    """A frozen linear layer has a LoRA of rank 8 beside it."""

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        self.frozen = layer.requires_grad_(False)
        self.down, self.up = nn.Linear(layer.in_features, 8, bias=False), nn.Linear(8, layer.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Tensor:
        adapted: Tensor = self.frozen(x) + self.up(self.down(x))
        return adapted


def perceptron(inputs: int = 784, hidden: int = 100) -> nn.Sequential:
    return nn.Sequential(nn.Linear(inputs, hidden), nn.ReLU(), nn.Linear(hidden, 10))


def split(samples: Samples, seed: int, sites: int, alpha: float | None) -> list[Tensor]:
    """Returns each site's rows, with Dirichlet(alpha) shares of the labels, or IID without alpha."""
    return [partition(samples[1], site, sites, seed, alpha) for site in range(sites)]


def gpt(data: Path, seed: int, sites: int = SITES) -> Workload:
    """AdamW trains a character transformer from scratch. Each site has a contiguous part of Shakespeare."""
    train, test = passage_sets(data / "shakespeare")
    parts = list(torch.arange(len(train[0])).chunk(sites))
    return Workload(Transformer, train, test, parts, AdamW, 6e-3, cosine, 300, 8, cross_entropy, clip=1.0)


def cnn(data: Path, seed: int, sites: int = SITES) -> Workload:
    """SGD trains a CNN with BatchNorm on Fashion-MNIST, split by Dirichlet(0.5)."""

    def model() -> nn.Module:
        first = nn.Unflatten(1, (1, 28, 28)), nn.Conv2d(1, 8, 4, 2, 1, bias=False), nn.BatchNorm2d(8), nn.ReLU()
        second = nn.Conv2d(8, 16, 3, 2, 1, bias=False), nn.BatchNorm2d(16), nn.ReLU()
        return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(784, 10))

    train, test = image_sets(data / "fashion-mnist")
    return Workload(model, train, test, split(train, seed, sites, 0.5), SGD, 0.03, cosine, 300, 16)


def mlp(data: Path, seed: int, sites: int = SITES) -> Workload:
    """Adam trains an MLP at a constant rate on Fashion-MNIST, split by Dirichlet(0.1)."""
    train, test = image_sets(data / "fashion-mnist")
    return Workload(perceptron, train, test, split(train, seed, sites, 0.1), Adam, 1e-3, constant, 500, 32)


def sgd(data: Path, seed: int, sites: int = SITES) -> Workload:
    """SGD trains an MLP at a constant rate on MNIST, split by Dirichlet(0.1)."""
    train, test = image_sets(data / "mnist")
    return Workload(perceptron, train, test, split(train, seed, sites, 0.1), SGD, 0.05, constant, 400, 32)


def text(data: Path, seed: int, sites: int = SITES) -> Workload:
    """Adam trains word embeddings and a linear layer on Banking77, split by Dirichlet(0.5)."""
    train, test, words = question_sets(data / "banking77")

    def model() -> nn.Module:
        return nn.Sequential(nn.EmbeddingBag(words, 48, padding_idx=0), nn.Linear(48, 77))

    return Workload(model, train, test, split(train, seed, sites, 0.5), Adam, 0.02, linear, 400, 16)


def vae(data: Path, seed: int, sites: int = SITES) -> Workload:
    """Adam trains a variational autoencoder on MNIST, split IID. The loss is the negative ELBO."""

    def model() -> nn.Module:
        sizes = (784, 96, 32), (16, 96, 784)
        return nn.ModuleList(nn.Sequential(nn.Linear(a, b), nn.ReLU(), nn.Linear(b, c)) for a, b, c in sizes)

    def loss(model: nn.Module, x: Tensor, _: Tensor) -> Tensor:
        encoder, decoder = model.children()
        mean, log_variance = encoder(x).chunk(2, 1)
        drawn = decoder(mean + torch.randn_like(mean) * (log_variance / 2).exp())
        divergence: Tensor = (mean**2 + log_variance.exp() - 1 - log_variance).sum() / 2
        return (functional.binary_cross_entropy_with_logits(drawn, x, reduction="sum") + divergence) / len(x)

    train, test = image_sets(data / "mnist", 4000)
    return Workload(model, train, test, split(train, seed, sites, None), Adam, 3e-3, constant, 400, 32, loss)


def table(data: Path, seed: int, sites: int = SITES) -> Workload:
    """Adam trains an MLP on Friedman's first regression problem. The sites have 50 to 4,000 rows, and shifted features.

    The seed generates the rows, so this workload reads no file.
    """
    if sites > len(TABLE_ROWS):
        raise ConfigError(f"table: it has no rows for {sites} sites", remedy=f"use {len(TABLE_ROWS)} or fewer")
    random, sizes = torch.Generator().manual_seed(seed), TABLE_ROWS[:sites]
    shifts = 0.5 * torch.randn(sites, 10, generator=random).repeat_interleave(torch.tensor(sizes), 0)

    def rows() -> Samples:
        x = shifts + torch.randn(shifts.shape, generator=random)
        a, b, c, d, e = torch.special.ndtr(x).T[:5]
        y = 10 * torch.sin(math.pi * a * b) + 20 * (c - 0.5) ** 2 + 10 * d + 5 * e
        return x, (y + torch.randn(len(y), generator=random) - 14) / 5

    def model() -> nn.Module:
        return nn.Sequential(nn.Linear(10, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 1))

    def loss(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
        return 25 * functional.mse_loss(model(x)[:, 0], y)

    parts = list(torch.arange(sum(sizes)).split_with_sizes(sizes))
    return Workload(model, rows(), rows(), parts, Adam, 3e-3, constant, 400, 16, loss)


def lora(data: Path, seed: int, sites: int = SITES) -> Workload:
    """Adam moves an MLP from MNIST to Fashion-MNIST, split by Dirichlet(0.5). It trains an adapter and a new head.

    The steps, batch, schedule and clipping are those of `examples/banking77.py`, so the run has 12 rounds.
    """
    pretrained = _pretrained_layer(data / "mnist")

    def model() -> nn.Module:
        return nn.Sequential(Adapter(pretrained), nn.ReLU(), nn.Linear(100, 10))

    train, test = image_sets(data / "fashion-mnist")
    return Workload(model, train, test, split(train, seed, sites, 0.5), Adam, 5e-3, linear, 120, 8, clip=1.0)


@cache
def _pretrained_layer(folder: Path) -> nn.Linear:
    """Returns the first layer of an MLP after one epoch on these images."""
    torch.manual_seed(0)
    base, (x, y) = perceptron(), images(folder, "train", TRAINING_IMAGES)
    optimizer = Adam(base.parameters(), lr=3e-3)
    for inputs, labels in zip(x.chunk(len(x) // 100), y.chunk(len(y) // 100), strict=True):
        torch.autograd.backward(cross_entropy(base, inputs, labels))
        optimizer.step()
        optimizer.zero_grad()
    first = base[0]
    assert isinstance(first, nn.Linear)
    return first


WORKLOADS: dict[str, Callable[[Path, int, int], Workload]] = {
    one.__name__: one for one in (sgd, cnn, mlp, text, lora, table, vae, gpt)
}
