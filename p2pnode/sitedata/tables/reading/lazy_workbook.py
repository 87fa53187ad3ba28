"""Opens an xlsx workbook without parsing its cells, so that a sheet that is too large can be refused at once.

Even in its read-only mode, `openpyxl.load_workbook` first parses all shared strings, and each sheet that does not state
its size. That can take a minute.
"""

from collections.abc import Iterator
from itertools import islice
from typing import IO

from openpyxl import Workbook
from openpyxl.cell.text import Text
from openpyxl.reader.excel import ExcelReader
from openpyxl.worksheet._read_only import ReadOnlyWorksheet
from openpyxl.xml.constants import SHARED_STRINGS, SHEET_MAIN_NS
from openpyxl.xml.functions import iterparse


def open_workbook(file: IO[bytes]) -> Workbook:
    """Returns a read-only workbook in which formulas have their saved results. The caller must close it."""
    reader = _Reader(file, read_only=True, data_only=True, keep_links=False)
    reader.read()
    return reader.wb


class _Reader(ExcelReader):  # type: ignore[misc]
    def read_strings(self) -> None:
        self.shared_strings = _SharedStrings(self._strings())

    def _strings(self) -> Iterator[str]:
        if (part := self.package.find(SHARED_STRINGS)) is not None:
            with self.archive.open(part.PartName.removeprefix("/")) as source:
                for _, element in iterparse(source):
                    if element.tag == f"{{{SHEET_MAIN_NS}}}si":
                        yield Text.from_tree(element).content.replace("x005F_", "")  # This is an escaped underscore.
                        element.clear()

    def read_worksheets(self) -> None:
        for entry, link in self.parser.find_sheets():
            if link.target in self.valid_files:
                sheet = _Sheet(self.wb, entry.name, link.target, self.shared_strings)
                # A chart has no cells, but it keeps its place, because defined names refer to sheets by position.
                sheet.sheet_state = "hidden" if "chartsheet" in link.Type else entry.state
                self.wb._sheets.append(sheet)


class _Sheet(ReadOnlyWorksheet):  # type: ignore[misc]
    def _get_size(self) -> None:
        """Leaves the size unknown. Some programs state a wrong one, and others none."""


class _SharedStrings:
    """Holds the texts to which a workbook's cells refer by index, and parses them only as far as they are needed."""

    def __init__(self, unread: Iterator[str]) -> None:
        self._unread = unread
        self._read: list[str] = []

    def __getitem__(self, index: int) -> str:
        if index >= len(self._read):
            self._read += islice(self._unread, index + 1 - len(self._read))
        return self._read[index]
