from dataclasses import replace

import numpy as np
import pytest

from benchmarks.estimates.hard_cases import hard_cases
from benchmarks.estimates.in_process import site_study, statements_of, study_of
from benchmarks.estimates.tables import KINDS, draw, outcome_of, table_of
from p2pnode.sitedata.tables.regression import algebra
from p2pnode.sitedata.tables.regression.estimates import EstimatesTable
from p2pnode.sitedata.tables.regression.study import Study

pytestmark = pytest.mark.long


NAMES = ["node0", "node1", "node2"]
CASES = {case.table.name: case for case in hard_cases()}


def fixed_table(kind, errors="model"):
    """Returns three sites of 60 rows. NumPy never changes the numbers of a `RandomState`."""
    random, sites, first = np.random.RandomState(1), np.arange(180) // 60, np.arange(180) // 3 * 3
    dose, drug = random.normal(50, 10, 180).round(), random.randint(2, size=180)[first]
    rate = np.exp(0.04 * (dose - 50) - 0.3 * drug + 0.4 * sites + (errors != "model") * random.normal(size=180)[first])
    waits, exposure = random.exponential(1 / rate), random.randint(1, 5, 180)
    outcome = {
        "linear": [np.log(waits)],
        "logistic": [waits < 0.5],
        "multinomial": [np.digitize(waits, [0.3, 0.8])],
        "poisson": [exposure, random.poisson(exposure * rate)],
        "cox": [np.minimum(np.ceil(3 * waits), exposure), np.ceil(3 * waits) <= exposure],
    }[kind]
    return table_of(kind, kind, sites, {"dose": dose, "drug": drug}, outcome, first if errors == "cluster" else None)


def estimates_of(table):
    return EstimatesTable(table.schema, study_of(table))


def disturbed(table, change, rounds=40):
    """Returns the estimates if `change(study, round, parts)` alters the statements of each round."""
    study = Study(table.schema, 3)
    sites = [site_study(one, 3) for one in table.of_sites()]
    for step in range(rounds):
        parts = statements_of(study, sites)
        change(study, step, parts)
        study.receive(parts)
    return EstimatesTable(table.schema, study.record(NAMES))


LIBRARIES = {
    ("linear", "model"): (0.304984, 0.205161, 0.709892, 0.138931),
    ("linear", "cluster"): (0.647945, 0.308744, 1.25307, 0.0358475),
    ("logistic", "model"): (-0.229125, 0.336657, 0.430711, 0.496132),
    ("logistic", "cluster"): (-0.485876, 0.416855, 0.331145, 0.243786),
    ("multinomial", "model"): (0.696561, 0.429142, 1.53766, 0.104558),
    ("multinomial", "cluster"): (1.07653, 0.518191, 2.09217, 0.0377568),
    ("poisson", "model"): (-0.363705, 0.0801904, -0.206535, 5.74626e-06),
    ("poisson", "cluster"): (-0.858632, 0.262583, -0.343979, 0.00107567),
    ("poisson", "sandwich"): (-0.858632, 0.181571, -0.50276, 2.25734e-06),
    ("cox", "model"): (-0.260875, 0.204146, 0.139244, 0.20129),
    ("cox", "cluster"): (-0.554581, 0.236344, -0.0913554, 0.0189507),
}
"""The last term's estimate, standard error, upper end of the interval and p-value, with an intercept for each site.

They are from statsmodels 0.15.0, and for Cox from lifelines 0.30.3 and, with clusters, R's survival 3.8-12.
`benchmarks.estimates.libraries.references` asks for them.
"""


@pytest.mark.parametrize(("kind", "errors"), LIBRARIES)
def test_estimate_and_error_are_those_of_the_library(kind, errors):
    estimates = estimates_of(fixed_table(kind, errors))
    term = estimates.terms()[-1]
    found = term["estimate"], term["standard_error"], term["interval"][1], term["p_value"]
    assert found == pytest.approx(LIBRARIES[kind, errors], rel=1e-4)
    assert estimates.fits()[0]["errors"] == errors
    assert term["ratio"] == (None if kind == "linear" else pytest.approx(np.exp(term["estimate"])))


