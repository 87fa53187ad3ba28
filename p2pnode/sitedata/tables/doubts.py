"""Keeps a table that looks unfit for a regression out of the estimates, until its owner has answered each doubt.

The owner either corrects the table or the schema, so that the doubt is gone, or confirms the column.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from p2pnode.config.data_schema import DataSchema, name_key
from p2pnode.errors import ConfigError
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.schema.pitfalls import reversed_codes
from p2pnode.sitedata.wording import Doubt, listed
from p2pnode.system.user_text import quoted


def unanswered(notes: Iterable[str], confirmed: Iterable[str]) -> list[str]:
    """Returns the columns that any of these notes doubts, and that the owner has not confirmed."""
    keys = {*map(name_key, confirmed)}
    return [*{note.column: 0 for note in notes if isinstance(note, Doubt) and name_key(note.column) not in keys}]


def request(columns: list[str]) -> str:
    """Returns the note that asks the owner for an answer."""
    return (
        f"the estimates omit this table until its owner answers the notes on {listed(columns)}. Remedy: "
        f"follow these notes. If the values are right as they are, found or join the network with {_options(columns)}, "
        f"or write confirm = {json.dumps(columns, ensure_ascii=False)} in node.toml"
    )


def between_tables(schema: DataSchema, tables: Mapping[Path, Numbers], confirmed: Iterable[str]) -> list[Doubt]:
    """Returns the unanswered doubts about reversed codes among these tables. A node sees only its own table."""
    doubts: list[Doubt] = []
    for at, column in enumerate(schema.columns if len(tables) > 1 and schema.model == "linear" else ()):
        pairs = {str(path): rows[:, [at, -1]] for path, rows in tables.items()}
        doubts += filter(None, [reversed_codes(column, schema.row_columns[-1], pairs, len(schema.row_columns))])
    columns = unanswered(doubts, confirmed)
    return [doubt for doubt in doubts if doubt.column in columns]


def require_answers(doubts: Sequence[Doubt]) -> None:
    """Raises `ConfigError` if there is any doubt `between_tables`, since it is unknown which table to leave out."""
    if doubts:
        remedy = f"if the values are right as they are, add {_options([doubt.column for doubt in doubts])}"
        raise ConfigError(str(doubts[0]), remedy=remedy, code="table.reversed-codes")


def _options(columns: list[str]) -> str:
    return " ".join(f"--confirm {quoted(column)}" for column in columns)
