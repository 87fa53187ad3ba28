"""Sites whose data change at a restart. A model is one number, and its loss is the distance from a site's data."""

import copy
import math
import random

import numpy as np
import pytest
import torch

from p2pnode.loop.entry_points import ATTACH
from p2pnode.loop.evaluation import LoopExaminer
from p2pnode.node.rounds.scores.best import BestRound
from p2pnode.node.rounds.scores.claims import WORST, Claim, Score, change, decode, encode
from p2pnode.node.rounds.scores.scoreboard import Scoreboard, Terms
from p2pnode.node.rounds.scores.verdicts import other_data
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.plan import CLOSING, TRAINING


class Site:
    """One process of a site, with the part of a learner that a scoreboard uses. `own` is a personal layer."""

    length, personal, norm_layers, entry = 1, None, (), ATTACH

    def __init__(self, me, data, steps, saved=None, *, measures=True, keep_best=True, samples=100, n=4, f=1, **terms):
        self.data, self.model, self.own, self.measures, self.samples = data, 0.0, 0.0, measures, samples
        self.examiner = LoopExaminer(lambda work: work(), (lambda *_: self.score()) if measures else None)
        terms = Terms(list("abcdefg"[:n]), "abcdefg"[me], f, 0, steps, 1, keep_best=keep_best, **terms)
        self.board = Scoreboard(terms, self, self.examiner, pools=False)
        if saved is not None:
            self.board.restore(dict(saved), same_network=True)
            self.take(saved)

    def score(self):
        return Score(1 + abs(self.model + self.own - self.data), self.samples)

    def adopt(self, vector):
        self.model = float(vector[0])

    def local_state(self):
        return {"personal": torch.tensor([self.own])}

    def restore(self, state):
        self.model, self.own = float(state["model"][0]), float(state["personal"][0])

    def saved(self):
        return copy.deepcopy(self.board.common() | self.board.own_state())

    def take(self, common):
        for name, array in self.board.common().items():
            array[:] = common[name]

    def propose(self, slot, model):
        self.adopt(model)
        self.board.examine(slot, model)
        if not self.measures:
            self.examiner.handed = slot.step, self.score()
        return self.board.trailer(slot, trained=False)


def play(sites, step, value, kind=TRAINING):
    slot, model = Slot(step, kind), np.float32([value])
    trailers = {member: site.propose(slot, model) for member, site in enumerate(sites)}
    for site in sites:
        site.board.apply(slot, trailers, model)
    return trailers


@pytest.mark.long
@pytest.mark.parametrize("seed", range(40))
def test_every_claim_compares_two_scores_of_the_present_data(seed):
    """Sites restart with other data, from an old backup or from none, and repeat or fetch the rounds since."""
    chance, steps, log = random.Random(seed), 12, []
    sites = [Site(me, 0, steps) for me in range(4)]
    backups = [[(0, None)] for _ in sites]
    for step in range(steps):
        for me in (me for me in range(4) if chance.random() < 0.25):
            at, saved = chance.choice(backups[me])
            sites[me] = site = Site(me, chance.choice([sites[me].data, chance.randint(-9, 9)]), steps, saved)
            if at < step and chance.random() < 0.5:  # it trains before it learns that it is behind
                site.propose(log[at][0], log[at][2])
            if chance.random() < 0.7:
                for agreed in log[at:]:
                    site.board.apply(*agreed)
            else:
                site.take(sites[me - 1].board.common())
        value, best = chance.randint(-9, 9), sites[0].board.best
        kept = None if best.round is None else float(best.vector[0])
        trailers = play(sites, step, value)
        log.append((Slot(step, TRAINING), trailers, np.float32([value])))
        for me, site in enumerate(sites):
            expected = None if kept is None else change(1 + abs(value - site.data), 1 + abs(kept - site.data))
            assert decode(trailers[me]).change == expected, (step, me)
            backups[me].append((step + 1, site.saved()))


def restarted(sites, data, steps, **how):
    return [Site(me, data, steps, site.saved(), **how) for me, site in enumerate(sites)]


