import json
import math
import random
from itertools import combinations_with_replacement as choices
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.node.rounds.scores.claims import (
    TRAILER_BYTES,
    WORST,
    Claim,
    Score,
    change,
    decode,
    encode,
    is_better,
    over_all,
    weighted_change,
)

changes = st.integers(-WORST, WORST)


def test_trailer_has_one_length_and_keeps_six_metrics():
    metrics = {"R²": -0.5, "é" * 40: 1.0, **{f"m{i}": float(i) for i in range(9)}}
    trailer = encode(Claim(Score(0.1, 87, metrics, held_out=False), -5))
    kept = {"R²": -0.5, "é" * 40: 1.0, **{f"m{i}": float(i) for i in range(4)}}
    assert (len(trailer), decode(trailer, metrics)) == (TRAILER_BYTES, Claim(Score(0.1, 87, kept, held_out=False), -5))
    assert decode(encode(None)) is None


def test_shared_metrics_never_merge_and_include_the_accuracy():
    draw = random.Random(0)
    for _ in range(200):
        names = ["".join(draw.choices(["a", "b", "\n", "é" * 20, "x" * 31], k=draw.randrange(4))) for _ in range(9)]
        names.insert(draw.randrange(10), "accuracy")
        metrics = {name: float(place) for place, name in enumerate(names)}
        trailer = encode(Claim(Score(0.1, 9, metrics)))
        known, unknown = (decode(trailer, given).score.metrics for given in (metrics, ()))
        assert (len(known), "accuracy" in known) == (min(len(metrics), 6), True)
        assert known.items() <= metrics.items()
        assert [*unknown.values()] == [*known.values()]


def test_two_test_rows_do_not_outweigh_six_hundred_but_small_sites_alone_still_choose():
    large, small = weighted_change(Score(0.98, 600), 1.0), weighted_change(Score(1.5, 2), 1.0)
    assert is_better([large, large, small], 0)
    assert is_better([weighted_change(Score(1 - 1e-8, 2), 1.0)] * 3, 1)
    assert weighted_change(Score(1.5), 1.0) == change(1.5, 1.0)


@pytest.mark.long
@given(st.lists(st.binary(min_size=TRAILER_BYTES, max_size=TRAILER_BYTES), max_size=3))
def test_any_bytes_are_a_bounded_claim_that_can_be_shown(trailers):
    claims = [claim for claim in map(decode, trailers) if claim]
    assert all(abs(claim.change or 0) <= WORST and "".join(claim.score.metrics).isprintable() for claim in claims)
    together = over_all([claim.score for claim in claims])
    json.dumps(together and together.shown(), allow_nan=False)


def test_figure_over_all_weights_by_samples_only_if_all_state_them():
    one, other = Score(1.0, 30, {"accuracy": 0.5, "own": 1.0}), Score(3.0, 10, {"accuracy": 0.9})
    assert over_all([one, other]) == Score(1.5, 40, {"accuracy": pytest.approx(0.6)})
    assert over_all([one, Score(3.0)]).loss == 2.0


@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
def test_figure_over_all_leaves_out_what_is_not_finite_unless_all_is(bad):
    sound = [Score(1.0, 30, {"accuracy": 0.5}), Score(3.0, 10, {"accuracy": bad})]
    assert over_all([*sound, Score(bad, None, {"accuracy": 0.0})]) == Score(1.5, 40, {"accuracy": 0.5})
    without_loss = over_all([Score(bad, 5, {"map": 0.5})] * 2)
    assert (without_loss.is_valid, without_loss.metrics) == (False, {"map": 0.5})


@pytest.mark.long
@given(st.floats(), st.floats())
def test_change_is_bounded_and_has_the_sign_of_the_difference(loss, earlier):
    found = change(loss, earlier)
    assert abs(found) <= WORST
    assert found == -change(earlier, loss)
    if math.isfinite(earlier):
        assert found * (loss - earlier > 0) >= 0 if math.isfinite(loss) else found == WORST


@pytest.mark.long
@given(st.integers(1, 3), st.data())
def test_f_liars_cannot_overrule_more_than_f_honest_sites_that_agree(f, data):
    gains = data.draw(st.lists(st.integers(1, WORST), min_size=f + 1, max_size=3 * f + 2))
    lies = data.draw(st.lists(changes, max_size=f))
    assert is_better([-gain for gain in gains] + lies, f) is True
    assert is_better(gains + lies, f) is False
    assert is_better(lies, f) is None


@pytest.mark.parametrize("f", range(4))
def test_no_lies_overrule_f_plus_1_honest_claims(f):
    for honest, liars in product(range(f + 1, 2 * f + 3), range(f + 1)):
        for gains, lies in product(choices((1, WORST), honest), choices((-WORST, -1, 0, 1, WORST), liars)):
            better = [*(-gain for gain in gains), *lies]
            assert (is_better(better, f), is_better([*gains, *lies], f)) == (True, False)
