"""A pytest plugin: `--quick` leaves out the folders, files and test functions that `tests/slow.txt` lists.

A new test is quick unless it is listed. A quick run names the test functions that it found slow, so that the list stays
true.
"""

from collections import Counter
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[1]

SLOW_S = 3.0
"""A quick run names a test function if all its cases together take longer."""


@cache
def listed():
    lines = (ROOT / "tests/slow.txt").read_text(encoding="utf-8").splitlines()
    return frozenset(line for line in lines if line and not line.startswith("#"))


@cache
def listed_paths():
    return frozenset(ROOT / name for name in listed())


def function_of(test_id):
    """The id of a test without its parameters: `tests/test_x.py::test_y`."""
    return test_id.partition("[")[0]


def pytest_addoption(parser):
    parser.addoption("--quick", action="store_true", help="leave out the tests that tests/slow.txt lists")


def pytest_ignore_collect(collection_path, config):
    """A slow file is not even imported, since some of them load large libraries."""
    return (config.getoption("quick") and collection_path in listed_paths()) or None


def pytest_collection_modifyitems(config, items):
    if config.getoption("quick"):
        config.hook.pytest_deselected(items=[item for item in items if function_of(item.nodeid) in listed()])
        items[:] = [item for item in items if function_of(item.nodeid) not in listed()]


def pytest_terminal_summary(terminalreporter, config):
    if not config.getoption("quick"):
        return
    seconds = Counter()
    for report in terminalreporter.stats.get("passed", ()):
        seconds[function_of(report.nodeid)] += report.duration
    for name, spent in seconds.most_common():
        if spent > SLOW_S:
            terminalreporter.write_line(f"took {spent:.0f} s, so consider it for tests/slow.txt: {name}")
