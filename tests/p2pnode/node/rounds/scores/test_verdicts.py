import math
import random
import re
from dataclasses import replace
from itertools import product

import pytest

from p2pnode.loop.entry_points import ATTACH
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.record import ROUNDS_MAX, Entry, Record
from p2pnode.node.rounds.scores.verdicts import of_claims, of_own_scores, of_the_choice, wants_back


def score(value):
    if isinstance(value, Score):
        return value
    return Score(value[0], None, {"accuracy": value[1]}) if isinstance(value, tuple) else value and Score(value)


@pytest.mark.parametrize(
    ("curve", "exported", "local", "unpooled", "kind", "cause"),
    [
        ([2.3, 0.5, 0.3], 0.31, 0.25, 0.3, None, ""),
        ([2.3, 0.001], 0.004, None, None, None, ""),
        ([(2.3, 0.1), (0.5, 0.9), (0.6, 0.9), (0.7, 0.9)], (0.8, 0.9), None, None, "higher loss", "overfitting"),
        ([(2.3, 0.1), (0.5, 0.9), (0.6, 0.9), (0.7, 0.9)], (0.8, 0.85), None, None, "worse than earlier", "round 1"),
        ([(0.7, 0.5), (0.009, 0.996)], (0.081, 0.984), None, None, "worse than earlier", "round 1"),
        ([0.7, 0.021, 0.02, 0.021], 0.056, None, None, "worse than earlier", "round 2"),
        ([0.72, 0.255, 0.252, 0.33], Score(0.32, constant_loss=0.31), None, None, "worse than earlier", "loss 0.31."),
        ([0.72, 0.255, 0.252, 0.33], Score(0.32, constant_loss=0.69), None, None, None, ""),
        ([0.54, 0.262, 0.306, 0.267], Score(0.282, constant_loss=0.287), None, None, None, ""),
        ([0.69, 0.68, 0.67], Score(0.685, constant_loss=0.686), None, None, None, ""),
        ([0.9, 0.032, 0.038], Score(0.083, 4000), None, None, "worse than earlier", "round 1"),
        ([0.9, 0.032, 0.038], Score(0.083, 60), None, None, None, ""),
        ([0.9, 0.032, 0.07, 0.038], Score(0.083, 4000), None, None, None, ""),
        ([Score(2.3, 2), Score(0.3, 2, {"accuracy": 1})], Score(1.2, 2, {"accuracy": 0.5}), None, None, None, ""),
        ([Score(2.3, 2), Score(0.1, 2)], Score(2.0, 2), None, None, "worse than earlier", "round 1"),
        ([(2.3, 0.1), (2.4, 0.5)], (2.5, 0.6), None, None, "higher loss", "commonest class"),
        ([(0.7, 0.4)], (9.0, 0.95), None, None, "higher loss", "commonest class"),
        ([-1.0, -3.0], -3.1, None, None, None, ""),
        ([Score(0.0, 20), Score(0.0, 20)], Score(0.0, 20), None, None, None, ""),
        ([2.3, 2.3], Score(2.4, 20), None, None, "no better", "may be chance"),
        ([2.3, 2.3], Score(2.4, 2000), None, None, "no better", "at this site alone"),
        ([2.3, 2.3], 2.3, 2.3, None, "no better", "learning rate"),
        ([2.3, 0.3], 40.0, None, None, "no better", "--keep-best"),
        ([2.3, 0.3], math.nan, None, None, "no better", "--keep-best"),
        ([2.3, 0.5, 0.3, 0.9], 1.2, None, None, "worse than earlier", "than round 2"),
        ([2.3, 1.4], 1.3, 0.2, None, "worse than local", "shares of the classes"),
        ([2.3, 1.4], 1.2, 0.2, None, None, ""),
        ([(2.3, 0.1), (0.1, 0.97)], (1.9, 0.4), 0.1, (0.1, 0.97), "worse than local", "BatchNorm"),
    ],
)
def test_bad_model_gets_its_remedy_and_a_good_one_nothing(curve, exported, local, unpooled, kind, cause):
    record = Record({step: Entry(score(one)) for step, one in enumerate(curve)}, score(local), score(unpooled))
    found = list(of_own_scores(Record.load(record.dump()), score(exported), keep_best=False))
    assert [(verdict.kind, cause in verdict.text) for verdict in found] == ([(kind, True)] if kind else [])


@pytest.mark.parametrize(("accuracy", "keep_best"), [*product([{}, {"accuracy": 0.9}], [False, True])])
def test_higher_loss_names_overfitting_only_for_the_last_model_and_accuracy_only_if_known(accuracy, keep_best):
    record = Record({step: Entry(Score(loss, None, accuracy)) for step, loss in enumerate([2.3, 0.5, 0.6, 0.7])})
    [found] = of_own_scores(record, Score(0.8, None, accuracy), keep_best=keep_best)
    assert (found.kind, "overfitting" in found.text) == ("higher loss", not keep_best)
    assert ("may still serve" in found.text) == (bool(accuracy) and not keep_best)


def test_site_without_scores_hears_of_its_peers_but_one_liar_is_only_quoted():
    record = Record({step: Entry(None, dict.fromkeys("abc", Score(loss))) for step, loss in enumerate([2.3, 0.3])})
    good = dict.fromkeys("abc", Score(0.3))
    assert not list(of_claims(record, good, 1))
    [quoted] = of_claims(record, good | {"c": Score(9.0)}, 1)
    assert (quoted.kind, "at 'c' (loss 9; in round 1 loss 0.3). " in quoted.text) == ("worse than earlier", True)
    assert [one.kind for one in of_claims(record, dict.fromkeys("abc", Score(9.0)), 1)] == ["no better"]


