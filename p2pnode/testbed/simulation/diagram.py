"""Draws a run as a Lamport diagram: one column for each node, one line for each delivery."""

from collections.abc import Iterable

from p2pnode.network.codec import Want
from p2pnode.node.events import Event, TransferMessage, VectorSend
from p2pnode.protocols.effects import Evidence, Hello, WitnessReport
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import RoundReceived
from p2pnode.protocols.steps.effects import Received
from p2pnode.testbed.simulation.links import Delivery

_COLUMN = 7
_TIME = 9


def diagram(members: int, deliveries: Iterable[Delivery]) -> str:
    """Draw the deliveries, one a line: time, arrow from sender to receiver, content."""
    head = "time".rjust(_TIME) + "  " + "".join(f"n{member}".ljust(_COLUMN) for member in range(members))
    return "\n".join([head.rstrip(), *(_line(members, delivery) for delivery in deliveries)])


def _line(members: int, delivery: Delivery) -> str:
    source, to = int(delivery.source), int(delivery.to)
    cells = ["│" + " " * (_COLUMN - 1)] * members
    if source == to:
        cells[to] = "●" + " " * (_COLUMN - 1)
    else:
        left, right = sorted((source, to))
        for member in range(left, right):
            cells[member] = "─" * _COLUMN
        cells[right] = "│" + " " * (_COLUMN - 1)
        cells[source] = "○" + cells[source][1:]
        cells[to] = ("▶" if source < to else "◀") + cells[to][1:]
    return f"{delivery.time:{_TIME}.3f}  {''.join(cells)}{_label(delivery.payload)}"


def _label(payload: Event | VectorSend) -> str:
    if isinstance(payload, VectorSend):
        return f"bytes {_short(payload.digest)} for {_place(payload.slot)}"
    if isinstance(payload, TransferMessage):
        request = payload.message
        return f"want {_short(request.digest)}" if isinstance(request, Want) else type(request).__name__.lower()
    if isinstance(payload, RoundReceived):
        body = payload.message.body
        details = "".join(
            f", {name} {getattr(body, name)}" for name in ("origin", "origins", "ballot") if hasattr(body, name)
        )
        return f"{type(body).__name__} {_place(payload.message.slot)}{details}"
    if not isinstance(payload, Received):
        return type(payload).__name__.lower()
    message = payload.message
    if isinstance(message, Hello):
        return f"hello, since step {message.since}"
    if isinstance(message, Evidence):
        return f"evidence against n{message.proof.accused}"
    name = type(message).__name__
    if isinstance(message, WitnessReport):
        return f"{name} {_place(message.slot)} of {','.join(f'n{member}' for member in message.delivered)}"
    digest = getattr(message, "digest", None) or getattr(getattr(message, "signed", None), "header", None)
    named = digest if isinstance(digest, bytes | None) else digest.digest
    return f"{name} {_place(message.slot)} of n{message.origin}" + (f" {_short(named)}" if named else "")


def _place(slot: Slot) -> str:
    return f"{slot.step}/{slot.exchange}/{slot.sub_round}"


def _short(digest: bytes) -> str:
    return digest.hex()[:6]
