"""A statistical assertion must not pass in one run and fail in the next."""

import random

import numpy as np
import torch


def draw():
    return random.random(), np.random.rand(), torch.rand(1).item()


AT_IMPORT = draw()


def test_constants_and_tests_draw_from_the_same_seed():
    assert draw() == AT_IMPORT


def test_generators_without_a_seed_differ_from_each_other_but_not_between_runs():
    assert [np.random.default_rng().bit_generator.seed_seq.entropy for _ in range(2)] == [2**64, 2**64 + 1]