def finish(sites, step, value):
    """The closing rounds. Returns the exported round and the kinds of the first site's verdicts."""
    play(sites, step, value, CLOSING)
    for site in sites:
        site.board.closed(Slot(step, CLOSING))
    play(sites, step, sites[0].model, CLOSING + 1)
    board = sites[0].board
    return board.exported_round, [one.kind for one in board.verdicts(board.conclude(Slot(step, CLOSING + 2)))]


def test_new_rows_choose_a_model_with_a_higher_loss_than_before_and_no_verdict_compares_the_two():
    sites = [Site(me, 1, 4) for me in range(4)]
    play(sites, 0, 0), play(sites, 1, 1)
    sites = restarted(sites, 9, 4)
    play(sites, 2, 2), play(sites, 3, 5)
    assert finish(sites, 4, 3) == (3, [])


def test_verdict_outlasts_a_restart_with_the_same_data():
    sites = [Site(me, 9 if me else 1, 4) for me in range(4)]
    play(sites, 0, -9), play(sites, 1, 1), play(sites, 2, 9)
    sites = [Site(me, site.data, 4, site.saved()) for me, site in enumerate(sites)]
    play(sites, 3, 8)
    assert finish(sites, 4, 8) == (2, ["worse than earlier"])
    known, board = sites[0].board.exported.loss, (site := Site(0, 1, 4, sites[0].saved())).board
    board.resume(final := Slot(4, CLOSING + 2))
    assert [one.kind for one in board.verdicts(board.conclude(final, known))] == ["worse than earlier"]
    site.data, board.exported = 0, None
    assert board.verdicts(board.conclude(final, known)) == []


def test_best_model_is_scored_again_with_the_personal_layers_of_its_round():
    [site] = sites = [Site(0, 0, 3, n=1, f=0)]
    play(sites, 0, 0)
    [site] = sites = restarted(sites, 0, 3, n=1, f=0)
    site.own = 5.0
    play(sites, 1, -4)
    assert (site.board.best.round, site.model, site.own) == (0, -4, 5)


@pytest.mark.parametrize("measures", [True, False])
def test_restart_with_the_same_data_keeps_the_best_model(measures):
    sites = [Site(me, 0, 9, measures=measures) for me in range(4)]
    play(sites, 0, 5), play(sites, 1, 0)
    sites = restarted(sites, 0, 9, measures=measures)
    play(sites, 2, 90), play(sites, 3, 4)
    assert {site.board.best.round for site in sites} == {1}


@pytest.mark.parametrize(("samples", "told"), [(100, False), (40, True)])
def test_loop_that_cannot_score_the_best_model_again_is_told_if_its_data_have_changed(samples, told):
    sites = [Site(me, 0, 3, measures=False) for me in range(4)]
    play(sites, 0, 5), play(sites, 1, 0)
    sites = restarted(sites, 0, 3, measures=False, samples=samples)
    play(sites, 2, 1)
    assert (other_data(ATTACH) in sites[0].board.verdicts(None)) is told


@pytest.mark.parametrize(("samples", "kinds"), [(100, ["worse than earlier"]), (40, [])])
def test_without_a_best_round_only_other_data_end_the_comparison_with_earlier_scores(samples, kinds):
    sites = [Site(me, 0, 3, keep_best=False) for me in range(4)]
    play(sites, 0, 30), play(sites, 1, 0)
    sites = restarted(sites, 0, 3, keep_best=False, samples=samples)
    play(sites, 2, 9), play(sites, 3, 9, CLOSING)
    board = sites[0].board
    assert [one.kind for one in board.verdicts(board.conclude(Slot(3, CLOSING + 1)))] == kinds


