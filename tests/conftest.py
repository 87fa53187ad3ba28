"""Tests draw the same random numbers in each run. Only keys, tokens and ports differ.

They run in several processes, so torch takes one thread in each, unless a test sets more.
"""

import gc
import itertools
import logging
import math
import os
import signal
import sys
from contextlib import ExitStack, suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import settings
from numpy.random import default_rng
from typer.main import get_command

from p2pnode import cli
from p2pnode.arrays import scratch
from p2pnode.cli import lazy_commands
from p2pnode.testbed.testnet import provider
from tests.commands import Commands
from tests.full_rounds import in_full_rounds
from tests.randomness import seed_global_randomness
from tests.startup import sitecustomize, warm_server, warm_start

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ["PYTHONPATH"] = os.pathsep.join(
    filter(None, (os.environ.get("PYTHONPATH"), str(Path(sitecustomize.__file__).parent)))
)
AS_THE_SERVER = warm_start.fingerprint()

built_once = cache(get_command)
"""Typer builds all commands anew for each call, which takes longer than most of them."""

# A command's module that is first imported during a test would keep that test's monkeypatched functions for ever.
for module in lazy_commands.MODULES.values():
    import_module(module)

pytest_plugins = ["tests.tiers", "tests.slowest_files"]

settings.register_profile("explore", settings.get_profile("ci"), derandomize=False)


def pytest_configure(config):
    """Give each test process ports of its own, below those of the commands that tests start. All share one server."""
    if worker := getattr(config, "workerinput", None):
        position = int(worker["workerid"].removeprefix("gw"))
        provider.PORTS = range(10000 + position, provider.PORTS.start, worker["workercount"])
    else:
        take_turns_less_often()
        server = ExitStack()
        config.add_cleanup(server.close)
        is_quick = config.pluginmanager.get_plugin("tests.tiers").chosen_tier(config) == "quick"
        os.environ[warm_start.SERVER] = server.enter_context(warm_server.serving(tables_and_scripts=not is_quick))


def take_turns_less_often():
    """Let no thread that wakes up interrupt a running one. Real nodes then take a tenth less time on busy cores."""
    with suppress(AttributeError, OSError):  # only Linux has this policy; all processes of the tests inherit it
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def pytest_collectstart():
    """Constants and parameters of tests are drawn before any fixture runs."""
    seed_global_randomness()


def pytest_make_parametrize_id(val, argname):
    """A long text may hold a random key, and all test processes must collect the same names."""
    return argname if isinstance(val, str | bytes) and len(val) > 100 else None


@pytest.fixture(autouse=True, scope="module")
def earlier_objects_frozen():
    """Libraries and tests stay once they are loaded. Without them, a garbage collection takes no time, nor does the
    search of `attach` for tensors. Each file does this anew, since earlier ones load libraries, or undo the freezing.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def loggers_of_torch_propagate():
    """Otherwise pytest adds its handlers to dozens of them for each test, which takes longer than most tests do."""
    for name, logger in list(logging.root.manager.loggerDict.items()):
        if name.startswith("torch.") and isinstance(logger, logging.Logger) and name != "torch.__trace":
            logger.propagate = True


@pytest.fixture(autouse=True)
def seeded(monkeypatch):
    """Also seeds the generators that would ask the system for a seed. Each gets another one."""
    seed_global_randomness()
    seeds = itertools.count(2**64)
    monkeypatch.setattr(
        "numpy.random.default_rng", lambda seed=None: default_rng(next(seeds) if seed is None else seed)
    )


@pytest.fixture(autouse=True)
def signals_as_before(monkeypatch):
    """Commands keep their signal handlers until the process ends, and tests run many in one process.

    A stop that is slow on a busy machine must not end that process either.
    """
    monkeypatch.setattr("p2pnode.system.forced_exit.HUNG_S", math.inf)
    monkeypatch.setattr("p2pnode.system.forced_exit.GRACE_S", math.inf)
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture
def on_disk():
    """A folder for large vectors. `scripts/test` may keep `tmp_path` in memory, where a node maps none from files."""
    with TemporaryDirectory() as folder:
        if not scratch.overwrites_in_place(Path(folder)):
            pytest.skip("needs ext4 or XFS")
        yield Path(folder)


@pytest.fixture
def in_memory(monkeypatch):
    """The folders that this test and its processes get from `tempfile` lie in memory, if `tmp_path` does."""
    if root := os.environ.get("PYTEST_DEBUG_TEMPROOT"):
        monkeypatch.setenv("TMPDIR", root)
        monkeypatch.setattr("tempfile.tempdir", root)


@pytest.fixture
def full_rounds():
    """Each round of `consensus` in this process counts all local steps of all members; see `tests/full_rounds.py`."""
    with in_full_rounds():
        yield


@pytest.fixture(scope="session")
def forks():
    """Starts commands that run at the same time; see `Commands.within`."""
    return Commands(os.environ[warm_start.SERVER])


@pytest.fixture
def warm(monkeypatch):
    """The Python processes of this test start with torch and p2pnode loaded; see `tests/startup/warm_start.py`."""
    if sys.platform == "linux":
        monkeypatch.setenv(warm_start.WANTED, AS_THE_SERVER)


@pytest.fixture
def call(monkeypatch, capsys):
    """Runs the command line as `python -m p2pnode` does: (exit code, standard output, standard error)."""
    monkeypatch.setattr("typer.main.get_command", built_once)

    def run(*arguments):
        monkeypatch.setattr(sys, "argv", ["p2pnode", *map(str, arguments)])
        with pytest.raises(SystemExit) as ended:
            cli.run(0.0)
        out, err = capsys.readouterr()
        return ended.value.code or 0, out, err

    return run
