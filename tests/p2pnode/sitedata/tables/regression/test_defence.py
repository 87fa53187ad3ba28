"""What honest sites differ in gives a liar no room on another term, and a clear effect keeps its sign."""

from unittest.mock import patch

import numpy as np
import pytest

from benchmarks.attacks.worst_table import examine
from benchmarks.estimates.lies import Lie, Network
from benchmarks.estimates.tables import outcome_of, table_of
from p2pnode.node.rounds.newton.plain import PlainNewtonSection
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.sitedata.fit_record import ModelOutcome
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.regression.defence import clear_effects
from p2pnode.sitedata.tables.regression.defence.pooled_fits import PooledFits
from p2pnode.sitedata.tables.regression.undetermined import held_terms, notes_on_model
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX
from p2pnode.updates.payload import Claim
from tests.newton_rounds import MaskedRounds, PlainRounds, logistic_rows


def rows_of(*sites, rows=1500):
    """Each site is the level of its outcomes, the mean of its doses, the effect of a dose, and optionally its rows."""
    random, found = np.random.default_rng(1), []
    for level, mean, effect, *size in sites:
        x = random.normal(size=(*(size or [rows]), 2))
        found.append((x + np.array([mean, 0]), 1 * (level + x @ [effect, 0.4] > random.logistic(size=len(x)))))
    return found


def pulling(*direction):
    """The liar pulls far along these coefficients, and claims that its rows show a huge negative effect of each."""

    def lie(rounds, own, _):
        pull, form = 1e4 * np.linalg.solve(rounds.fit.factor, direction), rounds.section.format
        form.encode(np.append(pull, 0).astype(np.float32), Claim(), own[: form.nbytes])
        rounds.section.shown_in(own)[:] = -1e6

    return lie


def unguarded(rows, f):
    """Returns rounds in which only the network's rule limits a liar."""
    with patch("benchmarks.estimates.rounds.GuardedNewtonSection", PlainNewtonSection):
        return PlainRounds(rows, f)


def until_checking(rounds):
    for _ in range(rounds.rounds):
        if not rounds.fit.is_checking:
            rounds.take()
    assert rounds.fit.is_checking
    return rounds


UNLIKE_LEVELS = rows_of((-2, 0, 0.25), (-0.5, 0, 0.25), (1, 0, 0.25), (-0.5, 0, -4), rows=5000)
SIMPSON = [(2, -2, 0.4), (1, -1, 0.4), (0, 0, 0.4), (-1, 1, 0.4), (-2, 2, 0.4)]


def test_unlike_levels_do_not_let_a_liar_reverse_a_slope():
    before, now = unguarded(UNLIKE_LEVELS, 1).run(), PlainRounds(UNLIKE_LEVELS, 1).run()
    assert before.effects[0] == pytest.approx(-0.25, abs=0.05)
    assert now.fit.has_converged
    assert now.effects[0] == now.fit.point[0].astype(np.float32) > 0.08
    assert now.section.contributions[PeerId(3)].share < before.section.contributions[PeerId(3)].share / 2


def test_clear_effect_keeps_its_sign_in_every_round_although_honest_pulls_on_it_are_long():
    rounds, lie = (
        PlainRounds(rows_of((0.5, -1, 0.5), (0, 0, 0.5), (-0.3, 1, 0.5), (0, 0, 0.5), rows=6000), 1),
        pulling(-1, 0, 0),
    )
    for _ in range(14):
        rounds.take(lie)
        assert rounds.effects[0] > 0.03


@pytest.mark.long
@pytest.mark.parametrize("f", [1, 2])
def test_liars_cannot_feign_a_reversal_of_the_pooled_rows(f):
    honest = [(1, -1.5, 0.6), (-0.8, 0, 0.6), (0, 1.5, 0.6)] * f + [(1, 0, 0.6)] * (f - 1)
    rows = rows_of(*honest, *[(0, 0, -6, 6000)] * f)
    assert PlainRounds(rows[:-f], 0).run().effects[0] > 0.05
    rounds = PlainRounds(rows, f).run()
    assert rounds.fit.point[0] < 0 < rounds.effects[0]


@pytest.mark.long
@pytest.mark.parametrize(("first", "f"), [(1500, 1), (15000, 1), (1500, 2)], ids=["alike", "one large site", "f = 2"])
def test_honest_reversal_of_the_pooled_rows_stays(first, f):
    rows = rows_of((*SIMPSON[0], first), *SIMPSON[1:], *SIMPSON[1:3] * (f - 1))
    before, now = unguarded(rows, f).run(), PlainRounds(rows, f).run()
    assert now.fit.has_converged
    assert now.effects[0] < -0.15
    assert now.effects == pytest.approx(before.effects, abs=0.02)
    assert not now.fit.held.any()


