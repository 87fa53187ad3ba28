"""A pytest plugin that divides the tests into two tiers, by the marker `long`.

`scripts/test` runs the tests without this marker, and `scripts/test --long` runs those with it. A path selects all its
tests, unless `--quick` or `--long` names a tier. `CONTRIBUTING.md` says which tests belong where, and
`tests/test_tiers.py` keeps the tests of safety in the quick tier.
"""

import random
import re
from functools import cache

import pytest

STARTED_FIRST = (
    "tests/simulation/test_rounds.py",
    "tests/e2e/",
    "tests/p2pnode/test_integrations.py",
    "tests/stories/",
    "tests/releases/",
    "tests/search/",
    "tests/p2pnode/testbed/experiments/",
    "tests/p2pnode/sitedata/",
    "tests/p2pnode/cli/",
    "tests/p2pnode/loop/distributed/",
    "tests/nodes/",
    "tests/pairs/",
    "tests/simulation/",
    "tests/sabotage/",
    "tests/laws/",
    "tests/fuzz/",
    "tests/p2pnode/network/",
)
"""These paths have the longest files. They start in this order, so that no process is left to work alone at the end."""

_MARKS_THE_FILE = re.compile(r"^pytestmark = .*pytest\.mark\.long\b", re.MULTILINE)


@cache
def is_long_file(path):
    """Returns whether the file marks all its tests as long, without importing it."""
    return bool(_MARKS_THE_FILE.search(path.read_text("utf-8")))


def tier_of(item):
    return "long" if item.get_closest_marker("long") or is_long_file(item.path) else "quick"


def chosen_tier(config):
    """Returns the tier that this run is limited to, or None if it runs both."""
    if config.getoption("long"):
        return "long"
    return "quick" if config.getoption("quick") or not config.getoption("file_or_dir") else None


def pytest_addoption(parser):
    parser.addoption("--quick", action="store_true", help="leave out the long tests, also at the given paths")
    parser.addoption("--long", action="store_true", help="run only the long tests")


def pytest_configure(config):
    config.addinivalue_line("markers", "long: `scripts/test --long` runs this test, and `scripts/test` does not")
    if config.getoption("quick") and config.getoption("long"):
        raise pytest.UsageError("--quick and --long exclude each other. To run all tests, name the folder `tests`.")


def pytest_ignore_collect(collection_path, config):
    """The quick tier does not even import a long file, since some of them load large libraries."""
    if chosen_tier(config) == "quick" and collection_path.match("test_*.py") and is_long_file(collection_path):
        return True
    return None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Each process imports the files in its own order, so one compiles a file and the others find its bytecode."""
    report = yield
    worker = getattr(collector.config, "workerinput", None)
    if worker and chosen_tier(collector.config) == "quick" and isinstance(collector, pytest.Directory):
        random.Random(worker["workerid"]).shuffle(report.result)
    return report


def pytest_collection_modifyitems(config, items):
    if tier := chosen_tier(config):
        config.hook.pytest_deselected(items=[item for item in items if tier_of(item) != tier])
        items[:] = [item for item in items if tier_of(item) == tier]
    items.sort(key=lambda item: ([not item.nodeid.startswith(path) for path in STARTED_FIRST], item.path))
