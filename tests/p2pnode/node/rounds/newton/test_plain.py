"""With f = 1, the model's fit ends near the estimate, whatever matrix or shortfall one member states."""

from itertools import count

import numpy as np
import pytest
import torch

from p2pnode.protocols.header import PeerId, Slot
from p2pnode.sitedata.tables.regression import algebra, model_fit
from p2pnode.testbed.attacks.aiming.aimed import Aimed
from p2pnode.testbed.attacks.aiming.aims import Aim
from p2pnode.testbed.attacks.false_matrices import false_matrix, vetoed
from p2pnode.testbed.attacks.vector_attacks import AttackContext
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX
from p2pnode.updates.payload import Claim
from tests.newton_rounds import PlainRounds, logistic_rows

CORRELATED = logistic_rows([1000] * 5, [2, -2, 1, -1.5], correlation=0.99)
LIAR = PeerId(4)

RESONANT = "mean=-0.39+last=-0.42+earlier=-0.14+momentum=-0.28+spread=-0.6+site=-0.41+large=-0.06+reach=1.13"
"""The search for the worst attack found these parameters on four hospitals' tables."""


def known_to_one_site():
    rows = logistic_rows([600] * 4, [0.5, 0.5])
    for x, _ in rows[1:]:
        x[:, 0] = 0
    return rows


def states(rounds, own, statement):
    form = rounds.section.format
    form.encode(statement.astype(np.float32), Claim(), own[: form.nbytes])


def lying(matrix, *, pulls=False):
    def lie(rounds, own, honest):
        summed = np.sum(honest, axis=0)
        if matrix is not None:
            false = false_matrix(matrix, rounds.fit, summed, rounds.section.ceiling)
            rounds.section.triangle_in(own)[:] = algebra.triangle(false)
        if pulls:
            states(rounds, own, -10 * summed)

    return lie


@pytest.mark.long
@pytest.mark.parametrize(
    "rows",
    [
        CORRELATED,
        logistic_rows([1500] * 4, [0.5, -0.5, 0, 1], level=-5.5),
        logistic_rows([3000, 700, 200, 40], [0.5, -0.5, 0, 1]),
        known_to_one_site(),
        logistic_rows([8000, 8000, 400, 400], [0, 0]),
    ],
    ids=["correlated", "rare outcome", "unequal sites", "column of one site", "at rest below the ceiling"],
)
def test_honest_sites_converge_exactly_without_a_defence_and_closely_with_one(rows):
    for f, errors in (0, 0.01), (1, 1):
        rounds = PlainRounds(rows, f).run()
        assert rounds.fit.has_converged
        assert rounds.fit.steps < 25
        assert rounds.errors_from(len(rows)) < errors


@pytest.mark.long
@pytest.mark.parametrize("matrix", ["signal", "indefinite"])
def test_false_matrix_stops_only_an_undefended_fit(matrix):
    defended = PlainRounds(CORRELATED, 1).run(lying(matrix))
    assert (defended.fit.has_converged, defended.errors_from(4) < 1) == (True, True)
    assert PlainRounds(CORRELATED, 0).run(lying(matrix)).errors_from(4) > 4


@pytest.mark.long
@pytest.mark.parametrize("matrix", ["signal", "step"])
def test_false_matrix_hardly_strengthens_a_false_gradient(matrix):
    assert PlainRounds(CORRELATED, 1).run(lying(matrix, pulls=True)).errors_from(4) < 1


@pytest.mark.long
@pytest.mark.parametrize("size", [0, 1e-9, 1e-4, 0.01])
def test_small_matrix_does_not_strengthen_a_false_gradient(size):
    def lie(rounds, own, _):
        rounds.section.triangle_in(own)[:] *= size
        weakest = np.linalg.eigh(rounds.fit.information)[1][:, 0]
        states(rounds, own, np.append(np.linalg.solve(rounds.fit.factor, 1e5 * weakest), 0))

    assert PlainRounds(CORRELATED, 1).run(lie).errors_from(4) < 3


@pytest.mark.long
@pytest.mark.parametrize(("excess", "counts"), [(1.0, True), (1.01, False), (-0.01, False)])
def test_matrix_counts_only_between_zero_and_the_ceiling(excess, counts):
    def lie(rounds, own, _):
        rounds.section.triangle_in(own)[:] = algebra.triangle(excess * rounds.section.ceiling)

    rounds = PlainRounds(CORRELATED, 1)
    for _ in range(2):
        rounds.take(lie)
        assert (rounds.section.contributions[LIAR].share > 0) == counts


