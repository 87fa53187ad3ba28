"""Compares training on a GPU with training on the CPU, and times it beside a plain loop.

A GPU adds its numbers in another order than the CPU, and may round them to fewer bits. So a check does not demand equal
weights. It divides the distance between both results by the distance that training has covered on the CPU, for each
tensor, and compares the largest quotient with the limit of the arithmetic in use.
"""

import math
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

from p2pnode.config.genesis import Training
from p2pnode.config.settings import check
from p2pnode.findings import Verdict
from p2pnode.testbed.device_check import REPORT_IT
from p2pnode.testbed.device_check.runs import SAMPLES, Run, Weights, convolutional, linear, mlp, weights_of
from p2pnode.training.devices import CPU, stay_on, visiting, wait_for
from p2pnode.training.differential_privacy.private_gradients import seeded_sums
from p2pnode.training.tasks.user_task import make_task
from p2pnode.training.trainer import LOCAL_SGD, Trainer


class Limit(NamedTuple):
    """A limit is the largest relative difference that the rounding of an arithmetic can explain."""

    arithmetic: str
    difference: float


FLOAT32 = Limit("float32", 1e-3)
"""A weight is rounded by 2⁻²⁴ of its size in each step, and training moves it by only some thousandths of that size."""

TENSOR_FLOAT = Limit("TensorFloat-32", 2e-2)
"""By default, NVIDIA's GPUs round the factors of a convolution by up to 2⁻¹¹. The limit is forty times that."""

BFLOAT16 = Limit("bfloat16", 0.15)
"""Both devices round each result by up to 2⁻⁸, but not at the same places. The limit is forty times that."""

ONE_GRADIENT = Limit("float32", 5e-5)
"""It holds for a single sum of gradients, and lies between the rounding of float32 and that of TensorFloat-32."""

_PRIVACY = {"privacy": 8.0, "clip_samples": 1.0}

_LAG_S, _LAG_SIDE_MAX = 0.003, 4096
"""A matrix product keeps the GPU this many seconds behind the script, unless it would need longer sides than these."""

_ROUND_S, _TIMED_ROUNDS, _TIMED_STEPS_MAX = 0.5, 4, 500
"""A timed round has the steps that a plain loop takes in this many seconds, and the first round only warms up."""

_SLOW = 1.5
"""A step that takes this many times as long as in the plain loop gets a note."""

Outcome = tuple[Verdict, str, str]
"""It has the verdict, the text and the remedy of a finding."""


@dataclass(frozen=True)
class Check:
    """A check has the code and the subject of its finding, and the function that performs it."""

    code: str
    about: str
    run: Callable[[], Outcome]


def checks_of(devices: Sequence[torch.device], folder: Path) -> list[Check]:
    """Returns the checks of the first of these GPUs, and one in which all of them share a batch if there are several.

    Args:
        folder: takes the homes of the nodes.
    """
    stay_on(gpu := devices[0])
    torch.set_float32_matmul_precision("highest")  # This is torch's default, which some images change.
    dense, layered = Run(mlp(), folder), Run(convolutional(), folder)
    # With overlap, timing decides at which weights a gradient is taken. This gradient is the same at all weights.
    overlapping = Run(linear(), folder, recipe={"overlap": True}, loss=nn.functional.nll_loss)
    checks = [
        Check("torch", "alone", partial(_plain, layered, gpu)),
        Check("fit", "MLP", partial(_fitted, dense, [gpu], FLOAT32)),
        Check("fit", "BatchNorm", partial(_fitted, layered, [gpu], TENSOR_FLOAT)),
        Check("fit", "bfloat16", partial(_fitted, Run(mlp().bfloat16(), folder), [gpu], BFLOAT16)),
        Check("fit", "overlap", partial(_fitted, overlapping, [gpu], FLOAT32)),
        Check("fit", "dropout", partial(_repeated, Run(mlp(dropout=0.5), folder), gpu)),
        Check("fit", "privacy", partial(_private, Run(convolutional(norm=partial(nn.GroupNorm, 4)), folder), gpu)),
        Check("attach", "BatchNorm", partial(_attached, layered, gpu, TENSOR_FLOAT)),
        Check("attach", "autocast", partial(_attached, replace(layered, autocast=True), gpu, BFLOAT16)),
        Check("attach", "overlap", partial(_attached, overlapping, gpu, FLOAT32)),
    ]
    if gpu.type != "mps":  # Apple's GPUs have one stream.
        checks.append(Check("attach", "own stream", partial(_on_own_stream, layered, gpu)))
    if len(devices) > 1:
        checks.append(Check("fit", "several GPUs", partial(_fitted, dense, devices, FLOAT32)))
    return [*checks, Check("speed", "", partial(_timed, Run(convolutional(width=64), folder), gpu))]


def _plain(run: Run, gpu: torch.device) -> Outcome:
    """Checks a loop without p2pnode, so that the report tells a fault of the machine from one of p2pnode."""
    verdict, text, _ = _judged(difference(run.plainly(gpu), run.plainly(CPU), weights_of(run.model)), TENSOR_FLOAT)
    return verdict, text, "this loop does not use p2pnode, so check the GPU, its driver and torch" * (verdict == "bad")


