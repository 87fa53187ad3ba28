"""The types of the study's first table, which describes the rows of each site."""

from typing import Literal, TypedDict, final


@final
class QuantityJson(TypedDict):
    """The figures of a column of numbers."""

    mean: float | str
    """The mean."""
    sample_sd: float | str
    """The sample standard deviation, with n − 1."""
    population_sd: float | str
    """The population standard deviation, with n."""
    empty: float | str
    """The number of empty cells."""


@final
class CategoriesJson(TypedDict):
    """The figures of a column of categories."""

    counts: dict[str, float | str]
    """The number of rows in each category."""
    empty: float | str
    """The number of empty cells."""


class GroupJson(TypedDict):
    """The figures of one site, or of all sites. A text in place of a number says why it is missing."""

    site: str
    """The site's name, or the label of all sites."""
    source: Literal["exact", "sent", "claimed", "pooled", "fitted"]
    """`exact` figures cover all rows with a target, and come from the site's own home. `fitted` ones cover the rows
    of the study's estimates, as each site has stated them. The others cover the training rows: this site has `sent`
    them, a peer has `claimed` them, or they are `pooled` from these two."""
    rows: float | str
    """The number of rows that the figures cover."""
    left_out: float | str
    """The number of rows without a target."""
    columns: dict[str, QuantityJson | CategoriesJson]
    """The columns by name, in the schema's order. The last one is the target."""


class StudyTableJson(TypedDict):
    """The study's first table."""

    groups: list[GroupJson]
    """The table's columns. There are none if the run has no record of its rows."""
    notes: list[str]
    """How to read the table. The first note says what has not been shared, or why there are no groups."""
