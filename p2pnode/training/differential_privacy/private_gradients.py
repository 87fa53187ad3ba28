"""Makes a node's gradients differentially private, by a secret sample of its data and secret noise on the sum.

Every member can read what a node sends, and knows the genesis. So the samples and the noise come from a secret of the
node. A restarted node must send the same vector again, so both are deterministic functions of this secret. The
gradients of a run are numbered from 0.

- **The samples** depend on the number of the gradient. If the task names persons, each drawn person gives one sample.
- **The noise** depends on that number and on the sum without noise. A gradient that is computed twice, at different
  models, thus gets two independent noises. With the same noise in both, their difference would reveal the data.
- **Dropout and augmentation** depend on the number and on the sample, but not on which other samples take part.
- **A gradient that an earlier process may have sent** is not computed from the data again; see `PrivateSums`.

A noisy sum is rounded to a multiple of `_GRID` standard deviations of the noise. Its last bits would otherwise reveal
the data (Mironov, CCS 2012). The noise is far finer than this grid, so every sum can give every multiple within 12
standard deviations of it. The chance that a coordinate lies further out is 4·10⁻³³, or 4·10⁻¹⁸ for 10⁹ parameters in
10⁶ gradients. Within 9.9 standard deviations, each multiple has the probability that exact normal noise would give it,
up to a factor of 1 ± 10⁻⁹. The accountant counts neither of these two errors.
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
from p2pnode.training.host_copies import uploaded
from p2pnode.training.parameters.flat_model import FlatModel
from p2pnode.training.tasks.task import Task

SECRET_BYTES = 32

_GRID = 2.0**-12
"""Each noisy sum is rounded to a multiple of this many standard deviations of the noise, to hide its last bits.

Rounding after the noise was added costs no privacy. It increases the variance of the noise by a fraction of 5·10⁻⁹.
"""

_BLOCK = 2**20
"""The noise is drawn for this many coordinates of a gradient at a time, to save memory."""

_REPORTS = 20
"""A node recomputes its spent ε only this many times in a run, because each computation takes about 50 ms."""


@dataclass(frozen=True, slots=True)
class Budget:
    """A budget holds a node's privacy limit (ε, δ), and the sampling and noise by which a run stays within it.

    Args:
        epsilon, delta: the limit for this run and all other runs on the same data together.
        each: the noisy sums that this run plans: their sample rate, noise multiplier and number.
        batch: the expected number of samples in a sum.
        before: the noisy sums that other runs have released on the same data.
    """

    epsilon: float
    delta: float
    each: Spending
    batch: int
    before: tuple[Spending, ...] = ()

    @property
    def is_shared(self) -> bool:
        """Returns whether the members add the noise together, under the masks of secure aggregation."""
        return self.each.failure > 0

    def shortfall(self, samples: int) -> Iterator[str]:
        """Yields a warning if the budget lets the node draw less than half of the batch that it wants in each round.

        This can happen with shared noise, where a node keeps its budget by lowering its sample rate. `samples` is the
        number of samples in the node's training data.
        """
        if 2 * (drawn := self.each.sample_rate * samples) < (wanted := min(self.batch, samples)):
            yield (
                f"local_batch: what is left of this site's budget allows {drawn:.0f} samples a round, not {wanted}, so "
                "it counts less. Remedy: none if another site has far more samples. Otherwise, choose a larger "
                "--privacy or --noise-multiplier in the next network"
            )

    def spent(self, sums: int) -> float:
        """Returns the total ε of the other runs on the same data and of this run's first `sums` noisy sums."""
        return _spent(self, min(sums, self.each.sums))


@lru_cache(maxsize=1024)  # Simulated nodes ask for the same values.
def _spent(budget: Budget, sums: int) -> float:
    so_far = replace(budget.each, sums=sums)
    return epsilon([*budget.before, so_far], budget.delta, budget.epsilon)


