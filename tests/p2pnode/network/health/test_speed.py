"""When a link counts as faster than the compressor."""

import socket
import sys
from types import SimpleNamespace

import numpy as np
import pytest

from p2pnode.arrays.vectors import digest_of
from p2pnode.network.health import speed
from p2pnode.network.health.speed import JUDGED_BYTES_MIN, LinkSpeed, delivery_rate
from p2pnode.protocols.header import Slot
from tests.loopback import until
from tests.p2pnode.network.test_channels import in_event_loop, vectors

GBIT = 10**9 // 8


@pytest.fixture
def transfer(monkeypatch):
    """Sends a vector over one link in three writes, with these delivery rates. Returns whether it was uncompressed."""
    link = LinkSpeed()
    monkeypatch.setattr(speed, "delivery_rate", lambda rate: rate)

    def send(rates=(10 * GBIT,) * 3, seconds=0.1, nbytes=JUDGED_BYTES_MIN):
        uncompressed = link.begin(nbytes, 100.0)
        for left, rate in zip((nbytes // 2, nbytes // 4, 0), rates, strict=True):
            link.wrote(left, rate, 100.0 + seconds)
        return uncompressed

    return send


def test_fast_link_gets_only_its_first_update_and_short_ones_compressed(transfer):
    assert [transfer(), transfer(), transfer(nbytes=JUDGED_BYTES_MIN - 1), transfer()] == [False, True, False, True]


@pytest.mark.parametrize(
    "link",
    [{"rates": (GBIT,) * 3}, {"rates": (10 * GBIT, GBIT, GBIT)}, {"seconds": 1.0}, {"rates": (0,) * 3}],
    ids=["slow", "shaped", "slow behind a proxy", "unknown"],
)
def test_other_link_gets_all_updates_compressed(transfer, link):
    assert not any(transfer(**link) for _ in range(5))


def test_link_that_is_fast_only_with_compression_is_tried_ever_more_rarely(transfer):
    due = [1, 6, 23, 88, 345, 602]
    assert [number for number in range(700) if transfer(seconds=1.0 if number in due else 0.1)] == due


def test_one_slow_transfer_on_a_fast_link_costs_one_compressed_update(transfer):
    assert [transfer(seconds=seconds) for seconds in (0.1, 0.1, 1.0, 0.1, 0.1)] == [False, True, True, False, True]


def test_only_tcp_on_linux_has_a_delivery_rate():
    def rate_of(connection):
        return delivery_rate(SimpleNamespace(get_extra_info=lambda _: connection))

    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        with server.accept()[0] as other:
            client.sendall(b"question")
            other.sendall(other.recv(1))
            client.recv(1)
        assert (rate_of(client) > 0) is (sys.platform == "linux")
    with socket.socket(socket.AF_UNIX) as relayed:
        assert rate_of(relayed) == rate_of(client) == rate_of(None) == 0


@pytest.mark.parametrize("gbit", [1, 10])
@in_event_loop
async def test_channel_follows_the_speed_of_its_link(monkeypatch, gbit):
    monkeypatch.setattr(speed, "delivery_rate", lambda _: gbit * GBIT)
    monkeypatch.setattr(speed, "_WRITTEN_BYTES_PER_S", 0)
    vector, (channel, _, _) = np.zeros(JUDGED_BYTES_MIN, np.uint8), vectors()
    for step in range(3):
        channel.send(Slot(step), digest_of(vector), vector)
        await until(lambda: not channel._sending, "all is sent")
    assert channel.bytes_sent // len(vector) == (2 if gbit == 10 else 0)
