"""Lets a member set conditions of its own on the updates that count in a round. Most networks have none.

A member lists and prepares only updates that meet its conditions. Any two quorums share an honest member, so a decision
meets the conditions of at least one honest member of every quorum. Conditions can delay a round, but cannot split it.
"""

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from p2pnode.protocols.header import Digest, PeerId, Slot


class Objection(NamedTuple):
    """The reason why a member rejects a set of updates. It `is_final` if no further update can change that."""

    cause: str
    remedy: str
    is_final: bool = False


class Gate(Protocol):
    """One member's conditions. If a set of admitted updates meets them, each larger one must."""

    def admits(self, slot: Slot, origin: PeerId) -> bool:
        """Returns whether this origin's update may count in the round. The member echoes no other."""

    def objection(self, slot: Slot, updates: Mapping[PeerId, Digest]) -> Objection | None:
        """Returns why the round must not be decided on these updates, or None if it may."""


class OpenGate:
    """A gate without conditions."""

    def admits(self, slot: Slot, origin: PeerId) -> bool:
        return True

    def objection(self, slot: Slot, updates: Mapping[PeerId, Digest]) -> Objection | None:
        return None


OPEN = OpenGate()
