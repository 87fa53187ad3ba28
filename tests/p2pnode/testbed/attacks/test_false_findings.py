"""A liar decides the fits of a study that contain it, and has no effect on the one that lacks it."""

import numpy as np
import pytest

from benchmarks.attacks.false_findings import draw, terms_of
from benchmarks.estimates.tables import KINDS
from p2pnode.sitedata.tables.regression import algebra
from p2pnode.testbed.attacks.false_findings import FalseFindings
from tests.fuzz.newton import EXTREMES, LIAR, study_with

pytestmark = pytest.mark.long


ROUNDS = 8


@pytest.mark.parametrize("seed", range(4))
def test_liar_makes_a_finding_in_each_fit_but_the_one_without_it_and_on_the_side_of_that_one(seed):
    term = terms_of(draw(seed), lies=True)[0]
    honest = term["without"].pop("node4")
    assert all(fit["p_value"] < 1e-6 for fit in (term, *term["without"].values()))
    assert term["estimate"] * honest["estimate"] > 0
    assert term["holds"] == (honest["p_value"] < 0.05)


@pytest.mark.parametrize("unit", [1e-6, 1e6])
def test_liar_makes_the_same_claim_in_any_unit(unit):
    table = draw(1)
    expected = terms_of(table, lies=True)[0]["p_value"]
    table.rows[:, [0, -1]] *= [1 / unit, unit]
    assert np.log(terms_of(table, lies=True)[0]["p_value"]) == pytest.approx(np.log(expected), rel=1e-3)


def random_lie(random):
    """Returns a lie that begins with the bytes of an honest site or of a liar, and makes some of them extreme."""
    size, is_quadratic = random.choice(EXTREMES[:8]), random.random() < 0.5
    spoilt = random.choice(["change", "gradient", "information", "outer", "spread", "mean", "deviation", "bytes"])
    value, target = random.choice(EXTREMES) * random.choice([1, -1]), random.choice([0, 1, 1e3, 1e7])

    def lie(study, part):
        statement = part.view(study.statements.dtype).reshape(())
        for index, fit in study.questions(LIAR).items() if is_quadratic else ():
            sums, search = statement["fits"][index, ...], fit.search
            sums["gradient"], sums["change"] = size * (target - search.trial), 1e100
            sums["information"] = algebra.triangle(size * np.eye(len(search.trial)))
        if spoilt == "bytes":
            part[random.integers(len(part), size=3)] = random.integers(256, size=3)
        else:
            statement["site" if spoilt in ("mean", "deviation") else "fits"][spoilt] = value
        return part

    return lie


@pytest.mark.parametrize("kind", KINDS)
def test_fit_without_a_member_has_the_same_bits_whatever_that_member_sends(kind):
    random, honest = np.random.default_rng(KINDS.index(kind)), study_with(kind, lambda _, part: part, ROUNDS)
    assert honest.fits[1 + LIAR].estimates
    lies = [lambda *_: None, lambda study, part: FalseFindings(study, LIAR, 4).answer([part])]
    for lie in (*lies, *(random_lie(random) for _ in range(6))):
        assert study_with(kind, lie, ROUNDS).fits[1 + LIAR] == honest.fits[1 + LIAR]