@pytest.mark.long
def test_reversal_that_one_site_causes_is_held_and_named():
    rounds = PlainRounds(rows_of((1, -1.5, 0.6), (-0.8, 0, 0.6), (0, 1.5, 0.6), (-4, 4, 0.6, 6000)), 1).run()
    assert rounds.fit.has_converged
    schema, scaler = rounds.schema, Scaler.of_schema(rounds.schema)
    assert held_terms(schema, scaler, PlainRounds(UNLIKE_LEVELS, 0).fit) == []
    outcome = ModelOutcome(converged=True, held=held_terms(schema, scaler, rounds.fit))
    (note,) = notes_on_model(schema, scaler, outcome)
    assert ("'x0'" in note, "'x1'" in note, rounds.effects[0] > 0) == (True, False, True)
    assert (outcome.version, "held" in outcome.model_dump()) == (2, True)
    assert (ModelOutcome().version, "held" in ModelOutcome().model_dump()) == (1, False)


@pytest.mark.long
def test_blurred_matrices_do_not_feign_a_reversal_of_the_pooled_rows():
    """They overstate the curvature, so that one Newton step would go only a little of the way back."""
    random, sites = np.random.default_rng(0), np.repeat(range(4), 150)
    common = random.normal(size=(1, 600)) + 0.35 * random.normal(size=(7, 600))
    columns = {"x": common[0] + np.take([0.3, 0.3, -0.3, 0], sites)}
    columns |= {f"c{at}": np.searchsorted([-1, -0.4, 0.2, 1], one) for at, one in enumerate(common[1:])}
    outcome = outcome_of("linear", 2.5 * columns["x"] + np.take([4, -4, 0, 0], sites), random)
    table, lie = table_of("blurred", "linear", sites, columns, outcome), Lie(0, True, np.array([1, 0, 0, 0.53, 0]))
    assert Network().fit(table, lie, 1.0).effects[0] > 0


@pytest.mark.long
def test_pooled_fits_go_on_without_a_site_that_falls_silent():
    rounds = until_checking(PlainRounds(rows_of(*SIMPSON), 1))
    rounds.absent = {2}
    assert (rounds.run().fit.has_converged, rounds.effects[0] < 0) == (True, True)


@pytest.mark.long
def test_pooled_fits_begin_anew_with_an_honest_site_that_was_late():
    """The first two sites alone have a reversal, but not with the third."""
    rows = rows_of((1.5, -1.5, 0.6), (-1.5, 1.5, 0.6), (0, 0, 0.6, 9000), (-3, 3, 0.6))
    assert PlainRounds(rows[:2], 0).run().effects[0] < 0 < PlainRounds(rows[:3], 0).run().effects[0]
    rounds = PlainRounds(rows, 1)
    rounds.absent = {2}
    until_checking(rounds).absent = set()
    assert (rounds.run().fit.has_converged, rounds.effects[0] > 0) == (True, True)


@pytest.mark.long
def test_effects_of_a_late_site_still_count_beside_the_zeros_of_one_that_is_left_out():
    def lie(rounds, own, honest):
        pulling(-1, 0, 0)(rounds, own, honest)
        rounds.absent = {1} if rounds.taken else set()

    rounds = PlainRounds(rows_of((0, 0, 0), (1, 0, 0.4), (-1, 0, 0.4), (0, 0, 0.4)), 1)
    written = rounds._written
    rounds._written = lambda: (parts := written()) | {0: 0 * parts[0]}
    rounds.run(lie)
    assert rounds.fit.point[0] < 0 < rounds.effects[0]


@pytest.mark.long
def test_change_of_the_members_does_not_pass_an_unfinished_check_off_as_converged():
    before, after = until_checking(PlainRounds(rows_of(*SIMPSON), 1)), PlainRounds(rows_of(*SIMPSON[:4]), 1)
    after.section.restore(dict(before.section._of_newton()), Slot(before.rounds), same_network=False)
    assert (after.fit.has_converged, after.fit.is_checking) == (False, False)


