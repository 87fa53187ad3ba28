"""The data schema of a genesis: what every site's data must look like. All members can read it."""

import unicodedata
from collections import Counter
from collections.abc import Iterable
from decimal import Decimal
from re import fullmatch, sub
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, Field, SerializerFunctionWrapHandler, model_serializer, model_validator

from p2pnode.config.settings import Harmless, Settings

TABLE_TASK = "table"
"""The task of a genesis whose schema describes a table."""

COLUMNS_MAX = 2000
CLASSES_MAX = 2000
LABEL_MAX = 200
"""Characters in the name of a column, category or class."""

HIDDEN = (64, 64)
"""The hidden layers of a new MLP."""

OTHER = "(other)"
"""The name of all values that a column with `other` does not list."""

MAGNITUDE_MAX = 1e30
"""Largest number in a table or a statistic. It fits float32, and sums of its square fit float64."""

_JOINERS = "\u200c\u200d"
"""They have no width, but belong to the spelling of Persian and Indic words, and of emoji."""


def _printable(label: str) -> str:
    if not sub(f"(?<=[^ ])[{_JOINERS}]", "", label).isprintable():
        raise ValueError("it has a character that cannot be shown")
    return label


Label = Annotated[str, Field(min_length=1, max_length=LABEL_MAX), AfterValidator(_printable)]
Labels = Annotated[tuple[Label, ...], Field(max_length=CLASSES_MAX, strict=False)]

_ONLY_CHECKS = Harmless("a site only checks its own data against it")
_OF_A_NAMED_COLUMN = Harmless("it shifts or scales all values of a column that the consent names, and selects no row")


def tidy(text: str) -> str:
    """The text with single spaces, and without characters that cannot be shown. Joiners in a word stay."""
    spaced = " ".join(unicodedata.normalize("NFC", text).split())
    if spaced.isprintable():
        return spaced
    shown = "".join(each for each in spaced if each.isprintable() or each in _JOINERS)
    return sub(f"(?<![^ ])[{_JOINERS}]+", "", shown).strip()


def _plain(text: str) -> str:
    """The text without letter case, and without the joiners, which people often leave out."""
    return "".join(filter(str.isprintable, tidy(unicodedata.normalize("NFKC", text)))).casefold()


def name_key(name: str) -> str:
    """What two spellings of a column's name share: `Body Mass` is `body_mass`."""
    return sub(r"[ _]|(?<=\w)-(?=\w)", "", _plain(name))


def value_key(value: str) -> str:
    """What two spellings of a category share: `Male.` is `male`, and `1,0` is `1`."""
    plain = _plain(value).replace("’", "'").replace("−", "-")
    if fullmatch(r"[+-]?(0|[1-9][0-9]{0,17})([.,]0{1,2}|\.0{4,})?", plain):
        return str(int(Decimal(plain.replace(",", "."))))
    if fullmatch(r"-?[0-9]+,[0-9]{1,2}", plain):
        return plain.replace(",", ".")
    return sub(r"(?<=[^\W\d]{2})\.$", "", plain)


def _require_distinct(what: str, keys: Iterable[str]) -> None:
    for key, count in Counter(keys).most_common(1):
        if count > 1:
            raise ValueError(f"{count} {what} are named {key!r}")


class _Sparse(Settings):
    """Written and hashed without its defaults, so that a later release can add settings."""

    @model_serializer(mode="wrap")
    def _without_defaults(self, write: SerializerFunctionWrapHandler) -> dict[str, Any]:
        fields = type(self).model_fields
        return {key: value for key, value in write(self).items() if getattr(self, key) != fields[key].default}


