"""Declares the versions of stored file formats, and refuses files that a later release wrote.

A release reads all earlier versions of a format. It refuses a newer version with an error that names the format.

A file states its version by the key `version`, or by beginning with the mark `p2pnode NAME VERSION`. Formats that are
older than this rule state no version until they change. Every later version must be stated in the place where today's
reader looks for it. Otherwise that reader could not tell a newer file from a damaged one.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError


class NewerFormat(ConfigError):
    """A later release of p2pnode wrote the file, in a version of its format that this release cannot read.

    The file is not damaged, so the caller must neither skip nor replace it.
    """

    code = "file.newer-format"


@dataclass(frozen=True, slots=True)
class Format:
    """A format is one kind of stored file, together with the newest version of it that this release can read.

    Args:
        name: the format's name, as it appears in messages and in the mark `p2pnode NAME VERSION`.
        version: the newest version that this release knows. Versions count from 1.
    """

    name: str
    version: int = 1

    @property
    def mark(self) -> bytes:
        """The text `p2pnode NAME VERSION`, with which this release begins a file that is neither JSON nor TOML."""
        return f"p2pnode {self.name} {self.version}".encode()

    def knows(self, found: object) -> bool:
        """Returns whether a file states a version that this release can read."""
        return found in range(1, self.version + 1)

    def is_earlier_mark(self, data: bytes) -> bool:
        """Returns whether these bytes are the mark of an earlier version."""
        return any(data == Format(self.name, version).mark for version in range(1, self.version))

    def refuse_newer(self, found: object, source: str | Path) -> None:
        """Raises an error if the version that a file states is newer than the one that this release knows.

        Args:
            found: the version that the file states, as an integer or as a string of digits. Any other value passes,
                such as None for a file that states no version.
            source: the file's name, for the error message.

        Raises:
            NewerFormat: if the stated version is above this release's version, and has at most nine digits.
        """
        # A number of ten or more digits is no plausible version, so it is left to the caller's check for damage.
        if isinstance(found, str | bytes) and found.isascii() and found.isdigit() and len(found) < 10:
            found = int(found)
        if isinstance(found, int) and self.version < found < 10**9:
            raise NewerFormat(
                f"{source}: {self.name} format {found} is from a later release; this one reads up to format "
                f"{self.version}",
                remedy="upgrade p2pnode, and leave the file as it is",
            )

    def refuse_newer_mark(self, data: bytes, source: str | Path) -> None:
        """Raises NewerFormat if a file's bytes begin with `p2pnode NAME VERSION`, and that version is too new to read.

        Bytes that do not begin with this format's mark pass. `source` names the file in the error message.
        """
        if mark := re.match(b"p2pnode %s ([0-9]+)" % self.name.encode(), data):
            self.refuse_newer(mark[1], source)

    def content(self, values: dict[str, Any], source: str | Path) -> dict[str, Any]:
        """Checks the version of a parsed JSON or TOML file, and returns the file's values without the key `version`.

        If that key holds something other than a known version, it stays in the result. The caller's validation of the
        values then reports it.

        Raises:
            NewerFormat: if a later release wrote the file. `source` names the file in the message.
        """
        self.refuse_newer(values.get("version"), source)
        known = self.knows(values.get("version"))
        return {key: value for key, value in values.items() if key != "version" or not known}


# Each constant holds the newest version of one kind of file. Some other formats are declared beside their readers.
CARD = Format("card", 2)
CHANGE = Format("change", 2)
CHECKPOINT = Format("checkpoint", 2)
CONDUCT = Format("conduct")
DECISION = Format("decision")
EVIDENCE = Format("evidence")
HOME = Format("home")
JOURNAL = Format("journal", 2)
MODELS = Format("models")
PRIVACY = Format("privacy", 4)
PROPOSALS = Format("proposals")
RECORDING = Format("recording", 5)
RESULTS = Format("results")
RUNS = Format("runs")
SETTINGS = Format("settings")
TALLY = Format("tally")
TRIALS = Format("results", 2)
VOTES = Format("votes")
WORK = Format("work", 3)
