"""Streams through real relays and proxies on loopback, and the cause of each failure."""

import asyncio
import random
import socket
import ssl
from contextlib import asynccontextmanager
from dataclasses import replace
from ipaddress import ip_address

import pytest

from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.relay_url import RelayUrl
from p2pnode.network.relay import connect as connecting
from p2pnode.network.relay.client import listen_at
from p2pnode.network.relay.connect import Route, check_relay, connect
from p2pnode.network.relay.failures import Cause, Unreachable
from p2pnode.network.relay.server import new_token, relay_context
from p2pnode.testbed.testnet.testnet import free_ports
from tests.loopback import until
from tests.nat import ConnectProxy, copy
from tests.p2pnode.network.test_mesh import on_both_loops
from tests.relays import certificate_file, linger_for_ever, open_stream, relaying

pytestmark = pytest.mark.long


CALLER, CALLEE = NodeKey.of_seed(bytes(32)), NodeKey.of_seed(b"\1" * 32)
LOOPBACK = ip_address("127.0.0.1")


@pytest.fixture(autouse=True)
def no_proxy_or_roots(monkeypatch):
    for name in ("https_proxy", "no_proxy", "ssl_cert_file", "requests_ca_bundle", "curl_ca_bundle"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


@asynccontextmanager
async def echoing(url, identity=CALLEE, greeting=b"", **options):
    """A listener that sends a greeting, and then all that it gets. Yields its reports."""
    reports, tasks = [], []

    async def echo(connection):
        reader, writer = await asyncio.open_connection(sock=connection)
        writer.write(greeting)
        await copy(reader, writer)

    def accept(connection, caller):
        tasks.append(asyncio.create_task(echo(connection)))

    tasks.append(asyncio.create_task(listen_at(url, identity, accept, report=reports.append, **options)))
    try:
        await until(lambda: reports, "the registration")
        yield reports
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def route(*urls, address=None, room=b""):
    return Route(CALLER, CALLEE.public_key, address, urls, room)


async def echoed(to, data=b"hello", more=0):
    reader, writer = await open_stream(to)
    writer.write(data)
    try:
        return await reader.readexactly(len(data) + more)
    finally:
        writer.close()


async def causes(to, seconds=10):
    with pytest.raises(Unreachable) as raised:
        await open_stream(to, seconds=seconds)
    assert not any(secret in f"{raised.value} {raised.value!r}" for secret in ("sesame", *(u.token for u in to.relays)))
    assert (raised.value.code, raised.value.text) == ("link.unreachable", str(raised.value))
    return [failure.cause for failure in raised.value.failures]


class NamingProxy(ConnectProxy):
    """Alone knows that every name is loopback. With `shown`, it opens TLS and shows that certificate."""

    shown = trusted = None

    async def open(self, target):
        return await asyncio.open_connection("127.0.0.1", int(target.rpartition(":")[2]))

    async def _tunnel(self, target, reader, writer):
        if self.shown is None:
            return await super()._tunnel(target, reader, writer)
        port, trust = int(target.rpartition(":")[2]), ssl.create_default_context(cafile=self.trusted)
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port, ssl=trust)
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await writer.start_tls(relay_context(self.shown, self.shown))
        return await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))


@asynccontextmanager
async def proxying(monkeypatch):
    proxy = NamingProxy()
    server = await asyncio.start_server(proxy.serve, "127.0.0.1", 0)
    proxy.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    monkeypatch.setenv("HTTPS_PROXY", f"http://site:open%20sesame@{proxy.address}")
    lookup = asyncio.get_running_loop().getaddrinfo

    async def local_names_only(host, *arguments, **options):
        if host.endswith(".test"):
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return await lookup(host, *arguments, **options)

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", local_names_only)
    try:
        yield proxy
    finally:
        server.close()


def named(url):
    return replace(url, address=url.address.replace("127.0.0.1", "relay.test"))


@pytest.mark.parametrize("secure", [False, True])
@on_both_loops
async def test_bytes_arrive_whole_and_the_stream_ends_at_both_sides(tmp_path, monkeypatch, secure):
    pem = certificate_file(tmp_path / "relay.pem", LOOPBACK)
    monkeypatch.setenv("SSL_CERT_FILE", str(pem))
    linger_for_ever(monkeypatch)
    data = random.Random(0).randbytes(3_000_000)
    async with relaying(tls=relay_context(pem, pem) if secure else None) as relay, echoing(relay.url):
        assert await echoed(route(relay.url), data) == data
        await until(lambda: len(relay._admitted) == 1, "the end of the stream")
        assert (relay.streams, relay.bytes_forwarded) == (0, 2 * len(data))


@on_both_loops
async def test_last_bytes_arrive_although_the_sender_has_closed():
    data, received = random.Random(0).randbytes(2_000_000), asyncio.Queue()
    async with relaying() as relay:
        listening = asyncio.create_task(listen_at(relay.url, CALLEE, lambda stream, _: received.put_nowait(stream)))
        await until(lambda: relay._listeners)
        _, writer = await open_stream(route(relay.url))
        writer.write(data)
        writer.close()
        reader, writer = await asyncio.open_connection(sock=await received.get())
        assert await reader.read() == data
        writer.close()
        listening.cancel()


