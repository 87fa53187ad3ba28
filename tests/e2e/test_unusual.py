"""Real nodes that moved, start late, have a wrong clock, or cannot write to their disk."""

import asyncio
import itertools
import random
import re
import subprocess
import sys
import time

import pytest
import uvloop

from p2pnode.errors import EXIT_FAILED, EXIT_SETTINGS
from p2pnode.node.runtime.build import build_node
from p2pnode.testbed.testnet.testnet import free_ports
from tests.loopback import LogBook, found_network, until
from tests.machines import needs_mounts

pytestmark = pytest.mark.long


RUN_S = 60.0


def start(*homes):
    """Nodes that run in this process, and the task of each."""
    nodes = [build_node(home, LogBook()) for home in homes]
    return nodes, [asyncio.create_task(node.run()) for node in nodes]


async def results(runs):
    return await asyncio.wait_for(asyncio.gather(*runs), RUN_S)


def faults(*nodes):
    return [fault for node in nodes for fault in node._log.of("fault")]


def move(home):
    """Give the node another address, and return it."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    text, count = re.subn(r'listen = "[^"]*"', f'listen = "{address}"', home.config.read_text())
    assert count == 1
    home.config.write_text(text)
    return address


def test_moved_node_that_dials_its_peers_needs_no_announcement(tmp_path):
    _, homes = found_network(tmp_path, 5, 1, steps=40)

    async def work():
        (first, *others), runs = start(*homes)
        await until(lambda: first.core.engine.position.step >= 5, "a few steps")
        first.stop()
        await runs[0]
        move(homes[0])
        (again,), (run,) = start(homes[0])
        assert (await results([*runs[1:], run]))[-1].aggregated.keys() == {f"node{i}" for i in range(5)}
        for other in others:
            assert [link["peer"] for link in other._log.of("connected")].count("node0") == 2
        assert faults(first, again, *others) == []

    uvloop.run(work())


def test_last_member_without_an_open_port_takes_all_steps(tmp_path):
    _, homes = found_network(tmp_path, 3, steps=5)
    move(homes[2])

    async def work():
        nodes, runs = start(*homes)
        assert [result.steps for result in await results(runs)] == [5] * 3
        assert faults(*nodes) == []

    uvloop.run(work())


def test_node_started_after_the_end_finishes_with_the_model_of_the_others(tmp_path):
    _, homes = found_network(tmp_path, 5, 1, steps=20)

    async def work():
        others, runs = start(*homes[:4])
        await until(lambda: all(node.core.engine.finished for node in others), "the end")
        (late,), (run,) = start(homes[4])
        *finished, result = await results([*runs, run])
        assert late.core.engine.finished
        assert [each.steps for each in finished] == [20] * 4
        assert result.accuracy >= min(each.accuracy for each in finished) - 0.05
        assert faults(late, *others) == []

    uvloop.run(work())


def test_wall_clock_decides_nothing(tmp_path, monkeypatch):
    """Each call returns a random time between 1970 and 2070."""
    _, homes = found_network(tmp_path, 5, 1, steps=6)
    times, calls = random.Random(0), itertools.count()

    def random_time():
        next(calls)
        return times.uniform(0, 100 * 365.25 * 86400)

    async def work():
        nodes, runs = start(*homes)
        assert [result.steps for result in await results(runs)] == [6] * 5
        assert faults(*nodes) == []

    monkeypatch.setattr(time, "time", random_time)
    uvloop.run(work())
    assert next(calls) >= 10, "nodes record the times of their steps"


BOTH = """
import sys
from p2pnode.__main__ import main
for words in (["run"], ["doctor", "--patience", "0.1"]):
    sys.argv[1:] = [*words, sys.argv[-1]]
    try:
        main()
    except SystemExit as ended:
        print("exit code", ended.code)
"""
"""One process for two commands, as both load torch."""


@needs_mounts
def test_read_only_disk_is_refused_with_a_remedy_and_reported_by_doctor(tmp_path):
    _, (home, *_) = found_network(tmp_path, 5, 1)
    before = {path: path.read_bytes() for path in home.path.rglob("*") if path.is_file()}
    mounted = f"mount --bind {home.path} {home.path} && mount -o remount,bind,ro {home.path} && exec "
    line = f"{mounted}{sys.executable} -c '{BOTH}' {home.path}"
    done = subprocess.run(
        ["unshare", "-m", "sh", "-c", line], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    output = " ".join(done.stdout.split())
    assert "Traceback" not in output
    for code in (EXIT_SETTINGS, EXIT_FAILED):
        told, _, output = output.partition(f"exit code {code}")
        assert "Read-only file system. Remedy: " in told, done.stdout
    assert {path: path.read_bytes() for path in home.path.rglob("*") if path.is_file()} == before
