"""A pytest plugin: `--record` writes how long each test function takes to `tests/durations.txt`.

The unit is a core-second: a test's wall time, times its process's share of a core. With four processes on two cores,
that share is a half. So the sum of a run, divided by the cores, is its wall time without the start.

A fixture of a module or session is set up by whichever test comes first. Its time is kept apart, and is noted for every
function that uses it.
"""

import re
import time
from collections import Counter, defaultdict
from functools import cache
from math import isclose
from pathlib import Path
from typing import NamedTuple

import pytest

from p2pnode.config.site.cores import usable_cores

ROOT = Path(__file__).parents[1]
FILE = ROOT / "tests/durations.txt"

HEADER = "# Written by `scripts/test --record`: a test function, its core-seconds, and those of its shared fixtures."

_TEST = re.compile(r"^(?:async def |def |class )?([Tt]est\w*)", re.MULTILINE)


class Duration(NamedTuple):
    """The core-seconds of all cases of a function, and of the fixtures that it shares with other functions."""

    own: float
    shared: float = 0.0

    def resembles(self, other):
        """Return whether the two differ only as much as two runs do."""
        return all(isclose(*pair, rel_tol=0.25, abs_tol=0.05) for pair in zip(self, other, strict=True))


def function_of(test_id):
    """Return the id of a test without its parameters or methods: `tests/test_x.py::test_y`."""
    return "::".join(test_id.partition("[")[0].split("::")[:2])


def file_of(test_id):
    return test_id.partition("::")[0]


@cache
def functions_in(file):
    """Return the ids of the tests that a file defines, without importing it. A missing file defines none."""
    path = ROOT / file
    return {f"{file}::{name}" for name in _TEST.findall(path.read_text("utf-8"))} if path.is_file() else set()


def exists(function):
    return function in functions_in(file_of(function))


def load(path=FILE):
    """Return the durations by function, without the functions that no longer exist."""
    rows = (line.split() for line in path.read_text("utf-8").splitlines() if not line.startswith("#"))
    return {function: Duration(*map(float, seconds)) for function, *seconds in rows if exists(function)}


def save(durations):
    lines = [
        f"{function} {own:.2f} {shared:.2f}".removesuffix(" 0.00")
        for function, (own, shared) in sorted(durations.items())
    ]
    FILE.write_text("\n".join([HEADER, *lines, ""]), "utf-8")


def seconds_by_file(durations):
    """Return the core-seconds of each file. Its shared fixtures count once, by the function that needs most of them."""
    own, shared = Counter(), Counter()
    for function, duration in durations.items():
        file = file_of(function)
        own[file] += duration.own
        shared[file] = max(shared[file], duration.shared)
    return own + shared


class Stopwatch:
    """Runs in each test process, and adds to the reports what `Recorder` cannot see."""

    def __init__(self):
        self.cases = Counter()
        self.fixtures = {}
        self.in_shared_fixtures = 0.0

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self):
        report = yield
        self.cases.update(function_of(node.nodeid) for node in report.result if isinstance(node, pytest.Item))
        return report

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        began = time.perf_counter()
        try:
            return (yield)
        finally:
            if fixturedef.scope != "function":
                self.fixtures[fixturedef.argname, fixturedef.baseid] = spent = time.perf_counter() - began
                self.in_shared_fixtures += spent

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item):
        report = yield
        report.cases = self.cases[function_of(item.nodeid)]
        report.own_s, self.in_shared_fixtures = max(0.0, report.duration - self.in_shared_fixtures), 0.0
        report.shared_s = sum(
            spent
            for (name, place), spent in self.fixtures.items()
            if name in item.fixturenames and item.nodeid.startswith(place)
        )
        return report


class Recorder:
    """Runs in the main process. It records a function only if all its cases ran, and none failed."""

    def __init__(self):
        self.reports = defaultdict(list)

    def pytest_runtest_logreport(self, report):
        self.reports[function_of(report.nodeid)].append(report)

    def pytest_sessionfinish(self, session):
        share = min(1, usable_cores() / (session.config.getoption("numprocesses", 0) or 1))
        durations = load()
        for function, reports in self.reports.items():
            ended = sum(report.when == "teardown" for report in reports)
            if any(report.failed for report in reports) or ended != reports[0].cases:
                continue
            if function in durations and not any(report.when == "call" and report.passed for report in reports):
                continue  # a machine that skips a test learns nothing of its duration
            own, shared = sum(report.own_s for report in reports), max(report.shared_s for report in reports)
            measured = Duration(share * own, share * shared)
            if function not in durations or not measured.resembles(durations[function]):
                durations[function] = measured
        save(durations)


def pytest_addoption(parser):
    parser.addoption("--record", action="store_true", help="write the durations of these tests to tests/durations.txt")


def pytest_configure(config):
    if config.getoption("record"):
        config.pluginmanager.register(Stopwatch())
        if not hasattr(config, "workerinput"):
            config.pluginmanager.register(Recorder())
