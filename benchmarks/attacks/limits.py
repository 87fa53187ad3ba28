"""Tries to beat the limits that `p2pnode.aggregation.limits` calls proven, with every rule.

A limit holds for the worst of two cases that the rule cannot tell apart, so the search runs both. It varies what the
proof leaves open: sizes, direction, scale, position, the order of the vectors, the centre, and the node's own vector.
Half of the cases are random. The others vary the one in which the rule came closest to beating the limit.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from benchmarks.app import AsJson, Quick, app, report, tracked
from p2pnode.aggregation import RULES, aggregate, find
from p2pnode.aggregation.limits import caution_floor, error_floor

CASES, QUICK_CASES = 500, 2
"""For each rule."""

BEFORE = ("nnm+median", "nnm+krum", "arc+trimmed-mean", "bucketing+median")
"""Pre-aggregations, each before a rule."""

STEPS = 4
"""Of the training, at learning rate 1. Plain averaging arrives in one."""

ROUNDING = 1e-6

type Numbers = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Case:
    """What the proof leaves open.

    Args:
        position: (d,), what the n−2f nodes in the middle send.
        apart: (d,), the distance of the two groups of f from it.
        order: of the n vectors. The first one in the middle is the node's own.
        centre: (d,), where rules start that need a centre.
        seed: for rules that draw at random.
    """

    f: int
    position: Numbers
    apart: Numbers
    order: NDArray[np.int64]
    centre: Numbers
    seed: int

    def apply(self, rule: str, vectors: Numbers) -> Numbers:
        """The aggregate of the vectors, of which the first is the node's own."""
        own, rows = int(np.argsort(self.order)[0]), vectors[self.order]
        return aggregate(rule, rows, f=self.f, own=own, centre=self.centre, seed=self.seed)


@dataclass(frozen=True, slots=True)
class Row:
    """One rule against one limit.

    Args:
        least: the least error found, as a multiple of the limit.
        beaten: cases with an error below the limit.
    """

    rule: str
    limit: str
    cases: int
    least: float
    beaten: int


@dataclass(frozen=True, slots=True)
class Attempt:
    """One rule against the floor of the error.

    Args:
        told: whether the rule learns which nodes are Byzantine. No real rule does.
        least: the least error found, as a multiple of `error_floor`.
    """

    rule: str
    told: bool
    least: float


def aggregate_error(rule: str, case: Case) -> float:
    """The error of an aggregate in the worse case, as a multiple of `error_floor`."""
    vectors, means, spread = _two_cases(case)
    aggregated = case.apply(rule, vectors)
    return float(max(np.linalg.norm(aggregated - mean) for mean in means)) / spread


def told_error(rule: str, case: Case) -> float:
    """The same error, if an oracle removes the Byzantine vectors of each case before the rule runs."""
    vectors, means, spread = _two_cases(case)
    aggregates = np.stack([aggregate(rule, honest, f=0) for honest in _honest(vectors, case.f)])
    return float(np.linalg.norm(aggregates - np.stack(means), axis=1).max()) / spread


def remaining_gradient(rule: str, case: Case) -> float:
    """The gradient that remains in the worse case, as a multiple of `error_floor`, if each loss is ½‖θ − x‖²."""
    vectors, means, spread = _two_cases(case)
    model = case.centre
    for _ in range(STEPS):
        model = model - replace(case, centre=np.zeros_like(model)).apply(rule, model - vectors)
    return float(max(np.linalg.norm(model - mean) for mean in means)) / spread


def honest_error(rule: str, case: Case) -> float:
    """The error if all are honest, as a multiple of `caution_floor`; infinite for a rule that f nodes can mislead."""
    n, f = len(case.order), case.f
    vectors = np.tile(case.position, (n, 1))
    vectors[n - f :] += case.apart
    aggregated = case.apply(rule, vectors)
    if np.linalg.norm(aggregated - case.position) > ROUNDING * np.linalg.norm(case.apart):
        return math.inf  # n−f honest nodes agree, and the rule returns something else
    return float(np.linalg.norm(aggregated - vectors.mean(axis=0))) / (caution_floor(n, f) * _heterogeneity(vectors))


