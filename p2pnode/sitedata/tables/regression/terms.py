"""Lists the terms of a table's regression, by the names that people read."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.config.newton import model_shape
from p2pnode.sitedata.statistics import Numbers, Scaler
from p2pnode.sitedata.tables.rows import inputs_of


@dataclass(frozen=True)
class Term:
    """One effect of a column: that of a unit of a number, of a category against the first one, or of an empty cell.

    Args:
        place: the column's index in a loaded row.
        input, reference: the two inputs of the model whose weights differ by this effect. None stands for the weight 0.
        category: the index of its category, if it has one.
        is_of_empty_cells: whether it is the effect of an empty cell.
        centre, scale: of a column of numbers, for the term per unit.
    """

    column: Column
    place: int
    name: str
    input: int | None
    reference: int | None = None
    category: int | None = None
    is_of_empty_cells: bool = False
    centre: float = 0.0
    scale: float = 1.0

    @property
    def is_per_unit(self) -> bool:
        return self.category is None and not self.is_of_empty_cells

    @property
    def is_studied(self) -> bool:
        """Returns whether the estimates have the term. A column with a single category needs no second one."""
        return self.column.can_be_missing or not self.is_of_empty_cells

    def values(self, rows: Numbers) -> Numbers:
        """Returns the term's value in each loaded row, in the column's own unit. An empty number is NaN."""
        cells = rows[:, self.place]
        if self.is_per_unit:
            return cells
        return (np.isnan(cells) if self.is_of_empty_cells else cells == self.category).astype(np.float64)

    def effect(self, weights: Numbers) -> float:
        """Returns the term's coefficient in the column's own unit, given the weights of one output of the model."""
        own, other = (0.0 if at is None else float(weights[at]) for at in (self.input, self.reference))
        return (own - other) / self.scale


def model_terms(schema: DataSchema, scaler: Scaler) -> list[Term]:
    """Returns the terms that determine a linear model's predictions together with its intercept."""
    terms, at, statistics = list[Term](), 0, zip(scaler.centre, scaler.scale, strict=True)
    for place, column in enumerate(schema.columns):
        terms += _of_categories(column, place, at) if column.classes else _of_numbers(column, place, at, statistics)
        at += column.width
    return terms


def study_terms(schema: DataSchema) -> list[Term]:
    """Returns the terms of the estimates, in the columns' own units. Complete rows have no term of empty cells."""
    unscaled = Scaler((0.0,) * len(schema.quantities), (1.0,) * len(schema.quantities))
    return [
        replace(term, name=f"{term.column.name} missing, against the mean")
        if term.is_of_empty_cells and not term.column.classes
        else term
        for term in model_terms(schema, unscaled)
        if term.is_studied
    ]


def contrasts(schema: DataSchema, terms: list[Term], outputs: int) -> Numbers:
    """Returns a column for each output and term, whose product with the model's coefficients is its scaled effect."""
    of_one_output = np.zeros((inputs_of(schema) + 1, len(terms)))
    for index, term in enumerate(terms):
        for at, sign in ((term.input, 1), (term.reference, -1)):
            if at is not None:
                of_one_output[at, index] = sign
    return np.kron(np.eye(outputs), of_one_output).astype(np.float64)


def effect_contrasts(schema: DataSchema) -> Numbers:
    """Returns the `contrasts` of the estimates' terms that the model has, for all its outputs."""
    return contrasts(schema, [term for term in study_terms(schema) if term.input is not None], model_shape(schema)[0])


def _of_numbers(column: Column, place: int, at: int, statistics: Iterator[tuple[float, float]]) -> list[Term]:
    centre, scale = next(statistics)
    per_unit = Term(column, place, f"{column.name}, per unit", at, centre=centre, scale=scale)
    empty = Term(column, place, f"{column.name} missing, against {centre:.4g}", at + 1, is_of_empty_cells=True)
    return [per_unit, empty] if column.indicator else [per_unit]


def _of_categories(column: Column, place: int, at: int) -> list[Term]:
    term, name, (first, *others) = partial(Term, column, place), column.name, column.classes
    indicator = at + len(column.classes) if column.indicator else None
    if not others:
        empty = term(f"{name} missing, against empty", indicator, is_of_empty_cells=True)
        return [term(f"{name} = {first}, against empty", at, category=0), *[empty] * column.indicator]
    terms = [term(f"{name} = {one}, against {first}", at + index, at, index) for index, one in enumerate(others, 1)]
    return [*terms, term(f"{name} missing, against {first}", indicator, at, is_of_empty_cells=True)]
