"""Links with a delay carry every packet once, in order and on time, and hold no more than they may."""

import os
import socket
from contextlib import contextmanager

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.testbed.testnet import delay_relay
from p2pnode.testbed.testnet.delay_relay import FASTEST_BYTES_PER_S, Lines, line_bytes, open_tap, start_relay
from tests.raising import raises

DELAY_S = 0.25
"""Exact in binary, so that times can be compared."""


@contextmanager
def link():
    """The file descriptors of a link's ends, and the socket behind each. They keep packets apart."""
    pairs = [socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET) for _ in range(2)]
    for end in (*pairs[0], *pairs[1]):
        end.setblocking(False)
    (near, one), (far, other) = pairs
    try:
        yield (one.fileno(), other.fileno()), near, far
    finally:
        for end in (*pairs[0], *pairs[1]):
            end.close()


def receive(end):
    packets = []
    while True:
        try:
            packets.append(end.recv(2**17))
        except BlockingIOError:
            return packets


@pytest.mark.long
@given(st.lists(st.tuples(st.floats(0, 0.5), st.booleans()), max_size=12))
def test_packet_leaves_once_in_order_and_after_its_delay(sent):
    with link() as (ends, near, far):
        lines = Lines([ends], DELAY_S, line_bytes(DELAY_S))
        now, due, arrived = 0.0, [], {True: [], False: []}
        for number, (pause, forward) in enumerate([*sent, (DELAY_S, True)]):
            now += pause
            list(lines.deliver(now))
            for direction, end in ((True, far), (False, near)):
                arrived[direction] += receive(end)
                assert arrived[direction] == [packet for at, packet, way in due if at <= now and way is direction]
            assert lines.next_at() == next((at for at, _, _ in due if at > now), None)
            if number < len(sent):
                packet = b"%03d" % number
                (near if forward else far).send(packet)
                lines.take(ends[0] if forward else ends[1], now)
                due.append((now + DELAY_S, packet, forward))


def test_full_line_is_not_read_and_leaves_the_other_direction_free():
    with link() as (ends, near, far):
        one, other = ends
        lines = Lines([ends], DELAY_S, delay_relay._PACKET_BYTES_MAX + 2000)
        for _ in range(5):
            near.send(bytes(1000))
        lines.take(one, 0.0)
        assert (lines.full(one), lines.full(other)) == (True, False)
        assert list(lines.deliver(0.2)) == []
        assert list(lines.deliver(DELAY_S)) == [one]
        assert receive(far) == [bytes(1000)] * 3
        lines.take(one, DELAY_S)
        assert list(lines.deliver(2 * DELAY_S)) == []
        assert receive(far) == [bytes(1000)] * 2


@pytest.mark.parametrize("delay_s", [0.001, 0.02, 0.3])
def test_line_has_room_for_the_bytes_in_flight_at_its_fastest(delay_s):
    in_flight = FASTEST_BYTES_PER_S * delay_s
    assert in_flight <= line_bytes(delay_s) <= in_flight + delay_relay._PACKET_BYTES_MAX


def test_broken_link_loses_its_packets_only():
    with link() as (broken, near, far), link() as (working, sender, receiver):
        lines = Lines([broken, working], DELAY_S, line_bytes(DELAY_S))
        far.close()
        for end, fds in ((near, broken), (sender, working)):
            end.send(b"x")
            lines.take(fds[0], 0.0)
        list(lines.deliver(DELAY_S))
        assert receive(receiver) == [b"x"]


def test_relay_carries_packets_until_it_is_closed():
    with link() as ((one, other), near, far):
        relay = start_relay((one, other), 0.02)
        for sender, receiver in ((near, far), (far, near)):
            receiver.settimeout(20)
            sender.send(b"packet")
            assert receiver.recv(100) == b"packet"
        relay.communicate()
        near.send(b"lost")
        far.settimeout(0.1)
        with pytest.raises(TimeoutError):
            far.recv(100)


def test_missing_tun_device_is_refused_with_a_remedy(monkeypatch):
    def refuse(*_):
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "open", refuse)
    with raises("testnet.no-delay-support", match="Operation not permitted.*tun.*sch_netem"):
        open_tap("p2pn-test")
