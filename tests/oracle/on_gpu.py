"""Holds a script against a second oracle: on an imitated GPU it trains to the same weights as on the CPU.

Both runs use `attach`. Each script draws all its random numbers on its device, whose generator is like the CPU's.
"""

import random
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from importlib import import_module
from unittest.mock import patch

import torch

from tests.devices import strict_device
from tests.oracle import runs
from tests.oracle import script as scripts
from tests.oracle.parts import Part
from tests.oracle.source import source_of
from tests.oracle.verdicts import EQUAL, TOLERANCE, UNFIT, Verdict, broken_by, distance, fault_of, traceback_of

FIRST, SECOND, DEFAULT, STREAM = USES = ("the first GPU", "the second GPU", "a default device", "its own stream")

LOADER = """
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset
loader = DataLoader(TensorDataset(held_x, held_y), 4, sampler=SubsetRandomSampler(range(0, 16, 2)))
"""

CHECKED_DATA = Part("data=", {"setup": LOADER}, {"options": ", data=loader"})
"""Every script that can takes this part, too. The node then indexes tensors that are on the GPU."""


def draw(seed):
    """Returns the script of this seed without its sparse buffer, which the imitation cannot hold."""
    script = scripts.draw(seed)
    parts = tuple(part for part in script.parts if "sparse buffer" not in part.traits)
    return replace(script, parts=(*parts, CHECKED_DATA) if all(map(CHECKED_DATA.fits, parts)) else parts)


def use_of(script):
    """A script's other threads would not share its stream, and so would race with it."""
    use = random.Random(script.seed).choice(USES)
    return SECOND if use == STREAM and "in_thread" in source_of(script) else use


def judge(on_cpu):
    counters, use = strict_device.install(), use_of(on_cpu)
    on_gpu = replace(on_cpu, device="cuda:1" if use == SECOND else "cuda:0")

    def run(how):
        strict_device.reset()
        with _only_gpu(on_gpu.device), _context(use, torch.device(on_gpu.device)):
            return how(on_gpu)

    with _only_gpu(None):
        expected = runs.attached(on_cpu)
    if expected.error is not None:
        return Verdict("the script fails on the CPU", traceback_of(expected.error))
    held = counters.held[0]
    found = run(runs.attached)
    if not (verdict := _compared(found, expected, counters)).failed:
        if use == SECOND and counters.peak[0] > held:
            return Verdict("memory taken on another GPU")
        return replace(verdict, details=f"with {use}: {verdict.details}")
    with _only_gpu(None):
        plain = runs.plain(on_cpu)
        unfit = fault_of(on_cpu, plain)
    if (alone := _compared(run(runs.plain), plain, counters)).failed:
        return Verdict(f"{UNFIT}: also without attach, {alone.kind}", alone.details)
    return unfit or replace(verdict, details=f"with {use}: {verdict.details}")


def _compared(found, expected, counters):
    if broken := broken_by(found, expected):
        return broken
    if counters.races:
        return Verdict("race between streams", "\n".join(strict_device.places["race"]))
    far, name = distance(found, expected)
    return Verdict(EQUAL if far <= TOLERANCE else "other weights than on the CPU", f"{name} is {far:.1e} apart")


def _context(use, gpu):
    return {DEFAULT: gpu, STREAM: torch.Stream(gpu)}.get(use, nullcontext())


@contextmanager
def _only_gpu(name):
    """`DataParallel` sees only this GPU, or none. Over two, it would split the batches, and so compute otherwise."""
    kind, indices = ("cuda", [torch.device(name).index]) if name else (None, [])
    parallel = import_module("torch.nn.parallel.data_parallel")
    with patch.multiple(parallel, _get_available_device_type=lambda: kind, _get_all_device_indices=lambda: indices):
        yield
