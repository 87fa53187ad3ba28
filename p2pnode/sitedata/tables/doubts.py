"""Keeps a table that looks unfit for a regression out of the estimates, until its owner has answered each doubt.

The owner either corrects the table or the schema, so that the doubt is gone, or confirms the column.
"""

import json
from collections.abc import Iterable

from p2pnode.config.data_schema import name_key
from p2pnode.sitedata.wording import Doubt, listed
from p2pnode.system.user_text import quoted


def unanswered(notes: Iterable[str], confirmed: Iterable[str]) -> list[str]:
    """Returns the columns that any of these notes doubts, and that the owner has not confirmed."""
    keys = {*map(name_key, confirmed)}
    return [*{note.column: 0 for note in notes if isinstance(note, Doubt) and name_key(note.column) not in keys}]


def request(columns: list[str]) -> str:
    """Returns the note that asks the owner for an answer."""
    options = " ".join(f"--confirm {quoted(column)}" for column in columns)
    return (
        f"no row of a table counts in the estimates until its owner answers the notes on {listed(columns)}. Remedy: "
        f"follow these notes. If the values are right as they are, found or join the network with {options}, or write "
        f"confirm = {json.dumps(columns, ensure_ascii=False)} in node.toml"
    )