@pytest.mark.long
@pytest.mark.filterwarnings("error")
def test_any_valid_bytes_for_the_pooled_fits_leave_a_finite_state():
    def lie(rounds, own, _):
        if rounds.fit.is_checking:
            for part, most in (rounds.section.pooled_in(own), MAGNITUDE_MAX), (rounds.section.triangle_in(own), 1e100):
                sizes = random.choice([0, 1e-30, 1, 1e9, most], random.choice([1, part.shape[-1]]))
                part[:] = random.choice([sizes * random.uniform(-1, 1, part.shape), part, part + sizes / 2]).clip(
                    -most, most
                )
            assert rounds.section.is_valid(own)

    random = np.random.default_rng(0)
    for _ in range(6):
        rounds = PlainRounds(rows_of(*SIMPSON, rows=500), 1).run(lie)
        assert np.isfinite(rounds.model.vector).all()
        assert not any(np.isnan(fit.state.view("<f8")).any() for fit in rounds.section._pooled._fits)


@pytest.mark.long
def test_liar_cannot_spoil_the_honest_payloads_through_the_factor_of_a_pooled_fit():
    rounds = until_checking(PlainRounds(rows_of(*SIMPSON), 1))
    rounds.take(lambda _, own, __: np.negative(rounds.section.triangle_in(own), out=rounds.section.triangle_in(own)))
    assert rounds.section.contributions[PeerId(4)].share == 0
    rounds.section._pooled._fits[0].factor[:] = [[1e-200, 0, 0], [1e200, 1e-200, 0], [1e200, 1e200, 1e-200]]
    assert all(map(rounds.section.is_valid, rounds._written().values()))


@pytest.mark.parametrize("kind", [PlainRounds, MaskedRounds])
@pytest.mark.parametrize(("earlier", "later"), [((5, 0), (5, 1)), ((5, 1), (5, 0)), ((5, 1), (6, 1)), ((5, 1), (5, 1))])
def test_state_outlasts_a_change_of_the_members_or_of_f(kind, earlier, later):
    before, after = (kind(logistic_rows([30] * members, [1, 0]), f) for members, f in (earlier, later))
    for _ in range(4):
        before.take()
    for rounds in before, after:
        rounds.model.momentum, rounds.model.accounts, rounds.model.cap = np.zeros(0), None, None
    state = before.section.common_state()
    saved = {name: array.copy() for name, array in state.items()}
    after.section.restore(saved, Slot(4), same_network=False)
    shapes = {name: array.shape for name, array in after.section.common_state().items()}
    assert {name: array.shape for name, array in saved.items()} == shapes
    if earlier == later:
        assert all((saved[name] == array).all() for name, array in state.items())
    else:
        assert after.fit.steps == 0


@pytest.mark.long
def test_liar_cannot_impose_an_effect_that_the_honest_sites_do_not_show():
    def lie(rounds, own, _):
        rounds.section.shown_in(own)[:] = MAGNITUDE_MAX, -MAGNITUDE_MAX

    rows = logistic_rows([400] * 4, [0, 0.7])
    assert (PlainRounds(rows, 1).run(lie).model.vector == PlainRounds(rows, 1).run().model.vector).all()


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_stated_effect_must_be_a_number(value):
    section = PlainRounds(logistic_rows([30], [1, 0]), 1).section
    part = np.zeros(section.lengths[TRAINING], np.uint8)
    assert section.is_valid(part)
    section.shown_in(part)[-1] = value
    assert not section.is_valid(part)


@pytest.mark.parametrize("seed", range(5))
def test_any_statements_of_f_liars_leave_the_honest_signs(seed):
    """The terms are strongly correlated and share a reference, so that raising one lowers another."""
    random, f = np.random.default_rng(seed), 1 + seed % 3
    fit = PlainRounds(logistic_rows([30] * 4, [0] * 4), 1).fit
    contrasts = np.eye(5)[:, 1:4] - np.eye(5)[:, :1]
    for _ in range(20):
        mixing = random.normal(size=(5, 5)) * 10 ** random.uniform(-3, 3, 5)
        fit.factor[:], fit.search.trial[:] = (
            np.linalg.cholesky(mixing @ mixing.T + 1e-3 * np.eye(5)),
            random.normal(size=5),
        )
        honest = random.choice([-1, 1], 3) * random.uniform(0.1, 1, (random.integers(f + 1, 2 * f + 2), 3))
        shown = np.vstack([honest, random.choice([-1e100, 0, 1e100], (f, 3))])
        clear_effects.keep_signs(fit, contrasts, shown, PooledFits(fit.schema, len(shown), f), f)
        kept = (fit.point + fit.correction) @ contrasts
        assert (kept * np.sign(honest[0]) > 0.0999 * np.abs(honest).min(axis=0)).all()


@pytest.mark.parametrize("seed", [15, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in (2, 21, 28, 4))])
def test_searched_lies_reverse_no_clear_effect_and_stay_within_the_safe_interval(seed):
    found = examine(seed, tries=4)
    assert (found.reverses, found.marks, found.intervals.misses) == (False, False, False)
    assert found.intervals.widths
