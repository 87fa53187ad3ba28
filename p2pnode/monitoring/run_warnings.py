"""Finds the warnings of one run in a home's log, which all runs of the home share."""

import json
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

OPENED = "run opened"
"""The event with which a process names the network of all its further lines."""

_NAMES_NETWORK = (OPENED, "node starts")  # homes of earlier releases have only the second

_TEXTS = ("reason", "note", "advice", "fault", "attacks", "remedy")
"""The fields of a line that explain it, in the order of a sentence."""

WARNINGS_MAX = 100
"""Different warnings that are kept of a run."""


@dataclass(slots=True)
class RunWarning:
    """A warning or error, however often it was logged.

    Args:
        step: at which it first occurred; None if the line names none.
    """

    event: str
    text: str
    step: int | None
    times: int = 1


@dataclass(slots=True)
class RunWarnings:
    """The warnings of a run, the earliest first.

    Args:
        whole: False if the log no longer reaches back to the run's start, or has more than `WARNINGS_MAX`.
    """

    found: list[RunWarning] = field(default_factory=list)
    whole: bool = False


def warnings_of(lines: Iterable[str], networks: Collection[str]) -> RunWarnings:
    """The warnings that the log's lines hold for a run, which is named by the hashes of its networks."""
    found: dict[tuple[str, str], RunWarning] = {}
    ours, from_start, crowded = None, False, False
    for line in _events(lines):
        event = str(line.get("event"))
        if event in _NAMES_NETWORK:
            ours = str(line.get("network")) in networks
            from_start |= ours and line.get("model_step") == 0
        elif ours and line.get("level") in ("warning", "error"):
            text = ": ".join(str(line[key]) for key in ("peer", *_TEXTS) if line.get(key) is not None)
            if (known := found.get((event, text))) is not None:
                known.times += 1
            elif len(found) < WARNINGS_MAX:
                step = line.get("step")
                found[event, text] = RunWarning(event, text, step if isinstance(step, int) else None)
            else:
                crowded = True
    return RunWarnings(list(found.values()), from_start and not crowded)


def _events(lines: Iterable[str]) -> Iterator[dict[str, Any]]:
    """A kill or a full disk may have left half a line."""
    for line in lines:
        try:
            event = json.loads(line)
        except (ValueError, RecursionError):
            continue
        if isinstance(event, dict):
            yield event
