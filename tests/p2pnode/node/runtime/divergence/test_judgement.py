"""A clear score of the site decides whether a model has diverged. Without one, exploded weights only warn."""

import math

import pytest

from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.record import Entry, Record
from p2pnode.node.runtime.divergence.growth import Growth
from p2pnode.node.runtime.divergence.judgement import judge_divergence

CALM, GROWN, EXPLODED = 0.5, 30.0, 1e5


def score(loss, accuracy=None):
    return Score(loss, 100, {} if accuracy is None else {"accuracy": accuracy})


@pytest.mark.parametrize(
    ("size", "earlier", "final", "outcome"),
    [
        (EXPLODED, [], None, "warns"),
        (1e12, [], None, "fails"),
        (GROWN, [], None, None),
        (EXPLODED, [score(4e10)], score(1e9), None),
        (EXPLODED, [score(2.3, 0.1)], score(2.29, 0.11), "warns"),
        (EXPLODED, [score(2.3, 0.1)], score(2.31, 0.11), "fails"),
        (EXPLODED, [score(2.3, 0.1), score(0.2, 0.9)], score(900, 0.8), "fails"),
        (EXPLODED, [score(0.7, 0.4)], score(0.68, 0.99), "warns"),
        (GROWN, [score(0.7, 0.4)], score(90, 0.99), "fails"),
        (EXPLODED, [score(math.nan, 0.1)], score(math.nan, 0.9), "warns"),
        (EXPLODED, [score(math.nan)], score(math.nan), "warns"),
        (GROWN, [score(2.3, 0.1)], score(800, 0.12), "fails"),
        (GROWN, [score(2.3)], score(80), None),
        (GROWN, [score(0.0)], score(5.7), None),
        (CALM, [score(0.01)], score(5), None),
    ],
)
def test_verdict(size, earlier, final, outcome):
    record = Record({step: Entry(one) for step, one in enumerate(earlier)})
    found = judge_divergence(Growth(0.2, peak=size, limit=20 * GROWN), size, record, final)
    assert (found and ("fails" if found.fails else "warns")) == outcome


def test_accuracy_does_not_excuse_a_high_loss_after_a_leap():
    record, growth = Record({0: Entry(score(0.7, 0.2))}), Growth(0.2, limit=20, has_leapt=True)
    assert "this site's loss from 0.7 to 300" in judge_divergence(growth, EXPLODED, record, score(300, 0.9)).text
    assert judge_divergence(growth, EXPLODED, record, score(0.3, 0.9)) is None


def test_claims_of_peers_decide_nothing():
    liars = Record({0: Entry(score(2.3), {"liar": score(1e-9)}), 1: Entry(score(1.0), {"liar": score(1e9)})})
    assert judge_divergence(Growth(0.2), GROWN, liars, score(0.5)) is None