class Column(_Sparse):
    """A column of numbers, or of categories.

    Args:
        name: its name in the header.
        categories: its values, if they are no quantities. Those of a target are the classes.
        aliases: other spellings of categories, as { m = "male" }.
        missing: values that stand for an empty cell, besides `?`, `NA` and their like.
        centre: a typical number, which also fills empty cells. Only for statistics = "schema".
        scale: the typical distance of a number from the centre.
        above: makes two classes of a target of numbers: up to this value, and above it.
        other: whether values that are no listed category count as one more category. By default they are refused.
        zero: texts that mean 0 among numbers, such as "None". "" stands for an empty cell, `?`, `NA` and their like.
        indicator: whether the model gets a further input that is 1 where this column is empty.
        codes: the few whole numbers that the column is known to have. A site that seems to use others gets a note.
        events: of the target of a Cox model, the categories that are the event. All others are censored. The column
            then counts as a number, which is 1 for an event.
    """

    name: Label
    categories: Labels = ()
    aliases: dict[Label, Label] = Field({}, max_length=CLASSES_MAX)
    missing: Labels = ()
    centre: Annotated[Annotated[float, Field(ge=-MAGNITUDE_MAX, le=MAGNITUDE_MAX)] | None, _OF_A_NAMED_COLUMN] = None
    scale: Annotated[Annotated[float, Field(ge=1 / MAGNITUDE_MAX, le=MAGNITUDE_MAX)] | None, _OF_A_NAMED_COLUMN] = None
    above: float | None = None
    other: bool = False
    zero: Annotated[tuple[Label | Literal[""], ...], Field(max_length=16, strict=False)] = ()
    indicator: bool = False
    codes: Annotated[
        tuple[Annotated[int, Field(ge=-99, le=99)], ...], Field(max_length=16, strict=False), _ONLY_CHECKS
    ] = ()
    events: Labels = ()

    @model_validator(mode="after")
    def _is_of_one_kind(self) -> Self:
        _require_distinct("categories", map(value_key, (*self.categories, *self.aliases, *self.missing, *self.zero)))
        if unknown := set(self.aliases.values()) - set(self.categories):
            raise ValueError(f"an alias stands for {min(unknown)!r}, which is no category")
        if unknown := set(self.events) - set(self.categories):
            raise ValueError(f"the event {min(unknown)!r} is no category")
        if self.events and (self.other or self.above is not None):
            raise ValueError("with events, each value must be a listed category, so `other` and `above` do not apply")
        if self.categories and not self.events and (self.centre, self.scale, self.above) != (None, None, None):
            raise ValueError("centre, scale and above are for numbers, not for categories")
        if self.categories and (self.zero or self.codes):
            raise ValueError("zero and codes are for numbers, not for categories")
        if self.other and (not self.categories or OTHER in self.categories):
            raise ValueError(f"`other` needs categories, of which none is named {OTHER}")
        return self

    @property
    def classes(self) -> tuple[str, ...]:
        """Its categories, or the two sides of `above`. None for a quantity."""
        if self.events:
            return ()
        if self.above is not None:
            return f"up to {self.above:g}", f"above {self.above:g}"
        return (*self.categories, OTHER) if self.other else self.categories

    @property
    def can_be_missing(self) -> bool:
        """Whether an empty cell lacks a value. In a column with a single category, it means "not that one"."""
        return len(self.classes) != 1

    @property
    def width(self) -> int:
        """Its inputs of the model."""
        return (len(self.classes) or 1) + self.indicator


