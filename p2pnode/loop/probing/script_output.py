"""Finds the error of a failed script in its output. This module imports only the standard library.

Under `torchrun`, the last lines do not show the cause. The output ends with the launcher's own traceback, and other
ranks fail only because the first one did.
"""

import os
import re
from collections import defaultdict
from pathlib import Path

_TAIL_BYTES = 2**20

_OF_THE_LAUNCHER = re.compile(r"[EW]\d{4} [\d:.]+ +\d+ \S*torch/distributed/elastic/\S+\] ")

_RANK_FAILED = re.compile(_OF_THE_LAUNCHER.pattern + r"failed \(exitcode: (?P<code>-?\d+)\) local_rank: (?P<rank>\d+)")

_OF_A_RANK = re.compile(r"\[rank(\d+)\]: ")
"""This pattern matches the prefix, such as "[rank1]: ", that torch puts before each line of a rank's traceback."""

_CONSEQUENCE = re.compile(
    r"see the error of rank \d|another rank of this site has ended|Connection (closed|reset) by peer"
)
"""This pattern matches the errors that a rank raises only because another rank has failed first."""


def last_lines(output: Path, count: int) -> list[str]:
    """Returns the last `count` lines that a failed script wrote to its output file, without those of `torchrun` itself.

    If several ranks have failed, it returns the traceback of the first one whose error is not caused by another rank's.
    """
    with output.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES))
        lines = file.read().decode(errors="replace").strip().splitlines()
    failures = [(at, found) for at, line in enumerate(lines) if (found := _RANK_FAILED.search(line))]
    if failures:
        end, failure = failures[-1]
        # A restart appends to the file, so only the lines of the last attempt count.
        begin = failures[-2][0] if failures[1:] else 0
        lines = [line for line in lines[begin:end] if not _OF_THE_LAUNCHER.match(line)]
        tracebacks = _tracebacks(lines)
        if own := [each for each in tracebacks if not _CONSEQUENCE.search(each[-1])]:
            lines = own[0]
        elif (code := int(failure["code"])) < 0:
            lines.append(f"signal {-code} ended rank {failure['rank']}")
        elif not any(each[0].startswith(f"[rank{failure['rank']}]") for each in tracebacks):
            # The failed rank has no traceback, so it has called `sys.exit`.
            lines = [line for line in lines if not _OF_A_RANK.match(line)]
    return lines[-count:]


def _tracebacks(lines: list[str]) -> list[list[str]]:
    """Groups the lines of tracebacks by the rank that wrote them, and returns the groups in the order in which they
    begin.
    """
    ranks: dict[str, list[str]] = defaultdict(list)
    for line in lines:
        if found := _OF_A_RANK.match(line):
            ranks[found[1]].append(line)
    return list(ranks.values())
