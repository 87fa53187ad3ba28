"""Keeps an inferred schema from showing any one person of a private table, since no noise pays for it.

The rule is that **two tables that differ by one person get the same schema, or one of them is refused**. So the header
and the owner's options alone decide which columns it has, and no cell is quoted or decides the kind of its column.
"""

from collections.abc import Sequence

import numpy as np

from p2pnode.config.data_schema import Column, DataSchema, name_key, value_key
from p2pnode.errors import ConfigError
from p2pnode.sitedata.tables.reading.values import Values
from p2pnode.sitedata.tables.schema.listed_columns import whole_names
from p2pnode.sitedata.tables.schema.sharing import PATIENTS_MIN
from p2pnode.sitedata.tables.schema.survey import Survey
from p2pnode.sitedata.wording import listed
from p2pnode.system.user_text import quoted

_PAIRS = ("0", "1"), ("no", "yes"), ("n", "y"), ("false", "true"), ("female", "male"), ("f", "m")
"""A private schema lists both categories of such a pair in this spelling, whichever of them the rows have."""


def without_traces(
    schema: DataSchema,
    files: Sequence[Values],
    ignore: Sequence[str],
    categories: Sequence[str],
    *,
    has_named_group: bool,
) -> DataSchema:
    """Returns the schema of these files in a form that obeys the rule. The other arguments are the owner's options.

    Raises:
        ConfigError: if there is no such form.
    """
    names = {name_key(name): name for file in files for name in file.cells.names if name}
    ignored, chosen = ({*map(name_key, whole_names(one, names.values()))} for one in (ignore, categories))
    if schema.group is not None and not has_named_group:
        cause = f"the rows repeat values of {schema.group!r}"
        raise _refusal(cause, f"add --group {quoted(schema.group)}, or --group none")
    decided = {*ignored, name_key(schema.group or ""), *(name_key(one.name) for one in schema.row_columns)}
    useless = [name for key, name in names.items() if key not in decided]
    useless += [one.name for one in schema.columns if _is_nearly_empty(files, one, schema.group)]
    if useless:
        raise _refusal(f"the rows make {listed(useless)} useless", f"add to --ignore: {quoted(','.join(useless))}")
    fixed, quoting = [], []
    for one in schema.row_columns:
        is_feature = one in schema.columns
        # Without --categories, a feature of 0 and 1 has categories only because some cell is a word.
        pairs = _PAIRS[1:] if is_feature and name_key(one.name) not in chosen else _PAIRS
        pair = next((pair for pair in pairs if {*map(value_key, one.categories)} <= {*pair}), None)
        if pair is None or one.missing or one.zero or (one.other and not is_feature):
            quoting.append(one.name)
        changes = {"categories": pair, "other": is_feature} if one.categories else {}
        fixed.append(one.model_copy(update=changes | {"indicator": is_feature, "codes": ()}))
    remedy = (
        "draft a schema by `p2pnode schema`, let it list all values that are possible whichever of them occur here, "
        "and give it as --schema"
    )
    if quoting:
        raise _refusal(f"the rows have certain categories, or codes for missing values, in {listed(quoting)}", remedy)
    if schema.loss is None and _is_nearly_two_classes(files, fixed[-1]):
        raise _refusal(f"some rows have other numbers than 0 and 1 in {fixed[-1].name!r}", remedy)
    return schema.model_copy(update={"columns": tuple(fixed[: len(schema.columns)]), "target": fixed[-1]})


def _is_nearly_empty(files: Sequence[Values], column: Column, group: str | None) -> bool:
    """Whether so few persons have a number or a listed category that one of them may have decided between these."""
    cells = Survey(files, column.name).read(column)
    persons = np.arange(len(cells)) if group is None else Survey(files, group).units
    return len(np.unique(persons[cells < (len(column.categories) or np.inf)])) < PATIENTS_MIN


def _is_nearly_two_classes(files: Sequence[Values], target: Column) -> bool:
    if target.classes:
        return False
    cells = Survey(files, target.name).read(target)
    return bool(2 * np.isin(cells, (0, 1)).sum() > np.isfinite(cells).sum())


def _refusal(cause: str, remedy: str) -> ConfigError:
    return ConfigError(
        f"--privacy: the schema would show all members that {cause}", remedy=remedy, code="privacy.schema"
    )
