"""What the round protocol needs of a worker. The protocol knows digests and lengths, and the worker their meaning."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.plan import Plan

type Payload = NDArray[np.uint8]
"""(bytes,): an update or a state."""


class Replica(Protocol):
    """One node's copy of the common state. The worker's thread calls the methods, one after another.

    The node hashes, stores and sends updates and states. After a restart, it applies the rounds since the last
    checkpoint again, and proposes the update that it had stored.
    """

    @property
    def plan(self) -> Plan:
        """The network's rounds."""

    @property
    def position(self) -> Slot:
        """The round that starts from the present state.

        It is before `plan.first` if the node has just joined, or missed the end of the previous network. The result of
        a previous network's closing round must be left out of the state: not every member has it.
        """

    @property
    def saved(self) -> Slot:
        """The position from which a restart would begin."""

    @property
    def is_all_common(self) -> bool:
        """Whether training changes nothing that `save` keeps beside the common state, such as personal layers."""

    def is_valid(self, slot: Slot, update: Payload) -> bool:
        """Whether `apply` can use these bytes, which have the right length. All nodes must answer alike.

        The event loop calls it, at any time. So it must be fast, and must not read the state.
        """

    def propose(self, slot: Slot, hurry: Callable[[], bool], out: Payload | None = None) -> Payload:
        """The node's update for the round at `position`. The common state stays as it is.

        `hurry` becomes true when the peers will not wait much longer: the node should then take no further local step.
        If `adopt` replaces the state of the same round, the update was never sent, and the call is repeated.
        `out` has the update's length in the `plan`. A replica that writes the update there and returns it saves a copy.
        """

    def apply(self, slot: Slot, updates: Mapping[PeerId, Payload], trains_next: bool = False) -> None:
        """Compute the state of `plan.after(slot)`, with the same bits at every node.

        There are at least n−f valid updates, in the order of members; they are read-only. The node's own may be
        missing after `propose`, or present without it. A node that catches up does not propose. Large updates
        are `scratch.mapped`. `trains_next` is as in `ApplyChoice`, and changes no result.
        """

    def state(self) -> Sequence[NDArray[Any]]:
        """The common state as contiguous arrays, `plan.state_bytes` in all. They need not be copies."""

    def adopt(self, slot: Slot, state: Payload) -> None:
        """Replace the state by the joined bytes of a peer's `state()` at this position."""

    def save(self) -> None:
        """Make the present state durable. The replica may also do so by itself, at the end of `apply`."""

    def model_digest(self) -> Digest:
        """At `plan.final`: the 32 bytes that name the model in its certificate."""
