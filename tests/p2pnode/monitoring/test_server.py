import asyncio
import json
import re
import threading
from pathlib import Path

import aiohttp
import pytest
import uvloop
from typer.testing import CliRunner

from p2pnode import cli
from p2pnode.config.site.home import Home
from p2pnode.errors import LinkError
from p2pnode.monitoring.server import AdminServer
from tests.loopback import PATIENCE_S
from tests.p2pnode.monitoring.test_metrics import STATUS

pytestmark = pytest.mark.long


def status_command(tmp_path, *arguments, reason=None):
    """(exit code, output) of `p2pnode status` with a running server."""

    async def work():
        server = AdminServer("127.0.0.1:0", lambda: {"step": 3}, lambda: reason)
        await server.start()
        Home(tmp_path).admin.write_text(server.address)
        try:
            return await asyncio.to_thread(CliRunner().invoke, cli.app, ["status", str(tmp_path), *arguments])
        finally:
            await server.stop()

    done = asyncio.run(work())
    return done.exit_code, json.loads(done.stdout)


def test_status_command_prints_status_liveness_and_readiness(tmp_path):
    assert status_command(tmp_path, "--json") == (0, {"step": 3})
    assert status_command(tmp_path, "--probe", "live", reason="alone") == (0, {"healthy": True})
    assert status_command(tmp_path, "--probe", "ready", reason="alone") == (1, {"ready": False, "reason": "alone"})
    assert status_command(tmp_path, "--probe", "ready") == (0, {"ready": True, "reason": None})


def test_status_command_uses_no_proxy(tmp_path, monkeypatch):
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
    monkeypatch.delenv("no_proxy", raising=False)
    assert status_command(tmp_path, "--probe", "live") == (0, {"healthy": True})


def test_metrics_are_served_in_the_requested_format():
    async def work():
        server = AdminServer("127.0.0.1:0", lambda: STATUS)
        await server.start()
        try:
            address = f"http://{server.address}/metrics"
            async with aiohttp.ClientSession() as session, session.get(address) as answer:
                plain = answer.content_type, await answer.text()
            accept = {"Accept": "application/openmetrics-text"}
            async with aiohttp.ClientSession() as session, session.get(address, headers=accept) as answer:
                return plain, (answer.content_type, await answer.text())
        finally:
            await server.stop()

    (kind, text), (open_kind, open_text) = asyncio.run(work())
    assert (kind, open_kind) == ("text/plain", "application/openmetrics-text")
    assert "p2pnode_step 3.0" in text.splitlines()
    assert open_text.endswith("# EOF\n")


def test_history_does_not_block_the_event_loop():

    async def work():
        called, release = asyncio.Event(), threading.Event()
        loop = asyncio.get_running_loop()

        def history(since):
            loop.call_soon_threadsafe(called.set)
            assert release.wait(PATIENCE_S)
            return {"since": since}

        server = AdminServer("127.0.0.1:0", dict, history=history)
        await server.start()
        async with aiohttp.ClientSession() as session:
            answer = asyncio.create_task(session.get(f"http://{server.address}/history?since=4"))
            await called.wait()
            release.set()
            assert await (await answer).json() == {"since": 4}
        await server.stop()

    asyncio.run(work())


def answered(hosts, address="127.0.0.1:0", names=("node0", "Node.Example.org"), path="/status"):
    """(status, text) for requests with these Host headers; None sends none."""

    async def one(port, host):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        named = "" if host is None else f"Host: {host.replace('PORT', str(port))}\r\n"
        version = "1.0" if host is None else "1.1"
        writer.write(f"GET {path} HTTP/{version}\r\n{named}Connection: close\r\n\r\n".encode())
        status = (await reader.readline()).split()[1]
        text = (await reader.read()).decode()
        writer.close()
        return int(status), text

    async def work():
        server = AdminServer(address, lambda: {"secret": 1}, lambda: None, lambda since: {"secret": 2}, names)
        await server.start()
        try:
            return [await one(int(server.address.rpartition(":")[2]), host) for host in hosts]
        finally:
            await server.stop()

    return asyncio.run(work())


OWN = ["127.0.0.1:PORT", "localhost:PORT", "LOCALHOST", "localhost.:PORT", "10.1.2.3:PORT", "[::1]:PORT", "[::1]", None]
"""As browsers, tunnels and cluster probes send it."""

NAMES = ["node0:PORT", "node0", "node.example.org:PORT", "node.example.org."]
"""As Prometheus and proxies send it."""

FOREIGN = [
    "evil.example:PORT",
    "evil.example",
    "node0.evil.example:PORT",
    "localhost.evil.example",
    "127.0.0.1.evil.example:PORT",
    "127.0.0.1@evil.example",
    "node1:PORT",
    "",
    ":PORT",
    "0x7f.1:PORT",
    "localhost\r\nHost: evil.example",
    "evil.example\r\nHost: localhost",
]


@pytest.mark.parametrize("path", ["/", "/status", "/metrics", "/history", "/healthz", "/readyz", "/page.js", "/none"])
def test_requests_for_foreign_hosts_are_rejected(path):
    for host, (status, text) in zip(FOREIGN, answered(FOREIGN, path=path), strict=True):
        assert status in (400, 421), host
        assert "secret" not in text
    assert "Remedy" in answered(FOREIGN[:1], path=path)[0][1]


def test_requests_for_own_names_and_addresses_are_answered():
    assert {status for status, _ in answered([*OWN, *NAMES])} == {200}
    assert {status for status, _ in answered(["localhost:PORT"], "localhost:0", ())} == {200}
    assert {status for status, _ in answered(NAMES, names=())} == {421}


def test_prometheus_example_uses_the_nodes_names():
    root = Path(__file__).parents[3]
    asked = re.findall(r'"([^":]+):\d+"', (root / "deploy" / "prometheus.yaml").read_text())
    members = re.findall(r"(\w+):/homes/", (root / "compose.yaml").read_text())
    assert len(asked) >= 4
    assert set(asked) <= set(members)


def test_used_address_is_reported_with_a_remedy():
    async def work():
        one = AdminServer("127.0.0.1:0", dict)
        await one.start()
        try:
            with pytest.raises(LinkError, match="change `admin`"):
                await AdminServer(one.address, dict).start()
        finally:
            await one.stop()

    asyncio.run(work())


def test_clients_that_stall_lose_their_connections_to_newer_ones(monkeypatch):
    monkeypatch.setattr("p2pnode.monitoring.server.CONNECTIONS_MAX", 2)

    async def work():
        server = AdminServer("127.0.0.1:0", lambda: STATUS)
        await server.start()
        clients = []
        for _ in range(5):
            clients.append(await asyncio.open_connection(*server.address.split(":")))
            clients[-1][1].write(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\nGET /sta")
            await clients[-1][0].readuntil(b"}")
        assert [await reader.read() for reader, _ in clients[:2]] == [b"", b""]
        assert not clients[-1][0].at_eof()
        await server.stop()
        for _, writer in clients:
            writer.close()

    for run in (asyncio.run, uvloop.run):
        run(asyncio.wait_for(work(), PATIENCE_S))
