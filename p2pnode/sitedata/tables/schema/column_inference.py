"""Decides how a schema reads each column of some tables: as numbers, as categories, or not at all."""

import re
from collections import Counter
from collections.abc import Sequence
from typing import Any

import numpy as np

from p2pnode.config.data_schema import CLASSES_MAX, Column, name_key, value_key
from p2pnode.config.settings import check
from p2pnode.errors import ConfigError
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.reading.cells import MISSING, NO_NUMBER
from p2pnode.sitedata.tables.reading.values import Values
from p2pnode.sitedata.tables.schema import (
    follow_up,
    identifiers,
    likely_outcomes,
    outcome_columns,
    people,
    pitfalls,
    sharing,
)
from p2pnode.sitedata.tables.schema.missing_codes import NO_OUTCOME, NO_VALUE, find_codes, written
from p2pnode.sitedata.tables.schema.outcome_columns import NamedTarget, event_column
from p2pnode.sitedata.tables.schema.sharing import PATIENTS_MIN
from p2pnode.sitedata.tables.schema.survey import FEW, Survey
from p2pnode.sitedata.wording import counted, listed
from p2pnode.system.user_text import quoted, quoted_name

CATEGORIES_MAX = 50
"""A text column with more distinct values than this is taken for names or free text, and is left out of the
features.
"""

_CODES_MAX = 5
"""If a column of numbers has only one-digit values, and at most this many distinct ones, the schema lists them as its
`codes`.
"""