@pytest.mark.parametrize("f", [1, 2, 3])
@pytest.mark.parametrize("seed", range(5))
def test_only_more_than_2f_comparisons_bring_a_stop_nearer(f, seed):
    """So f liars stop nothing, alone or beside f honest sites that saw a gain. A score without a change is none."""
    chance, model, best = random.Random(seed), np.zeros(1, np.float32), BestRound(1, f, stop_after=2)
    assert best.challenge(0, model, [None] * (f + 1), counts=True)
    for step in range(1, 50):
        liars = [chance.randint(0, 2**20) for _ in range(chance.randint(0, f))]
        honest = [-chance.randint(1, 2**10) for _ in range(chance.randint(0, f))]
        best.challenge(step, model, [*liars, *honest, *[None] * chance.randint(0, f + 1)], counts=True)
        assert best.stopped_after is None
    for step, claims, stopped_after in ((50, 2 * f + 1, None), (51, 2 * f, None), (52, 2 * f + 1, 52)):
        best.challenge(step, model, [1] * claims, counts=True)
        assert best.stopped_after == stopped_after


@pytest.mark.parametrize("shares", [True, False])
def test_site_that_keeps_its_scores_sends_none_in_any_round(shares):
    site = Site(0, 0, 2, shares=shares)
    slots = Slot(0, TRAINING), Slot(1, TRAINING), Slot(2, CLOSING), Slot(2, CLOSING + 1)
    assert [decode(site.propose(slot, np.float32([1]))) is not None for slot in slots] == [shares] * 4


class FaultySite(Site):
    """In the `bad` rounds, each of its losses is `fault`. With None, it has no score then."""

    bad, fault, step = (), math.nan, 0

    def score(self):
        if self.step not in self.bad:
            return super().score()
        return None if self.fault is None else Score(self.fault, self.samples)


def decisions(models, data, f, bad, fault=math.nan, lies=None, **terms):
    """Returns the best round and the stop after each round, and then the exported round.

    `bad` has the rounds of each faulty site. `lies` has the trailers of the last sites in each round.
    """
    steps, found = len(models) - 1, []
    sites = [FaultySite(me, own, steps, n=len(data), f=f, **terms) for me, own in enumerate(data)]
    for step, value in enumerate(models):
        slot, model = Slot(step, TRAINING if step < steps else CLOSING), np.float32([value])
        for me, site in enumerate(sites):
            site.bad, site.fault, site.step = bad.get(me, ()), fault, step
        trailers = [site.propose(slot, model) for site in sites]
        for liar, lie in enumerate(lies[step] if lies else (), 1):
            trailers[-liar] = lie
        for site in sites:
            site.board.apply(slot, dict(enumerate(trailers)), model)
        found.append((sites[0].board.best_round, sites[0].board.stop_at))
    [exported] = {site.board.exported_round for site in sites}
    return found, exported


def drawn_lies(chance, f, rounds):
    def lie():
        loss, changed = chance.choice([1.0, math.nan, math.inf]), chance.choice([None, -WORST, 0, WORST])
        return encode(chance.choice([None, *[Claim(Score(loss), changed, much_worse=chance.random() < 0.5)] * 4]))

    return [[lie() for _ in range(f)] for _ in range(rounds)]


@pytest.mark.parametrize(
    ("n", "f"),
    [(3, 0), (4, 1), *(pytest.param(*size, marks=pytest.mark.long) for size in ((2, 0), (5, 0), (5, 1), (7, 2)))],
)
def test_members_decide_as_if_a_site_with_invalid_scores_had_none_whatever_the_liars_claim(n, f):
    for seed in range(40):
        chance = random.Random(seed)
        models, data = [chance.randint(-9, 9) for _ in range(9)], [chance.randint(-3, 3) for _ in range(n)]
        cut = chance.randrange(9)
        bad = {0: chance.choice([range(9), range(cut), range(cut, 9), [cut], chance.sample(range(9), 4)])}
        terms = {"measures": chance.random() < 0.7, "lies": drawn_lies(chance, chance.randint(0, f), 9)}
        terms |= chance.choice([{"stop_after": 2}, {}, {"keep_best": False, "rollback": True}])
        (on_the_way, exported), (expected, silent) = (
            decisions(models, data, f, bad, fault, **terms)
            for fault in (chance.choice([math.nan, math.inf, -math.inf]), None)
        )
        assert on_the_way == expected, seed
        if exported != silent:  # The one exception: the site confirms a rollback for which all but f others vote.
            assert terms.get("rollback"), seed
            assert sum(abs(models[-1] - own) > abs(models[exported] - own) for own in data[1:]) >= n - 2 * f - 1, seed


