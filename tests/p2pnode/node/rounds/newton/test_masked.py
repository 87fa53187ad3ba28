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
