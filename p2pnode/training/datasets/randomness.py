"""Seeds all the randomness that data sets, layers and losses draw from.

This randomness consists of the global generators of torch, NumPy and Python, and of the generators that such an object
holds itself.
"""

import gc
import os
import random
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from threading import RLock
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch

from p2pnode.training.datasets.partition import Stream, seed_sequence
from p2pnode.training.devices import is_gpu, visiting

Generator = np.random.Generator | np.random.RandomState | random.Random | torch.Generator

_GLOBAL = RLock()
"""This lock lets only one thread at a time seed and use the global random generators."""


def _new_lock() -> None:
    """Replaces the lock of the global random generators in a forked child process, such as a worker of a `DataLoader`.

    The child lacks the thread that may have held the old lock, so that lock might never be released.
    """
    global _GLOBAL
    _GLOBAL = RLock()


os.register_at_fork(after_in_child=_new_lock)

_NOT_SEARCHED = (type, ModuleType, torch.Tensor, np.ndarray, str, bytes, int, float, type(None))

_SEARCHED_MAX = 20_000
"""The search for random generators visits at most this many objects, which takes about 0.1 s."""


@contextmanager
def seeded(seed: np.random.SeedSequence, device: torch.device, held: Sequence[Generator] = ()) -> Iterator[None]:
    """Seeds the global random generators of torch, NumPy and Python for the block, and then restores them.

    Only one thread at a time can be inside the block. Torch holds its own lock there and may wait for Python's, so two
    threads could deadlock.

    Args:
        device: the device whose torch generator is seeded in addition to the CPU's. A GPU must have an index.
        held: further generators to seed. Their states are not restored.
    """
    number = int(seed.generate_state(1, np.uint64)[0])
    with _GLOBAL, restored_generators([device]):
        seed_torch(number, device)
        np.random.seed(seed.generate_state(4))
        random.seed(number)
        for index, generator in enumerate(held):
            _reseed(generator, np.random.SeedSequence(seed.entropy, spawn_key=(*seed.spawn_key, index)))
        yield


@contextmanager
def restored_generators(devices: Iterable[torch.device]) -> Iterator[None]:
    """Restores the global generators at the end of the block: NumPy's, Python's, and torch's of the CPU and devices."""
    used = list(filter(is_gpu, set(devices)))
    of_numpy: Any = np.random.get_state(legacy=False)
    if of_numpy["bit_generator"] == "MT19937":  # NumPy restores a list four times as fast as an array.
        of_numpy["state"]["key"] = of_numpy["state"]["key"].tolist()
    of_python = random.getstate()
    try:
        with torch.random.fork_rng(devices=used, device_type=used[0].type if used else "cpu"):
            yield
    finally:
        np.random.set_state(of_numpy)
        random.setstate(of_python)


@dataclass(frozen=True, slots=True)
class Seeder:
    """A seeder makes the random draws of one node's data sets reproducible, also in worker processes.

    Calling it with a stream and a key, such as a step's number, returns a context in which all randomness is seeded.

    Args:
        seed: the number from which all seeds are derived.
        node: the node's index, which gives each node different draws.
        device: the device whose torch generator is seeded in addition to the CPU's.
        held: the generators that the data sets hold themselves. They are seeded too.
    """

    seed: int
    node: int
    device: torch.device
    held: Sequence[Generator]

    def __call__(self, stream: Stream, *key: int) -> AbstractContextManager[None]:
        return seeded(seed_sequence(self.seed, stream, self.node, *key), self.device, self.held)


def seed_torch(number: int, device: torch.device) -> None:
    """Seeds torch's random generators of the CPU and of this device only.

    `torch.manual_seed` would reseed every GPU of the machine.
    """
    torch.default_generator.manual_seed(number)
    if is_gpu(device):
        with visiting(device):
            torch.get_device_module(device).manual_seed(number)


def held_generators(*owners: object) -> list[Generator]:
    """Returns the random generators within the given objects, and those that are globals of their modules.

    The default generators of torch, NumPy and Python are left out. `seeded` already seeds them, and seeding them again
    would change what they draw.
    """
    found: dict[int, Generator] = {}
    queue, seen, files = deque(owners), set[int](), set[str]()
    while queue and len(seen) < _SEARCHED_MAX:
        each = queue.popleft()
        if id(each) in seen:
            continue
        seen.add(id(each))
        if isinstance(each, Generator):
            found[id(each)] = each
            continue
        file = getattr(each, "__module__", None)
        if isinstance(file, str) and file in sys.modules and file not in files:
            files.add(file)
            queue.extend(value for value in vars(sys.modules[file]).values() if isinstance(value, Generator))
        parts = (each.__closure__, each.__defaults__) if isinstance(each, FunctionType) else gc.get_referents(each)
        queue.extend(part for part in parts if not isinstance(part, _NOT_SEARCHED))
    of_gpus = getattr(torch.get_device_module(), "default_generators", ())
    for of_all in (torch.default_generator, *of_gpus, np.random.mtrand._rand, random._inst):
        found.pop(id(of_all), None)
    return list(found.values())


@contextmanager
def rewound(generators: Iterable[Generator]) -> Iterator[None]:
    """Returns these generators to their present states at the end of the block."""
    with ExitStack() as at_end:
        for generator in generators:
            match generator:
                case np.random.Generator():
                    at_end.callback(setattr, generator.bit_generator, "state", generator.bit_generator.state)
                case np.random.RandomState():
                    at_end.callback(generator.set_state, generator.get_state(legacy=False))
                case torch.Generator():
                    at_end.callback(generator.set_state, generator.get_state())
                case random.Random() if not isinstance(generator, random.SystemRandom):
                    at_end.callback(generator.setstate, generator.getstate())
        yield


def _reseed(generator: Generator, seed: np.random.SeedSequence) -> None:
    number = int(seed.generate_state(1, np.uint64)[0])
    match generator:
        case np.random.Generator():
            generator.bit_generator.state = type(generator.bit_generator)(seed).state
        case np.random.RandomState():
            generator.seed(seed.generate_state(4))
        case torch.Generator():
            generator.manual_seed(number)
        case random.Random():
            generator.seed(number)
