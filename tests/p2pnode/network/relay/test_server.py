"""The relay's limits, and what a site with its token still cannot do."""

import asyncio
import socket
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import aiohttp
import pytest

from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.settings import split_address
from p2pnode.network.relay import server
from p2pnode.network.relay.client import listen_at
from p2pnode.network.relay.connect import check_relay
from p2pnode.network.relay.failures import Cause
from p2pnode.network.relay.greeting import CHUNK_BYTES_MAX, PATH, RelayAnswer, RelayRequest, Request, place_of
from p2pnode.network.relay.outbound import is_exempt
from p2pnode.network.relay.seats import Seats
from tests.loopback import until
from tests.p2pnode.network.relay.test_connect import CALLEE, CALLER, causes, echoed, echoing, route
from tests.p2pnode.network.test_mesh import on_both_loops
from tests.relays import open_stream, relaying

pytestmark = pytest.mark.long


THIEF = NodeKey.of_seed(b"\2" * 32)


@asynccontextmanager
async def asking(url, wish, signer, key=None, target=bytes(32), address=None, challenge=None):
    """A WebSocket that has sent a request."""
    async with aiohttp.ClientSession() as session, session.ws_connect(f"{url}{PATH}") as websocket:
        request = Request(wish, (key or signer).public_key, place_of(address or url.address, b""), target)
        given = await websocket.receive_bytes()
        await websocket.send_bytes(request.encode(challenge or given, url.token, signer))
        yield websocket


async def verdict(websocket):
    return RelayAnswer((await websocket.receive_bytes())[0])


@on_both_loops
async def test_nobody_takes_the_place_of_another_key():
    async with relaying() as relay, echoing(url := relay.url):
        async with asking(url, RelayRequest.LISTEN, THIEF, key=CALLEE) as forged:
            assert await verdict(forged) is RelayAnswer.REFUSED
        async with asking(url, RelayRequest.LISTEN, CALLEE, challenge=bytes(32)) as replayed:
            assert await verdict(replayed) is RelayAnswer.REFUSED
        async with asking(url, RelayRequest.LISTEN, CALLEE, address="false-relay.test:443") as passed_on:
            assert await verdict(passed_on) is RelayAnswer.GRANTED
            assert await echoed(route(url)) == b"hello"
        async with echoing(replace(url, path="/false-relay"), greeting=b"false"):
            assert await echoed(route(url)) == b"hello"


@on_both_loops
async def test_only_the_called_key_answers_and_a_silent_listener_is_reported(monkeypatch):
    async with relaying() as relay, asking(url := relay.url, RelayRequest.LISTEN, CALLEE) as listener:
        assert await verdict(listener) is RelayAnswer.GRANTED
        async with asking(url, RelayRequest.CALL, CALLER, target=CALLEE.public_key) as caller:
            call = await listener.receive_bytes()
            assert call[32:] == CALLER.public_key
            async with asking(url, RelayRequest.ANSWER, THIEF, target=call[:32]) as thief:
                assert await verdict(thief) is RelayAnswer.ABSENT
            async with asking(url, RelayRequest.ANSWER, CALLEE, target=call[:32]) as callee:
                assert await verdict(callee) is await verdict(caller) is RelayAnswer.GRANTED
                with suppress(OSError):
                    await caller.send_bytes(bytes(CHUNK_BYTES_MAX + 2))
                assert (await callee.receive()).type is aiohttp.WSMsgType.CLOSE
        monkeypatch.setattr(server, "ANSWER_S", 0.05)
        assert await causes(route(url)) == [Cause.ABSENT]


@on_both_loops
async def test_idle_connections_displace_each_other_and_end(monkeypatch):
    monkeypatch.setattr(server, "WAITING_MAX", 8)
    async with relaying() as relay, echoing(relay.url):
        idle = [socket.create_connection(split_address(relay.url.address)) for _ in range(40)]
        await until(lambda: relay.refused["displaced"] == 32, "the oldest have left")
        assert await echoed(route(relay.url)) == b"hello"
        monkeypatch.setattr(server, "GREETING_S", 0.05)
        idle.append(socket.create_connection(split_address(relay.url.address)))
        await until(lambda: relay.refused["idle"], "the deadline")
        for connection in idle:
            connection.close()


@on_both_loops
async def test_full_relay_says_so_and_keeps_its_streams():
    async with relaying(connections_max=3) as relay, echoing(relay.url):
        reader, writer = await open_stream(route(relay.url))
        assert (await check_relay(relay.url, THIEF)).cause is Cause.RELAY_FULL
        writer.write(b"still")
        assert await reader.readexactly(5) == b"still"
        writer.close()


@on_both_loops
async def test_relay_reads_no_faster_than_the_receiver():
    async with relaying() as relay:
        streams = []
        listening = asyncio.create_task(listen_at(relay.url, CALLEE, lambda stream, _: streams.append(stream)))
        await until(lambda: relay._listeners)
        _, writer = await open_stream(route(relay.url))
        writer.write(bytes(100 * 2**20))
        await until(lambda: relay.bytes_forwarded)
        forwarded = -1
        while forwarded != (forwarded := relay.bytes_forwarded):
            await asyncio.sleep(0.2)
        assert forwarded < 50 * 2**20  # the system's buffers take most of it
        writer.transport.abort()
        streams[0].close()
        listening.cancel()


def test_flood_from_one_address_displaces_only_itself():
    waiting, admitted = Seats(4), Seats(4)
    assert [waiting.push(guest, guest[0]) for guest in ("a1", "b1", "b2", "b3", "b4", "c1")][4:] == ["b1", "b2"]
    leaving = [admitted.offer(guest, guest[0]) for guest in ("b1", "b2", "b3", "b4", "b5", "a1", "a2", "a3")]
    assert leaving[4:] == ["b5", "b4", "b3", "a3"]
    admitted.leave("a1")
    assert (admitted.offer("b6", "b"), len(admitted)) == (None, 4)


@pytest.mark.parametrize(
    ("address", "exempt", "not_exempt"),
    [
        (
            "a.Example.org:443",
            ["example.org", ".example.org", "*.example.org", "x, a.example.org:443", "*"],
            ["", "ample.org", "a.example.org:80", "."],
        ),
        (
            "10.1.2.3:7000",
            ["10.0.0.0/8", "10.1.2.3", "10.1.2.3:7000", "*"],
            ["10.1.2.3:80", "10.2.0.0/16", "::/0"],
        ),
        ("[fd00::1]:7000", ["fd00::/8", "[fd00::1]:7000", "fd00::1"], ["10.0.0.0/8"]),
        ("localhost:1", [""], []),
        ("127.0.0.2:1", [""], []),
    ],
)
def test_no_proxy_lists_names_domains_addresses_and_networks(address, exempt, not_exempt):
    assert [one for one in exempt + not_exempt if is_exempt(address, one)] == exempt