@pytest.mark.parametrize(("n", "f"), [(3, 0), (5, 1)])
def test_one_invalid_score_completes_no_majority_for_a_rollback(n, f):
    data, terms = [0] * (1 + n // 2) + [9] * (n // 2), {"keep_best": False, "rollback": True}
    assert decisions([-30, 0, 9], data, f, {}, **terms)[1] == 1
    assert decisions([-30, 0, 9], data, f, {0: [2]}, **terms)[1] == 2


def test_liar_cannot_prevent_a_rollback_because_one_honest_loss_has_overflowed():
    lies = [[encode(Claim(Score(1.0), -WORST))]] * 3
    assert decisions([30, 0, 99], [0] * 4, 1, {0: [2]}, lies=lies, keep_best=False, rollback=True)[1] == 1


@pytest.mark.parametrize(("n", "f"), [(1, 0), (2, 0), (3, 0), (5, 0), (4, 1), (5, 1), (7, 2)])
def test_model_that_most_sites_cannot_score_is_never_the_best_stops_the_run_and_is_rolled_back(n, f):
    """The other sites find each model better than the last."""
    for seed in range(10):
        chance, models = random.Random(seed), [9, 8, 7, 6, 5, 4, 3]
        bad = dict.fromkeys(range(chance.randint(n // 2 + 1, n - f)), range(3, 7))
        how = {"fault": chance.choice([math.nan, math.inf]), "lies": drawn_lies(chance, f, 7)}
        on_the_way, exported = decisions(models, [0] * n, f, bad, **how, stop_after=2)
        assert exported == 2, seed
        if len(bad) > 2 * f:  # With fewer, liars can delay a stop by their silence, as with any scores.
            assert on_the_way[-1] == (2, 5), seed
        assert decisions(models, [0] * n, f, bad, **how, keep_best=False, rollback=True)[1] == (2 if n > 1 else 6), seed


def test_diverged_model_is_not_the_first_best_one():
    found, _ = decisions([9, 8, 7, 6], [0] * 3, 0, {0: [1], 1: [1]}, keep_best=False, rollback=True)
    assert [best for best, _ in found[:3]] == [None, None, 2]


@pytest.mark.parametrize("measures", [True, False])
def test_site_without_a_valid_baseline_votes_no_worse_model_in(measures):
    assert decisions([9, 0, 5, 6], [0] * 3, 0, {0: [1]}, measures=measures)[0][2] == (1, None)


def test_sites_that_never_had_a_valid_score_leave_the_choice_to_the_others():
    assert decisions([9, 5, 0, 6], [0] * 3, 0, dict.fromkeys((0, 1), range(4)), stop_after=1)[1] == 2


def test_one_site_without_valid_scores_does_not_stop_the_run():
    run = [9, 8, 7, 6, 5], [0] * 3, 0, {0: range(1, 5)}
    assert decisions(*run, stop_after=2)[0][-1] == (3, None)


def test_site_with_two_test_rows_does_not_choose_the_best_round():
    sites = [Site(me, 0 if me else 9, 3, n=3, f=0, samples=600 if me else 2) for me in range(3)]
    play(sites, 0, 9), play(sites, 1, 8)
    assert sites[0].board.best_round == 1


def test_own_part_with_nan_is_not_loaded_with_the_best_model():
    sites = [Site(me, 0, 2, n=3, f=0) for me in range(3)]
    play(sites, 0, 9)
    sites[0].own = math.nan
    play(sites, 1, 0)
    sites[0].own = 0.0
    assert (finish(sites, 2, 5)[0], sites[0].own) == (1, 0.0)
