from itertools import combinations_with_replacement

import numpy as np
import pytest

from benchmarks.estimates.in_process import scaler_of
from benchmarks.estimates.tables import KINDS, outcome_of, table_of
from p2pnode.sitedata.tables.regression.site_model import Blur, SiteModel
from p2pnode.sitedata.tables.regression.site_study import SiteStudy, sendable_rows
from p2pnode.sitedata.tables.regression.small_cells import Patients
from p2pnode.sitedata.tables.regression.study import Study
from p2pnode.sitedata.tables.rows import features, labels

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
    SiteStudy(table.schema, table.rows, table.patients, least).answer(study, 0, out)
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
        assert (stated["site"]["rows"], stated["site"]["withheld"]) == (kept.sum(), (~kept).sum())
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
