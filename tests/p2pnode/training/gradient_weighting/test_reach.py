"""An optimizer's own steps are never writes, however rare a weight's gradients are. Longer moves are."""

import random
from functools import partial

import numpy as np
import pytest
import torch
from torch import optim

from benchmarks.quality.optimizers import OPTIMIZERS
from p2pnode.training.gradient_weighting.reach import reach_of
from tests.p2pnode.training.gradient_weighting.test_observer import WRITES, Site, transformers_adafactor

pytestmark = pytest.mark.long


def an_optimizer(draw):
    betas = draw.choice([(0.9, 0.999), (0.0, 0.999), (0.5, 0.9999), (0.99, 0.999), (0.9, 0.95), (0.9, 0.7)])
    decay, relative = draw.choice([0.0, 0.1, 20.0]), draw.random() < 0.5
    return draw.choice(
        [
            partial(optim.AdamW, betas=betas, weight_decay=decay),
            partial(optim.NAdam, betas=betas, momentum_decay=draw.choice([0.004, 1.0])),
            partial(optim.RMSprop, alpha=betas[1], momentum=draw.choice([0.0, 0.9])),
            partial(optim.Adafactor, d=draw.choice([1.0, 3.0]), weight_decay=decay),
            partial(transformers_adafactor, scale_parameter=relative, beta1=draw.choice([None, 0.9])),
            lambda weights, lr: transformers_adafactor(weights, None, relative_step=True, scale_parameter=relative),
        ]
    )


def aged(site, steps):
    """Makes the optimizer's state that of so many steps without a gradient."""
    site.step(gradient=torch.zeros_like)
    for state in site.optimizer.state.values():
        state["step"] += steps
        if "mu_product" in state:
            state["mu_product"].mul_(0.5**steps)
    site.round(0)


@pytest.mark.parametrize("seed", range(60))
def test_own_steps_are_no_writes_whatever_the_settings_and_however_rare_the_gradients(seed):
    draw = random.Random(seed)
    shapes = draw.sample([(900,), (500, 8), (3, 700), (60, 50), (40, 6, 5), (12, 8, 3, 3)], 2)
    scale, dtype = draw.choice([0.02, 1.0, 30.0]), draw.choice([torch.float32, torch.float32, torch.float64])
    site = Site(an_optimizer(draw), shapes, dtype, layout=lambda each: each * scale)
    aged(site, draw.choice([0, 500, 100_000]))
    share, dimensions = draw.choice([0.002, 0.02, 0.3]), draw.choice([1, 4])

    def rare(weight):
        shape = [size if index < dimensions else 1 for index, size in enumerate(weight.shape)]
        used = torch.rand(shape, generator=site.draws) < share
        return used * torch.randn(weight.shape, generator=site.draws, dtype=dtype)

    for _ in range(draw.choice([1, 5, 25])):
        site.step(gradient=rare)
    assert site.round(0).written == [False, False]


LONG_WRITES = WRITES | {"set a row": lambda each, _: each[3].add_(0.5)}
"""Adafactor itself may move a few of these weights by 0.4."""


@pytest.mark.parametrize("make", [optim.NAdam, optim.Adafactor, transformers_adafactor])
@pytest.mark.parametrize("write", LONG_WRITES)
def test_write_inside_a_step_is_seen_beside_the_long_steps_of_an_optimizer(make, write):
    site = Site(make, [(700, 48), (7,)])
    site.step()
    site.step(partial(LONG_WRITES[write], site.weights[0].data, random.Random(0)))
    assert site.round().written == [True, False]


@pytest.mark.parametrize(("rates", "is_write"), [(5, False), (50, True)])
def test_move_of_many_weights_is_a_write_although_adafactor_could_give_it_to_each_alone(rates, is_write):
    site = Site(transformers_adafactor, [(700, 48)])
    site.step(lambda: site.weights[0].data[:140].add_(rates * 0.001))
    assert site.round().written == [is_write]


def test_bound_of_torchs_adafactor_shrinks_with_the_weights():
    site = Site(optim.Adafactor, [(700, 48)], layout=lambda each: each * 0.02)
    site.step(lambda: site.weights[0].data[3].fill_(0.05))
    assert site.round().written == [True]


def test_rounding_to_the_next_number_of_bfloat16_is_no_write():
    """Stochastic rounding does that, also with steps that are far shorter."""
    site = Site(dtype=torch.bfloat16, layout=lambda each: each * 100)
    site.step(lambda: site.weights[0].data.view(torch.int16).add_(1))
    assert site.round().written == [False, False]


def test_reach_of_common_settings_is_that_of_the_manual():
    makers = optim.Adam, optim.Adagrad, optim.RMSprop, optim.NAdam, partial(optim.RMSprop, alpha=0.999)
    groups = [make([torch.zeros(1)], lr=1.0).param_groups[0] for make in makers]
    assert np.round([reach_of(each, may_wait=True).longest for each in groups]).tolist() == [12, 12, 12, 27, 35]


@pytest.mark.parametrize("name", [name for name in OPTIMIZERS if name[:4] not in ("LBFG", "Muon")])
def test_own_steps_of_each_optimizer_of_torch_are_no_writes_under_a_steady_gradient(name):
    site = Site(OPTIMIZERS[name])
    for _ in range(2):
        for _ in range(300 if "centered" in name else 10):
            site.step(
                gradient=lambda each: torch.ones_like(each).to_sparse() if "Sparse" in name else torch.ones_like(each)
            )
        assert site.round(0).written == [False, False]