LIMITS: Mapping[str, Callable[[str, Case], float]] = {
    "error of an aggregate": aggregate_error,
    "gradient that remains": remaining_gradient,
    "error if all are honest": honest_error,
}


def _two_cases(case: Case) -> tuple[Numbers, tuple[Numbers, Numbers], float]:
    """The vectors; the honest mean in each case; and the floor of the error."""
    n, f = len(case.order), case.f
    vectors = np.tile(case.position, (n, 1))
    vectors[n - 2 * f : n - f] -= case.apart
    vectors[n - f :] += case.apart
    first, second = _honest(vectors, f)
    floor = error_floor(n, f) * max(_heterogeneity(first), _heterogeneity(second))
    return vectors, (first.mean(axis=0), second.mean(axis=0)), floor


def _honest(vectors: Numbers, f: int) -> tuple[Numbers, Numbers]:
    """The honest vectors in each of the two cases."""
    return vectors[:-f], np.delete(vectors, np.s_[-2 * f : -f], axis=0)


def _heterogeneity(vectors: Numbers) -> float:
    return math.sqrt(((vectors - vectors.mean(axis=0)) ** 2).sum(axis=1).mean())


@app.command("limits")
def search(quick: Quick = False, as_json: AsJson = False) -> None:
    """Try to beat the proven limits of `p2pnode plan` with every rule, over 11,000 cases for each limit."""
    report(attempts(QUICK_CASES if quick else CASES), as_json, "Errors, as multiples of the limit that no rule beats")


def attempts(cases: int) -> Iterator[Row]:
    """A row for each rule and limit."""
    for rule in tracked([*RULES, *BEFORE]):
        for limit, measure in LIMITS.items():
            errors = list(_errors(partial(measure, rule), rule, cases))
            yield Row(rule, limit, cases, min(errors), sum(error < 1 - ROUNDING for error in errors))


def for_the_paper(seed: int, data_dir: Path | None, *, cases: int) -> Iterator[Attempt]:
    """Searches so many cases for each rule's least error, and then for that of the mean behind an oracle."""
    for rule in (*RULES, *BEFORE):
        yield Attempt(rule, told=False, least=min(_errors(partial(aggregate_error, rule), rule, cases, seed)))
    yield Attempt("mean", told=True, least=min(_errors(partial(told_error, "mean"), "mean", cases, seed)))


def _errors(measure: Callable[[Case], float], rule: str, cases: int, seed: int = 0) -> Iterator[float]:
    rng = np.random.default_rng(seed)
    best, least = _random_case(rule, rng), math.inf
    for index in range(cases):
        case = _random_case(rule, rng) if index % 2 == 0 else _varied(best, rng)
        error = measure(case)
        if error < least:
            best, least = case, error
        yield error


def _random_case(rule: str, rng: np.random.Generator) -> Case:
    f, d = int(rng.integers(1, 4)), int(rng.integers(1, 6))
    n = max(2 * f + 1, find(rule).inputs_min(f)) + int(rng.integers(0, 6))
    scale, offset = 10 ** rng.uniform(-2, 2, 2)
    position, apart = offset * rng.normal(size=d), scale * rng.normal(size=d)
    centre = position + 10 ** rng.uniform(-2, 1) * scale * rng.normal(size=d)
    return Case(f, position, apart, rng.permutation(n), centre, int(rng.integers(1000)))


def _varied(case: Case, rng: np.random.Generator) -> Case:
    """A case of the same size nearby."""
    size = float(np.linalg.norm(case.apart)) * 10 ** rng.uniform(-3, 0)
    centre = case.centre + size * rng.normal(size=len(case.centre))
    # Never much shorter than the position: otherwise rounding decides, and not the rule.
    apart = case.apart * 10 ** rng.uniform(-2, 2) / np.linalg.norm(case.apart)
    return replace(case, apart=apart, centre=centre, order=rng.permutation(case.order), seed=int(rng.integers(1000)))
