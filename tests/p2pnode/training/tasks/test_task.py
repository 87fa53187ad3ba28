import hashlib
import os
import random
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from p2pnode.config.genesis import Training
from p2pnode.system.processor import WITHOUT_AVX
from p2pnode.training.datasets.partition import partition
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.tasks.registry import TASKS
from p2pnode.training.tasks.task import BUILDERS, build, lenet
from p2pnode.training.trainer import Trainer
from tests.machines import needs_avx2
from tests.raising import raises
from tests.randomness import random_state

CPU = torch.device("cpu")
DIGEST_SCRIPT = "from test_task import digest; print(digest())"


@pytest.fixture(autouse=True)
def _one_thread():
    torch.set_num_threads(1)


@pytest.fixture(scope="module")
def digits():
    return build("digits", None)


def flat(module):
    return nn.utils.parameters_to_vector(module.parameters()).detach()


def digest():
    """Of the initial model, one node's part and its first step."""
    torch.set_num_threads(1)
    task = build("digits", None)
    part = partition(task.train.labels, 3, 7, 42, 0.5)
    schedule = Training(steps=9, local_batch=32, momentum=0.9, lr=0.05)
    stepped = Trainer(task, part, 42, 3, schedule, device="cpu").step(5)
    parts = (flat(task.model(42)), part, stepped)
    return hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in parts)).hexdigest()


def test_every_registered_task_has_a_builder():
    assert list(BUILDERS) == list(TASKS)
    with raises("task.unknown", match="task = 'imagenet'.*digits, mnist"):
        build("imagenet", None)
    for name in ("mnist", "mnist-mlp", "fashion-mnist", "cifar10"):
        with raises(
            "data.folder-not-given",
            match=f"data_dir: .*{re.escape(TASKS[name].download)}",
        ):
            build(name, None)


def test_lenet_equals_the_published_network():
    module = lenet()
    assert sum(parameter.numel() for parameter in module.parameters()) == 431_080
    conv1, conv2, fc1, fc2 = (layer for layer in module if isinstance(layer, nn.Conv2d | nn.Linear))
    x, y = torch.randn(6, 1, 28, 28), torch.arange(6)
    h = functional.max_pool2d(functional.relu(conv1(x)), 2)
    h = functional.max_pool2d(functional.relu(conv2(h)), 2)
    published = functional.log_softmax(fc2(functional.relu(fc1(h.flatten(1)))), dim=1)
    slopes = torch.autograd.grad(functional.nll_loss(published, y), list(module.parameters()))
    ours = torch.autograd.grad(functional.cross_entropy(module(x), y), list(module.parameters()))
    assert torch.allclose(functional.log_softmax(module(x), dim=1), published, atol=1e-6)
    assert all(torch.allclose(mine, theirs, atol=1e-6) for mine, theirs in zip(ours, slopes, strict=True))


def test_initial_model_depends_only_on_the_seed(digits):
    first = flat(digits.model(7))
    torch.manual_seed(99)
    assert torch.equal(first, flat(digits.model(7)))
    assert not torch.equal(first, flat(digits.model(8)))
    assert len(flat(digits.model(2**200))) == len(first)


@pytest.mark.long
def test_other_process_computes_the_same_step():
    done = subprocess.run(
        [sys.executable, "-c", DIGEST_SCRIPT],
        capture_output=True,
        text=True,
        check=True,
        timeout=120,
        env={"PYTHONPATH": f"{Path(__file__).parent}:{Path(__file__).parents[4]}", "PYTHONHASHSEED": "77"},
    )
    assert done.stdout.strip() == digest()


@pytest.mark.long
def test_concurrent_seeded_threads_are_independent():
    def drawn(seed):
        with seeded(np.random.SeedSequence(seed), CPU):
            return [torch.rand(1).item() for _ in range(50)]

    alone = [drawn(seed) for seed in range(200)]
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(drawn, range(200))) == alone


def test_global_randomness_is_restored_after_an_error():
    def draw_and_fail():
        with seeded(np.random.SeedSequence(1), CPU):
            assert before != random_state()
            raise KeyError("within")

    before = random_state()
    with pytest.raises(KeyError, match="within"):
        draw_and_fail()
    assert before == random_state()


@pytest.mark.parametrize("draw", [lambda: torch.rand(1).item(), np.random.rand, random.random])
def test_all_global_randomness_is_seeded(draw):
    def drawn(seed):
        with seeded(np.random.SeedSequence(seed), CPU):
            before = random_state()
            number = draw()
            assert random_state() != before
            return number

    assert drawn(1) == drawn(1) != drawn(2)


@pytest.mark.nightly
@needs_avx2
def test_built_in_models_have_on_every_processor_the_bits_that_torch_draws_with_avx2():
    """Networks of earlier releases began with torch's own draws."""
    code = (
        "from p2pnode.training.tasks import task; from p2pnode.training.parameters.weights import start_digest\n"
        "for make in task.digits_network, task.lenet, task.colour_lenet, task.perceptron:\n"
        "    print(*(start_digest(task.initial({}, seed)) for seed in range(3)))"
    )

    def digests(make, variables):
        return subprocess.check_output([sys.executable, "-c", code.format(make)], env=os.environ | variables)

    assert digests("make", WITHOUT_AVX) == digests("make.__wrapped__", {}) != digests("make.__wrapped__", WITHOUT_AVX)
