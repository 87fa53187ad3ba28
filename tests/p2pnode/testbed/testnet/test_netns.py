"""Hosts in namespaces reach each other and this machine, keep their rate and delay, and leave nothing behind."""

import os
import socket
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path

import pytest

from p2pnode.testbed.testnet import netns
from p2pnode.testbed.testnet.netns import NetnsProvider
from p2pnode.testbed.testnet.provider import TestnetFailed
from tests.machines import needs_hosts
from tests.raising import raises

pytestmark = pytest.mark.long


BULK = 4_000_000
AT_40_MBIT_S = BULK * 8 / 40e6

SERVER = """
import socket, sys
server = socket.create_server((sys.argv[1], 7000))
print("up", flush=True)
while True:
    connection, _ = server.accept()
    while data := connection.recv(65536):
        if data == b"?":
            connection.sendall(b"!")
    connection.close()
"""


def on(namespace, work, *args):
    """The result of `work` on a host."""
    with ProcessPoolExecutor(1, get_context("fork"), netns.enter, (namespace,)) as pool:
        return pool.submit(work, *args).result(timeout=30)


def reaches(address):
    try:
        socket.create_connection((address, 7000), 0.5).close()
    except OSError:
        return False
    return True


def send(address, nbytes):
    """Seconds until the server has received this many bytes."""
    with socket.create_connection((address, 7000), 10) as connection:
        began = time.perf_counter()
        connection.sendall(bytes(nbytes))
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(1) == b""
        return time.perf_counter() - began


def round_trip(address):
    """Seconds until the server's answer, the shortest of three."""
    with socket.create_connection((address, 7000), 10) as connection:
        times = []
        for _ in range(3):
            began = time.perf_counter()
            connection.sendall(b"?")
            assert connection.recv(1) == b"!"
            times.append(time.perf_counter() - began)
        return min(times)


def can_beat(seconds, measure, *arguments):
    """Whether one of many tries takes less time. A busy machine may slow down some tries, but it speeds up none."""
    return any(measure(*arguments) < seconds for _ in range(20))


@pytest.fixture
def serve():
    """Starts a server on a host."""
    processes = []

    def start(provider, host):
        command = ["ip", "netns", "exec", provider.namespace(host), "python3", "-c", SERVER, provider.address(host)]
        processes.append(subprocess.Popen(command, stdout=subprocess.PIPE))
        assert processes[-1].stdout.readline() == b"up\n"

    yield start
    for process in processes:
        process.kill()
        process.wait()
        process.stdout.close()


@pytest.fixture(params=["netem", "relay"])
def delayed(request, monkeypatch):
    """Makes hosts behind links with a delay, by the kernel or by a process."""
    if request.param == "relay":
        monkeypatch.setattr(netns, "_has_netem", lambda device: False)

    @contextmanager
    def make(*args, **kwargs):
        with NetnsProvider(*args, **kwargs) as provider:
            if request.param == "netem" and provider._relay is not None:
                pytest.skip("this kernel has no netem")
            yield provider

    return make


@needs_hosts
def test_partition_separates_groups_until_it_heals_and_never_from_this_machine(serve):
    with NetnsProvider(3) as provider:
        for host in range(3):
            serve(provider, host)
        addresses = [provider.address(host) for host in range(3)]
        assert all(map(reaches, addresses))
        assert on(provider.namespace(0), reaches, addresses[1])
        provider.partition([0], [1, 2])
        assert not on(provider.namespace(0), reaches, addresses[1])
        assert not on(provider.namespace(2), reaches, addresses[0])
        assert on(provider.namespace(1), reaches, addresses[2])
        assert reaches(addresses[0])
        provider.heal([0], [1, 2])
        assert on(provider.namespace(0), reaches, addresses[1])


@needs_hosts
def test_link_keeps_its_rate_in_both_directions_and_regains_it(serve):
    with NetnsProvider(2, megabits=40) as provider:
        serve(provider, 1)
        address = provider.address(1)
        assert on(provider.namespace(0), send, address, BULK) > 0.8 * AT_40_MBIT_S
        assert send(address, BULK) > 0.8 * AT_40_MBIT_S
        provider.slow(1, 400)
        assert can_beat(0.8 * AT_40_MBIT_S, send, address, BULK)
        provider.slow(1, None)
        assert send(address, BULK) > 0.8 * AT_40_MBIT_S


