"""Versions of stored formats. A release reads all earlier versions, and refuses a newer one by name.

A file states its version by the key `version`, or by beginning with `p2pnode NAME VERSION`. Formats that are older than
this rule state none until they change. Every later version must state itself in the place where its reader looks.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError


class NewerFormat(ConfigError):
    """A later release wrote the file. It is not damaged, so it must be neither skipped nor replaced."""

    code = "file.newer-format"


@dataclass(frozen=True, slots=True)
class Format:
    """A kind of file, and the newest version of it that this release knows."""

    name: str
    version: int = 1

    def refuse_newer(self, found: object, source: str | Path) -> None:
        """Check the version that a file states, as a number or as digits. A file that states none is not newer.

        Raises:
            NewerFormat: if it is above this release's.
        """
        if isinstance(found, str | bytes) and found.isascii() and found.isdigit() and len(found) < 10:
            found = int(found)
        if isinstance(found, int) and self.version < found < 10**9:
            raise NewerFormat(
                f"{source}: {self.name} format {found} is from a later release; this one reads up to format "
                f"{self.version}",
                remedy="upgrade p2pnode, and leave the file as it is",
            )

    def refuse_newer_mark(self, data: bytes, source: str | Path) -> None:
        """As `refuse_newer`, for content that may begin with `p2pnode NAME VERSION`."""
        if mark := re.match(b"p2pnode %s ([0-9]+)" % self.name.encode(), data):
            self.refuse_newer(mark[1], source)

    def content(self, values: dict[str, Any], source: str | Path) -> dict[str, Any]:
        """A table without its `version`. Raises as `refuse_newer`; what is no version stays, for the table's check."""
        self.refuse_newer(values.get("version"), source)
        known = values.get("version") in range(1, self.version + 1)
        return {key: value for key, value in values.items() if key != "version" or not known}


CARD = Format("card", 2)
CHANGE = Format("change", 2)
CHECKPOINT = Format("checkpoint")
CONDUCT = Format("conduct")
DECISION = Format("decision")
EVIDENCE = Format("evidence")
HOME = Format("home")
JOURNAL = Format("journal", 2)
PRIVACY = Format("privacy", 3)
PROPOSALS = Format("proposals")
RECORDING = Format("recording", 2)
RESULTS = Format("results")
RUNS = Format("runs")
SETTINGS = Format("settings")
TALLY = Format("tally")
VOTES = Format("votes")
WORK = Format("work", 3)