@on_both_loops
async def test_listener_returns_after_a_restart_of_the_relay():
    (port,), token = free_ports(1), new_token()
    async with relaying(port=port, token=token) as relay, echoing(relay.url) as reports:
        relay.task.cancel()
        await until(lambda: reports[-1] and reports[-1].cause is Cause.CLOSED, "the loss")
        async with relaying(port=port, token=token):
            await until(lambda: reports[-1] is None, "the new registration")
            assert await echoed(route(relay.url)) == b"hello"


@on_both_loops
async def test_one_key_listens_in_several_rooms():
    async with (
        relaying() as relay,
        echoing(relay.url, greeting=b"1", room=b"first"),
        echoing(relay.url, greeting=b"2", room=b"second"),
    ):
        answers = [await echoed(route(relay.url, room=room), b"", 1) for room in (b"second", b"first", b"third")]
        assert answers == [b"2", b"1", b"1"]


@on_both_loops
async def test_direct_address_is_preferred_and_a_silent_one_costs_only_its_head_start(tmp_path, monkeypatch):
    async with relaying() as relay, echoing(relay.url):
        with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
            both = route(relay.url, address=f"127.0.0.1:{server.getsockname()[1]}")
            monkeypatch.setattr(connecting, "HEAD_START_S", 60)
            direct = await connect(both, asyncio.Protocol)  # it fills the backlog: the port drops further packets
            monkeypatch.setattr(connecting, "HEAD_START_S", 0.05)
            relayed = await asyncio.wait_for(connect(both, asyncio.Protocol, seconds=600), 30)
            assert (direct.way.relay, relayed.way.relay) == (None, relay.url)
            assert await causes(replace(both, relays=()), 0.1) == [Cause.SILENT]
            direct.transport.abort()
            relayed.transport.abort()


@on_both_loops
async def test_each_failure_at_a_relay_has_its_cause(tmp_path, monkeypatch):
    closed = f"127.0.0.1:{free_ports(1)[0]}"
    web = await asyncio.start_server(lambda _, w: (w.write(b"HTTP/1.1 403 No\r\n\r\n"), w.close()), "127.0.0.1", 0)
    async with relaying() as relay:
        url = relay.url
        assert await check_relay(url, CALLER) is None
        assert await causes(route(url, address=closed)) == [Cause.CLOSED, Cause.ABSENT]
        others = (
            replace(url, token=new_token()),
            replace(url, secure=True),
            replace(url, address=f"127.0.0.1:{web.sockets[0].getsockname()[1]}"),
        )
        assert await causes(route(*others)) == [Cause.TOKEN_REFUSED, Cause.NOT_A_RELAY, Cause.NOT_A_RELAY]
        async with echoing(url, welcome=lambda caller: caller != CALLER.public_key):
            assert await causes(route(url)) == [Cause.DECLINED]
    pem = certificate_file(tmp_path / "relay.pem", "other.test")
    async with relaying(tls=relay_context(pem, pem)) as relay:
        assert await causes(route(relay.url, replace(relay.url, secure=False))) == [
            Cause.UNKNOWN_ROOT,
            Cause.NOT_A_RELAY,
        ]
        for path, cause in (pem, Cause.BAD_CERTIFICATE), (tmp_path / "missing", Cause.BAD_SETTING):
            monkeypatch.setenv("SSL_CERT_FILE", str(path))
            assert await causes(route(relay.url)) == [cause]
    web.close()


def test_proxy_with_a_password_carries_relayed_and_direct_streams(monkeypatch):
    async def work():
        server = await asyncio.start_server(copy, "127.0.0.1", 0)
        peer = f"peer.test:{server.sockets[0].getsockname()[1]}"
        async with relaying() as relay, proxying(monkeypatch) as proxy, echoing(url := named(relay.url)):
            assert await echoed(route(url)) == await echoed(route(address=peer)) == b"hello"
            assert proxy.targets == [url.address] * 3 + [peer]
            nowhere = RelayUrl(f"relay.test:{free_ports(1)[0]}", url.token)
            assert await causes(route(nowhere)) == [Cause.PROXY_REFUSES]
            for setting, cause in {
                proxy.address: Cause.PROXY_PASSWORD,
                f"http://site:sesame@{proxy.address}": Cause.PROXY_PASSWORD,
                f"http://site:sesame@127.0.0.1:{free_ports(1)[0]}": Cause.PROXY_UNREACHABLE,
                f"socks5://site:sesame@{proxy.address}": Cause.BAD_SETTING,
                f"http://site:sesame/1@{proxy.address}": Cause.BAD_SETTING,
            }.items():
                monkeypatch.setenv("HTTPS_PROXY", setting)
                assert await causes(route(url)) == [cause]
            monkeypatch.setenv("NO_PROXY", "example.org,.test")
            assert await causes(route(url, address=peer)) == [Cause.UNKNOWN_NAME] * 2
        server.close()

    asyncio.run(work())


def test_proxy_that_inspects_tls_needs_only_its_root(tmp_path, monkeypatch):
    async def work():
        pem = certificate_file(tmp_path / "relay.pem", LOOPBACK)
        async with relaying(tls=relay_context(pem, pem)) as relay, proxying(monkeypatch) as proxy:
            proxy.shown, proxy.trusted = certificate_file(tmp_path / "institution.pem", "relay.test"), pem
            url = named(relay.url)
            assert await causes(route(url)) == [Cause.UNKNOWN_ROOT]
            monkeypatch.setenv("SSL_CERT_FILE", str(proxy.shown))
            async with echoing(url):
                assert await echoed(route(url)) == b"hello"

    asyncio.run(work())
