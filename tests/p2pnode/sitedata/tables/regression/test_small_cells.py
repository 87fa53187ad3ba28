from itertools import combinations_with_replacement

import numpy as np
import pytest

from benchmarks.estimates.in_process import scaler_of, site_study, statements_of
from benchmarks.estimates.tables import KINDS, outcome_of, table_of
from p2pnode.config.newton import coefficients_of
from p2pnode.sitedata.statistics import Scaler, combine, report
from p2pnode.sitedata.tables.regression.model_fit import fit_in_one_place
from p2pnode.sitedata.tables.regression.sendable import sendable_rows
from p2pnode.sitedata.tables.regression.site_model import Blur, SiteModel
from p2pnode.sitedata.tables.regression.small_cells import Patients
from p2pnode.sitedata.tables.regression.study import Study
from p2pnode.sitedata.tables.rows import SiteTable, features, labels, quantities
from p2pnode.sitedata.tables.sent_rows import SentRows

pytestmark = pytest.mark.long


def small_site(seed):
    """Returns one site with rare categories, a rare flag, and a few empty cells. Odd seeds repeat patients."""
    random, kind = np.random.default_rng(seed), KINDS[seed % 5]
    rows = random.integers(15, 120)
    patients = random.integers(rows // 2, size=rows) if seed % 2 else np.arange(rows)
    columns = {
        "stage": np.append(2, random.choice(3, rows - 1, p=[0.6, 0.32, 0.08])),
        "sex": np.append(1, random.integers(2, size=rows))[patients],
        "flag": 1.0 * (random.random(rows) < 0.1),
        "marker": np.append(np.nan, np.where(random.random(rows - 1) < 0.1, np.nan, random.normal(size=rows - 1))),
    }
    outcome = outcome_of(kind, np.full(rows, random.choice([0.0, -3])), random)
    return table_of("", kind, np.zeros(rows), columns, outcome, patients if seed % 2 else None), patients


def answer(table, least):
    study = Study(table.schema, 1)
    out = np.zeros(study.statements.dtype.itemsize, np.uint8)
    site_study(table, least).answer(study, 0, out)
    return out.view(study.statements.dtype)[0]


def test_no_sum_of_a_study_has_a_small_cell():
    partly_withheld = 0
    for seed in range(80):
        (table, patients), least = small_site(seed), 3 + 2 * (seed % 3 == 0)
        kept = sendable_rows(table.schema, table.rows, table.patients, least)[0]
        rows, patients = table.rows[kept], patients[kept]
        values = [*rows[:, :3].T, np.isnan(rows[:, 3])]
        categories = [cells == value for cells in values for value in np.unique(cells)]
        cells = [one & other for one, other in combinations_with_replacement(categories, 2)]
        if table.kind != "linear":
            cells += [rows[:, -1] > 0] if table.schema.loss else [rows[:, -1] == label for label in range(3)]
        assert not [cell for cell in cells if 0 < len(set(patients[cell])) < least], seed
        assert not 0 < len(rows) < 3 * sum(len(np.unique(cells)) - 1 for cells in values), seed
        stated = answer(table, least)
        assert (stated["site"]["rows"], stated["site"]["withheld"]) == (
            kept.sum(),
            (~kept & ~np.isnan(table.rows[:, 3])).sum(),
        )
        if kept.any():  # The withheld rows have no part in any sum.
            assert stated["fits"].tobytes() == answer(table.only(kept), 1)["fits"].tobytes(), seed
        else:
            assert not any(stated["fits"].tobytes())
        partly_withheld += 0 < kept.sum() < len(kept)
    assert partly_withheld > 20


@pytest.mark.parametrize("kind", KINDS)
def test_blur_hides_the_other_columns_of_a_lone_patient(kind):
    """The row of the patient's category, divided by its diagonal entry, would be the patient's inputs."""
    for seed in range(4):
        random = np.random.default_rng(seed)
        stage = np.append(2, random.integers(2, size=79))
        columns = {"stage": stage, **{f"x{index}": random.normal(size=80) for index in range(6)}}
        outcome = outcome_of(kind, np.zeros(80), random, visits=3)
        table = table_of("", kind, np.zeros(80), columns, outcome)
        schema, scaler = table.schema, scaler_of(table)
        inputs, distances = features(table.rows, schema, scaler), []
        for blur in None, Blur.of(schema, table.rows, Patients.of(None, 80, 3), inputs):
            site = SiteModel(schema, scaler, inputs, labels(table.rows, schema, scaler), blur)
            information = site.information(np.zeros(20 if kind == "multinomial" else 10))
            assert np.linalg.eigvalsh(information).min() > -1e-9
            distances.append(np.linalg.norm(information[2, 3:9] / information[2, 2] - inputs[0, 3:]))
        assert distances[0] < (0.3 if kind == "cox" else 1e-5)
        assert distances[1] > 0.9


@pytest.mark.parametrize(("with_event", "sent"), [(3, 2000), (2, 0)])
def test_cell_counts_each_patient_once_however_many_other_rows_they_have(with_event, sent):
    patients, events = np.arange(2000) // 20, np.zeros(2000)
    events[: 20 * with_event : 10] = 1
    table = table_of("", "poisson", np.zeros(2000), {"dose": np.arange(2000.0)}, [events], patients)
    assert sendable_rows(table.schema, table.rows, table.patients, 3)[0].sum() == sent


def site_table(table, trains, *, tests_all=False):
    """Returns the site's table as a node loads it. With `tests_all`, it is also its own test table."""
    tests = np.ones_like(trains) if tests_all else ~trains
    of_tests, of_train = (None if table.patients is None else table.patients[kept] for kept in (tests, trains))
    copied = tests if tests_all else None
    return SiteTable(
        table.rows[trains], table.rows[tests], len(trains), (), of_tests, tests_all, of_train, tests_all, copied
    )


def test_no_sum_and_no_difference_of_two_sums_has_a_small_category():
    differing = 0
    for seed in range(150):
        table, patients = small_site(seed)
        trains = (patients % 4 > 0) | (seed % 3 == 0)
        study, model, _, hidden, _ = sendable_rows(table.schema, table.rows, table.patients, 3, trains)
        values = [*table.rows[:, :3].T, np.isnan(table.rows[:, 3]), np.zeros(len(trains))]
        columns, outcome = [cells == value for cells in values for value in np.unique(cells)], table.rows[:, -1]
        outcomes = [outcome > 0] if table.schema.loss else [outcome == label for label in range(3)]
        outcomes *= table.kind != "linear"
        shown = [cell for cell in outcomes if not (cell & hidden).any()] + [np.isin(outcome, outcome[hidden])] * (
            not table.schema.loss
        )
        for kept, cells in (study, outcomes), (model, shown), ((study ^ model) & model.any(), shown):
            assert not [cell for cell in columns + cells if 0 < len(set(patients[kept & cell])) < 3], seed
        assert not (model & ~trains).any()
        differing += study.any() and model.any() and (study ^ model).any()
    assert differing > 30


@pytest.mark.parametrize("tests_all", [False, True])
@pytest.mark.parametrize("lone", ["category", "empty cell"])
@pytest.mark.parametrize("kind", KINDS)
def test_nothing_that_a_site_sends_depends_on_a_withheld_patient(kind, lone, tests_all):
    def sent(age):
        random = np.random.default_rng(0)
        columns = {"age": random.normal(size=200), "dose": random.normal(size=200), "ward": np.arange(200) % 2}
        columns["age"][0] = age
        columns["ward" if lone == "category" else "dose"][0] = 2 if lone == "category" else np.nan
        table = table_of("", kind, np.zeros(200), columns, outcome_of(kind, np.zeros(200), random))
        loaded = site_table(table, (np.arange(200) < 150) | tests_all, tests_all=tests_all)
        rows, schema, study = SentRows(table.schema, loaded, 3), table.schema, Study(table.schema, 1)
        statistics = report(quantities(loaded.train[rows.described], schema))
        scaler = Scaler.of_result(combine([statistics], 0))
        model = rows.site_model(scaler, features(loaded.train, schema, scaler), labels(loaded.train, schema, scaler))
        point = np.linspace(0, 0.3, coefficients_of(schema))
        sums = [model.gradient(point, 0 * point)[0], model.information(point), rows.with_scored_tests(loaded).test]
        return statistics, *(
            one.tobytes() for one in (*sums, statements_of(study, [rows.site_study(is_in_doubt=False)])[0])
        )

    assert sent(0.3) == sent(-1.7)


def sent_model(table, trains):
    loaded, scaler = site_table(table, trains, tests_all=trains.all()), Scaler((0.0, 1.0), (1.0, 1.0))
    scaler = scaler if table.kind == "poisson" else Scaler((0.0,), (1.0,))
    parts = (encode(loaded.train, table.schema, scaler) for encode in (features, labels))
    return SentRows(table.schema, loaded, 3).site_model(scaler, *parts)


@pytest.mark.parametrize("kind", ["logistic", "poisson"])
def test_rare_outcome_biases_neither_the_risks_nor_the_slope(kind):
    """Most sites have fewer than three events. Odd seeds train on all rows, and some cells are empty."""
    slopes = []
    for seed in range(30):
        random, sites, events = np.random.default_rng(seed), [], 0
        for rows in 500, *[80] * 8:
            dose, trains = random.normal(size=rows), (np.arange(rows) < 0.75 * rows) | bool(seed % 2)
            (outcome,) = outcome_of(kind, dose - 4, random)
            dose[:3] = np.nan
            table = table_of("", kind, np.zeros(rows), {"dose": dose}, [outcome])
            sites.append(sent_model(table, trains))
            events += outcome[trains].sum()
        fit = fit_in_one_place(table.schema, sites, np.zeros(3 if kind == "poisson" else 6, np.float32))
        predictors = np.concatenate([site._x @ fit.point for site in sites])
        assert fit.has_converged, seed
        expected = np.exp(predictors) / (1 + np.exp(predictors) * (kind == "logistic"))
        assert expected.sum() == pytest.approx(events, abs=0.6), seed  # A term without events keeps a low risk.
        slopes.append(fit.point[0])
    assert np.mean(slopes) == pytest.approx(1, abs=0.1)


@pytest.mark.parametrize("kind", ["logistic", "multinomial", "poisson"])
def test_sums_do_not_say_who_has_a_rare_outcome(kind):
    def sent(patient):
        outcome = (np.arange(60) >= 40) * (kind == "multinomial") * 2
        outcome[patient] = 1
        table = table_of("", kind, np.zeros(60), {"dose": np.linspace(-2, 2, 60)}, [outcome])
        site, point = sent_model(table, np.ones(60, bool)), np.linspace(-1, 1, coefficients_of(table.schema))
        return np.hstack([*site.gradient(point, 0 * point), *site.information(point), site.dispersion(point)]).tolist()

    assert sent(3) == sent(20)


@pytest.mark.parametrize("kind", KINDS)
def test_site_whose_rows_are_all_withheld_sends_zeros_for_the_model(kind):
    random = np.random.default_rng(0)
    table = table_of("", kind, np.zeros(8), {"ward": np.arange(8)}, outcome_of(kind, np.zeros(8), random))
    schema, scaler, loaded = table.schema, scaler_of(table), site_table(table, np.arange(8) < 6)
    rows, point = SentRows(schema, loaded, 3), np.ones(coefficients_of(schema))
    model = rows.site_model(scaler, features(loaded.train, schema, scaler), labels(loaded.train, schema, scaler))
    assert not np.append(np.append(*model.gradient(point, 0 * point)), model.information(point)).any()
    assert "the model lacks 6 rows" in next(rows.notes(has_estimates=False))


def test_blurred_rows_have_enough_patients_in_each_category():
    """The gradients have their true moments, so a lone one would be the difference from the matrix."""
    blurred = 0
    for seed in range(0, 80, 2):
        table = small_site(seed)[0]
        table = table.only(sendable_rows(table.schema, table.rows, None, 3, np.ones(len(table.rows), bool)).model)
        inputs = features(table.rows, table.schema, scaler_of(table)) if len(table.rows) else None
        if inputs is not None and (
            blur := Blur.of(table.schema, table.rows, Patients.of(None, len(inputs), 3), inputs)
        ):
            assert all(np.unique(cells, return_counts=True)[1].min() >= 3 for cells in table.rows[blur.rows, :3].T), (
                seed
            )
            blurred += len(blur.rows) < len(inputs)
    assert blurred > 5
