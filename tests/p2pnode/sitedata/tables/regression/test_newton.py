import numpy as np
import pytest

from benchmarks.estimates.hard_cases import hard_cases
from benchmarks.estimates.in_process import results_of
from benchmarks.estimates.tables import draw, table_of
from p2pnode.sitedata.tables.regression.newton import Flatness, Search, Secants

CASES = {case.table.name: case.table for case in hard_cases()}


def test_step_that_lowers_the_likelihood_is_cut_a_few_times_and_then_kept():
    search = Search(np.zeros((), Search.fields(2)))
    search.advance(np.array([300.0, -100]))
    assert search.trial == pytest.approx([3, -1])
    assert [search.accepts(has_fallen=True) for _ in range(5)] == [False] * 4 + [True]
    assert search.anchor == pytest.approx(np.array([3, -1]) / 4**4)


def test_direction_is_flat_if_it_has_lost_its_information_or_never_had_any():
    now, earlier = np.diag([100, 1e-4, 1e-6, 0]), np.diag([100, 1e-4, 0.3, 0])
    assert Flatness(now, earlier).undetermined(np.eye(4)).tolist() == [False, False, True, True]
    assert Flatness(now, earlier).flat_part(np.ones(4)) == pytest.approx([0, 0, 1, 1], abs=1e-4)
    assert Flatness(now).undetermined(np.eye(4)).tolist() == [False, True, True, True]


@pytest.mark.parametrize("is_blurred", [False, True])
def test_secants_correct_a_matrix_only_if_the_gradients_contradict_it(is_blurred):
    true, step = np.array([[1, 0.99], [0.99, 1]]), np.array([1.0, -1])
    stated, secants = np.eye(2) if is_blurred else 1.1 * true, Secants(np.zeros((), Secants.fields(2)))
    assert (secants.corrected(0 * step, np.ones(2), stated) == stated).all()
    corrected = secants.corrected(step, np.ones(2) - true @ step, stated)
    assert secants.are_in_use == is_blurred
    assert corrected @ step == pytest.approx((true if is_blurred else stated) @ step)


@pytest.mark.long
def test_model_of_blurred_rows_reaches_the_end_of_the_exact_fit_in_few_rounds():
    table = draw(113, rows_max=400)
    blurred, exact = results_of(table), results_of(table, least=1)
    assert blurred.rounds <= 20
    values = [[one.value for one in results.model.coefficients()] for results in (blurred, exact)]
    assert values[0] == pytest.approx(values[1], rel=0.01)


@pytest.mark.long
def test_model_keeps_the_effect_of_a_year_and_its_square():
    results = results_of(CASES["year and its square"])
    assert results.model.outcome.undetermined == []
    assert results.model.coefficients()[-1].value == pytest.approx(results.terms[-1]["estimate"], rel=0.1)


def test_model_converges_if_a_measurement_separates_the_outcomes_by_a_thin_margin():
    values = np.append(np.linspace(-2, 2, 40), [-0.001, 0.001]) + 0.5
    outcome = results_of(table_of("", "logistic", np.zeros(42), {"x": values}, [values > 0.5])).model.outcome
    assert (outcome.converged, outcome.undetermined) == (True, [0])
