"""Performs an attacker's `LinkAction`s on the real links of its own node."""

import asyncio
from typing import Any, cast

from p2pnode.errors import LinkError
from p2pnode.network.channels import VECTOR_HEAD_BYTES
from p2pnode.node.events import Action
from p2pnode.node.runtime.driver import Driver, DriverContext
from p2pnode.testbed.attacks.rounds.delays import HangUp, Throttle

_TICK_S = 0.05


class SlowTransport:
    """Stands in for the transport of a vector channel, and holds back what the channel writes."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._held = bytearray()
        self._head_due = False
        self._tick: asyncio.TimerHandle | None = None

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401
        return getattr(self._transport, name)

    def throttle(self, bytes_per_s: float) -> None:
        """Send all that is held. Of what follows, send a vector's head at once, and the rest at this rate."""
        self._head_due = True
        if self._tick is not None:
            self._tick.cancel()
        self._release(len(self._held))
        if bytes_per_s:
            self._drip(bytes_per_s * _TICK_S, 0.0)

    def write(self, data: bytes | memoryview) -> None:
        self._held += data
        if self._head_due:
            self._head_due = False
            self._release(VECTOR_HEAD_BYTES)

    def _drip(self, each: float, credit: float) -> None:
        if not self._transport.is_closing():
            self._release(int(credit))
            self._tick = asyncio.get_running_loop().call_later(_TICK_S, self._drip, each, credit % 1 + each)

    def _release(self, nbytes: int) -> None:
        if piece := bytes(self._held[:nbytes]):
            del self._held[:nbytes]
            self._transport.write(piece)


class LinkDriver(Driver):
    """Only a Byzantine node has this driver."""

    def __init__(self, context: DriverContext) -> None:
        self._mesh = context.mesh

    def perform(self, action: Action | Throttle | HangUp) -> bool:
        if isinstance(action, HangUp):
            self._mesh.close(action.peer, LinkError("the attack opens a new link"))
        elif isinstance(action, Throttle) and (link := self._mesh.link(action.to)) is not None:
            channel = link.vectors
            assert channel.transport is not None
            slow = (
                channel.transport if isinstance(channel.transport, SlowTransport) else SlowTransport(channel.transport)
            )
            slow.throttle(action.bytes_per_s)
            channel.transport = cast(asyncio.Transport, slow)
        return isinstance(action, Throttle | HangUp)
