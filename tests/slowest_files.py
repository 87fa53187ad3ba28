"""A pytest plugin that ends a run of many files with a list of the slowest. It shows where a tier can make room."""

from collections import Counter

import pytest

LISTED = 15


def pytest_terminal_summary(terminalreporter):
    """A file's seconds include its fixtures. They are on the clock, so other processes lengthen them."""
    seconds = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.nodeid.partition("::")[0]] += report.duration
    if len(seconds) > LISTED:
        terminalreporter.section(f"the {LISTED} slowest of {len(seconds)} files")
        for file, spent in seconds.most_common(LISTED):
            terminalreporter.line(f"{spent:6.0f} s {100 * spent / seconds.total():5.1f} %  {file}")
