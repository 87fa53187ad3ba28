"""The end of a link, direct and by a relay: messages that were sent before it arrive, and no end waits forever."""

import asyncio
from contextlib import asynccontextmanager

import pytest
import uvloop

from p2pnode.arrays.vectors import digest_of
from p2pnode.errors import WireError
from p2pnode.network import link as link_module
from p2pnode.network.codec import Done, encode
from p2pnode.protocols.effects import Hello
from p2pnode.protocols.header import Slot
from tests.loopback import PATIENCE_S, until
from tests.p2pnode.network.test_mesh import linked, members_of, running, vector
from tests.p2pnode.network.test_routes import members_behind
from tests.relays import relaying

pytestmark = pytest.mark.long


@pytest.fixture(params=["direct", "relayed"])
def network(request, tmp_path, monkeypatch):
    """Makes three linked members. Their links linger for longer than any test, unless it sets less."""
    monkeypatch.setattr(link_module, "LINGER_S", 10 * PATIENCE_S)

    @asynccontextmanager
    async def members():
        async with relaying() as relay:
            found = members_of(tmp_path, 3) if request.param == "direct" else members_behind(tmp_path, 3, relay)
            async with running(*found):
                await linked(*found)
                yield found

    return members


def as_released(link):
    """Let the link end with the first of its channels, as it does up to release 0.2.0."""
    lost = link.lost
    link.lost = lambda reason: lost(reason or ConnectionResetError())


def heard(member, sender):
    return [message for peer, message in member.messages if peer == sender.me]


async def ended(member, peer):
    await until(lambda: peer.me in dict(member.ends), "the end of the link")


@pytest.mark.parametrize("unread", [0, 200])
@pytest.mark.parametrize("leaver", [0, 1], ids=["dialer", "listener"])
def test_stop_delivers_the_last_messages_to_a_slow_peer_of_an_earlier_release(network, leaver, unread):
    async def work():
        async with network() as members:
            a, b, c = members[leaver], members[1 - leaver], members[2]
            as_released(link := b.mesh.link(a.me))
            link.control.transport.pause_reading()
            a.mesh.pause(b.me, True)
            a.mesh.broadcast(Done())
            stop = asyncio.create_task(a.mesh.stop())
            for number in range(unread):
                b.mesh.send(a.me, Hello(number))
                await asyncio.sleep(0)
            await ended(c, a)
            link.control.resume()
            await ended(b, a)
            await asyncio.wait_for(stop, PATIENCE_S)
            assert heard(b, a) == heard(c, a) == [Done()]

    uvloop.run(work())


def test_message_arrives_although_the_end_of_the_vector_channel_overtakes_it(network):
    async def work():
        async with network() as (a, b, _):
            leaving, link = a.mesh.link(b.me), b.mesh.link(a.me)
            leaving.vectors.close()
            await asyncio.wait_for(link.vectors.closed.wait(), PATIENCE_S)
            leaving.control.send(encode(Done()))  # as if the network had delayed this channel
            await until(lambda: b.messages or b.ends, "the message")
            leaving.close()
            await ended(b, a)
            assert heard(b, a) == [Done()]

    uvloop.run(work())


async def stop_while_paused(a, b, last):
    """b pauses after a first message, and has read the `last` one and the end of the channel with it."""
    link, received = b.mesh.link(a.me), b.received
    b.received = lambda *event: (received(*event), b.mesh.pause(a.me, len(b.messages) == 1))
    a.mesh.link(b.me).control.transport.write(b"".join(len(m).to_bytes(4) + m for m in (encode(Hello(0)), last)))
    await until(lambda: b.messages, "the first message")
    link.control.transport.resume_reading()
    await a.mesh.stop()
    await asyncio.wait_for(link.control.closed.wait(), PATIENCE_S)
    assert heard(b, a) == [Hello(0)], "back-pressure holds"


def test_message_that_waits_under_back_pressure_outlives_its_channel(network):
    async def work():
        async with network() as (a, b, _):
            await stop_while_paused(a, b, encode(Done()))
            b.mesh.pause(a.me, False)
            assert (heard(b, a), b.ends) == ([Hello(0), Done()], [(a.me, None)])

    uvloop.run(work())


def test_malformed_last_message_is_blamed_on_its_sender(network):
    async def work():
        async with network() as (a, b, _):
            await stop_while_paused(a, b, b"\xff")
            b.mesh.pause(a.me, False)
            assert [isinstance(reason, WireError) for _, reason in b.ends] == [True]

    uvloop.run(work())


def test_stop_neither_waits_long_for_a_peer_that_reads_nothing_nor_takes_its_vectors(network, monkeypatch):
    async def work():
        async with network() as (a, b, _):
            monkeypatch.setattr(link_module, "LINGER_S", 0.3)
            b.mesh.pause(a.me, True)
            stop = asyncio.create_task(a.mesh.stop())
            await until(lambda: a.ends, "the end of the other link")
            b.mesh.stream(a.me, Slot(0), digest_of(vector(0)), vector(0))
            await asyncio.wait_for(stop, PATIENCE_S)
            await ended(b, a)
            assert (a.mesh.connected, a.vectors) == ((), [])

    uvloop.run(work())


def test_link_whose_vector_channel_alone_is_cut_is_reopened(network, monkeypatch):
    async def work():
        async with network() as (a, b, c):
            monkeypatch.setattr(link_module, "LINGER_S", 0.05)
            a.mesh.link(b.me).vectors.transport.abort()
            await ended(b, a)
            await ended(a, b)
            await linked(a, b, c)

    uvloop.run(work())
