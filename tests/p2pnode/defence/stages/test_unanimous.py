"""Under the rotated trimmed mean, a weight keeps its value unless some member changes it."""

import numpy as np
import pytest

from p2pnode.defence.stages.unanimous import Unanimous
from tests.p2pnode.defence.stages import test_constraints
from tests.p2pnode.defence.stages.test_constraints import DENSE, KEPT, run


@pytest.mark.parametrize("network", [{}, {"n": 9, "f": 2}, {"rounds": 2}, {"slices": 3}], ids=str)
def test_exactly_the_frozen_weights_keep_their_values(monkeypatch, network):
    monkeypatch.setattr(test_constraints, "lie", lambda honest, _: honest[0])
    models, _ = run(DENSE, lambda t, x, g: x + g * KEPT, **network)
    assert ((models != DENSE) == KEPT).all()


@pytest.mark.parametrize("since", [0, 3])
@pytest.mark.parametrize("network", [{"codec": "int4"}, {"codec": "int8", "rounds": 2}], ids=str)
def test_codec_keeps_weights_from_the_step_in_which_they_are_frozen(monkeypatch, network, since):
    def code(t, x, g):
        """All sites load the same weights in the step before they freeze them."""
        return DENSE[::-1].copy() if t < since else x + g * KEPT

    monkeypatch.setattr(test_constraints, "lie", lambda honest, _: honest[0])
    first, last = (run(DENSE, code, steps=since + more, **network)[0] for more in (1, 5))
    assert ((first != last) == KEPT).all()


def test_any_single_model_frees_a_weight():
    rows = (np.random.default_rng(0).random((5, 150_000)) < 0.1).astype(np.float32)
    outcome = np.full(150_000, 7, np.float32)
    assert np.array_equal(Unanimous(rows).restored(outcome), np.where(np.ptp(rows, axis=0), 7, rows[0]))
    assert Unanimous([rows[0], rows[0] + 1]).restored(outcome) is outcome