def test_peer_with_more_rows_is_not_compared_with_its_earlier_claims():
    claims = [Score(2.3, 20), Score(0.3, 20), Score(0.9, 80)]
    record = Record({step: Entry(None, {"a": claim}) for step, claim in enumerate(claims)})
    assert not list(of_claims(record.comparable(), {"a": Score(0.8, 80)}, 0))


@pytest.mark.parametrize("own_code", [False, True])
def test_remedies_name_code_only_to_a_user_who_has_some(own_code):
    found = list(of_the_choice(Record(), 1, 3, unopposed=True, mixed=False, entry=ATTACH if own_code else None))
    for best, exported, unpooled, keeps in product([0.3, 2.3], [0.3, 1.2, 9.0], [None, 0.1], [False, True]):
        record = Record({0: Entry(Score(2.3)), 1: Entry(Score(best))}, unpooled=score(unpooled))
        found += of_own_scores(record, Score(exported), keep_best=keeps, own_code=own_code)
    named = {code for verdict in found for code in re.findall(r"\w+=|GroupNorm", verdict.text)}
    assert named == ({"personal=", "evaluate=", "GroupNorm"} if own_code else set())


def test_record_is_bounded_and_keeps_the_first_the_best_and_the_last_round():
    record = Record()
    for step in range(4 * ROUNDS_MAX):
        record.add(step, Entry(), 7)
    assert len(record.rounds) <= ROUNDS_MAX
    assert {0, 7, 4 * ROUNDS_MAX - 1} <= record.rounds.keys()


def test_private_run_is_not_told_to_keep_the_best_round():
    record = Record({0: Entry(Score(2.3)), 1: Entry(Score(0.3))})
    [verdict] = of_own_scores(record, Score(1.2), keep_best=False, private=True)
    assert ("--privacy" in verdict.text, "--keep-best" in verdict.text) == (True, False)


@pytest.mark.parametrize("loss", [1.2, 2.4])
def test_fit_by_newtons_method_is_not_told_of_settings_that_it_lacks(loss):
    record = Record({0: Entry(Score(2.3)), 1: Entry(Score(0.3))})
    [verdict] = of_own_scores(record, Score(loss), keep_best=False, newton=True)
    assert "learning rate" not in verdict.text
    assert "--keep-best" not in verdict.text


def test_scores_without_a_loss_are_no_fault_but_keep_best_cannot_use_them():
    first, last = (Score(math.nan, 9, {"map": value}) for value in (0.0, 0.8))
    record = Record({0: Entry(first, dict.fromkeys("abc", first))})
    assert not list(of_claims(record, dict.fromkeys("abc", last), 1))
    assert not list(of_own_scores(record, last, keep_best=False))
    [found] = of_own_scores(record, last, keep_best=True)
    assert (found.kind, "without --keep-best" in found.text) == ("not chosen", True)


def protections(scores):
    """Returns whether the last of these scores gives a verdict, a verdict at a peer, and a vote."""
    *curve, local, unpooled, last = scores
    record = Record({step: Entry(one, {"a": one}) for step, one in enumerate(curve)}, local, unpooled)
    best = min(range(1, len(curve)), key=lambda step: curve[step].loss)
    own, claimed = of_own_scores(record, last, keep_best=False), of_claims(record, {"a": last}, 0)
    return any(own), any(claimed), wants_back(dict(enumerate([*curve, last])), best)


def test_further_metrics_keep_every_verdict_and_vote_of_the_loss():
    draw, found = random.Random(0), set()
    for _ in range(2000):
        level, spread, samples = draw.choice([0.01, 0.3, 2, -1]), draw.choice([0.05, 0.5]), draw.choice([None, 2, 600])
        losses = [2.3, *(level * draw.lognormvariate(0, spread) for _ in range(draw.randint(3, 12)))]
        last, constant = level * draw.choice([0.9, 1.2, 1.6, 3, 9, math.nan]), level * draw.choice([1.2, math.nan])
        alone = [Score(loss, samples, constant_loss=constant) for loss in (*losses, last)]
        names = draw.sample(["accuracy", "dice", "error"], draw.randint(1, 3))
        low, high = draw.choice([(0, 1), (0.98, 0.99), (0.95, 0.95), (0, 100), (math.nan, math.nan)])
        further = [replace(one, metrics={name: draw.uniform(low, high) for name in names}) for one in alone]
        found |= {*enumerate(by_loss := protections(alone))}
        assert all(kept for had, kept in zip(by_loss, protections(further), strict=True) if had), further
    assert len(found) == 6


@pytest.mark.parametrize("metrics", [{}, {"accuracy": 0.76}])
def test_site_votes_against_a_collapse_but_not_against_an_overconfident_model(metrics):
    overfitted = [2.32, 0.80, 1.03, 1.22, 1.36, 1.45, 1.55, 1.61, 1.68, 1.74, 1.80]  # an MLP on 300 images
    for losses, votes in ((overfitted, False), ([2.32, *[0.8] * 9, 1.8], True), ([2.32, *[0.8] * 3, *[1.5] * 7], True)):
        assert (
            wants_back({step: Score(loss, 600, metrics if step else {}) for step, loss in enumerate(losses)}, 1)
            is votes
        )
