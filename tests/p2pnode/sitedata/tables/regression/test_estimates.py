"""A finding holds only if no single site can have made it."""

from itertools import product

import pytest

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.sitedata.fit_record import StudyFit, StudyRecord
from p2pnode.sitedata.tables.regression.estimates import EstimatesTable

FITTED = {"rows": 100, "freedom": 90, "variances": [1.0], "gaps": [None]}
RESULTS = {
    "above": FITTED | {"estimates": [2.1]},
    "below": FITTED | {"estimates": [-2.1]},
    "uncertain": FITTED | {"estimates": [1.9]},
    "gap": FITTED | {"estimates": [0.0], "gaps": ["no contrast"]},
    "no fit": {},
}


@pytest.mark.parametrize(("sites", "classes"), [("a", ()), ("ab", ("no", "yes"))], ids=["linear", "logistic"])
def test_finding_holds_exactly_if_all_fits_exclude_zero_on_the_same_side(sites, classes):
    schema = DataSchema(statistics="agreed", columns=(Column(name="x"),), target=Column(name="y", categories=classes))
    holding = []
    for results in product(RESULTS, repeat=1 + len(sites)):
        pairs = zip((None, *sites), results, strict=True)
        fits = [StudyFit(without=site, rounds=5, **RESULTS[result]) for site, result in pairs]
        (term,) = EstimatesTable(schema, StudyRecord(fits=fits, sites={})).terms()
        if term["holds"]:
            holding.append(set(results))
    assert holding == [{"above"}, {"below"}]
