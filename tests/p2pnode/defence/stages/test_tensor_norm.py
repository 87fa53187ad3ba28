import numpy as np
import pytest
import torch

from p2pnode.aggregation.gradient_sizes import CODE_OF_ONE, UNSTATED
from p2pnode.defence.stages.tensor_norm import TensorNorm
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.training.gradient_weighting.tensor_sizes import TensorSizes
from p2pnode.training.gradient_weighting.weighting import Reading
from tests.p2pnode.node.rounds.masked.test_updates import UNIT, D, Sites

SHAPES = (49, 4), (0, 3), (4,)
FORMAT, SIZES = SizeFormat(SHAPES), TensorSizes([torch.empty(shape) for shape in SHAPES])


def statement(update, *rows):
    codes = np.full(FORMAT.nbytes, CODE_OF_ONE, np.uint8)
    for part, each in zip(FORMAT.parts, rows, strict=True):
        codes[part.rows] = each
    SIZES.factors(0, Reading(codes, [False] * len(SHAPES)))
    return SIZES.statement(update)


def norm_of(codes):
    norm = TensorNorm(SIZES.tensors)
    norm.agree([codes, np.uint8([255, 255, 1]), codes], f=1)
    return norm


def test_update_keeps_its_length_in_the_norm_that_its_site_states():
    random = np.random.default_rng(0)
    for _ in range(50):
        update = (random.normal(size=D) * np.repeat(10 ** random.uniform(-1, 1, 2), [196, 4])).astype(np.float32)
        norm = norm_of(statement(update, random.integers(140, 200, 49), UNSTATED, random.choice([UNSTATED, 150, 220])))
        scaled = norm.multiply(update.copy())
        assert np.linalg.norm(scaled) == pytest.approx(np.linalg.norm(update), rel=0.03)
        np.testing.assert_allclose(norm.divide(scaled), update, rtol=1e-6)


def test_statement_does_not_show_which_rows_a_site_uses():
    stated = [statement(UNIT, np.where(np.arange(49) == word, 220, 1), UNSTATED, 180).tobytes() for word in range(49)]
    assert set(stated) == {stated[0]}
    assert len(stated[0]) == len(SHAPES)


def test_site_without_moments_an_update_or_a_new_reading_states_nothing():
    assert not statement(UNIT, UNSTATED, UNSTATED, UNSTATED).any()
    assert not statement(0 * UNIT, 170, UNSTATED, 200).any()
    assert not SIZES.statement(UNIT).any()


@pytest.mark.parametrize("f", [1, 2, 3])
def test_liars_and_one_accident_raise_no_size(f):
    random, norm = np.random.default_rng(f), TensorNorm(SIZES.tensors)
    for sound in range(f + 1, 2 * f + 4):
        honest = random.integers(2, 250, (sound, len(SHAPES)), np.uint8)
        norm.agree([*honest, *np.full((f + 1, len(SHAPES)), 255, np.uint8)], f)
        assert (honest.min(0) <= norm.codes).all()
        assert (norm.codes <= honest.max(0)).all()


def test_too_few_statements_change_no_size():
    norm = TensorNorm(SIZES.tensors)
    norm.agree([np.uint8([1, 1, 255])] * 4, f=2)
    assert (norm.codes == CODE_OF_ONE).all()


@pytest.mark.long
@pytest.mark.parametrize(("weight", "share"), [(-1, 0.2), (0, 2**0.5)], ids=["sensitive", "insensitive"])
def test_attacker_has_little_room_in_a_sensitive_tensor_and_bounded_room_in_any(weight, share):
    sites, false = Sites(5, 1), 1000 * np.eye(D)[weight]
    for site in sites.sites:
        site.norm = norm_of(statement(UNIT, 1, UNSTATED, 220))
    np.testing.assert_allclose(sites.move([UNIT] * 5), UNIT, rtol=0.04)
    assert (5 * sites.move([UNIT] * 4 + [false]) - 4 * UNIT)[weight] == pytest.approx(share, rel=0.1)