@needs_hosts
def test_each_link_delays_both_directions(delayed, serve):
    with delayed(2, delay_s=0.05) as provider:
        for host in (0, 1):
            serve(provider, host)
        assert round_trip(provider.address(0)) >= 2 * 0.05, "one link"
        assert can_beat(4 * 0.05, round_trip, provider.address(0))
        assert on(provider.namespace(0), round_trip, provider.address(1)) >= 4 * 0.05, "two links"


@needs_hosts
def test_delayed_link_carries_many_packets_at_once(delayed, serve):
    """With one packet in flight, a transfer would take one delay for each."""
    with delayed(1, delay_s=0.1) as provider:
        serve(provider, 0)
        assert can_beat(100 * 0.1 / 2, send, provider.address(0), 64 * 100 * 2**10)


@needs_hosts
def test_delayed_link_keeps_its_rate(delayed, serve):
    with delayed(1, megabits=40, delay_s=0.02) as provider:
        serve(provider, 0)
        assert send(provider.address(0), BULK) > 0.8 * AT_40_MBIT_S
        provider.slow(0, 400)
        assert can_beat(0.8 * AT_40_MBIT_S, send, provider.address(0), BULK)


def test_netem_has_room_for_the_packets_in_flight():
    assert netns._netem(0.02, 100.0) == ["netem", "delay", "20000us", "limit", "584", "rate", "100.0mbit"]
    assert netns._netem(0.02, None) == ["netem", "delay", "20000us", "limit", "29167"]


def remains(pid):
    """The devices and namespaces that a process made."""
    places = (("/sys/class/net", ""), ("/sys/class/net", "[.h]*"), ("/run/netns", "-*"))
    return [path.name for folder, end in places for path in Path(folder).glob(f"p2pn{pid}{end}")]


@needs_hosts
@pytest.mark.parametrize("delay_s", [0.0, 0.01])
def test_nothing_remains_even_of_a_killed_process(delay_s):
    code = (
        "import os, signal\nfrom p2pnode.testbed.testnet.netns import NetnsProvider\n"
        f"NetnsProvider(2, None, {delay_s}).__enter__()\nos.kill(os.getpid(), signal.SIGKILL)"
    )
    with subprocess.Popen([sys.executable, "-c", code], env={**os.environ, "PYTHONPATH": str(Path.cwd())}) as killed:
        killed.wait()
    assert remains(killed.pid)
    with NetnsProvider(2, None, delay_s):
        assert len(remains(os.getpid())) == 5
        assert remains(killed.pid) == []
    assert remains(os.getpid()) == []


@needs_hosts
def test_error_of_the_system_is_shown_and_nothing_remains(monkeypatch):
    monkeypatch.setattr(NetnsProvider, "address", lambda self, host: "no.address")
    with raises("testnet.tool-failed", TestnetFailed, match=r"no\.address"), NetnsProvider(2):
        pass
    assert remains(os.getpid()) == []


def test_impossible_hosts_are_refused_with_a_remedy(monkeypatch):
    monkeypatch.setattr(netns.os, "geteuid", lambda: 1000)
    monkeypatch.setattr(netns.shutil, "which", lambda name: f"/sbin/{name}")
    for arguments, code, named in (
        ((251,), "testnet.too-many-hosts", None),
        ((2, None, 0.301), "testnet.delay-too-long", "300 ms"),
        ((2,), "testnet.needs-root", "sudo"),
    ):
        with raises(code, match=named) as refusal:
            NetnsProvider(*arguments)
        assert refusal.value.remedy
    monkeypatch.setattr(netns.shutil, "which", lambda name: None)
    with raises("testnet.no-iproute2"):
        NetnsProvider(2)


@needs_hosts
def test_many_hosts_reach_each_other_without_arp(serve, monkeypatch):
    monkeypatch.setattr(netns, "_NEIGHBOURS_MAX", 8)
    with NetnsProvider(3) as provider:
        serve(provider, 2)
        assert on(provider.namespace(0), reaches, provider.address(2))
        assert reaches(provider.address(2))
        known = netns.run_tool(["ip", "-4", "-n", provider.namespace(0), "neigh"])
        assert [line.split()[-1] for line in known.splitlines()] == ["PERMANENT"] * 2
