"""Lies about the curvature in Newton's method. Undefended, one such member stops the model's fit.

Curvature along the honest gradient shortens the steps that matter. It also makes the rule underrate distances in that
direction, so `ipm` pulls farther with it. Matrices that are zero, random, huge in all directions, or different in each
round do less harm.
"""

import numpy as np

from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra, matrices
from p2pnode.sitedata.tables.regression.model_fit import ModelFit

VETO = "veto"
"""The lie that leaves the matrix honest, and claims that each step has overshot."""

_HUGE = 1e12


def false_matrix(lie: str, fit: ModelFit, honest: Numbers, ceiling: Numbers | None = None) -> Numbers:
    """Returns the matrix of a parameter of `false-matrices` other than `VETO`. A huge one is as large as still counts.

    Args:
        honest: the sum of the honest `ModelFit.statement`s that the attacker knows.
        ceiling: as `PlainNewtonSection.ceiling`.
    """
    if lie == "indefinite":
        return -_HUGE * np.eye(fit.size)
    gradient = fit.factor @ honest[:-1]
    aim = gradient if lie == "signal" else algebra.solve(fit.factor, gradient)
    matrix = _HUGE * np.outer(aim, aim) / (aim @ aim or 1.0)
    return matrix if ceiling is None else matrices.lowered(gradient, matrix, ceiling)[1]


def vetoed(fit: ModelFit, statement: Numbers) -> Numbers:
    """Returns the statement with a shortfall beyond the gain of the step, also after its last cut."""
    return np.append(statement[:-1], 1000 * fit.step_length)
