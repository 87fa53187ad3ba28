"""Under masks with f = 1, the model's fit ends near the estimate, although nobody can check a single matrix."""

import numpy as np
import pytest

from p2pnode.testbed.attacks.false_matrices import false_matrix
from tests.newton_rounds import MaskedRounds, logistic_rows

pytestmark = pytest.mark.long


def test_honest_sites_converge_closely_on_a_rare_outcome():
    rounds = MaskedRounds(logistic_rows([1500] * 5, [0.5, -0.5, 0, 1], level=-5.5), 1).run()
    assert rounds.fit.has_converged
    assert rounds.errors_from(5) < 1


def test_false_matrix_cannot_grow_from_round_to_round_in_a_wide_model():
    statements = []

    def lie(rounds, own, honest):
        if not rounds.fit.awaits_information:
            statements.append(np.sum(honest, axis=0, dtype=float)[: rounds.fit.size + 1])
        else:
            entries = rounds.section.entries_of(false_matrix("signal", rounds.fit, statements[-1]))
            own[: len(entries)] = entries

    rounds = MaskedRounds(logistic_rows([1000] * 5, np.linspace(-0.4, 0.4, 40)), 1).run(lie)
    assert rounds.fit.has_converged
    assert rounds.errors_from(4) < 2


def own_wards(wards, level):
    """Five sites share the effect of a dose, and each has its own wards. So their matrices differ much."""
    random, rows = np.random.default_rng(1), []
    for site in range(5):
        dose, ward = random.normal(size=2000), np.eye(5 * wards)[wards * site + random.integers(wards, size=2000)]
        rows.append((np.column_stack([dose, ward]), 1 * (1.5 * dose + level > random.logistic(size=2000))))
    return rows


@pytest.mark.parametrize(("wards", "level"), [(3, -5.5), (5, -3)])
def test_false_curvature_cannot_freeze_a_coefficient_if_each_site_has_its_own_wards(wards, level):
    def lie(rounds, own, _):
        if rounds.fit.awaits_information:
            entries = rounds.section.entries_of(np.diag([1e20] + [0] * (rounds.fit.size - 1)))
            own[: len(entries)] = entries

    rows = own_wards(wards, level)
    honest, before, now = (MaskedRounds(rows, 1) for _ in range(3))
    before.section._ridge = None
    honest, before, now = honest.run(), before.run(lie), now.run(lie)
    error = np.sqrt(np.linalg.inv(honest.fit.factor @ honest.fit.factor.T)[0, 0])
    assert honest.fit.has_converged
    assert abs(now.effects[0] - honest.effects[0]) < error < (honest.effects[0] - before.effects[0]) / 4
    assert now.fit.information[0, 0] < 20 * honest.fit.information[0, 0]
