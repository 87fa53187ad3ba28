"""Heartbeats find a vanished peer, and suspect no other."""

import asyncio
import socket

import pytest

from p2pnode.network import mesh
from p2pnode.network.health import liveness
from p2pnode.network.health.liveness import Pulse
from tests.loopback import until
from tests.p2pnode.network.test_mesh import linked, linked_members, on_both_loops, running, versioned_members

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("bytes_per_s", "reading", "silent_from"), [(0, True, 30), (0.04, True, None), (0, False, None)]
)
def test_only_silence_while_reading_counts(bytes_per_s, reading, silent_from):
    pulse = Pulse()
    ticks = [(s, pulse.tick(1.0, int(s * bytes_per_s), reading=reading), pulse.silent) for s in range(1, 200)]
    assert [s for s, due, _ in ticks if due] == list(range(5, 200, 5))
    assert next((s for s, _, silent in ticks if silent), None) == silent_from


def test_frozen_peer_is_dialled_again_but_idle_paused_and_older_ones_stay(tmp_path, monkeypatch):
    monkeypatch.setattr(mesh, "_DEAD_LINKS_EVERY_S", 0.01)
    monkeypatch.setattr(liveness, "HEARTBEAT_S", 0.01)
    monkeypatch.setattr(liveness, "SILENCE_S", 0.3)

    async def work():
        members = a, frozen, paused, *_ = list(versioned_members(tmp_path, *[(1, 3)] * 4, (1, 2)))
        async with running(*members):
            await linked(*members)
            a.mesh.pause(paused.me, True)
            frozen.mesh._links[a.me].tick = lambda *_: None
            await until(lambda: a.links.count(frozen.me) >= 2 and a.ends, "a new link", 30)
            assert [peer for peer, reason in a.ends if "no heartbeat" in str(reason)] == [frozen.me]
            assert a.messages == []

    asyncio.run(work())


@on_both_loops
async def test_both_ends_of_both_channels_have_keepalive_and_no_delay(tmp_path):
    async with linked_members(tmp_path, 2) as members:
        for member in members:
            for channel in member.mesh._links[1 - member.me].channels.values():
                connection = channel.transport.get_extra_info("socket")
                assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