def test_fit_without_a_site_is_the_pooled_fit_of_the_others():
    table = fixed_table("cox", "cluster")
    without, others = estimates_of(table).terms()[0]["without"]["node2"], estimates_of(table.only(table.sites < 2))
    for key in "estimate", "standard_error":
        assert without[key] == pytest.approx(others.terms()[0][key])


@pytest.mark.parametrize("name", CASES)
def test_hard_case_names_exactly_the_terms_without_an_estimate(name):
    estimates = estimates_of(CASES[name].table)
    named = {one["term"].partition(",")[0]: one for one in estimates.terms() if one["gap"]}
    assert {term: one["gap"] for term, one in named.items()} == CASES[name].gaps
    assert estimates.fits()[0]["errors"] == CASES[name].errors
    for one in named.values():
        assert (one["estimate"], one["ratio"], one["p_value"], one["holds"]) == (None, None, None, False)
        assert any(one["column"] in note for note in estimates.notes(f=0))


@pytest.mark.parametrize("far", [1e3, 1e6])
def test_outlier_that_agrees_with_the_others_does_not_look_like_separation(far):
    table = fixed_table("logistic")
    rows, at = table.rows.copy(), np.flatnonzero(table.rows[:, -1])[0]
    rows[at, 0] = far
    found, expected = (
        estimates_of(one).terms()[0] for one in (replace(table, rows=rows), table.only(np.arange(180) != at))
    )
    assert found["interval"] == pytest.approx(expected["interval"], rel=1e-4)


def test_separation_whose_information_is_lost_in_rounding_is_named():
    table = fixed_table("poisson")
    rows = table.rows.copy()
    rows[:, -1] *= 1e7 * (rows[:, 1] == 0)
    assert [one["gap"] for one in estimates_of(replace(table, rows=rows)).terms()] == [None, "separation"]


def test_all_terms_of_a_class_are_named_if_a_thin_margin_separates_it():
    """Six rows have the class 1. Rounding stops some of its estimates, which must not make the others look finite."""
    table, columns = draw(62), {}
    for column, cells in zip(table.schema.columns, table.rows.T, strict=False):
        columns[column.name] = cells.astype(int) if column.classes else np.nan_to_num(cells, nan=np.nanmean(cells))
        columns |= {f"no {column.name}": 1.0 * np.isnan(cells)} if column.indicator else {}
    table = table_of("", table.kind, table.sites, columns, [table.rows[:, -1]], table.patients)
    others = replace(table, sites=table.sites.clip(max=2)).only(table.sites != 2)
    gaps = study_of(others, least=1).fits[0].gaps
    assert gaps == ["separation"] * 8 + [None] * 8


@pytest.mark.parametrize("late", range(0, 22, 3))
def test_site_that_joins_late_cannot_hide_a_separation(late):
    """Its rows lower the variance by as much as a step raises it."""
    sites, drug = np.repeat([0, 1, 2], [64, 20, 20]), np.arange(104) % 2
    table = table_of("", "poisson", sites, {"drug": drug}, [1 - drug])
    estimates = disturbed(table, lambda study, step, parts: step < late and parts.pop(0), rounds=50)
    assert (estimates.terms()[0]["gap"], estimates.fits()[0]["rows"]) == ("separation", 104)


def confounded(kind):
    """Returns a table in which the drug has no effect, but is given to the old, who fare worse."""
    random = np.random.default_rng(0)
    age = random.normal(size=450)
    columns = {"age": age, "drug": (age + random.normal(size=450) > 0).astype(int)}
    return table_of("", kind, np.arange(450) // 150, columns, outcome_of(kind, age, random, visits=1000))


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["logistic", "poisson", "cox"])
@pytest.mark.parametrize("code", [1e3, 1e5, 1e7, 1e8, 1e10, 1e15, 1e29])
def test_outliers_take_no_confounder_out_of_a_fit(kind, code):
    """Their outcomes agree with the others, so the right estimate is close to that without them."""
    table = confounded(kind)
    expected = estimates_of(table).terms()[1]
    for site in table.members:
        is_fitting = table.rows[:, -1] == (0 if kind == "poisson" else kind == "logistic")
        table.rows[np.flatnonzero(is_fitting & (table.sites == site))[0], 0] = code * (1 if kind == "logistic" else -1)
    estimates = estimates_of(table)
    drug = estimates.terms()[1]
    if drug["gap"] is None:
        assert drug["estimate"] == pytest.approx(expected["estimate"], abs=0.3 * expected["standard_error"])
    else:
        assert code > 1e5
        assert "values of 'age' lie so far" in estimates.notes(f=0)[0]