class ColumnInference:
    """Infers the columns of a schema one by one, and collects notes on its guesses.

    The constructor finds the column that identifies patients. The caller then asks for the target, and after it for
    each feature, because the checks of a feature need the target's values.

    Args:
        files: the tables that the schema must fit.
        names: the name of each candidate for a feature, by its `name_key`.
        categories, ignore, group: what the tables' owner has stated; see `inference.Hints`.

    Attributes:
        notes: the messages for the tables' owner.
        coded: the names of the features that count as quantities, but whose whole numbers may be codes.
        group: the name of the column that identifies patients, or None.
    """

    def __init__(
        self,
        files: Sequence[Values],
        names: dict[str, str],
        *,
        categories: Sequence[str],
        ignore: Sequence[str],
        group: str | None,
    ) -> None:
        self._files = files
        self._chosen, self._ignored = ({name_key(name) for name in one} for one in (categories, ignore))
        self.notes = [f"{one.cells.path}: left out a column without a name" for one in files if "" in one.cells.names]
        self.coded: list[str] = []
        self._features: list[tuple[Column, Numbers]] = []
        self._surveys = {}
        for key, name in names.items():
            try:
                self._surveys[key] = Survey([file for file in files if file.cells.has(name)], name)
            except ConfigError:
                if key not in self._ignored and (key in self._chosen or not self._opaque(key)):
                    raise
        for key, survey in self._surveys.items():
            if key in self._chosen and key not in self._ignored:
                _require_few_categories(survey)
        self._patients = self._find_patients(group)
        self.group = None if self._patients is None else self._patients.name
        self._truth, self._target = np.empty(0), Column(name="-")

    def _opaque(self, key: str) -> str | None:
        """Returns a description of the column's content if it is neither numbers nor text in some file, and else
        None.
        """
        return next((file.cells.opaque[key] for file in self._files if key in file.cells.opaque), None)

    def _find_patients(self, named: str | None) -> Survey | None:
        """Returns the column that identifies patients, or None. It is detected from the data unless the user has
        `named` it.
        """
        if named is not None:
            return None if named == "none" and named not in self._surveys else Survey(self._files, named)
        everywhere = [survey for survey in self._surveys.values() if len(survey.files) == len(self._files)]
        if (found := identifiers.find_patients(everywhere, self._chosen)) is not None:
            self.notes.append(
                f"column {found.name!r} repeats: {len(found.rows):,} rows seem to be of "
                f"{len(np.unique(found.units)):,} patients. All rows of a patient go to training, or all to testing. "
                "If another column identifies patients, add --group COLUMN; if the rows are independent, --group none"
            )
        return found

    def event(self, survey: Survey, named: NamedTarget) -> Column:
        """Returns the schema's target column for a Cox model, which says whether a row ends in the event, and notes
        doubtful codes.
        """
        column = event_column(survey, named, self._patients)
        self._target, self._truth = Column(name=column.name, categories=("censored", "event")), survey.read(column)
        codes = column.model_copy(update={"events": ()})
        differing = pitfalls.differing_codes(survey, codes, survey.read(codes))
        self.notes += filter(None, [differing, outcome_columns.censored_codes(survey, column)])
        return column

    def check_follow_up(self, time: Column) -> None:
        """Checks that the other columns suit a Cox model with this follow-up time, and adds a note for each doubtful
        feature.

        Raises:
            ConfigError: if the rows of a patient are consecutive intervals of one follow-up.
        """
        times = Survey(self._files, time.name).read(time)
        if self._patients is not None:
            # Ignored columns are checked too, because rows remain intervals even if their start times are ignored.
            for survey in self._surveys.values():
                follow_up.refuse_intervals(survey, time, times, self._patients)
        for column, cells in self._features:
            survey = self._surveys[name_key(column.name)]
            self.notes += filter(None, [follow_up.other_time(survey, column, cells, time, times)])

    def suggest_outcome(self) -> None:
        """Adds a note if the tables look like survival data or counts, for which the user has chosen no Cox or Poisson
        model.
        """
        note = likely_outcomes.survival_note(self._target, self._truth, self._features)
        self.notes += filter(None, [note or likely_outcomes.count_note(self._target, self._truth)])

    def target(self, survey: Survey, above: float | None, *, is_count: bool) -> Column:
        """Returns the schema's target column, after deciding whether it holds a count, a quantity or classes.

        Args:
            above: the threshold that splits a target of numbers into two classes, or None.
            is_count: whether the user has declared the target a count.

        Raises:
            ConfigError: if the target has only one class, or if its values do not suit their role.
        """
        name, chosen = survey.name, name_key(survey.name) in self._chosen
        entries = self._readings(survey) if survey.are_numbers and not (chosen and above is None) else {}
        if is_count:
            column = Column(name=name, **entries)
            outcome_columns.refuse_codes_as_counts(name, survey.read(column))
        elif above is not None or (not chosen and "" in entries.get("zero", ())):
            column = Column(name=name, above=above or 0.0, **entries)
        elif survey.are_numbers and not chosen and _is_quantity(survey.read(Column(name=name, **entries))):
            column = Column(name=name, **entries)
        else:
            unknown = [] if chosen else survey.words(NO_OUTCOME)
            if fresh := [word for word in unknown if word not in entries.get("missing", ())]:
                self.notes.append(f"the target {name!r}: took {listed(fresh)} for no class. --categories keeps it")
            column = self._categories(survey, [*entries.get("missing", ()), *fresh])
        if len(column.classes) == 1:
            raise ConfigError(
                f"--target {name}: its only value is {listed(column.categories)}",
                remedy="if an empty cell is the other class, fill it in. Else add a table with other classes, or "
                "list them all in a file for --schema",
                code="schema.single-class",
            )
        self._target, self._truth = column, survey.read(column)
        if not is_count and (differ := pitfalls.differing_codes(survey, column, self._truth)):
            self.notes.append(differ)
        elif survey.are_numbers and not chosen and len(column.categories) > 2:
            self.notes.append(
                f"the target {name!r} has {len(column.categories)} whole numbers, taken as classes. For two classes "
                f"write --target {quoted(f'{name}>{column.categories[0]}')}; for counts add --counts; for a "
                "regression remove its categories from the schema"
            )
        return column

    def feature(self, name: str) -> Column | None:
        """Returns the schema's column for this feature, or None if the column is left out. It adds a note for each
        doubt.

        Raises:
            ConfigError: if some file lacks the column, or if its categories cannot enter a schema.
        """
        if (key := name_key(name)) in self._ignored:
            return None
        if (survey := self._surveys.get(key)) is None:
            self.notes.append(f"left out {name!r}: it holds {self._opaque(key)}")
            return None
        if key not in self._chosen and (reason := self._why_useless(survey)):
            self.notes.append(f"left out {name!r}: {reason}")
            return None
        for file in self._files:
            if file not in survey.files:
                raise ConfigError(
                    f"{file.cells.path}: no column {name!r}, which {survey.files[0].cells.path} has",
                    remedy="give it the same name in all files, add it with empty cells, or leave it out by --ignore "
                    f"{quoted_name(name)}",
                    code="schema.column-not-in-all-tables",
                )
        column = self._numbers(survey) if survey.are_numbers and key not in self._chosen else self._categories(survey)
        cells = survey.read(column)
        # A column with a single category already shows where it is empty, so it needs no indicator.
        if len(column.classes) != 1 and np.isnan(cells[~np.isnan(self._truth)]).any():
            column = column.model_copy(update={"indicator": True})
        doubts = (
            pitfalls.differing_codes(survey, column, cells)
            or pitfalls.differing_meaning(survey, column, cells, self._target, self._truth),
            pitfalls.leak(column, cells, self._target, self._truth),
            pitfalls.ticked_options(survey, column),
            people.doubt(survey, column.categories) if column.categories else identifiers.doubt(survey),
        )
        self.notes += filter(None, doubts)
        self._features.append((column, cells))
        return column

    def _why_useless(self, survey: Survey) -> str | None:
        """Returns the reason to leave a column out of the features, as a phrase for a note, or None to keep the
        column.
        """
        if survey.among(NO_NUMBER).all():
            return "it is empty"
        if reason := identifiers.why_no_feature(survey, is_group=survey.name == self.group):
            return reason
        if survey.are_numbers:
            return None
        if (different := survey.different if survey.different > CLASSES_MAX else len(survey.categories)) < 2:
            if survey.filled.all():
                return "it has only one value; --categories keeps it"
        elif different > CATEGORIES_MAX or (different > FEW / 2 and 2 * different > survey.filled.sum()):
            return f"{different:,} different texts look like names or free text; --categories keeps the common ones"
        shared, sizes = sharing.shared_values(survey, self._patients), survey.sizes()
        if 2 * sum(sizes[key] for key in shared) <= survey.filled.sum():
            return (
                "most of its values are rare or personal, as in free text. The schema, which all members see, lists "
                f"only short values that at least {PATIENTS_MIN} patients have. "
                "To use the column, recode it as a few categories"
            )
        return None

    def _numbers(self, survey: Survey) -> Column:
        """Returns the schema's column for a feature of numbers, and records its name if the numbers may be codes of
        categories.
        """
        entries = self._readings(survey)
        cells = survey.read(Column(name=survey.name, **entries))
        found = np.unique(cells[~np.isnan(cells)])
        # An owner who has listed the codes has left out a count on purpose. Other numbers may have been overlooked.
        decided = bool(self._chosen) and identifiers.is_count(survey, cells)
        if identifiers.may_be_codes(survey, found) and not entries["zero"] and not decided:
            self.coded.append(survey.name)
        if 1 < len(found) <= _CODES_MAX and np.isin(found, range(10)).all():
            entries["codes"] = tuple(map(int, found))
        return Column(name=survey.name, **entries)

    def _readings(self, survey: Survey) -> dict[str, Any]:
        """Infers which texts in a column of numbers mean a missing value and which mean 0, and adds a note for each
        guess.

        It returns them as the schema's entries `missing` and `zero`. All members see the schema, so these entries hold
        only words and codes from fixed lists.
        """
        name, numbers = survey.name, survey.numbers
        codes = find_codes(numbers)[0]
        found = np.unique(numbers[~np.isnan(numbers) & ~np.isin(numbers, codes)])
        missing, zero = [*map(written, codes), *survey.words(NO_VALUE)], []
        if missing:
            self.notes.append(
                f"column {name!r}: took {listed(missing)} for a missing value. If it is a true value, remove it from "
                "`missing` in the schema"
            )
        if found.tolist() == [1] and not survey.filled.all():
            zero.append("")
            self.notes.append(
                f"column {name!r} is 1 or empty, so an empty cell counts as 0. If it means unknown, remove `zero` from "
                "the schema"
            )
        counts = len(found) > 0 and 0 < found[0] <= 2 and not (found % 1).any()
        if (none := survey.words(frozenset({"none", "no", "nil"}))) and counts:
            zero += none
            self.notes.append(
                f"column {name!r}: took {listed(none)} for 0. If it means unknown, move it from `zero` to `missing` in "
                "the schema"
            )
        elif doubtful := survey.words(NO_NUMBER - MISSING - {".", "missing", "unknown"}):
            self.notes.append(
                f"column {name!r}: took {listed(doubtful)} for a missing value. If it means 0, write "
                f'zero = ["{doubtful[0]}"] in the schema'
            )
        return {"missing": tuple(missing), "zero": tuple(zero)}

    def _categories(self, survey: Survey, missing: Sequence[str] = ()) -> Column:
        """Returns the schema's column for a column of categories, in which the values in `missing` count as empty
        cells.

        The column lists only the values that all members may see. Rare or personal values become one further category.

        Raises:
            ConfigError: if the column has too many categories, or none that may be listed.
        """
        name = survey.name
        _require_few_categories(survey)
        found = {key: text for key, text in survey.categories.items() if key not in set(map(value_key, missing))}
        allowed = sharing.shared_values(survey, self._patients)
        shared = {key: text for key, text in found.items() if key in allowed}
        if not shared:
            raise ConfigError(
                f"column {name!r}: {'no value may' if found else 'it is empty, so no value can'} enter the schema, "
                f"which all members see. It lists only short values that at least {PATIENTS_MIN} patients have",
                remedy="add rows, recode the column as a few categories, or list them in a file for --schema",
                code="schema.no-shareable-values",
            )
        if withheld := [text[:60] for key, text in found.items() if key not in shared]:
            self.notes.append(
                f"column {name!r}: kept {counted(len(withheld), 'rare or personal value')} out of the shared schema, "
                f"as one category '(other)': {listed(withheld)}. Correct any typing errors. If a value names nobody, "
                "you can add it to `categories` in the schema"
            )
        letters = {key: re.sub(r"[ _.*'-]", "", key) if key[-1].isalpha() else key for key in shared}
        alike = Counter(map(_meaning, letters.values()))
        if odd := [text for key, text in shared.items() if alike[_meaning(letters[key])] > 1]:
            self.notes.append(
                f"column {name!r}: nearly equal values count as categories of their own: {listed(odd)}. If they mean "
                "the same, list `aliases` in the schema"
            )
        entries = {"name": name, "categories": [*shared.values()], "other": bool(withheld), "missing": missing}
        return check(Column, entries, self._files[0].cells.path)


def _require_few_categories(survey: Survey) -> None:
    if survey.different > CLASSES_MAX:
        raise ConfigError(
            f"column {survey.name!r}: {survey.different:,} different values; the limit is {CLASSES_MAX:,} categories",
            remedy="group them",
            code="schema.too-many-categories",
        )


def _meaning(key: str) -> str:
    """Returns the word that a common abbreviation or synonym stands for, such as "yes" for "y". Other keys stay
    unchanged.
    """
    return {"y": "yes", "true": "yes", "n": "no", "false": "no", "m": "male", "f": "female"}.get(key, key)


def _is_quantity(cells: np.ndarray) -> bool:
    """Returns whether a target's numbers are a quantity and not classes: they have many distinct values, or
    fractions.
    """
    found = np.unique(cells[~np.isnan(cells)])
    return len(found) > FEW or bool((found % 1).any())