@pytest.mark.long
def test_liar_can_neither_veto_a_good_step_nor_pass_a_bad_one():
    def veto(rounds, own, honest):
        states(rounds, own, vetoed(rounds.fit, honest[0]))

    assert PlainRounds(CORRELATED, 1).run(veto).fit.has_converged
    assert PlainRounds(CORRELATED, 0).run(veto).errors_from(4) > 4

    rounds = PlainRounds(logistic_rows([300] * 5, [3, 3]), 1).run()
    anchor = rounds.fit.search.anchor.copy()
    rounds.fit.search.trial[:] = -anchor
    rounds.take(lambda _, own, honest: states(rounds, own, np.append(honest[0][:-1], -1e30)))
    assert (rounds.fit.search.anchor == anchor).all()


@pytest.mark.long
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("f", [0, 1])
def test_any_valid_bytes_leave_a_finite_model(f):
    random, rows = np.random.default_rng(f), logistic_rows([30] * 4, [1, 0])

    def numbers(count, most):
        sizes = random.choice([0, 1e-300, 1e-9, 1, 1e9, most], random.choice([1, count]))
        return sizes * random.choice([random.uniform(-1, 1, count), np.ones(count)])

    def lie(rounds, own, _):
        triangle, size = rounds.section.triangle_in(own), rounds.fit.size
        states(rounds, own, numbers(size + 1, MAGNITUDE_MAX))
        diagonal = algebra.triangle(np.diag(np.abs(numbers(size, 1e100))))
        triangle[:] = random.choice([numbers(len(triangle), 1e100), diagonal, triangle])
        assert rounds.section.is_valid(own)

    for _ in range(12):
        rounds = PlainRounds(rows, f)
        for _ in range(8):
            rounds.take(lie)
            assert np.isfinite(rounds.model.vector).all()
        assert rounds.fit.undetermined(np.eye(3)).shape == (3,)


@pytest.mark.long
def test_liar_cannot_drive_an_oscillation_among_unlike_sites(monkeypatch):
    """The liar pulls against the last round's gradient, which lengthens each step back."""
    random, alike = np.random.default_rng(2), logistic_rows([200, 170, 30, 90, 200], [0.5, -0.5, 0, 1] * 3, seed=2)
    rows = [(x * random.uniform(0.2, 1.5, 12) + random.normal(size=12), y) for x, y in alike]

    def errors():
        aimed, steps = Aimed(Aim.parse(RESONANT)), count()

        def lie(rounds, own, honest):
            seen = torch.tensor(np.array(honest), dtype=torch.float32)
            context = AttackContext(seen, (0, 1, 2, 3), Slot(next(steps)), 5, 1, 1, "mean", torch.Generator())
            lying("signal")(rounds, own, honest)
            states(rounds, own, aimed(context).numpy())

        return PlainRounds(rows, 1).run(lie).errors_from(4)

    assert errors() < 2
    monkeypatch.setattr(model_fit, "_OVERSHOOT", 1e9)
    assert errors() > 10


@pytest.mark.long
def test_liar_that_feigns_an_overshoot_has_each_step_cut_only_once():
    def lie(rounds, own, honest):
        fit, mean = rounds.fit, np.mean(honest, axis=0)
        step = fit.factor.T @ (fit.search.trial - fit.search.anchor)
        pull = 2 * np.linalg.norm(honest - mean, axis=1).max() * step / (np.linalg.norm(step) or 1)
        states(rounds, own, np.append(mean[:-1] - pull, 0))

    rounds = PlainRounds(logistic_rows([500] * 5, [0.5, -0.5, 0, 1] * 3), 1).run(lie)
    assert rounds.rounds / 2 <= rounds.fit.steps < rounds.rounds
    assert rounds.errors_from(4) < 1


@pytest.mark.parametrize("f", [1, 2, 3])
def test_no_statements_of_f_liars_choose_the_sum_or_its_tolerance(f):
    """A liar that could widen the tolerance would end the fit wherever it likes."""
    section, random = PlainRounds(logistic_rows([30] * 4, [1, 0]), f).section, np.random.default_rng(f)
    for _ in range(40):
        n = random.integers(2 * f + 1, 3 * f + 2)
        statements = random.uniform(-1, 1, (n, section.format.length))
        statements[random.choice(n, f, replace=False)] *= 10 ** random.uniform(0, 12, (f, 1))
        updates = {member: section._encode(statement, Claim()) for member, statement in enumerate(statements)}
        summed, tolerance = section._aggregate(updates)
        assert np.abs(summed).max() < 20 * n
        assert abs(summed[-1]) <= n, "the shortfall lies among the honest ones"
        assert 0 < tolerance < 1e-4 * n
