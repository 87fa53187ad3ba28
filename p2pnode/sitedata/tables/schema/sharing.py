"""Decides which values of a site's table may enter an inferred schema, which all members see.

A value may enter if at least `PATIENTS_MIN` patients have it, if it is short, and if it does not look personal. A value
looks personal if it contains a person's title, a full name within a phrase, an email address, or a long number within
other text. If no column identifies patients, each row counts as one patient. Single digits and the words of fixed
lists, such as "yes" and "unknown", may always enter, because they describe nobody.

The schema still reveals the names of the columns, and that at least `PATIENTS_MIN` patients have each listed value.
"""

import re
from collections.abc import Iterator, Sequence

import numpy as np

from p2pnode.config.data_schema import OTHER, DataSchema, value_key
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.reading.cells import NO_NUMBER
from p2pnode.sitedata.tables.reading.values import Values
from p2pnode.sitedata.tables.schema.people import mentions_somebody
from p2pnode.sitedata.tables.schema.survey import Survey
from p2pnode.sitedata.wording import listed

PATIENTS_MIN = 5
"""At least this many patients must have a value before an inferred schema may show it to all members."""
LENGTH_MAX = 80
"""A value may have at most this many characters if an inferred schema is to show it to all members."""

PLAIN = NO_NUMBER | {*"0123456789", *"+x", "-1", "yes", "no", "y", "n", "true", "false", "f", "m", "female", "male"}
"""These values, in their normalised spelling, may always enter a schema however rare they are, because they describe
nobody.
"""

_PERSONAL = re.compile(r"\b(Mrs?|Ms|Miss|Dr|Prof|Herr|Frau|Mme)(\. ?| )[^\W\d_a-z]|\w@\w+\.\w|^(?=.*\D).*[0-9]{7}")


def shared_values(survey: Survey, patients: Survey | None) -> set[str]:
    """Returns the normalised keys of those categories of a column that may enter a schema, which all members see.

    A category may enter if it is on a fixed list of harmless values, or if it is short, does not look personal, and
    belongs to at least `PATIENTS_MIN` patients.

    Args:
        survey: the column of categories.
        patients: the column that identifies patients. If it is None or covers other files, each row counts as one
            patient.
    """
    units = None if patients is None or len(patients.files) != len(survey.files) else patients.units
    # Patients are counted instead of rows, because one patient with many rows must not make a value look common.
    common = {key for key, size in survey.sizes(units).items() if size >= PATIENTS_MIN}
    return {key for key, text in survey.categories.items() if key in PLAIN or (key in common and _is_label(text))}


def _is_label(text: str) -> bool:
    """Returns whether a category's text is fit to be shown to all members: it is short, and does not look personal.

    The reserved name "(other)" is not fit either.
    """
    return len(text) <= LENGTH_MAX and text != OTHER and not _PERSONAL.search(text) and not mentions_somebody(text)


def of_enough_rows(cells: Numbers) -> Numbers:
    """Returns a site's values of a column unchanged, or an empty array if fewer than `PATIENTS_MIN` of them are filled.

    The result goes into the centre and scale that a schema shows to all members. A mean of fewer values would not hide
    them.
    """
    return cells if (~np.isnan(cells)).sum() >= PATIENTS_MIN else cells[:0]


def exceptions(schema: DataSchema, files: Sequence[Values]) -> Iterator[str]:
    """Yields a warning for each column in which a given schema lists values that are rare or personal in these tables.

    All members see the schema, and an inferred schema would have withheld these values.
    """
    patients = None if schema.group is None else Survey(files, schema.group)
    for column in schema.row_columns:
        if column.categories:
            survey = Survey(files, column.name)
            withheld = survey.categories.keys() - shared_values(survey, patients)
            if found := [text for text in (*column.categories, *column.aliases) if value_key(text) in withheld]:
                yield (
                    f"column {column.name!r}: the schema shows {listed(found)} to all members, but such a value is "
                    f"personal or belongs to fewer than {PATIENTS_MIN} patients here. If it could identify someone, "
                    "remove it from the schema and write other = true"
                )
