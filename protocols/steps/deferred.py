"""Holds the messages of faster peers until the node comes near their slots.

A deferred message does not block its sender's other messages, because two slow nodes may need each other's echoes. The
caller stops reading from a peer that has too many deferred messages. So memory stays bounded, and no message is lost.
"""

from collections.abc import Iterator

from p2pnode.protocols.effects import Certificate, Message, WitnessReport
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.steps.progress import Progress

DEFERRED_MAX = 1024
"""The number of one peer's deferred messages at which the caller stops reading from that peer.

Messages that the caller has already read may exceed it.
"""

_ENTRIES_PER_MESSAGE = 32
"""A long message counts once more for each so many signatures or members that it lists, which take about 10 KiB."""


class DeferredMessages:
    """The messages that one node has received for slots beyond its lookahead slot, in the order of their arrival."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._messages: dict[PeerId, list[Message]] = {}

    def __bool__(self) -> bool:
        return bool(self._messages)

    def add(self, sender: PeerId, message: Message) -> None:
        self._messages.setdefault(sender, []).append(message)

    def take_due(self) -> Iterator[tuple[PeerId, Message]]:
        """Removes and yields each message that the node can handle at its present position, with its sender."""
        for sender, messages in sorted(self._messages.items()):
            lookahead_slot = self._progress.lookahead_slot
            if later := [message for message in messages if message.slot > lookahead_slot]:
                self._messages[sender] = later
            else:
                del self._messages[sender]
            yield from ((sender, message) for message in messages if message.slot <= lookahead_slot)

    def congested(self, peer: PeerId) -> bool:
        """Returns whether so many of this peer's messages wait that the caller must stop reading from it."""
        return self._count(peer) >= DEFERRED_MAX

    @property
    def longest_queue(self) -> int:
        """Returns the largest number of deferred messages that any one peer has."""
        return max(map(self._count, self._messages), default=0)

    def _count(self, peer: PeerId) -> int:
        messages = self._messages.get(peer, ())
        if self._progress.party.committee.n < _ENTRIES_PER_MESSAGE:  # No message is long in so small a network.
            return len(messages)
        return sum(1 + entries_in(message) // _ENTRIES_PER_MESSAGE for message in messages)


def entries_in(message: Message) -> int:
    """Returns the number of signatures or members that a message lists. An honest one lists no more than n."""
    match message:
        case Certificate(echoes=entries) | WitnessReport(delivered=entries):
            return len(entries)
        case _:
            return 0
