"""A pytest plugin that divides the tests into three tiers, by the markers `long` and `nightly`.

`scripts/test` runs the tests without these markers, and `--long` and `--nightly` run the other tiers. A test
with both markers is nightly. A path selects all its tests, unless an option names a tier. `CONTRIBUTING.md` says which
tests belong where, and `tests/test_tiers.py` keeps the tests that guard a promise in the first two tiers.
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
    "tests/benchmarks/papers/",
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

TIERS = "quick", "long", "nightly"

_MARKS_OF_FILE = re.compile(r"^pytestmark = .*", re.MULTILINE)


def latest_tier(markers):
    """Returns the tier of a test that has the markers of these names."""
    return next((tier for tier in reversed(TIERS) if tier in markers), "quick")


@cache
def tier_of_file(path):
    """Returns the earliest tier in which the file can have tests, without importing it."""
    marks = " ".join(_MARKS_OF_FILE.findall(path.read_text("utf-8")))
    return latest_tier(re.findall(r"pytest\.mark\.(\w+)", marks))


def tier_of(item):
    return latest_tier({tier_of_file(item.path), *(marker.name for marker in item.iter_markers())})


def chosen_tier(config):
    """Returns the tier that this run is limited to, or None if it runs all."""
    default = None if config.getoption("file_or_dir") else "quick"
    return next(filter(config.getoption, TIERS), default)


def pytest_addoption(parser):
    for tier in TIERS:
        parser.addoption(f"--{tier}", action="store_true", help=f"run only the {tier} tests, also at the given paths")


def pytest_configure(config):
    for tier in TIERS[1:]:
        config.addinivalue_line("markers", f"{tier}: `scripts/test --{tier}` runs this test")
    if len(given := [f"--{tier}" for tier in TIERS if config.getoption(tier)]) > 1:
        raise pytest.UsageError(f"{' and '.join(given)} exclude each other. To run all tests, name the folder `tests`.")


def pytest_ignore_collect(collection_path, config):
    """A tier does not even import the files of a later one, since some of them load large libraries."""
    if (tier := chosen_tier(config)) and collection_path.match("test_*.py"):
        return TIERS.index(tier_of_file(collection_path)) > TIERS.index(tier) or None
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
