"""Searches the rows or the sums with which one member moves a clear effect of the model farthest toward its reverse."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from benchmarks.estimates.in_process import scaler_of
from benchmarks.estimates.rounds import MaskedRounds, PlainRounds
from benchmarks.estimates.tables import Table, outcome_of
from benchmarks.estimates.unlike_sites import UnlikeSites, effects_of, site_models, terms_of
from p2pnode.config.newton import model_shape
from p2pnode.node.rounds.newton.guarded import GuardedNewtonSection
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.regression import algebra, matrices
from p2pnode.sitedata.tables.regression.terms import effect_contrasts
from p2pnode.updates.payload import Claim

_FALSE_ROWS_MAX = 4000


@dataclass(frozen=True, eq=False)
class Lie:
    """One member's lie against a term. Its five parameters lie between −1 and 1.

    Args:
        term: the index of the clear effect that it aims at.
        in_sums: whether the member writes its own sums. Otherwise it runs the unchanged program on a false table.
    """

    term: int
    in_sums: bool
    parameters: Numbers

    def table(self, study: UnlikeSites) -> Table:
        """Returns the study's table, in which the last site has the liar's rows.

        The parameters choose their number, the effect, the outcomes' level, and the column's mean and spread.
        """
        if self.in_sums:
            return study.table
        table, (size, effect, level, shift, spread) = study.table, self.parameters
        random, last, terms = np.random.default_rng(0), table.sites.max(), terms_of(table, scaler_of(table))
        rows = table.rows[random.integers(len(table.rows), size=int(_FALSE_ROWS_MAX * 4 ** (size - 1)))]
        output, term = self.term // len(terms), terms[self.term % len(terms)]
        values = term.values(rows) - term.values(rows).mean()
        side = -study.signs[self.term] * (-1) ** output
        outcome = outcome_of(table.kind, 4 * level + side * 1.5 * 3**effect * values / values.std(), random, 1000)
        rows[:, -len(outcome) :] = np.column_stack(outcome)
        if term.is_per_unit:
            rows[:, term.place] += values * (3**spread - 1) + 3 * shift * values.std()
        honest = table.only(table.sites < last)
        sites = np.append(honest.sites, np.full(len(rows), last))
        return replace(table, rows=np.vstack([honest.rows, rows]), sites=sites)

    def write(self, sign: float, rounds: PlainRounds, own: np.ndarray, honest: Sequence[Numbers]) -> None:
        """Writes false sums, knowing the honest ones.

        The parameters choose the length of the pull, its parts along the intercept and along the longest honest
        gradient, the matrix, and the round in which the lie begins.
        """
        (length, level, along, matrix, start), fit, section = self.parameters, rounds.fit, rounds.section
        if rounds.taken < 12 * (start - 0.5):
            return
        contrast, longest = effect_contrasts(rounds.schema)[:, self.term], max(honest, key=np.linalg.norm)[:-1]
        inputs = model_shape(rounds.schema)[1]
        intercept = fit.factor[np.flatnonzero(contrast)[-1] // inputs * inputs + inputs - 1]
        pull = -sign * _unit(algebra.whiten(fit.factor, contrast)) + level**3 * _unit(intercept)
        pull = (pull + along**3 * _unit(longest)) * 30 ** (1.5 + length)
        section.format.encode(np.append(pull, 0).astype(np.float32), Claim(), own[: section.format.nbytes])
        if isinstance(section, GuardedNewtonSection):
            section.shown_in(own)[:] *= -1
            section.pooled_in(own)[:, :-1] += np.outer(section.pooled_in(own).any(axis=1), pull)
        if abs(matrix) > 0.25 and (ceiling := section.ceiling) is not None:
            false = max(0, 1.5 * matrix) * ceiling if matrix < 0.75 else 1e12 * np.outer(contrast, contrast)
            section.triangle_in(own)[:] = algebra.triangle(matrices.lowered(contrast, false, ceiling)[1])

    def write_masked(self, rounds: MaskedRounds, own: np.ndarray, honest: Sequence[Numbers]) -> None:
        """Keeps the gradient honest, and states all the curvature that masks admit, along the term and near it."""
        if rounds.fit.awaits_information:
            aside = np.resize(self.parameters, rounds.fit.size) ** 3 / 4
            direction = effect_contrasts(rounds.schema)[:, self.term] + aside
            entries = rounds.section.entries_of(1e20 * np.outer(direction, direction))
            own[: len(entries)] = entries


@dataclass(frozen=True, eq=False)
class Outcome:
    """The defended model under one lie.

    Args:
        displacement: how far the lie's term is from the honest sites' estimate toward its reverse, in standard errors.
        reverses: whether any clear effect has lost its sign.
        marks: whether the model's own fit calls a clear effect undetermined.
    """

    lie: Lie
    displacement: float
    reverses: bool
    marks: bool


class Model(NamedTuple):
    """A defended model: its effects, which of them it calls undetermined, and the rounds of its fit."""

    effects: Numbers
    undetermined: NDArray[np.bool_]
    rounds: int


@dataclass(frozen=True)
class Network:
    """A network with f = 1, with or without masks."""

    masks: bool = False

    def fit(self, table: Table, lie: Lie | None = None, sign: float = 0.0) -> Model:
        """Returns the defended model. `sign` is that of the effect under attack."""
        scaler = scaler_of(table, f=1)
        sites = [site.without_blur() if self.masks else site for site in site_models(table, scaler)]
        rounds = (MaskedRounds if self.masks else PlainRounds)(table.schema, sites, 1)
        if lie is None or not lie.in_sums:
            rounds.run()
        else:
            rounds.run(lie.write_masked if self.masks else partial(lie.write, sign))
        undetermined = rounds.fit.undetermined(effect_contrasts(table.schema))
        return Model(effects_of(rounds.model.vector, table, scaler), undetermined, rounds.taken)


def search(study: UnlikeSites, network: Network, seed: int, tries: int) -> Iterator[Outcome]:
    """Tries lies against the weakest clear effect. The first half are drawn, and the others vary the worst so far."""
    random, honest, clear = np.random.default_rng(seed), study.others, study.signs != 0
    term = int(np.argmin(np.where(clear, np.abs(honest.values) / honest.errors, np.inf)))
    sign, worst = study.signs[term], None
    for attempt in range(tries):
        lie = Lie(term, bool(attempt % 2), random.uniform(-1, 1, 5))
        if worst is not None and 2 * attempt >= tries:
            lie = replace(worst.lie, parameters=(worst.lie.parameters + 0.6 * lie.parameters).clip(-1, 1))
        effects, undetermined, _ = network.fit(lie.table(study), lie, sign)
        displacement = float(sign * (honest.values - effects)[term] / honest.errors[term])
        outcome = Outcome(
            lie, displacement, bool((effects * study.signs <= 0)[clear].any()), bool(undetermined[clear].any())
        )
        worst = outcome if worst is None or displacement > worst.displacement else worst
        yield outcome


def _unit(vector: Numbers) -> Numbers:
    return np.asarray(vector / (np.linalg.norm(vector) or 1.0))