def _fitted(run: Run, devices: Sequence[torch.device], limit: Limit) -> Outcome:
    found, expected = run.by_fit(",".join(map(str, devices))), run.by_fit("cpu")
    return _judged(difference(found, expected, weights_of(run.model)), limit)


def _repeated(run: Run, gpu: torch.device) -> Outcome:
    """Checks that the seed fixes the GPU's random numbers, which differ from the CPU's. A restarted node needs that."""
    first, second = run.by_fit(str(gpu)), run.by_fit(str(gpu))
    return _judged(difference(first, second, weights_of(run.model)), FLOAT32, "a second run")


def _private(run: Run, gpu: torch.device) -> Outcome:
    """Checks that a private run ends, and that the clipped gradients for shared noise are true float32.

    The weights of private runs cannot be compared, since the noise depends on each bit of the sum that it hides.
    """
    replace(run, training=_PRIVACY).by_fit(str(gpu))
    found, expected = (_clipped_sum(run, device) for device in (gpu, CPU))
    return _judged(float((found - expected).norm() / expected.norm()), ONE_GRADIENT)


def _clipped_sum(run: Run, device: torch.device) -> Tensor:
    training = check(Training, run.schedule | _PRIVACY | {"noise_multiplier": 2.0, "clip": 1.0}, "doctor")
    task = make_task("doctor", run.new_model, run.data[0], run.loss, test=run.data[1])
    private = seeded_sums(training, LOCAL_SGD, SAMPLES, 0, 0)
    trainer = Trainer(task, torch.arange(SAMPLES, device=CPU), 0, 0, training, device=str(device), private=private)
    return trainer.descent(0, trainer.vector)


def _attached(run: Run, gpu: torch.device, limit: Limit) -> Outcome:
    return _judged(difference(run.by_attach(gpu, _lag(gpu)), run.by_attach(CPU), weights_of(run.model)), limit)


def _on_own_stream(run: Run, gpu: torch.device) -> Outcome:
    with visiting(gpu), torch.Stream(gpu):
        return _attached(run, gpu, TENSOR_FLOAT)


def _lag(gpu: torch.device) -> Callable[[], object]:
    """Returns a function that keeps the GPU busy as a large model would, so that a missing wait has an effect."""
    side = 256
    while True:
        matrix = torch.ones(side, side, device=gpu)
        product, clock = partial(torch.mm, matrix, matrix), _Clock(gpu)
        for _ in range(2):  # The first call may load a library.
            product()
            clock.read()
        if clock.seconds >= _LAG_S or side >= _LAG_SIDE_MAX:
            return product
        side *= 2


def difference(found: Weights, expected: Weights, start: Weights) -> float:
    """Returns the largest ‖found − expected‖₂ / ‖expected − start‖₂ of any tensor. It is infinite if one has NaN."""
    quotients = ((found[name] - tensor).norm() / (tensor - start[name]).norm() for name, tensor in expected.items())
    return max(float(quotient.nan_to_num(math.inf, math.inf)) for quotient in quotients)


def _judged(found: float, limit: Limit, other: str = "the CPU") -> Outcome:
    text = f"differs from {other} by {found:.1e}; {limit.arithmetic} allows {limit.difference:.1e}"
    return ("good", text, "") if found <= limit.difference else ("bad", text, REPORT_IT)


class _Clock:
    """Notes the times at which a GPU had finished all its work."""

    def __init__(self, gpu: torch.device) -> None:
        self._gpu = gpu
        self._times: list[float] = []

    def read(self) -> None:
        wait_for([self._gpu])
        self._times.append(time.perf_counter())

    @property
    def seconds(self) -> float:
        """Returns the median time between two readings."""
        return statistics.median(end - begin for begin, end in pairwise(self._times))


def _timed(run: Run, gpu: torch.device) -> Outcome:
    """Times a step in a plain loop, under `attach` and in `fit`. The last two include their share of a round's end."""
    run.plainly(gpu, (trial := _Clock(gpu)).read)
    steps = min(_TIMED_STEPS_MAX, math.ceil(_ROUND_S * run.local_steps / trial.seconds))
    run, clocks = replace(run, rounds=_TIMED_ROUNDS, local_steps=steps), [_Clock(gpu) for _ in range(3)]
    run.plainly(gpu, clocks[0].read)
    run.by_attach(gpu, after_round=clocks[1].read)
    run.by_fit(str(gpu), clocks[2].read)
    plain, attached, fitted = (1e3 * clock.seconds / steps for clock in clocks)
    text = (
        f"a step takes {plain:.3g} ms in a plain loop, {attached:.3g} ms with attach (× {attached / plain:.2f}) and "
        f"{fitted:.3g} ms with fit (× {fitted / plain:.2f}), in rounds of {steps} steps"
    )
    if max(attached, fitted) > _SLOW * plain:
        return "note", text, f"if nothing else ran on this machine, {REPORT_IT}"
    return "good", text, ""
