"""Reads the mini-batch of each step from a node's part of the training set, and the batches of the test set."""

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from p2pnode.config.class_shares import EQUAL
from p2pnode.config.genesis import Training
from p2pnode.config.settings.table import choose, require_compatible
from p2pnode.errors import ConfigError
from p2pnode.training.datasets.batches import Batch, channels_last, moved
from p2pnode.training.datasets.partition import Stream, batch, batches, cumulative, growing_batch_size
from p2pnode.training.datasets.randomness import Seeder
from p2pnode.training.host_copies import BatchUploads
from p2pnode.training.tasks.task import Task

if TYPE_CHECKING:
    from p2pnode.training.balance import Shares
    from p2pnode.training.datasets.read_ahead import ReadAhead
    from p2pnode.training.differential_privacy.private_gradients import PrivateSums

_DRAWN_AHEAD = 16
"""The samples of so many steps are chosen together."""


def require_batch(schedule: Training, samples: int) -> None:
    """Raise `ConfigError` unless a node with so many samples can fill a batch."""
    if schedule.local_batch > samples:
        raise ConfigError(
            f"local_batch: {schedule.local_batch} samples cannot be drawn from this node's {samples}",
            remedy=f"choose {samples} or fewer; local_batch in its node.toml is for this node alone",
            code="data.fewer-samples-than-batch",
        )


