"""Versions of stored formats. A release reads all earlier versions, and refuses a newer one by name."""

from dataclasses import dataclass
from pathlib import Path

from p2pnode.errors import ConfigError


class NewerFormat(ConfigError):
    """A later release wrote the file. It is not damaged, so it must be neither skipped nor replaced."""


@dataclass(frozen=True, slots=True)
class Format:
    """A kind of file, and the newest version of it that this release knows."""

    name: str
    version: int = 1

    def refuse_newer(self, found: object, source: str | Path) -> None:
        """Check the version that a file states, as a number or as digits. A file that states none has version 1.

        Raises:
            NewerFormat: if it is above this release's.
        """
        if isinstance(found, str | bytes) and found.isascii() and found.isdigit() and len(found) < 10:
            found = int(found)
        if isinstance(found, int) and self.version < found < 10**9:
            raise NewerFormat(
                f"{source}: {self.name} format {found} is from a later release; this one reads up to format "
                f"{self.version}. Remedy: upgrade p2pnode, and leave the file as it is"
            )