class DataSchema(_Sparse):
    """What every site's data must look like. With a target it describes a table, which needs no code.

    Args:
        statistics: where centre and scale of the numbers come from: agreed in a round before training, or the schema.
            By default the numbers are used as they are.
        scales_noise: the noise multiplier with which `--privacy` has taken the centres and scales from tables. Each
            member's budget pays for that once.
        model: of a table: linear, or an MLP.
        hidden: the widths of an MLP's hidden layers, which train with weight decay. A genesis without them has one
            layer of 64, and no decay.
        group: the column that identifies a patient. All rows of a patient are for training, or all for testing.
        test_share: of a table's rows that are kept for testing.
        header: the columns of a table that has no header row, in their order.
        shape: of one sample's features, for your own code.
        dtype: of the features, for your own code.
        classes: their names in the order of the model's outputs, for your own code.
        target: the column to predict.
        columns: the features, in the order of the model's inputs. Other columns of a table are ignored.
        loss: "cox" for the time to an event, or "poisson" for a count. By default a table has the cross-entropy of its
            classes, or the squared error of its number.
        time: of a Cox model, the column with the time from the start of follow-up to the event or to censoring.
        exposure: of a Poisson model, the column to which the expected count is proportional, such as years at risk.
    """

    statistics: Literal["agreed", "schema"] | None = None
    scales_noise: Annotated[
        Annotated[float, Field(gt=0, le=1e9)] | None, Harmless("a site pays for it from the ε that the consent names")
    ] = None
    model: Literal["linear", "mlp"] = "linear"
    hidden: Annotated[tuple[Annotated[int, Field(ge=1, le=1024)], ...], Field(max_length=8, strict=False)] = ()
    group: Label | None = None
    test_share: Annotated[float, Field(gt=0, lt=1)] = 0.25
    header: Labels = ()
    shape: Annotated[
        Annotated[tuple[Annotated[int, Field(ge=0)], ...], Field(max_length=16, strict=False)] | None, _ONLY_CHECKS
    ] = None
    dtype: Annotated[Label | None, _ONLY_CHECKS] = None
    classes: Annotated[Labels, _ONLY_CHECKS] = ()
    target: Column | None = None
    columns: Annotated[tuple[Column, ...], Field(max_length=COLUMNS_MAX, strict=False)] = ()
    loss: Literal["cox", "poisson"] | None = None
    time: Column | None = None
    exposure: Column | None = None

    @model_validator(mode="after")
    def _has_the_columns_of_its_loss(self) -> Self:
        if self.loss is not None and self.target is None:
            raise ValueError("loss is for tables, which have a target")
        if any(column.events for column in self.columns):
            raise ValueError("only the target can have `events`")
        if not (self.loss == "cox") == (self.time is not None) == bool(self.target and self.target.events):
            raise ValueError('loss = "cox", a [time] and the target\'s `events` need each other')
        if self.exposure is not None and self.loss != "poisson":
            raise ValueError('[exposure] needs loss = "poisson"')
        if self.loss == "poisson" and self.target is not None and self.target.classes:
            raise ValueError('with loss = "poisson", the target is a count, so it has neither categories nor `above`')
        for column in filter(None, (self.time, self.exposure)):
            if column.categories or column.above is not None or column.indicator:
                raise ValueError("the time and the exposure are numbers, without categories, `above` or an indicator")
        return self

    @model_validator(mode="after")
    def _is_consistent(self) -> Self:
        _require_distinct("classes", self.classes)
        if any(column.above is not None for column in self.columns):
            raise ValueError("only the target can have `above`")
        if self.hidden and self.model != "mlp":
            raise ValueError('hidden needs model = "mlp"')
        if self.target is None:
            if self._has_options_of_tables:
                raise ValueError("hidden, group, other, zero, indicator and codes are for tables, which have a target")
            _require_distinct("columns", (column.name for column in self.columns))
            if any(column.categories or column.missing for column in self.columns):
                raise ValueError("categories and missing are for tables, which have a target")
        else:
            _require_distinct("columns", (name_key(column.name) for column in self.row_columns))
            if not self.columns or len(self.target.classes) == 1:
                raise ValueError("a table needs a column besides its target, and a target at least two classes")
            if self.target.indicator or (self.group and name_key(self.group) == name_key(self.target.name)):
                raise ValueError("the target can neither have an indicator nor be the group")
            if self.classes or self.shape or self.dtype:
                raise ValueError("shape, dtype and classes are for your own code, not for a table")
        if self.statistics == "schema":
            lacking = [one.name for one in self.quantities if None in (one.centre, one.scale)]
            if lacking or not self.columns:
                raise ValueError(f"centre and scale are missing for {', '.join(lacking) or 'all columns'}")
        elif any((one.centre, one.scale) != (None, None) for one in self.quantities):
            raise ValueError('`centre` and `scale` need statistics = "schema"')
        return self

    @property
    def version(self) -> int:
        """The version that a model's metadata state. The members sign it, so it never changes for a schema."""
        if self.scales_noise is not None:
            return 4
        if self.loss is not None:
            return 3
        return 2 if self._has_options_of_tables else 1

    @property
    def _has_options_of_tables(self) -> bool:
        of_columns = any(one.other or one.zero or one.indicator or one.codes for one in self.row_columns)
        return bool(of_columns or self.hidden or self.group)

    def with_model(self, model: Literal["linear", "mlp"] | None) -> Self:
        """The schema with the present form of this model; None changes nothing."""
        if model in (None, self.model):
            return self
        return self.model_copy(update={"model": model, "hidden": HIDDEN if model == "mlp" else ()})

    @property
    def row_columns(self) -> tuple[Column, ...]:
        """The columns in the order of a loaded row: the features, any time or exposure, and then the target."""
        return tuple(filter(None, (*self.columns, self.time, self.exposure, self.target)))

    @property
    def columns_read(self) -> tuple[str, ...]:
        """The columns that a node takes from its site's table. None with your own code, which reads for itself."""
        if self.target is None:
            return ()
        return tuple(dict.fromkeys(filter(None, (*(one.name for one in self.row_columns), self.group))))

    @property
    def quantities(self) -> tuple[Column, ...]:
        """The `row_columns` that have statistics. These are all numbers but the time, whose unit has no effect."""
        return tuple(one for one in self.row_columns if not one.classes and one is not self.time)


class Scaling(Settings):
    """The statistics by which a trained model expects its columns of numbers to be scaled.

    Args:
        centre: for each such column, in the order of `DataSchema.quantities`.
        scale: in the same order.
    """

    centre: Annotated[
        tuple[Annotated[float, Field(ge=-MAGNITUDE_MAX, le=MAGNITUDE_MAX)], ...],
        Field(strict=False),
        _OF_A_NAMED_COLUMN,
    ]
    scale: Annotated[
        tuple[Annotated[float, Field(ge=1 / MAGNITUDE_MAX, le=4 * MAGNITUDE_MAX)], ...],
        Field(strict=False),
        _OF_A_NAMED_COLUMN,
    ]

    def fits(self, schema: DataSchema | None) -> bool:
        """Whether it has the numbers that this schema needs. That of your own code need not name its columns."""
        if schema is None or (schema.statistics is None and schema.target is None):
            return False
        return len(self.centre) == len(self.scale) == (len(schema.quantities) if schema.columns else len(self.scale))


def is_of_tables(schema: DataSchema | None) -> bool:
    """Whether a network with this schema trains on the sites' tables, without code."""
    return schema is not None and schema.target is not None
