"""Threads follow the user's variable, else the cores and the quota; and those of a command sleep when idle."""

import os
import subprocess
import sys

import pytest

from p2pnode.config.site import threads
from p2pnode.config.site.threads import THREADS, prepare_libraries, script_threads, threads_for
from tests.loopback import found_network


@pytest.fixture
def quota_of_eight(monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(threads, "_by_quota", {})
    monkeypatch.setattr(os, "process_cpu_count", lambda: 64)
    monkeypatch.setattr(threads, "usable_cores", lambda: 8)


@pytest.mark.parametrize(
    ("variable", "nodes", "expected"),
    [(None, 1, (8, 8)), (None, 3, (2, 2)), (None, 9, (1, 1)), ("3", 1, (3, 3)), ("5", 4, (2, 5)), (" 3,2", 1, (3, 3))]
    + [(ignored, 2, (4, 4)) for ignored in ("", "0", "-1", "all", "²")],
)
def test_variable_limits_a_node_and_sets_a_scripts_threads(quota_of_eight, variable, nodes, expected):
    os.environ.update({} if variable is None else {THREADS: variable})
    assert (threads_for(nodes=nodes), script_threads(nodes)) == expected
    prepare_libraries()
    assert (threads_for(nodes=nodes), script_threads(nodes)) == expected
    assert os.environ[THREADS] == ("8" if variable is None else variable)


def test_tiny_model_takes_one_thread(quota_of_eight, tmp_path):
    genesis, _ = found_network(tmp_path, 1)
    assert (genesis.training.task, threads_for(genesis)) == ("digits", 1)
    assert threads_for(genesis.model_copy(update={"training": genesis.training.model_copy(update={"task": "a"})})) == 8


def test_libraries_keep_their_own_number_without_a_quota_and_the_users_way_to_wait(quota_of_eight, monkeypatch):
    monkeypatch.setattr(threads, "usable_cores", lambda: 64)
    os.environ["OMP_WAIT_POLICY"] = "ACTIVE"
    prepare_libraries()
    assert (os.environ["OMP_WAIT_POLICY"], os.environ.keys() & {THREADS, "GOMP_SPINCOUNT"}) == ("ACTIVE", set())


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="other systems have other OpenMP libraries")
def test_command_prepares_the_libraries_before_they_load():
    """OpenMP prints the settings that it has read, and BLAS reads them with NumPy."""
    code = """
import os, sys
from p2pnode.__main__ import main
def look(event, details):
    if event == "import" and details[0] == "numpy":
        print(os.getenv("OPENBLAS_THREAD_TIMEOUT"))
sys.addaudithook(look)
sys.argv = ["p2pnode", "--version"]
try:
    main()
finally:
    import torch
    torch.ones(1 << 20).sum()
"""
    clean = {
        name: value for name, value in os.environ.items() if not name.startswith(("OMP_", "GOMP_", "OPENBLAS_THREAD"))
    }
    variables = clean | {"OMP_DISPLAY_ENV": "verbose"}
    done = subprocess.run([sys.executable, "-c", code], env=variables, capture_output=True, text=True, check=True)
    assert "4" in done.stdout.splitlines()
    settings = done.stderr.replace(" ", "")
    assert "GOMP_SPINCOUNT='3000'" in settings or "KMP_BLOCKTIME='0" in settings, done.stderr
