"""The rule by which a value of a table may enter an inferred schema, which all members see.

A value may enter if at least `PATIENTS_MIN` patients have it, it is short, and it shows no title of a person, full name
within a phrase, address for mail or long number. Without a column that identifies patients, each row counts as one.
Digits and the words of fixed lists, such as "yes" and "unknown", may always enter: they describe nobody.

What still leaks: the names of the columns, and that at least so many patients have each listed value.
"""

import math
import re
from collections.abc import Iterator, Sequence

import numpy as np

from p2pnode.config.data_schema import OTHER, DataSchema, value_key
from p2pnode.sitedata.statistics import AGREED, Numbers, Scaler, combine
from p2pnode.sitedata.tables.reading.cells import NO_NUMBER
from p2pnode.sitedata.tables.reading.values import Values
from p2pnode.sitedata.tables.schema.people import mentions_somebody
from p2pnode.sitedata.tables.schema.survey import Survey
from p2pnode.sitedata.wording import listed

PATIENTS_MIN = 5
LENGTH_MAX = 80

PLAIN = NO_NUMBER | {*"0123456789", *"+x", "-1", "yes", "no", "y", "n", "true", "false", "f", "m", "female", "male"}
"""Keys of the values that may always enter."""

_PERSONAL = re.compile(r"\b(Mrs?|Ms|Miss|Dr|Prof|Herr|Frau|Mme)(\. ?| )[^\W\d_a-z]|\w@\w+\.\w|^(?=.*\D).*[0-9]{7}")


def shared_values(survey: Survey, patients: Survey | None) -> set[str]:
    """The keys of the column's categories that may enter a schema."""
    units = None if patients is None or len(patients.files) != len(survey.files) else patients.units

    def is_common(key: str) -> bool:
        rows = survey.rows_of(key)
        return bool((rows.sum() if units is None else len(np.unique(units[rows]))) >= PATIENTS_MIN)

    return {key for key, text in survey.categories.items() if key in PLAIN or (_is_label(text) and is_common(key))}


def _is_label(text: str) -> bool:
    return len(text) <= LENGTH_MAX and text != OTHER and not _PERSONAL.search(text) and not mentions_somebody(text)


def of_enough_rows(cells: Numbers) -> Numbers:
    """A site's numbers for the centre and scale in a schema; none if they are too few to hide in a mean."""
    return cells if (~np.isnan(cells)).sum() >= PATIENTS_MIN else cells[:0]


def coarse_statistics(reports: Sequence[bytes]) -> tuple[Scaler, list[int]]:
    """Centres and scales that one row seldom changes, and the positions of the columns that show no scale.

    A scale has two digits, of which the second is 0 or 5. A centre is a multiple of a twentieth to a half of it.
    """
    centres, scales, guessed = list[float](), list[float](), []
    for at, column in enumerate(np.frombuffer(combine(reports, 0), AGREED)):
        unit = 10.0 ** math.floor(math.log10(column["scale"])) / 2
        for found, name in ((centres, "centre"), (scales, "scale")):
            found.append(float(f"{round(column[name] / unit) * unit:.15g}"))
        if column["scale"] == 1 and not column["deviation"]:
            guessed.append(at)
    return Scaler(tuple(centres), tuple(scales)), guessed


def exceptions(schema: DataSchema, files: Sequence[Values]) -> Iterator[str]:
    """Notes on values of these tables that a given schema lists, although the rule would withhold them."""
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
