"""Makes a node's gradients differentially private: a secret sample of its data, and secret noise on the sum.

Every member can read what a node sends, and knows the genesis. So samples and noise come from a secret of the node. A
restarted node must send the same vector again, so both are functions of the secret.

- **Samples** depend on the number of the gradient.
- **Noise** depends on the number and on the sum without noise. A gradient that is computed twice from other models gets
  two independent noises. With one noise for both, their difference would show the data.
- **Dropout and augmentation** depend on the number and the sample, and not on which other samples take part.
- **Numbers that earlier processes may have used** touch no data: see `PrivateSums`.

A noisy sum is rounded to a multiple of `_GRID` deviations of the noise. Its last bits would show the data otherwise
(Mironov, CCS 2012). The noise is far finer than that, so every sum can give every multiple within 12 deviations of it.
The chance that a coordinate lies further out is 4·10⁻³³, or 4·10⁻¹⁸ for 10⁹ parameters in 10⁶ gradients. Within 9.9
deviations, the probability of each multiple is that of exact normal noise, up to a factor of 1 ± 10⁻⁹. The accountant
counts neither error.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

import blake3
import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe
from p2pnode.errors import ConfigError
from p2pnode.training.datasets.partition import Stream, seed_sequence
from p2pnode.training.differential_privacy.accountant import Spending, epsilon, largest_rate, noise_multiplier
from p2pnode.training.differential_privacy.gaussian import normals, words
from p2pnode.training.parameters.flat_model import FlatModel
from p2pnode.training.tasks.task import Task

SECRET_BYTES = 32

_GRID = 2.0**-12
"""Unit of noisy sums, in deviations. Rounding after the noise costs no privacy, and adds 5·10⁻⁹ to its variance."""

_BLOCK = 2**20
"""Numbers for which noise is drawn at once, to save memory."""

_REPORTS = 20
"""How often a run computes what it has spent, which takes some 50 ms."""


@dataclass(frozen=True, slots=True)
class Budget:
    """What a node may reveal about its data, and how.

    Args:
        epsilon, delta: of the run and all others on the same data.
        each: the sums of this run.
        batch: the expected number of samples in a sum.
        before: of the other runs.
    """

    epsilon: float
    delta: float
    each: Spending
    batch: int
    before: tuple[Spending, ...] = ()

    @property
    def is_shared(self) -> bool:
        """Whether the members add the noise together, under their masks."""
        return self.each.failure > 0

    def shortfall(self, samples: int) -> Iterator[str]:
        """A notice if shared noise lets a node with so many samples draw less than half of what it would."""
        if 2 * (drawn := self.each.sample_rate * samples) < (wanted := min(self.batch, samples)):
            yield (
                f"local_batch: what is left of this site's budget allows {drawn:.0f} samples a round, not {wanted}, so "
                "it counts less. Remedy: none if another site has far more samples. Otherwise, choose a larger "
                "--privacy or --noise-multiplier in the next network"
            )

    def spent(self, sums: int) -> float:
        """ε of the other runs and the first sums of this one."""
        return _spent(self, min(sums, self.each.sums))


@lru_cache(maxsize=1024)  # simulated nodes ask for the same
def _spent(budget: Budget, sums: int) -> float:
    so_far = replace(budget.each, sums=sums)
    return epsilon([*budget.before, so_far], budget.delta, budget.epsilon)


def plan_budget(training: Training, sums: int, samples: int, before: Sequence[Spending] = ()) -> Budget:
    """The budget of a node with so many samples, with the least noise that keeps it.

    Shared noise is the same at all nodes, so there the node draws fewer samples if it must.

    Args:
        sums: gradients of the whole run.
        before: what was spent earlier on the same data.

    Raises:
        ConfigError: if hardly anything is left of the budget, or δ allows to publish a sample.
    """
    assert training.privacy is not None
    assert training.delta is not None, "it has a default"
    require_small_delta(training, samples)
    rate = sample_rate(training, samples)
    if training.noise_multiplier is None:
        each = Spending(rate, _noise_multiplier(training.privacy, training.delta, rate, sums, tuple(before)), sums)
    else:
        each = Spending(rate, training.noise_multiplier, sums, training.noise.failure)
        each = replace(
            each, sample_rate=_largest_rate(training.privacy, training.delta, each, 1 / samples, tuple(before))
        )
        if not each.sample_rate:
            raise ConfigError(
                f"privacy = {training.privacy:g}: with the noise multiplier {training.noise_multiplier:g}, this node "
                "could not draw one sample a round",
                remedy="choose a larger --noise-multiplier, or fewer --steps",
                code="privacy.noise-too-low",
            )
    return Budget(training.privacy, training.delta, each, training.local_batch, tuple(before))


def require_small_delta(training: Training, samples: int) -> None:
    """Raise `ConfigError` if δ allows to publish one of so many samples."""
    if training.delta is not None and training.delta * samples >= 1:
        raise ConfigError(
            f"delta = {training.delta:g}: it allows to publish one of this node's {samples} samples",
            remedy=f"choose less than {1 / samples:.1g}",
            code="privacy.delta-too-large",
        )


def sample_rate(training: Training, samples: int) -> float:
    """The probability with which each of a node's samples takes part in a gradient."""
    return min(1.0, training.local_batch / samples)


_noise_multiplier = lru_cache(maxsize=None)(noise_multiplier)
_largest_rate = lru_cache(maxsize=None)(largest_rate)


