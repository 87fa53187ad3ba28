import numpy as np
import pytest

from p2pnode.defence.stages.support import FIRST_ROUNDS, ROUNDS_MIN, SUPPORT_ROOM
from p2pnode.updates.codecs import CODECS
from p2pnode.updates.kernels import CHUNK, SPAN
from p2pnode.updates.payload import Claim
from tests.p2pnode.defence.test_common_model import common

LENGTH = CHUNK + 77


def moved(rows, step=39, steps=40, codec="float32", start=0, **options):
    model = common(rows.shape[1], steps=steps, codec=codec, **options)
    model.vector += start
    updates = {member: model.format.encode(row.astype(np.float32), Claim()) for member, row in enumerate(rows)}
    model.advance(step, updates)
    return model.vector, np.array([*map(model.format.decode, updates.values())])


@pytest.mark.parametrize(("codec", "length"), [*((codec, LENGTH) for codec in CODECS), ("float32", SPAN + 9)])
@pytest.mark.parametrize("step", [0, 39])
def test_no_weight_moves_beyond_the_room_of_the_honest_moves(codec, length, step):
    rows = np.random.default_rng(0).normal(size=(5, length))
    rows[:4, -1000:], rows[:2, -500:], rows[4, -1000:] = 0, -0.1, 2
    vector, decoded = moved(rows, step, codec=codec)
    assert (vector <= SUPPORT_ROOM * decoded[:4].max(axis=0, initial=0)).all()
    assert (vector >= SUPPORT_ROOM * decoded[:4].min(axis=0, initial=0)).all()


@pytest.mark.parametrize(
    "other",
    [
        {"step": FIRST_ROUNDS},
        {"step": 38},
        {"step": 0, "steps": 2 * ROUNDS_MIN - 1},
        {"step": 2, "steps": 39},
        {"step": 0, "steps": ROUNDS_MIN - 1},
        {"step": ROUNDS_MIN - 2, "steps": ROUNDS_MIN - 1},
        {"rule": "huber-mean"},
    ],
)
def test_rows_of_one_site_learn_between_the_ends_in_short_runs_and_under_another_rule(other):
    rows = np.random.default_rng(0).normal(size=(5, LENGTH))
    rows[1:, :100] = 0
    assert moved(rows, **other)[0][:100].all()
    assert not any(moved(rows, step)[0][:100].any() for step in (0, FIRST_ROUNDS - 1, 39))


def test_sites_that_agree_keep_their_mean():
    rows = np.random.default_rng(0).uniform(1, 2, (5, LENGTH)) * np.resize([1, -1], LENGTH)
    assert np.array_equal(moved(rows)[0], moved(rows, rule="huber-mean")[0])


def test_final_model_keeps_a_bound_that_momentum_had_passed():
    random = np.random.default_rng(0)
    start = random.normal(size=LENGTH).astype(np.float32)
    rows = (start + random.normal(size=(5, LENGTH))).clip(-1, 1) - start
    assert np.abs(moved(rows, start=start)[0]).max() <= 1 + 1e-6
