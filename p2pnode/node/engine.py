"""Defines `Engine`, the only interface between a node's core (`NodeCore`) and the protocol by which the members train.

The node's core handles what all recipes share: members, faults, bans and links. An engine decides how the members
train. Like the node's core, it does no I/O and reads no clock.

| engine | recipes |
| --- | --- |
| `p2pnode.node.steps.step_engine` | asynchronous ones: each node aggregates the first n−f vectors |
| `p2pnode.node.rounds.round_engine` | `consensus`: all nodes decide on the same updates |

With `certify`, `p2pnode.node.rounds.certified.closing_engine` runs the first engine, and then one round of the second.

For each batch of events, the node's core does this:

    for event in engine.arrange(events):
        actions += engine.take(event, now)
        actions += its own answer to the event
    actions += engine.proceed(now)

The node's core inspects the engine's actions, and raises a peer's score for each `ReportFault`. It also creates three
events for the engine. `Ends` and `ChangeDecided` come as soon as the members' votes on a change imply them.
`PeersFinished` comes when an honest peer must have finished.

An engine ends by returning the action `Compute(Finish())`. Its properties report its progress, and reading them changes
nothing.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

from p2pnode.node.delays import Straggler
from p2pnode.node.events import Action, Event
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.storage.vector_store import Admission

type Phase = Literal["training", "waiting", "aggregating", "evaluating"]


@dataclass(frozen=True, slots=True)
class Waiting:
    """A description, for the status page, of what a blocked node still needs from its peers.

    Args:
        received: the number of members whose vectors the node has, its own included. Before and after the updates of a
            round, it counts the members that have the node's state or have signed.
        needed: the number that `received` must reach.
        deadline: the seconds after which a peer's missing vector is reported as late.
        missing: the name of the part that the node lacks from each peer, such as `announcement`, `bytes` or
            `confirmation`.
        begins_at: the time at which a node that waits at its start goes on without the missing peers. It is None in
            every other wait.
    """

    received: int
    needed: int
    deadline: float
    missing: Mapping[PeerId, str]
    begins_at: float | None = None


class Engine(Protocol):
    """The interface of a training protocol as a node runs it: a state machine that takes events and returns actions.

    In all methods, `now` is the present time in seconds, on a clock that never goes back.
    """

    def arrange(self, events: Sequence[Event]) -> Iterable[Event]:
        """Returns the events of a batch in the order in which the caller must pass them to `take`.

        The engine may hold some events back for a later batch, and may add events of its own.
        """

    def take(self, event: Event, now: float) -> list[Action]:
        """Processes one event, and returns the actions that follow from it at once. It ignores unrelated events."""

    def proceed(self, now: float) -> list[Action]:
        """Returns the actions that follow from a whole batch of events. Call it once, after the batch's last `take`."""

    def admit(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        """Decides whether the node receives, postpones, discards or refuses a vector that a peer is about to send.

        The caller asks before it allocates memory for the vector's `nbytes` bytes.
        """

    @property
    def change_count(self) -> int:
        """Returns a counter that changes whenever `admit` may accept a vector that it has postponed before."""

    # These properties report the node's progress.

    @property
    def position(self) -> Slot:
        """Returns the slot that the node has reached: its present step, and the exchange within that step."""

    @property
    def present_step(self) -> int:
        """Returns the last step in which the node may have taken part, counting also its work before a restart."""

    @property
    def lag(self) -> int:
        """Returns the number of steps by which at least one honest peer is known to be ahead of this node, or 0."""

    @property
    def phase(self) -> Phase: ...

    @property
    def finished(self) -> bool:
        """Returns whether the node has ended its training in this network, and so takes no further step in it."""

    # The following methods report what the node waits for, and how far its peers are.

    @property
    def waiting(self) -> Waiting | None:
        """Returns what the node still needs from which peers in order to go on, or None if it waits for no peer."""

    def late(self, now: float) -> Sequence[Straggler]:
        """Returns the peers whose vector has been missing for unusually long, even if the node waits no more."""

    def received_from(self, slot: Slot) -> Collection[PeerId]:
        """Returns the members whose vectors of this slot the node has received and confirmed.

        The result is empty once the engine has forgotten the slot.
        """

    def has_finisher(self, done: Collection[PeerId]) -> bool:
        """Returns whether at least one honest peer among `done` must have reached the end of the training.

        That is so if more of them have reached the end than may be Byzantine. `done` holds peers that have sent the
        message `Done`. That message alone is not enough, because a peer also sends it when its user stops it early.
        """

    # These properties serve the move to the next network, after a change.

    @property
    def may_leave(self) -> bool:
        """Returns whether the node may move to the next network at once, when the members have decided on a change.

        It is False while the node must still reach the state that it has to bring to the next network.
        """

    @property
    def held(self) -> tuple[Slot, Digest] | None:
        """Returns the round and the digest of the common state that the node would bring to the next network.

        The result is None if the node holds no state that all members share.
        """