class PrivateSums:
    """Draws a node's samples and noise.

    Args:
        budget: how much of both.
        secret: 32 bytes that no other member knows, of this node and network.
        used: gradients that earlier processes may have sent. Their data are not touched again: a restarted node sends
            the saved vectors, and computing these gradients at another model would reveal more.
        first: number of the run's first gradient, ≤ `used`.
    """

    def __init__(self, budget: Budget, secret: bytes, used: int = 0, first: int = 0) -> None:
        assert len(secret) == SECRET_BYTES
        self.budget = budget
        self._secret = secret
        self._used = used
        self._first = first
        self._latest = -1, b""
        """The number of the latest sum, and a digest of it without noise."""
        self._counted = -1
        self.adds_noise = True
        """False in an attacker, whose sums are then not private."""
        self.seed = int.from_bytes(self._stream(b"layers and samples", 0).digest())
        """Seeds the generators of layers and data sets."""
        self.spent: float
        """ε so far, with earlier runs on the same data, rounded up to the next twentieth of the run."""
        self._count(used)

    def sample(self, number: int, samples: int) -> Tensor:
        """The positions that take part in a gradient: int64, ascending, each with the sample rate, and maybe none."""
        if number < self._used:
            return torch.empty(0, dtype=torch.int64)
        chosen = words(self._stream(b"sample", number), 0, samples) / 2.0**64 < self.budget.each.sample_rate
        return torch.from_numpy(np.flatnonzero(chosen))

    def seed_of(self, number: int, index: int) -> int:
        """64 bits that seed the draws for one sample of the data set in a gradient."""
        return int(words(self._stream(b"draws", number), index, 1)[0])

    def add_noise(self, number: int, total: Tensor, norm: float) -> None:
        """Add noise to a sum in place. A second sum of the same number, or a later one of an earlier number, becomes 0.

        With shared noise it only counts the sum. Its masks bring the noise.

        Args:
            total: (d,) float32. Each example has added a vector of this norm at most.
        """
        if number < self._used or not self.adds_noise:
            return
        stream = self._stream(b"noise", number).update(total.cpu().numpy().view(np.uint8).data)
        latest = number, stream.digest()
        if number <= self._latest[0] and latest != self._latest:
            total.zero_()
            return
        self._latest = latest
        self._count(number + 1)
        if self.budget.is_shared:
            return
        unit = norm * self.budget.each.noise_multiplier * _GRID
        for begin in range(0, len(total), _BLOCK):
            part = total[begin : begin + _BLOCK]
            noise = torch.from_numpy(normals(stream, begin, len(part))) / _GRID
            part.copy_((part.cpu().double() / unit + noise).round() * unit)

    def _count(self, until: int) -> None:
        """Update `spent` for all gradients before this number."""
        sums = until - self._first
        if sums > self._counted:
            every = max(1, -(-self.budget.each.sums // _REPORTS))
            self._counted = -(-sums // every) * every
            self.spent = self.budget.spent(self._counted)

    def _stream(self, purpose: bytes, number: int) -> blake3.blake3:
        return blake3.blake3(b"%s %d " % (purpose, number), key=self._secret)


def seeded_sums(training: Training, recipe: Recipe, samples: int, seed: int, node: int) -> PrivateSums | None:
    """The draws of a simulated node, which anyone can repeat; None without privacy."""
    if training.privacy is None:
        return None
    secret = seed_sequence(seed, Stream.PRIVACY, node).generate_state(SECRET_BYTES // 4).tobytes()
    sums = recipe.gradient_steps(training.steps) * recipe.local_steps
    return PrivateSums(plan_budget(training, sums, samples), secret)


def require_private(task: Task, model: FlatModel, recipe: Recipe) -> None:
    """Check that a task shows nothing of the training data but by gradients.

    Raises:
        ConfigError: naming what does.
    """
    if recipe.batch_grows:
        raise ConfigError(
            f"privacy: the batches of {recipe.name} grow, beyond their noise",
            remedy="choose trimmed",
            code="privacy.growing-batches",
        )
    trained, tested = task.train.identities(), task.test.identities()
    if np.isin(tested, trained).any():
        raise _not_covered(
            "the model is tested on the training data",
            remedy="give test data, with test=, that share no sample with them",
            code="privacy.tested-on-training-data",
        )
    if len(np.unique(trained)) < len(trained):
        raise _not_covered(
            "the data hold a sample several times", remedy="give each sample once", code="privacy.repeated-sample"
        )
    embeddings = [each for each in model.module.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag)]
    if any(each.max_norm is not None for each in embeddings):
        raise _not_covered(
            "an embedding with max_norm rescales the rows of the tokens in the data",
            remedy="leave max_norm out, and normalise the embedding's output instead",
            code="privacy.embedding-max-norm",
        )
    if task.train.weights is not None:
        raise _not_covered(
            "its sampler draws some samples more often than others",
            remedy="give the data set alone",
            code="privacy.weighted-sampler",
        )
    if model.norm_layers:
        raise _not_covered(
            "a layer keeps running statistics of the data",
            remedy="use GroupNorm or LayerNorm, or keep the layer in evaluation mode",
            code="privacy.running-statistics",
        )


def _not_covered(leak: str, *, remedy: str, code: str) -> ConfigError:
    """Return the error for a way in which a task would reveal its training data in spite of the noise."""
    return ConfigError(f"privacy: {leak}, which no noise covers", remedy=remedy, code=code)