def plan_budget(training: Training, sums: int, samples: int, before: Sequence[Spending] = ()) -> Budget:
    """Returns the privacy budget of a node for a new run, with the least noise that keeps the ε and δ of `training`.

    If the members add the noise together, the genesis fixes its size for all nodes. The node then lowers its sample
    rate as far as the budget requires.

    Args:
        sums: the number of gradients in the whole run.
        samples: the number of samples in the node's training data.
        before: the noisy sums that were released earlier on the same data.

    Raises:
        ConfigError: if hardly anything is left of the budget, if δ is large enough to allow publishing a sample, or if
            the fixed noise would not let the node draw one sample a round.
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
    """Raises ConfigError if δ is at least 1 / `samples`, because that would allow publishing a whole sample."""
    if training.delta is not None and training.delta * samples >= 1:
        raise ConfigError(
            f"delta = {training.delta:g}: it allows to publish one of this node's {samples} samples",
            remedy=f"choose less than {1 / samples:.1g}",
            code="privacy.delta-too-large",
        )


def sample_rate(training: Training, samples: int) -> float:
    """Returns the probability with which each of a node's `samples` samples takes part in a private gradient.

    It is the expected batch size divided by the number of samples, and at most 1.
    """
    return min(1.0, training.local_batch / samples)


_noise_multiplier = lru_cache(maxsize=None)(noise_multiplier)
_largest_rate = lru_cache(maxsize=None)(largest_rate)


class PrivateSums:
    """This class draws the secret samples and noise of a node's private gradients, and tracks the ε they spend.

    Args:
        budget: the privacy budget, which gives the sample rate and the size of the noise.
        secret: 32 bytes that belong to this node and this network, and that no other member knows.
        used: the number of the first gradient that no earlier process of this node can have sent. Earlier gradients get
            no samples. A restarted node sends their saved vectors, and computing them at another model would reveal
            more.
        first: the number of the first gradient that the budget covers. It is at most `used`.
    """

    def __init__(self, budget: Budget, secret: bytes, used: int = 0, first: int = 0) -> None:
        assert len(secret) == SECRET_BYTES
        self.budget = budget
        self._secret = secret
        self._used = used
        self._first = first
        self._latest = -1, b""
        """This pair holds the number of the latest noisy gradient, and a keyed hash of its sum before the noise."""
        self._counted = -1
        self.adds_noise = True
        """This flag is false only in an attacker that leaves out the noise. Its sums are then not private."""
        self.seed = int.from_bytes(self._stream(b"layers and samples", 0).digest())
        """This secret number seeds the random generators of the model's layers and of the data sets."""
        self.spent: float
        """This is the ε spent so far, including earlier runs on the same data.

        The count of gradients behind it is rounded up to the next twentieth of the run.
        """
        self._count(used)

    def sample(self, number: int, samples: int) -> Tensor:
        """Returns the positions of the node's samples that take part in gradient `number`, as ascending int64 indices.

        Each of the `samples` positions is chosen independently with the sample rate, so the result may be empty. It is
        always empty for a gradient that an earlier process may have sent.
        """
        if number < self._used:
            return torch.empty(0, dtype=torch.int64, device="cpu")
        chosen = words(self._stream(b"sample", number), 0, samples) / 2.0**64 < self.budget.each.sample_rate
        return torch.from_numpy(np.flatnonzero(chosen))

    def sample_persons(self, number: int, persons: Tensor) -> Tensor:
        """Returns the positions of one random sample of each person who takes part in gradient `number`.

        Each person takes part independently with the sample rate. So all samples of a person together change a sum by
        at most one clipped gradient. `persons` has a number for each sample, which the samples of one person share.
        """
        order = persons.argsort(stable=True)
        counts = torch.unique_consecutive(persons[order], return_counts=True)[1]
        picks = words(self._stream(b"own sample", number), 0, len(counts)) % counts.numpy().astype(np.uint64)
        picked = order[counts.cumsum(0) - counts + torch.from_numpy(picks.astype(np.int64))]
        return picked[self.sample(number, len(counts))]

    def seed_of(self, number: int, index: int) -> int:
        """Returns a secret 64-bit seed for the dropout and augmentation of sample `index` in gradient `number`."""
        return int(words(self._stream(b"draws", number), index, 1)[0])

    def add_noise(self, number: int, total: Tensor, norm: float) -> None:
        """Adds secret Gaussian noise in place to a sum of clipped gradients, and counts it against the budget.

        The budget pays for one sum for each gradient number. So the sum is set to zero instead if its number is below
        the latest one, or if it repeats the latest number with other values. A gradient that an earlier process may
        have sent has no samples, and stays as it is.

        If the members add the noise together, this method only counts the sum. The noise then comes with the masks.

        Args:
            number: the number of the gradient, counted from 0 over the whole run.
            total: the sum, a float32 tensor of shape (d,).
            norm: the largest L2 norm that one sample can have added to the sum.
        """
        if number < self._used or not self.adds_noise:
            return
        # The noise depends on the sum, because two different sums with the same noise would reveal their difference.
        # So this is the one place at which a private step waits for a GPU.
        exact = total.cpu()
        stream = self._stream(b"noise", number).update(exact.numpy().view(np.uint8).data)
        latest = number, stream.digest()
        # An exact repetition gets the same noise and reveals nothing new. Any other sum would be an unpaid release.
        if number <= self._latest[0] and latest != self._latest:
            total.zero_()
            return
        self._latest = latest
        self._count(number + 1)
        if self.budget.is_shared:
            return
        unit = norm * self.budget.each.noise_multiplier * _GRID
        for begin in range(0, len(total), _BLOCK):
            part = exact[begin : begin + _BLOCK]
            noise = torch.from_numpy(normals(stream, begin, len(part))) / _GRID
            # The noisy sum is rounded to the grid, because its last bits would reveal the sum without noise.
            part.copy_((part.double() / unit + noise).round() * unit)
        if exact is not total:
            total.copy_(uploaded(exact, total.device))

    def _count(self, until: int) -> None:
        """Updates `spent`, the ε spent so far, so that it covers all gradients whose number is below `until`."""
        sums = until - self._first
        if sums > self._counted:
            every = max(1, -(-self.budget.each.sums // _REPORTS))
            self._counted = -(-sums // every) * every
            self.spent = self.budget.spent(self._counted)

    def _stream(self, purpose: bytes, number: int) -> blake3.blake3:
        """Returns the pseudorandom stream for one purpose and gradient number, keyed by the node's secret."""
        return blake3.blake3(b"%s %d " % (purpose, number), key=self._secret)


def seeded_sums(training: Training, recipe: Recipe, samples: int, seed: int, node: int) -> PrivateSums | None:
    """Returns the source of private samples and noise for a simulated node, or None if the training has no privacy.

    Its secret is derived from the public `seed` and the node's index, so anyone can repeat the draws. A real node must
    not use it. `samples` is the number of samples in the node's training data.
    """
    if training.privacy is None:
        return None
    secret = seed_sequence(seed, Stream.PRIVACY, node).generate_state(SECRET_BYTES // 4).tobytes()
    sums = recipe.gradient_steps(training.steps) * recipe.local_steps
    return PrivateSums(plan_budget(training, sums, samples), secret)


def require_private(task: Task, model: FlatModel, recipe: Recipe) -> None:
    """Checks that a task, its model and the recipe reveal the training data only through the noisy gradients.

    Raises:
        ConfigError: if the batches grow, test samples are also training samples, a sample appears twice, the sampler
            has weights, or a layer changes with the data by `max_norm` or running statistics.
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
    embeddings = [each for each in nn.Module.modules(model.module) if isinstance(each, nn.Embedding | nn.EmbeddingBag)]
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
    """Returns the error for a way in which a task would reveal its training data in spite of the noise."""
    return ConfigError(f"privacy: {leak}, which no noise covers", remedy=remedy, code=code)
