"""The reference computes each weight's factor by itself, from the definition."""

import random
from itertools import pairwise

import numpy as np
import pytest
import torch

from p2pnode.training.gradient_weighting import sizes
from p2pnode.training.gradient_weighting.factors import LONGEST, Factors
from p2pnode.training.gradient_weighting.sizes import CODE_OF_ONE, SIZES, UNSTATED, SizeFormat


def weighed(form, stated, update, f=1, prior=None, written=None, cuts=()):
    prior = np.ones(len(stated)) if prior is None else prior
    factors = Factors(form, stated, prior, f, written or [False] * len(form.parts))
    places, result = [slice(*ends) for ends in pairwise([0, *cuts, len(update)])], torch.tensor(update).float()
    for place in places:
        factors.apply(result[place], place)
    for place in places:
        factors.take_back(torch.tensor(update).float()[place], place, result[place])
    return result.numpy()


def reference(form, stated, update, f, prior, written):
    def cut(place):
        codes = stated[:, place].astype(int)
        known = sorted(codes[codes != UNSTATED])
        low, high = (known[f], known[-1 - f]) if len(known) > f and known[f] <= known[-1 - f] else [codes[0]] * 2
        return SIZES[[codes[0], *codes[1:].clip(low, high)]].astype(float)

    factors, is_weighed = np.ones(len(update)), np.zeros(len(update), bool)
    for part, is_written in zip(form.parts, written, strict=True):
        if is_written or not stated[0, part.rows].all() or not stated[1:, part.rows].any():
            continue
        is_weighed[part.weights] = True
        for index in range(part.length):
            row = part.rows.start + index // part.width * part.has_rows
            size = cut(row) * (cut(part.columns.start + index % part.width) if part.has_columns else 1)
            factors[part.weights.start + index] = size[0] / np.average(size, weights=prior * (stated[:, row] > 0))
    result = update * factors
    if is_weighed.any():
        result[is_weighed] *= min(1, LONGEST * np.linalg.norm(update[is_weighed]) / np.linalg.norm(result[is_weighed]))
    return result


@pytest.mark.parametrize("seed", range(60))
def test_any_statements_shapes_and_chunks_give_the_factors_of_the_definition(seed, monkeypatch):
    draw, draws = random.Random(seed), np.random.default_rng(seed)
    monkeypatch.setattr(sizes, "SMALL_BYTES", draw.choice([1, 12, 2**16]))
    form = SizeFormat([[draw.randint(1, 6) for _ in range(draw.randint(0, 3))] for _ in range(4)])
    f = draw.randint(0, 2)
    n, length = draw.randint(f + 2, 7), form.parts[-1].weights.stop
    stated = draws.integers(*draw.choice([(1, 256), (160, 190)]), (n, form.nbytes), np.uint8)
    for part in form.parts:
        stated[draws.random(n) < 0.25, part.rows.start : part.columns.stop] = UNSTATED
    given = draws.normal(size=length), f, draws.uniform(0.1, 1, n), [draw.random() < 0.2 for _ in form.parts]
    found = weighed(form, stated, *given, cuts=sorted(draw.choices(range(length + 1), k=3)))
    np.testing.assert_allclose(found, reference(form, stated, *given), rtol=1e-4)


FORM = SizeFormat([(8, 4)])


def alike(n=5):
    return np.full((n, FORM.nbytes), CODE_OF_ONE, np.uint8)


def test_sites_that_are_alike_keep_their_update():
    update = np.arange(32.0)
    np.testing.assert_allclose(weighed(FORM, alike(), update), update, rtol=1e-6)


def test_row_of_a_single_site_counts_n_times_there_and_not_at_all_elsewhere():
    stated, update = alike(), np.repeat([0.1, *[1.0] * 7], 4)
    stated[1:, 0] = UNSTATED + 1
    np.testing.assert_allclose(weighed(FORM, stated, update), [0.5] * 4 + [1] * 28, rtol=1e-5)
    np.testing.assert_allclose(weighed(FORM, stated[::-1], update, f=0), [0] * 4 + [1] * 28, atol=1e-5)


@pytest.mark.parametrize(("f", "kept"), [(0, 0.0), (1, 1.0)])
def test_huge_false_sizes_stop_an_undefended_site_and_change_nothing_for_a_defended_one(f, kept):
    stated = alike()
    stated[-1] = 255
    np.testing.assert_allclose(weighed(FORM, stated, np.ones(32), f), kept, atol=1e-4)


@pytest.mark.parametrize(("f", "kept"), [(0, 1.25), (1, 1.0)])
def test_tiny_false_sizes_lengthen_an_undefended_update_and_not_a_defended_one(f, kept):
    stated = alike()
    stated[-1] = UNSTATED + 1
    np.testing.assert_allclose(weighed(FORM, stated, np.ones(32), f), kept, atol=1e-4)


def test_weighed_update_is_shortened_to_its_limit():
    stated = alike()
    stated[1:, :8] = UNSTATED + 1
    np.testing.assert_allclose(weighed(FORM, stated, np.ones(32)), LONGEST, rtol=1e-5)


def test_update_of_zeros_stays_zero():
    assert not weighed(FORM, alike(), np.zeros(32)).any()


def test_autocast_of_the_script_does_not_round_the_factors():
    stated, update = np.random.default_rng(0).integers(160, 190, (5, FORM.nbytes), np.uint8), np.ones(32)
    with torch.autocast("cpu"):
        inside = weighed(FORM, stated, update)
    assert (inside == weighed(FORM, stated, update)).all()
