"""The reference computes each weight's factor by itself, from the definition."""

import random
from itertools import pairwise

import numpy as np
import pytest
import torch

from p2pnode.aggregation.gradient_sizes import CODE_OF_ONE, SIZES, UNSTATED
from p2pnode.training.gradient_weighting import sizes
from p2pnode.training.gradient_weighting.factors import LONGEST, Factors
from p2pnode.training.gradient_weighting.sizes import SizeFormat


def weighed(form, stated, update, f=1, prior=None, written=None, cuts=()):
    prior = np.ones(len(stated)) if prior is None else prior
    factors = Factors(form, stated, prior, f, written or [False] * len(form.parts))
    places, result = [slice(*ends) for ends in pairwise([0, *cuts, len(update)])], torch.tensor(update).float()
    for place in places:
        factors.apply(result[place], place)
    for place in places:
        factors.take_back(torch.tensor(update).float()[place], place, result[place])
    return result.numpy()


def on_own_scale(form, stated):
    def total(codes, parts):
        rows, columns = (
            [SIZES[codes[getattr(part, side)]].astype(float) for part in parts] for side in ("rows", "columns")
        )
        return sum(
            p.length * r.mean() * (c.mean() if len(c) else 1) for p, r, c in zip(parts, rows, columns, strict=True)
        )

    known, result = [[part for part in form.parts if codes[part.rows].all()] for codes in stated], stated.copy()
    for site, codes in enumerate(stated):
        if known[site] != known[0] and (shared := [part for part in known[site] if part in known[0]]):
            shift = round(8 * np.log2(total(stated[0], shared) / total(codes, shared)))
            for part in known[site]:
                result[site, part.rows] = (codes[part.rows].astype(int) + shift).clip(1, 255)
    return result


def reference(form, stated, update, f, prior, written):
    stated = on_own_scale(form, stated)

    def cut(place):
        codes = stated[:, place].astype(int)
        known = sorted(codes[codes != UNSTATED])
        low, high = (known[f], known[-1 - f]) if len(known) > f and known[f] <= known[-1 - f] else [codes[0]] * 2
        return SIZES[[codes[0], *codes[1:].clip(low, high)]].astype(float)

    own, mean, is_weighed = np.zeros(len(update)), np.zeros(len(update)), np.zeros(len(update), bool)
    for part, is_written in zip(form.parts, written, strict=True):
        if not stated[0, part.rows].all() or not stated[1:, part.rows].any():
            continue
        is_weighed[part.weights] = not is_written
        for index in range(part.length):
            row, place = part.rows.start + index // part.width * part.has_rows, part.weights.start + index
            size = cut(row) * (cut(part.columns.start + index % part.width) if part.has_columns else 1)
            own[place], mean[place] = size[0], np.average(size, weights=prior * (stated[:, row] > 0))
    result = update.copy()
    if is_weighed.any():
        result[is_weighed] *= own[is_weighed] / mean[is_weighed] / max(1, own.sum() / mean.sum())
        result[is_weighed] *= min(1, LONGEST * np.linalg.norm(update[is_weighed]) / np.linalg.norm(result[is_weighed]))
    return result


@pytest.mark.long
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


@pytest.mark.parametrize("seed", range(10))
def test_sites_with_equal_gradients_keep_their_updates_whichever_tensors_each_of_them_states(seed):
    form, draws = SizeFormat([(40, 6), (3, 5), (3,), (7, 2)]), np.random.default_rng(seed)
    moments = draws.uniform(0.5, 2, form.nbytes)
    for part in form.parts:
        moments[part.rows.start : part.columns.stop] *= 10 ** draws.uniform(-3, 3)
    stated = np.stack([form.encode(moments, draws.random(4) < 0.7) for _ in range(4)])
    for site in range(4):
        found = weighed(form, np.roll(stated, -site, axis=0), np.ones(272), f=0)
        np.testing.assert_allclose(found, 1, rtol=0.1)  # two codes differ by 9 %


def test_rows_of_a_partly_stated_tensor_mean_the_same_to_every_site():
    form = SizeFormat([(8, 4), ()])
    stated = np.full((2, form.nbytes), CODE_OF_ONE, np.uint8)
    stated[1, 0], stated[1, -1] = UNSTATED, CODE_OF_ONE - 16
    assert form.aligned(stated)[1].tolist() == [UNSTATED, *[CODE_OF_ONE] * (form.nbytes - 1)]


def with_own_rows():
    """Each of five sites has one row that no other uses. All use the last three rows."""
    stated = alike()
    stated[:, :5] = np.where(np.eye(5), CODE_OF_ONE, UNSTATED + 1)
    return stated


def test_row_of_a_single_site_counts_n_times_there_and_not_at_all_elsewhere():
    found = weighed(FORM, with_own_rows(), np.ones(32) / np.repeat([10, *[1] * 7], 4), f=0)
    np.testing.assert_allclose(found, np.repeat([0.5, 0, 0, 0, 0, 1, 1, 1], 4), atol=1e-5)


@pytest.mark.parametrize(("f", "kept"), [(0, 0.0), (1, 1.0)])
def test_huge_false_sizes_stop_an_undefended_site_and_change_nothing_for_a_defended_one(f, kept):
    stated = alike()
    stated[-1] = 255
    np.testing.assert_allclose(weighed(FORM, stated, np.ones(32), f), kept, atol=1e-4)


def test_tiny_false_sizes_do_not_lengthen_the_update_of_sites_that_differ_by_noise():
    form = SizeFormat([(200, 100)])
    stated = np.random.default_rng(0).integers(CODE_OF_ONE - 3, CODE_OF_ONE + 4, (7, form.nbytes), np.uint8)
    stated[5:] = UNSTATED + 1
    assert weighed(form, stated, np.ones(20000), f=2).mean() == pytest.approx(1, abs=0.02)


def test_weighed_update_is_shortened_to_its_limit():
    update = np.repeat([1.0, *[0] * 7], 4)
    np.testing.assert_allclose(weighed(FORM, with_own_rows(), update), LONGEST * update, rtol=1e-5)


def test_update_of_zeros_stays_zero():
    assert not weighed(FORM, alike(), np.zeros(32)).any()


def test_autocast_of_the_script_does_not_round_the_factors():
    stated, update = np.random.default_rng(0).integers(160, 190, (5, FORM.nbytes), np.uint8), np.ones(32)
    with torch.autocast("cpu"):
        inside = weighed(FORM, stated, update)
    assert (inside == weighed(FORM, stated, update)).all()
