"""Defines a section of a round's payload, and finds the place of each section in a payload."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from numpy.typing import NDArray

from p2pnode.node.rounds.replica import Payload
from p2pnode.protocols.header import PeerId, Slot

type Arrays = dict[str, NDArray[Any]]
"""Contiguous arrays, by their names in a checkpoint."""


class Section(ABC):
    """A fixed number of bytes that each member states in some kinds of rounds, and the state that follows from them.

    In each round, the replica calls `begin` and `write` to make this member's payload. Once the members have agreed on
    the round's payloads, it calls `receive` and `settle`. A node that catches up may only receive and settle, or may
    take a peer's state and skip rounds altogether. A section writes, receives and settles only in the kinds of rounds
    that `lengths` names. Only the worker's thread calls a section, except for `is_valid`.

    Sections write in the order of their list, and receive in the reverse order. The update is the first section. So all
    others write after the local steps, and receive while the common model is still the one from which the round began.

    Attributes:
        name: identifies the section in a `Layout`.
        lengths: the section's bytes, for each kind of round in which it takes part. They are equal at all members.
        hears_left_out: whether `receive` also gets the bytes of a member that the run leaves out. Those must then have
            no effect on the model.
    """

    name: str
    lengths: Mapping[int, int]
    hears_left_out = False

    # A round.

    def begin(self, slot: Slot) -> None:
        """Does what must happen before the local steps. It is called in rounds of every kind."""
        return

    @abstractmethod
    def write(self, slot: Slot, hurry: Callable[[], bool], out: Payload) -> None:
        """Fills all of `out` with this member's statement, and leaves the common state unchanged.

        `hurry` is as in `Replica.propose`.
        """

    def is_valid(self, part: Payload) -> bool:
        """Returns whether `receive` can use these bytes of a peer. One invalid section voids the whole payload.

        The event loop calls this at any time. So it must be fast, must not read the state, and must answer alike at all
        members.
        """
        return True

    @abstractmethod
    def receive(self, agreed: AgreedRound) -> None:
        """Takes the members' statements, of which up to f may be any valid bytes.

        The common state must get the same bits at every member.
        """

    def settle(self, slot: Slot) -> None:
        """Acts on the round's outcome, once the learner has the new common model. It may run the user's code.

        After a training round, a script may already take its next steps, so the live model is then out of bounds.
        """
        return

    @property
    def stops_training(self) -> bool:
        """Returns whether the common state calls for no further local steps. The remaining rounds are then empty."""
        return False

    @property
    def needs_checkpoint(self) -> bool:
        """Returns whether the round that has just settled left state which no peer could supply after a crash."""
        return False

    # The state.

    def common_state(self) -> Arrays:
        """Returns the arrays that all members hold alike. They are no copies, and their sizes never change.

        The replica saves them, sends them to a peer that has fallen behind, and overwrites them in place with a
        checkpoint's or a peer's.
        """
        return {}

    def own_state(self) -> Arrays:
        """Returns what else this member needs after a restart."""
        return {}

    def restore(self, saved: Arrays, position: Slot, *, same_network: bool) -> None:
        """Takes the section's `own_state` out of a checkpoint's arrays. The replica goes on at `position`.

        The checkpoint may be of an earlier network of this run. The section may then replace its common arrays in
        `saved`, which the replica copies afterwards.
        """
        return

    def forget(self) -> None:
        """Drops the own state that belongs to the last round, because a peer's state has replaced the common one."""
        return

    def resume(self, position: Slot) -> None:
        """Acts on a restored or fetched state, once the learner has its common model.

        Sections resume in the order of their first rounds, as they would have settled.
        """
        return


class Layout:
    """Knows where the bytes of each section are in a payload. They follow each other in the order of the sections.

    Attributes:
        lengths: the bytes of a whole payload, for each kind of round in which any section takes part.
    """

    def __init__(self, sections: Sequence[Section]) -> None:
        assert len({section.name for section in sections}) == len(sections), "two sections have one name"
        self.lengths: dict[int, int] = {}
        self._sections: dict[int, list[Section]] = {}
        self._places: dict[tuple[int, str], slice] = {}
        for section in sections:
            for kind, length in section.lengths.items():
                start = self.lengths.get(kind, 0)
                self.lengths[kind] = start + length
                self._sections.setdefault(kind, []).append(section)
                self._places[kind, section.name] = slice(start, start + length)

    def sections(self, slot: Slot) -> Sequence[Section]:
        """Returns the sections that take part in this round, in their order."""
        return self._sections.get(slot.exchange, ())

    def part(self, name: str, slot: Slot, payload: Payload) -> Payload:
        """Returns a view of a section's bytes in a payload. It is empty if this round lacks the section."""
        return payload[self._places.get((slot.exchange, name), slice(0))]


@dataclass(frozen=True, slots=True)
class AgreedRound:
    """The payloads on which the members have agreed in one round.

    Args:
        payloads: at least n−f valid ones, as the members sent them. They are read-only, and may be mapped from disk.
        effective: the same without any byte of a member that is left out; see `LearningReplica.effective`.
        idle: whether a section had stopped the training before this round.
    """

    slot: Slot
    layout: Layout
    payloads: Mapping[PeerId, Payload]
    effective: Mapping[PeerId, Payload]
    idle: bool

    def parts(self, section: Section) -> dict[PeerId, Payload]:
        """Returns each member's bytes of a section.

        Unless the section `hears_left_out`, a member that is left out appears with zeros in a training round, and not
        at all in another. So zeros must mean that a member states nothing.
        """
        payloads = self.payloads if section.hears_left_out else self.effective
        return {member: self.layout.part(section.name, self.slot, payload) for member, payload in payloads.items()}