def coded(seed):
    """Returns a table with two confounders, in which codes stand in single rows, in many, or in a site's column."""
    random, sites = np.random.default_rng(seed), np.arange(450) // 150
    x = random.normal(size=(2, 450))
    x = 1.0 * (x > 0) if seed % 2 else x
    drug, y = (x.sum(0) + random.normal(size=450) > x.sum(0).mean()).astype(int), x.sum(0) + random.normal(size=450)
    is_coded = [np.arange(450) == 7, random.random(450) < 0.1, sites == 0][seed // 2 % 3]
    codes = 10.0 ** random.integers(3, 15) - random.integers(1, random.choice([2, 3]), size=450)
    x[: random.choice([1, 2]), is_coded] = codes[is_coded]
    x[0, (sites > 0) & (random.random(450) < random.choice([0, 0.1]))] = np.nan
    return table_of("", "linear", sites, {"a": x[0], "b": x[1], "drug": drug}, [y])


@pytest.mark.nightly
def test_no_code_for_a_missing_value_makes_a_confounder_look_redundant():
    """No column of these tables follows from the others. So a fit has all estimates, or none."""
    outcomes = []
    for seed in range(90):
        estimates = estimates_of(coded(seed))
        outcomes.append(gaps := {one["gap"] for one in estimates.terms()})
        assert gaps == {None} or (gaps == {"no fit"} and "lie so far" in estimates.notes(f=0)[0]), seed
    assert 45 < outcomes.count({None}) < 90


def test_extreme_row_that_is_in_no_risk_set_changes_nothing():
    table = confounded("cox")
    table.rows[0] = 9999, 0, table.rows[:, -2].min() / 2, 0
    found, expected = (estimates_of(one).terms()[0] for one in (table, table.only(np.arange(450) > 0)))
    assert found["interval"] == pytest.approx(expected["interval"], rel=1e-4)


def test_site_that_keeps_coming_back_cannot_keep_a_fit_from_ending():
    estimates = disturbed(fixed_table("logistic"), lambda study, step, parts: step % 4 and parts.pop(2))
    assert "the pooled fit lacks node2" in estimates.notes(f=1)[0]


@pytest.mark.parametrize("rounds", [1, 10])
def test_reopened_study_of_corrected_rows_keeps_nothing_of_the_old_ones(rounds):
    table, mistyped = confounded("linear"), confounded("linear")
    mistyped.rows[0, 0], study = 99999999, Study(table.schema, 3)
    for rows, length in (mistyped, 10), (table, rounds):
        study.reopen()
        sites = [site_study(one, 3) for one in rows.of_sites()]
        for _ in range(length):
            study.receive(statements_of(study, sites))
    found = [one["estimate"] for one in EstimatesTable(table.schema, study.record(NAMES)).terms()]
    assert found == [one["estimate"] if rounds > 1 else None for one in estimates_of(table).terms()]


@pytest.mark.parametrize("kind", KINDS)
def test_sites_that_often_miss_a_round_give_the_same_estimates(kind):
    table = with_empty_doses(kind)
    expected = [one["p_value"] for one in estimates_of(table).terms()]
    for absent in (lambda step: step % 3), (lambda step: 1 if step % 3 else None):
        estimates = disturbed(table, lambda study, step, parts, absent=absent: parts.pop(absent(step), None))
        assert [one["p_value"] for one in estimates.terms()] == pytest.approx(expected, rel=1e-6)


def test_liar_cannot_make_a_variance_overflow():
    random, size = np.random.default_rng(0), 30
    columns = {f"x{at}": random.normal(size=450) for at in range(size)}
    factor = np.eye(size) + 2.0**17 * np.eye(size, k=-1)

    def change(study, step, parts):
        *honest, false = (parts[member].view(study.statements.dtype).reshape(()) for member in range(3))
        false["site"]["deviation"][-1] = 1e30
        for name in ("gradient", "information"):
            false["fits"][name][0] = -(honest[0]["fits"][name][0] + honest[1]["fits"][name][0])
        false["fits"]["information"][0] += algebra.triangle(factor @ factor.T) * 2.0**80

    table = table_of("", "linear", np.arange(450) // 150, columns, [random.normal(size=450)])
    assert [fit["converged"] for fit in disturbed(table, change, rounds=6).fits()] == [False, True, True, True]


def test_finding_holds_only_if_it_is_in_every_fit():
    table = fixed_table("linear")
    table.rows[:60, -1] += 5 * table.rows[:60, 1]
    dose, drug = estimates_of(table).terms()
    assert max(dose["p_value"], drug["p_value"]) < 0.001
    assert (dose["holds"], drug["holds"]) == (True, False)


@pytest.mark.parametrize("lie", [np.nan, 1e99, -1.0, "noise"])
def test_liar_changes_no_bit_of_the_fit_without_it(lie):
    table, random = fixed_table("poisson"), np.random.default_rng(0)

    def change(study, step, parts):
        sums = parts[1].view(study.statements.dtype)["fits"]
        for name in sums.dtype.names:
            sums[name] = random.normal(0, 100, sums[name].shape) if lie == "noise" else lie

    found, honest = disturbed(table, change, rounds=10).terms(), estimates_of(table).terms()
    assert [one["without"]["node1"] for one in found] == [one["without"]["node1"] for one in honest]


def test_absent_site_is_named_and_its_rows_do_not_count():
    estimates = disturbed(fixed_table("logistic"), lambda study, step, parts: parts.pop(2), rounds=10)
    assert (estimates.fits()[0]["sites"], estimates.fits()[0]["rows"]) == (["node0", "node1"], 120)
    assert "the pooled fit lacks node2" in estimates.notes(f=1)[0]


@pytest.mark.parametrize("missed", [{0}, {2}, {3, 4}, {0, 1, 2, 3, 4}])
def test_site_that_misses_some_rounds_still_counts(missed):
    table = fixed_table("logistic")
    estimates = disturbed(table, lambda study, step, parts: step in missed and parts.pop(2), rounds=16)
    assert estimates.fits()[0]["rows"] == 180
    assert estimates.terms()[0]["interval"] == pytest.approx(estimates_of(table).terms()[0]["interval"], rel=1e-5)


def test_fit_that_runs_out_of_rounds_has_no_numbers():
    estimates = disturbed(fixed_table("logistic"), lambda *_: None, rounds=2)
    assert {(one["gap"], one["estimate"], one["holds"]) for one in estimates.terms()} == {("no fit", None, False)}
    assert "have not converged" in estimates.notes(f=0)[0]


def test_study_whose_rows_are_all_withheld_blames_no_term():
    table = fixed_table("logistic")
    estimates = EstimatesTable(table.schema, study_of(table, least=100))
    assert {one["gap"] for one in estimates.terms()} == {"no fit"}
    assert ["lack 180 rows in small cells" in note for note in estimates.notes(f=0)] == [True]


def test_site_that_the_pooled_fit_lacks_is_not_among_its_rows():
    estimates = disturbed(fixed_table("logistic"), lambda study, step, parts: step and parts.pop(2), rounds=12)
    assert [site["rows"] for site in estimates.sites()] == [60, 60, 120]


def with_empty_doses(kind):
    """Returns `fixed_table` with a quarter of the doses empty. The sites' doses differ, and so do their means."""
    table = fixed_table(kind)
    dose = np.where(np.arange(180) % 4, table.rows[:, 0] + 20 * table.sites, np.nan)
    return table_of(kind, kind, table.sites, {"dose": dose, "drug": table.rows[:, 1].astype(int)}, [*table.rows.T[2:]])


@pytest.mark.parametrize("kind", KINDS)
def test_no_false_statistics_change_the_fit_without_the_liar(kind):
    """The liar draws each figure of its columns from the whole range, once or in each round, and may fit its sums."""
    table = with_empty_doses(kind)
    honest, moved = estimates_of(table).terms(), 0
    for seed in range(12):

        def change(study, step, parts, seed=seed):
            random, stated = np.random.default_rng([seed, step * (seed % 2)]), parts[1].view(study.statements.dtype)
            for name in ("mean", "deviation", "usual"):
                figures = stated["site"][name]
                figures[:] = np.where(random.random(figures.shape) < 0.5, 10 ** random.uniform(-40, 30), figures)
            stated["site"]["mean"] *= random.choice([-1, 1])
            for name in ("gradient", "information"):
                stated["fits"][name] *= 10 ** random.uniform(-30, 30) if seed % 3 else 1
            if seed % 4 == 3 and step < 3:  # The liar is alone in its fits, and leads them far away.
                for member in (0, 2):
                    parts[member].view(study.statements.dtype)["fits"]["change"][0, [0, 1, 3]] = np.nan

        found = disturbed(table, change, rounds=10).terms()
        assert [one["without"]["node1"] for one in found] == [one["without"]["node1"] for one in honest], seed
        moved += found[0]["estimate"] != pytest.approx(honest[0]["estimate"], rel=0.01)
    assert moved >= 6


@pytest.mark.nightly
@pytest.mark.parametrize("kind", KINDS)
def test_no_unit_or_origin_of_a_column_changes_a_p_value(kind):
    table, random = with_empty_doses(kind), np.random.default_rng(0)
    expected = [one["p_value"] for one in estimates_of(table).terms()]
    for _ in range(6):
        rows = table.rows.copy()
        for place in [0, -1] if kind == "linear" else [0]:
            rows[:, place] = (rows[:, place] + 10 ** random.uniform(0, 8)) * 10 ** random.uniform(-20, 20)
        found = [one["p_value"] for one in estimates_of(replace(table, rows=rows)).terms()]
        assert found == pytest.approx(expected, rel=1e-3)


def test_typing_error_at_one_site_leaves_the_fit_without_it():
    table = fixed_table("logistic")
    honest = estimates_of(table).terms()
    table.rows[0, 0] = 1e15
    assert [one["without"]["node0"] for one in estimates_of(table).terms()] == [
        one["without"]["node0"] for one in honest
    ]


def test_rows_with_an_empty_cell_are_omitted_and_counted():
    table = with_empty_doses("linear")
    found, complete = estimates_of(table), estimates_of(table.only(~np.isnan(table.rows[:, 0])))
    assert (found.terms(), len(found.terms())) == (complete.terms(), 2)
    assert "lack 45 rows with empty cells: 15 of 60 at node0" in found.notes(f=0)[0]


def false_findings(studies):
    """Counts the intervals that exclude 0, for a drug without effect whose confounder is often missing at random."""
    found = 0
    for seed in range(studies):
        random, kind = np.random.default_rng([95, seed]), ("linear", "logistic", "poisson", "cox")[seed % 4]
        severity = random.normal(size=450)
        drug = (1.5 * severity > random.logistic(size=450)).astype(int)
        outcome = outcome_of(kind, severity - 0.5, random, visits=1000)
        severity[random.random(450) < (0.3 if seed // 4 % 2 else 0.15 + 0.3 * drug)] = np.nan
        table = table_of("", kind, np.arange(450) // 225, {"severity": severity, "drug": drug}, outcome)
        low, high = estimates_of(table).terms()[-1]["interval"]
        found += not low < 0 < high
    return found


def test_cells_that_are_missing_at_random_give_no_more_false_findings_than_chance():
    assert false_findings(200) <= 14


def test_exact_fit_makes_no_finding_of_rounding_errors():
    random = np.random.default_rng(0)
    for patients in [None, np.arange(600) // 2] * 3:
        a, b = random.integers(20, size=(2, 600)).astype(float)
        columns = {"a": a, "b": b, "drug": random.integers(2, size=600)}
        terms = estimates_of(table_of("", "linear", np.arange(600) // 200, columns, [a + b], patients)).terms()
        assert (terms[0]["estimate"], terms[2]["p_value"] > 0.9) == (pytest.approx(1), True)


@pytest.mark.parametrize("errors", ["model", "sandwich"])
def test_sites_send_outer_products_only_at_an_estimate_that_needs_them(errors):
    sent = []

    def change(study, step, parts):
        pooled = parts[0].view(study.statements.dtype)["fits"][0, 0]
        sent.extend([bool(pooled["outer"].any())] * bool(pooled["information"].any()))

    disturbed(fixed_table("poisson", errors), change)
    assert len(sent) > 3
    assert sent == [False] * (len(sent) - 1) + [errors == "sandwich"]
