"""Links with a delay, for kernels without netem.

The ends of each link are TAP devices; a process carries the packets between them and delays them. The nodes see
ordinary network devices. TCP hands packets of up to 64 KiB down to such a device, so a byte costs little more than two
copies.

Run as `python -m p2pnode.testbed.testnet.delay_relay DELAY_S LINE_BYTES_MAX FD FD …`, with two file descriptors for
each link. The process ends when standard input ends, so also when its parent is killed. The devices end with it.
"""

import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from p2pnode.errors import ConfigError

FASTEST_BYTES_PER_S = 625_000_000
"""The fastest link with a delay, 5 Gbit/s: one process copies no more."""

_TUN = "/dev/net/tun"
_TUNSETIFF = 0x400454CA  # linux/if_tun.h, as the next three
_TUNSETOFFLOAD = 0x400454D0
_IFF_TAP_NO_PI_VNET_HDR = 0x0002 | 0x1000 | 0x4000
_TUN_F_CSUM_TSO4_TSO6 = 0x01 | 0x02 | 0x04

_PACKET_BYTES_MAX = 65536 + 64
"""TCP's largest packet, after the headers of Ethernet and virtio."""

_BATCH = 16
"""Most packets read from one device before the next has its turn."""


def line_bytes(delay_s: float) -> int:
    """Room for one direction of a link: the bytes in flight at `FASTEST_BYTES_PER_S`, and one packet."""
    return int(FASTEST_BYTES_PER_S * delay_s) + _PACKET_BYTES_MAX


def open_tap(name: str) -> int:
    """Make a network device, and return the file descriptor of its packets. Closing the last copy removes the device.

    Raises:
        ConfigError: if this system or user cannot make one.
    """
    try:
        fd = os.open(_TUN, os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(fd, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TAP_NO_PI_VNET_HDR))
        fcntl.ioctl(fd, _TUNSETOFFLOAD, _TUN_F_CSUM_TSO4_TSO6)
    except OSError as error:
        raise ConfigError(
            f"--link-delay needs {_TUN} or the kernel's netem: {error.strerror}",
            remedy="load the module tun or sch_netem, or leave --link-delay out",
            code="testnet.no-delay-support",
        ) from error
    return fd


class Lines:
    """Both directions of each link. Every packet leaves once, in order, and after its delay.

    Args:
        ends: the two non-blocking file descriptors of each link.
        delay_s: time that a packet spends in flight.
        line_bytes_max: room for one direction. A full line is not read, so later packets wait at their sender.
    """

    def __init__(self, ends: Iterable[tuple[int, int]], delay_s: float, line_bytes_max: int) -> None:
        self._other_end = {end: other for pair in ends for end, other in (pair, pair[::-1])}
        self._delay_s = delay_s
        self._line_bytes_max = line_bytes_max
        # All packets have the same delay, so one queue in order of arrival serves every line.
        self._in_flight: deque[tuple[float, int, bytes]] = deque()
        self._held = dict.fromkeys(self._other_end, 0)

    def take(self, end: int, now: float) -> None:
        """Read the packets that wait at an end, as far as there is room."""
        for _ in range(_BATCH):
            if self.full(end):
                return
            try:
                packet = os.read(end, _PACKET_BYTES_MAX)
            except BlockingIOError:
                return
            self._held[end] += len(packet)
            self._in_flight.append((now + self._delay_s, end, packet))

    def full(self, end: int) -> bool:
        """Whether the line that begins at this end has no room for another packet."""
        return self._held[end] > self._line_bytes_max - _PACKET_BYTES_MAX

    def next_at(self) -> float | None:
        """When the next packet leaves; None if none is in flight."""
        return self._in_flight[0][0] if self._in_flight else None

    def deliver(self, now: float) -> Iterator[int]:
        """Write the packets that are due; yields each end whose line has room again."""
        while self._in_flight and self._in_flight[0][0] <= now:
            _, end, packet = self._in_flight.popleft()
            was_full = self.full(end)
            self._held[end] -= len(packet)
            with suppress(OSError):  # the device is down or full, and drops the packet as any link does
                os.write(self._other_end[end], packet)
            if was_full and not self.full(end):
                yield end


def start_relay(fds: Sequence[int], delay_s: float) -> subprocess.Popen[bytes]:
    """Start the process that carries the packets, until its standard input is closed.

    Args:
        fds: the two devices of each link, one link after another.
        delay_s: time that a packet spends in flight.
    """
    module = "p2pnode.testbed.testnet.delay_relay"
    return subprocess.Popen(
        [sys.executable, "-m", module, repr(delay_s), str(line_bytes(delay_s)), *map(str, fds)],
        stdin=subprocess.PIPE,
        pass_fds=fds,
        start_new_session=True,  # Ctrl-C reaches only the process that closes the standard input
    )


def main(delay_s: float, line_bytes_max: int, fds: Sequence[int]) -> None:
    """Carry packets until standard input ends."""
    lines = Lines(zip(fds[::2], fds[1::2], strict=True), delay_s, line_bytes_max)
    ready = select.epoll()
    for fd in (0, *fds):
        ready.register(fd, select.EPOLLIN)
    while True:
        due = lines.next_at()
        for fd, _ in ready.poll(None if due is None else max(0.0, due - time.monotonic())):
            if fd == 0:
                return
            lines.take(fd, time.monotonic())
            if lines.full(fd):
                ready.modify(fd, 0)
        for fd in lines.deliver(time.monotonic()):
            ready.modify(fd, select.EPOLLIN)


if __name__ == "__main__":
    main(float(sys.argv[1]), int(sys.argv[2]), [int(fd) for fd in sys.argv[3:]])
