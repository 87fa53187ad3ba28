"""Either member opens the link."""

import asyncio
import random
import socket

import pytest

from p2pnode.network import addresses, dialer
from p2pnode.network.codec import Done
from tests.loopback import until
from tests.p2pnode.network.test_mesh import linked, linked_members, members_of, on_both_loops, running

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("closed", "vectors"), [(0, "tls"), (1, "plain"), (2, "tls")])
def test_member_without_an_open_port_links_in_any_position(tmp_path, closed, vectors):
    async def work():
        members = members_of(tmp_path, 3, vectors=vectors)
        members[closed].mesh._listener.start = lambda: None
        async with running(*members):
            await linked(*members)
            members[closed].mesh.broadcast(Done())
            await until(lambda: sum(len(member.messages) for member in members) == 2, "its message")

    asyncio.run(work())


@on_both_loops
async def test_crossing_attempts_leave_one_working_link(tmp_path, monkeypatch):
    monkeypatch.setattr(dialer.Dialer, "maintain", lambda *_: asyncio.sleep(0))
    members, draws = members_of(tmp_path, 2), random.Random(0)

    async def dial(member):
        for _ in range(draws.randrange(6)):
            await asyncio.sleep(0)
        await member.mesh._dialer._open(1 - member.me, member.mesh._routes.ways(1 - member.me))

    async with running(*members):
        for turn in range(1, 21):
            await asyncio.gather(*map(dial, members), return_exceptions=True)
            for member in members:
                member.mesh.broadcast(Done())
            await until(lambda n=turn: all(len(member.messages) == n for member in members), "both messages", 20)
            members[0].mesh.close(1, OSError())
            await until(lambda: not members[1].mesh.connected, "the end of the link")
            assert all(len(member.links) == len(member.ends) for member in members)


@on_both_loops
async def test_requests_beside_a_link_do_not_close_it(tmp_path):
    async with linked_members(tmp_path, 2) as (a, b):
        link = a.mesh._links[b.me]
        for _ in range(6):
            await a.mesh.ask_for_decision(b.me)
            await b.mesh.ask_for_decision(a.me)
        assert link.up


def test_silent_address_does_not_hide_a_working_one():
    tried = []

    async def resolve(*_, **__):
        found = (socket.AF_INET6, "::1"), (socket.AF_INET6, "::2"), (socket.AF_INET, "127.0.0.1")
        return [(family, 0, 0, "", (ip, 1)) for family, ip in found]

    async def attempt(ip):
        tried.append(ip)
        return await asyncio.Future() if ":" in ip else "link"

    async def work():
        asyncio.get_running_loop().getaddrinfo = resolve
        return await addresses.try_addresses("peer:1", 0.01, attempt)

    assert (asyncio.run(work()), tried) == ("link", ["::1", "127.0.0.1"])


@pytest.mark.parametrize(("busy_looks", "looks"), [(0, 1), (3, 4), (10**6, 20)])
def test_starting_node_dials_lower_members_once_it_has_answered_the_others(tmp_path, monkeypatch, busy_looks, looks):
    monkeypatch.setattr(dialer, "_HEAD_START", 0)
    asked = []

    class Dialled(Exception):
        pass

    def dial(*_):
        raise Dialled

    async def work():
        own = members_of(tmp_path, 2)[1].mesh._dialer
        monkeypatch.setattr(own, "_dial", dial)
        with pytest.raises(Dialled):
            await own.maintain(0, lambda: asked.append(1) or len(asked) <= busy_looks)

    asyncio.run(work())
    assert len(asked) == looks


def test_listener_is_answering_only_during_a_handshake(tmp_path):
    async def work():
        member = members_of(tmp_path, 2)[0]
        listener = member.mesh._listener
        async with running(member):
            assert not listener.is_answering()
            _, writer = await asyncio.open_connection(*listener._config.listen.split(":"))
            await until(listener.is_answering, "the handshake")
            writer.close()
            await until(lambda: not listener.is_answering(), "its end")

    asyncio.run(work())
