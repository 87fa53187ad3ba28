"""Prints what the owner should know of several tables: a line for each, and then each note once."""

from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np

from p2pnode.cli.console import print_notes, print_status
from p2pnode.config.data_schema import DataSchema
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables import missing_values
from p2pnode.sitedata.tables.doubts import request, unanswered
from p2pnode.sitedata.tables.rows import SiteTable


class TableOverview:
    """Gathers the notes of the tables that a command reads. `owners_schema` is as in `missing_values.of_training`."""

    def __init__(self, schema: DataSchema, *, owners_schema: bool) -> None:
        self._schema = schema
        self._owners_schema = owners_schema
        self._files: dict[Path, Numbers] = {}
        self._notes: list[str] = []
        self._of_nodes: list[str] = []

    def add(self, table: SiteTable, path: Path, test: Path | None) -> None:
        """Prints the table's line, and keeps its notes."""
        counts = f"{table.samples:,} rows, trains on {len(table.train):,}, tests on {len(table.test):,}"
        empty = missing_values.summary(self._schema.columns, table.train, table.test)
        print_status("[bold]table[/]", f"{path}: {counts}; {empty}")
        files = {path: table.train, test: table.test} if test else {path: np.concatenate([table.train, table.test])}
        self._files |= files
        self._of_nodes += table.notes
        # The notes on the missing values of all files will replace those of each file.
        replaced = {
            note for file, rows in files.items() for note in missing_values.of_training(self._schema, {file: rows})
        }
        self._notes += [note for note in table.notes if note not in replaced]

    def print_notes(self) -> None:
        of_all = missing_values.of_training(self._schema, self._files, owners_schema=self._owners_schema)
        print_notes(*_merged(self._notes, self._files), *of_all)

    def print_request(self, confirmed: Iterable[str]) -> None:
        """Asks for the answers without which the nodes would keep their tables out of the estimates."""
        if columns := unanswered(self._of_nodes, confirmed):
            print_notes(request(columns))


def _merged(notes: Iterable[str], paths: Iterable[Path]) -> Iterator[str]:
    """Notes that differ only in the file with which they begin become one, which begins with all these files."""
    names = [str(path) for path in paths]
    files_of: dict[str, list[str]] = {}
    for note in dict.fromkeys(notes):
        name = next((name for name in names if note.startswith(f"{name}: ")), None)
        if name is None:
            yield note
        else:
            files_of.setdefault(note.removeprefix(f"{name}: "), []).append(name)
    for text, files in files_of.items():
        yield f"{', '.join(files)}: {text}"
