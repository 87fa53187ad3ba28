"""Nine in ten ruined runs fail or get a verdict, and sound ones are left alone. `-s` prints the counts."""

from collections import Counter
from functools import partial

import pytest

from p2pnode.loop.evaluation import measure, measure_final
from p2pnode.node.rounds.scores.record import Entry, Record
from p2pnode.node.rounds.scores.verdicts import of_answers, of_own_scores
from p2pnode.node.runtime.divergence.growth import Growth, size_of
from p2pnode.node.runtime.divergence.judgement import judge_divergence
from tests.ruined_runs import LOCAL_STEPS, ROUNDS, SITES, runs


def told(draw, path, site):
    """Returns the kinds of a site's verdicts, and "fails". Only `consensus` has scores on the way in so short a run."""
    sizes, evaluate = [size_of(each.numpy()) for each in path], partial(draw.evaluate, site)
    growth = Growth(sizes[0])
    for step in range(ROUNDS):
        growth.observe(step + 1, sizes[step], sizes[step + 1], LOCAL_STEPS)
    scored = range(0, ROUNDS, 2) if draw.host == "consensus" else [0]
    record = Record({step: Entry(measure(evaluate, draw.model_of(path[step]))) for step in scored})
    final = measure_final(evaluate, draw.model_of(path[-1]))
    found = list(of_own_scores(record, final, keep_best=False))
    kinds = {each.kind for each in found + of_answers(final.like_constant, found)}
    if divergence := judge_divergence(growth, sizes[-1], record, final):
        kinds.add("fails" if divergence.fails else "weights exploded")
    return kinds


def is_beaten(draw, weights, site):
    """A regression that is sound on the pooled data may really be worse than the mean of an unlike site."""
    return not draw.classes and draw.evaluate(site, draw.model_of(weights))["loss"] >= draw.test[site][1].var(False)


@pytest.mark.parametrize(
    ("seeds", "least", "share"), [(16, 5, 0.8), pytest.param(450, 197, 0.9, marks=pytest.mark.nightly)]
)
def test_ruined_runs_are_reported_and_sound_ones_are_not(seeds, least, share):
    ruined, sound = Counter(), Counter()
    for draw, is_ruined, path in runs(range(seeds)):
        sites = [told(draw, path, site) for site in range(SITES)]
        counts = ruined if is_ruined else sound
        counts.update(set().union(*sites), runs=1, some_site=int(any(sites)), every_site=int(all(sites)))
        deserved = [{"like a constant"} if is_beaten(draw, path[-1], site) else set() for site in range(SITES)]
        counts["undeserved"] += any(map(set.difference, sites, deserved))
    print(f"\nruined: {dict(ruined)}\nsound: {dict(sound)}")
    assert ruined["runs"] >= least
    assert ruined["some_site"] >= share * ruined["runs"]
    assert not sound["fails"]
    assert sound["undeserved"] <= max(1, 0.03 * sound["runs"])
    assert sound["some_site"] <= max(1, 0.07 * sound["runs"])
