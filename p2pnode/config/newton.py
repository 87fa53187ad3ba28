"""The sizes and limits of a network that fits a table's linear model by Newton's method.

`docs/specification/estimates.md` describes the method. These numbers are part of what such a genesis means.
"""

import math
from typing import Literal

from p2pnode.config.data_schema import DataSchema

ROUNDS, MASKED_ROUNDS = 40, 100
"""The most rounds of a new network. Under masks, gradients and matrices take turns, so a step takes two rounds."""

MASKED_ROUNDS_MIN = 4
"""The rounds of the first step under masks. Two of them only measure how long the gradients and the matrices are."""

EMPTY_ROUNDS_MAX = 100
"""After convergence, a network passes up to so many remaining rounds without sums. It drops more by a change.

A change makes each node read its table again, which takes longer than a few empty rounds.
"""

COEFFICIENTS_MAX = 1000
"""The most coefficients of a model. Each site sends a matrix of this size in each round, which has 4 MB."""

STUDY_SIZE_MAX = 2000
"""The largest product of the members and the coefficients for which a network computes estimates.

Each site sends a matrix for each member in each round, and two for sandwich errors. So a round has about 32 MB at most.
"""

CELL_PATIENTS_MIN = 3
"""By default, the fewest patients in a category, or in a pair of categories, whose sums a site sends."""

ROWS_PER_TERM = 3
"""The fewest rows that a site needs for each coefficient, if it is to send their sums."""

NARROWER = "ignore columns or merge categories"
"""The remedy for a model with too many coefficients."""


def rounds(*, masked: bool) -> int:
    return MASKED_ROUNDS if masked else ROUNDS


def model_shape(schema: DataSchema) -> tuple[int, int]:
    """Returns the number of a linear model's predictors, and that of the coefficients of each, with its intercept."""
    assert schema.target is not None
    return max(1, len(schema.target.classes) - 1), sum(column.width for column in schema.columns) + 1


def regression_of(schema: DataSchema) -> Literal["linear", "logistic", "multinomial", "poisson", "cox"]:
    assert schema.target is not None
    classes = len(schema.target.classes)
    return schema.loss or ("linear" if not classes else "logistic" if classes == 2 else "multinomial")


def is_linear_table(schema: DataSchema | None) -> bool:
    return schema is not None and schema.target is not None and schema.model == "linear"


def coefficients_of(schema: DataSchema) -> int:
    return math.prod(model_shape(schema))


def too_wide_for_estimates(schema: DataSchema, members: int) -> str | None:
    """Returns why so many members compute no estimates for a model of this size, or None if they do."""
    size, most = coefficients_of(schema), min(COEFFICIENTS_MAX, STUDY_SIZE_MAX // members)
    return (
        f"its model has {size:,} coefficients, and the limit for {members} sites is {most:,}" if size > most else None
    )
