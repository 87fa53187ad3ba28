"""Reads from a home's log how an unfinished run has ended, for the releases that kept no record of a run's state.

A failure lasts until the node takes part in the run again. These releases did not tell a death from a stop.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

_OPENED, _STARTED = "run opened", "node starts"


def logged_state(log: Path, networks: frozenset[str], *, is_present: bool) -> dict[str, str | None]:
    """Returns the values of the record of a run that went through these networks, and perhaps ran last."""
    with suppress(OSError):
        stat = log.stat()
        cause, refusal = _errors(log, (stat.st_size, stat.st_mtime_ns), networks, is_present)
        return {"state": "stopped" if cause is None else "failed", "cause": cause, "refusal": refusal}
    return {}


@lru_cache(256)
def _errors(log: Path, _stamp: object, networks: frozenset[str], is_present: bool) -> tuple[str | None, str | None]:
    """Returns the run's failure and its last refusal. A log may have millions of lines, and `top` asks often."""
    cause = refusal = ours = None
    for line in _events(log):
        if (event := line.get("event")) in (_OPENED, _STARTED):
            was_unnamed, ours = ours is None, str(line.get("network")) in networks
            if was_unnamed or (ours and event == _STARTED):
                cause = refusal = None
        elif ours is not False and event in ("failed", "halted"):
            cause, refusal = str(line.get("reason", event)), None
        elif ours is not False and event == "refused":
            refusal = str(line.get("reason", event))
    # A log that names no network has lost the start of a long run, which is the present one.
    return (None, None) if ours is None and not is_present else (cause, refusal)


def _events(log: Path) -> Iterator[dict[str, Any]]:
    """Yields the errors and the starts in all files of a log, oldest first. It skips the half lines of a kill."""
    for file in filter(Path.is_file, (*sorted(log.parent.glob(f"{log.name}.[1-4]"), reverse=True), log)):
        for line in file.read_text(encoding="utf-8", errors="replace").splitlines():
            with suppress(ValueError, RecursionError):
                if any(word in line for word in ('"error"', _OPENED, _STARTED)) and line.startswith("{"):
                    yield json.loads(line)