class MiniBatches:
    """A node's mini-batches. They depend only on the arguments and the step, so a restarted node reads the same.

    Args:
        indices: (s,) int64, the node's part of the training set.
        seed, node: seed the draws; see `partition.batch`.
        grow: whether batches grow with the steps; see `partition.growing_batch_size`.
        device: where the batches are needed.
        noise: seeds what reading a sample draws.

    Raises:
        ConfigError: if the part is smaller than a batch, or its sampler never draws from it.
    """

    def __init__(
        self,
        task: Task,
        indices: Tensor,
        seed: int,
        node: int,
        schedule: Training,
        device: torch.device,
        noise: Seeder,
        *,
        grow: bool,
    ) -> None:
        require_batch(schedule, len(indices))
        if task.draws_from is not None:  # A few rows repeat, so that they stand for a part as large as the node's.
            indices = task.draws_from.repeat(-(-len(indices) // len(task.draws_from)))
        weights = None if task.train.weights is None else task.train.weights[indices]
        if weights is not None and not weights.any():
            raise ConfigError(
                "data: its sampler gives weight 0 to all of this node's samples",
                remedy="leave such samples out",
                code="data.sampler-weights-zero",
            )
        self._balance, self.loss = None, task.loss
        """The loss in training."""
        if schedule.balance and task.may_balance:
            from p2pnode.training.balance import Balance, require_classes  # Only a network that balances loads it.

            require_compatible(choose(recipe="consensus", balance=True, privacy=schedule.privacy))
            classes = require_classes(task.train)[indices]
            self._balance = Balance(classes, _shares(task, schedule), weights, schedule.balance_floor)
            weights, self.loss = self._balance.weights, self._balance.adjusted(task.loss)
        self._cumulative = None if weights is None else cumulative(weights)
        self._task = task
        self._indices = indices
        self._chosen: dict[int, Tensor] = {}
        self._seed = seed
        self._node = node
        self._size = schedule.local_batch
        self._grow = grow
        self._device = device
        self._uploads = BatchUploads(device)
        self._noise = noise
        self._private = schedule.privacy is not None
        self._apart = schedule.clip_samples is not None
        self._open = task.test if self._private else task.train
        """The samples that may be read outside a noisy sum."""
        self._train_ahead: ReadAhead | None = None
        self._test_ahead: ReadAhead | None = None

    def balancing(self) -> AbstractContextManager[None]:
        """Inside, the task's own loss is the one in training, even if the model computes it."""
        return nullcontext() if self._balance is None else self._balance.adjusting()

    def start_workers(self, home: Path | None, warn: Callable[[str], None]) -> None:
        """From now until `close`, read in the workers that the user's loaders ask for."""
        train, test = self._task.train, self._task.test
        if not (train.workers or test.workers):
            return
        from p2pnode.training.datasets.read_ahead import ReadAhead

        noise = replace(self._noise, device=torch.device("cpu"))
        if train.workers and self._apart:
            warn("data: the workers of its DataLoader are not used, because each sample is read and clipped by itself")
        elif train.workers:
            self._train_ahead = ReadAhead(train, self._numbers, sys.maxsize, partial(noise, Stream.SAMPLES), home, warn)
        if test.workers:
            parts = test.batches(len(test))
            self._test_ahead = ReadAhead(
                test, parts.__getitem__, len(parts), partial(noise, Stream.EVALUATION), home, warn
            )

    def close(self) -> None:
        for ahead in (self._train_ahead, self._test_ahead):
            if ahead is not None:
                ahead.close()

    def batch(self, t: int) -> tuple[Batch, Batch]:
        """Features and labels of step t's batch, on the device. With privacy, these are test samples."""
        if self._train_ahead is not None:
            return self._placed(self._train_ahead.batch(t))
        with self._noise(Stream.SAMPLES, t) if self._open.draws else nullcontext():
            return self._placed(self._open.take(self._numbers(t)))

    def apart(self, t: int) -> list[tuple[Batch, Batch]]:
        """The samples of `batch` as `Samples.take_apart` has them."""
        with self._noise(Stream.SAMPLES, t) if self._open.draws else nullcontext():
            return [self._placed(each) for each in self._open.take_apart(self._numbers(t))]

    def private(self, t: int, private: PrivateSums) -> tuple[list[tuple[Batch, Batch]], list[int]]:
        """The secret samples of gradient t, maybe none, as in `apart`; and the seed of each."""
        train, persons, own = self._task.train, self._task.persons, self._indices
        numbers = own[private.sample(t, len(own)) if persons is None else private.sample_persons(t, persons[own])]
        seeds = [private.seed_of(t, index) for index in numbers.tolist()]
        if not train.draws:
            return [self._placed(each) for each in train.take_apart(numbers)], seeds
        taken = []
        for number, seed in zip(numbers, seeds, strict=True):
            with self._noise(Stream.SAMPLES, seed):
                taken.append(self._placed(train.take(number[None])))
        return taken, seeds

    def tests(self, most: int, limit: int | None) -> Iterator[tuple[Batch, Batch, int]]:
        """Features, labels and size of each test batch; see `Samples.batches`. Workers read whole batches only."""
        test, ahead = self._task.test, self._test_ahead
        whole = () if ahead is None else test.batches(most)
        for t, numbers in enumerate(test.batches(most, limit)):
            if ahead is None:
                yield *self._placed(test.take(numbers)), len(numbers)
            else:
                yield *self._placed(ahead.batch(t)), len(whole[t])

    def trained(self, most: int) -> Iterator[tuple[Batch, Batch, int]]:
        """Yields the same for one pass over this node's training samples, each of which comes once."""
        train = self._task.train
        for numbers in torch.split(self._indices, len(train.batches(most)[0])):
            yield *self._placed(train.take(numbers)), len(numbers)

    def _numbers(self, t: int) -> Tensor:
        if self._private:
            return batch(len(self._open), min(self._size, len(self._open)), self._seed, self._node, t, None)
        if t not in (chosen := self._chosen):
            part, steps = len(self._indices), range(t, t + _DRAWN_AHEAD)
            sizes = {step: growing_batch_size(part, self._size, step) if self._grow else self._size for step in steps}
            numbers = self._indices[batches(part, sizes, self._seed, self._node, self._cumulative)]
            chosen = self._chosen = dict(zip(steps, torch.split(numbers, [*sizes.values()]), strict=True))
        return chosen[t]

    def features(self, features: Batch) -> Batch:
        """Features on the device, in the layout that the task wants."""
        on_cpu = self._device.type == "cpu"
        return channels_last(features) if on_cpu and self._task.channels_last else moved(features, self._device)

    def _placed(self, taken: tuple[Batch, Batch]) -> tuple[Batch, Batch]:
        if self._device.type == "cpu":
            return self.features(taken[0]), moved(taken[1], self._device)
        features, labels = self._uploads.moved(taken)
        return features, labels


def _shares(task: Task, schedule: Training) -> Shares:
    """See `Training.class_shares`. A simulation has no opening round, but all its nodes share the data."""
    if isinstance(schedule.class_shares, tuple):
        return schedule.class_shares
    if schedule.class_shares == EQUAL:
        return None
    if task.class_shares is not None or not task.shared:
        return task.class_shares
    from p2pnode.training.balance import counts_of, require_classes

    whole = tuple(counts_of(require_classes(task.train)).tolist())
    return lambda: whole
