"""A member's statement in a study, for `targets.py`. It must leave a table of estimates that is valid JSON."""

import json
import warnings
from functools import cache

import numpy as np

from benchmarks.estimates.in_process import site_study, statements_of
from benchmarks.estimates.tables import KINDS, outcome_of, table_of
from p2pnode.sitedata.fit_record import StudyRecord
from p2pnode.sitedata.tables.regression.estimates import EstimatesTable
from p2pnode.sitedata.tables.regression.study import Study

NAMES, LIAR = ("a", "b"), 1

EXTREMES = np.array([0, 5e-324, 1e-300, 1e-9, 1, 1e9, 1e15, 1e100, 1e101, np.inf, np.nan])
WORDS = tuple(np.float64(sign * value).tobytes() for value in EXTREMES for sign in (1, -1))


@cache
def sites_of(kind):
    """Returns the schema and the two sites of a small study. In that of counts, patients have two rows."""
    random, rows = np.random.default_rng(0), np.arange(60)
    columns = {"dose": random.normal(5, 1, 60), "arm": rows // 2 % 2}
    outcome = outcome_of(kind, columns["dose"] - 5, random)
    table = table_of(kind, kind, rows // 30, columns, outcome, rows // 2 * 1.0 if kind == "poisson" else None)
    return table.schema, [site_study(one, 1) for one in table.of_sites()]


def study_with(kind, lie, rounds):
    """Returns the record of a study in which `lie` changes the last member's bytes, or returns None to drop them."""
    schema, sites = sites_of(kind)
    study = Study(schema, len(sites))
    with warnings.catch_warnings(action="error"):
        for _ in range(rounds):
            parts = statements_of(study, sites)
            false = lie(study, parts.pop(LIAR))
            study.receive(parts if false is None else parts | {LIAR: false})
        record = study.record(NAMES)
        table = EstimatesTable(schema, StudyRecord.model_validate_json(record.model_dump_json()))
        json.dumps([table.terms(), table.fits(), table.sites(), table.notes(1)], allow_nan=False)
    return record


@cache
def statements():
    """Returns one honest statement of each kind, after a byte that names the kind."""
    parts = (statements_of(Study(sites_of(kind)[0], len(NAMES)), sites_of(kind)[1])[LIAR] for kind in KINDS)
    return [bytes([index]) + part.tobytes() for index, part in enumerate(parts)]


def of_full_length(data):
    """Completes or cuts one length in eight to a whole statement, so that such bytes reach the fits too."""
    if len(data) % 8 != 1:
        return []
    whole = statements()[data[0] % len(KINDS)]
    return [(data + whole[len(data) :])[: len(whole)]]


def reads_statement(data):
    """The round protocol has checked the length. The member sends the same bytes in each round."""
    if not data or len(data) != len(statements()[data[0] % len(KINDS)]):
        return False
    part = np.frombuffer(data[1:], np.uint8)
    return NAMES[LIAR] in study_with(KINDS[data[0] % len(KINDS)], lambda *_: part, 2).sites
