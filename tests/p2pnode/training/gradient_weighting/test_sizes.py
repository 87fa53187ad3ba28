import math
import random

import numpy as np
import pytest

from p2pnode.aggregation.gradient_sizes import CODE_OF_ONE, SIZES, UNSTATED
from p2pnode.training.gradient_weighting.sizes import SizeFormat, bytes_max
from p2pnode.updates.payload import UpdateFormat


def test_matrix_states_rows_and_columns_and_a_vector_all_its_numbers():
    form = SizeFormat([(5, 3), (7,), (), (4, 2, 3, 3), (0, 3)])
    lengths = [(len(range(99)[part.rows]), len(range(99)[part.columns])) for part in form.parts]
    assert lengths == [(5, 3), (7, 0), (1, 0), (4, 18), (1, 0)]
    assert form.nbytes == 39


@pytest.mark.long
@pytest.mark.parametrize("seed", range(30))
def test_sizes_of_any_model_stay_within_their_bytes(seed):
    draw = random.Random(seed)
    shapes = [[int(10 ** draw.uniform(0, 6 / rank)) for _ in range(rank)] for rank in draw.choices(range(1, 5), k=60)]
    form, length = SizeFormat(shapes), sum(map(math.prod, shapes))
    assert len(shapes) <= form.nbytes <= bytes_max(length)
    assert form.parts[-1].weights.stop == length


@pytest.mark.parametrize("shapes", [[(20_000_000,)], [(1_250_000, 16)], [(8, 4096), (4096, 8)] * 305])
def test_narrow_model_of_twenty_million_weights_sends_under_two_percent_more(shapes):
    assert SizeFormat(shapes).nbytes < 0.02 * UpdateFormat("int4", sum(map(math.prod, shapes))).nbytes


def test_large_transformer_states_every_row_and_column():
    layer = [*[(384, 384)] * 4, (1536, 384), (384, 1536), (1536,), *[(384,)] * 9]
    form = SizeFormat([(30522, 384), (512, 384), *layer * 6])
    assert all(part.has_rows and (part.has_columns or part.width == 1) for part in form.parts)


def moments_of(matrix):
    return np.concatenate([matrix.mean(1), matrix.mean(0)])


@pytest.mark.parametrize("scale", [1e-20, 1.0, 1e20])
def test_codes_give_each_weights_size_relative_to_the_mean_at_any_scale(scale):
    draws = np.random.default_rng(0)
    sizes = np.outer(np.exp(draws.normal(0, 2, 40)), np.exp(draws.normal(0, 1, 9)))
    form = SizeFormat([sizes.shape])
    codes, [part] = form.encode(moments_of(scale * sizes**2), [True]), form.parts
    np.testing.assert_allclose(np.outer(SIZES[codes[part.rows]], SIZES[codes[part.columns]]), sizes / sizes.mean(), 0.1)


def test_tensor_is_unstated_if_its_moments_are_unknown_or_not_finite_but_not_if_they_are_zero():
    form = SizeFormat([(2,)] * 4)
    codes = form.encode(np.array([1.0, 1.0, np.nan, 1.0, 0.0, 0.0, 4.0, 4.0]), [False, True, True, True])
    assert codes.tolist() == [UNSTATED] * 4 + [UNSTATED + 1] * 2 + [CODE_OF_ONE + 8] * 2
    assert not form.encode(np.zeros(8), [True] * 4).any()
