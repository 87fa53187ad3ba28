"""The one interface between a node's core and the engine that trains. Pure.

The core handles what all recipes share: members, faults, bans and links. An engine decides how the members train.

| engine | recipes |
| --- | --- |
| `p2pnode.node.steps.step_engine` | asynchronous ones: each node aggregates the first n−f vectors |
| `p2pnode.node.rounds.round_engine` | `consensus`: all nodes decide on the same updates |

With `certify`, `p2pnode.node.rounds.certified.closing_engine` runs the first and then one round of the second.

For each batch of events, the core does this:

    for event in engine.arrange(events):
        actions += engine.take(event, now)
        actions += its own answer to the event
    actions += engine.proceed(now)

The core reads the engine's actions on their way out: it scores each `ReportFault`. It also gives the engine events of
its own making: `Ends` and `ChangeDecided`, as soon as the members' votes on a change imply them, and `PeersFinished`.
An engine ends with `Compute(Finish())`. The properties tell the status where the engine is, and they change nothing.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, Protocol, TypeAlias

from p2pnode.node.delays import Straggler
from p2pnode.node.events import Action, Event
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.storage.vector_store import Admission

Phase: TypeAlias = Literal["training", "waiting", "aggregating", "evaluating"]


@dataclass(frozen=True, slots=True)
class Waiting:
    """What keeps a node from going on.

    Args:
        received, needed: how many members' vectors are here, the node's own included, and how many must be. Before
            and after the updates of a round, they count the members that have the node's state or have signed.
        deadline: seconds after which a peer's vector is late.
        missing: the part that the node lacks of each peer, such as `announcement`, `bytes` or `confirmation`.
        begins_at: the time at which a node that waits at its start goes on without these peers; else None.
    """

    received: int
    needed: int
    deadline: float
    missing: Mapping[PeerId, str]
    begins_at: float | None = None


class Engine(Protocol):
    """Events in, actions out. `now` is in seconds, on a clock that never goes back."""

    def arrange(self, events: Sequence[Event]) -> Iterable[Event]:
        """The events of a batch, in the order to take them. The engine may hold some back, and add its own."""

    def take(self, event: Event, now: float) -> list[Action]:
        """What follows at once from an event. The engine ignores the events that do not concern it."""

    def proceed(self, now: float) -> list[Action]:
        """What follows from the batch as a whole."""

    def admit(self, peer: PeerId, slot: Slot, digest: Digest, nbytes: int) -> Admission:
        """Whether to take a vector that a peer is about to send, before any memory is taken for it."""

    @property
    def revision(self) -> int:
        """Changes whenever `admit` may take a vector that it told to wait."""

    # The position.

    @property
    def position(self) -> Slot:
        """The step that the node is in, and the exchange within it."""

    @property
    def present_step(self) -> int:
        """The last step in which the node may have taken part, also before a restart."""

    @property
    def lag(self) -> int:
        """How many steps at least one honest peer is ahead."""

    @property
    def phase(self) -> Phase: ...

    @property
    def finished(self) -> bool:
        """Whether the node takes no further step in this network."""

    # Missing parts and late peers.

    @property
    def waiting(self) -> Waiting | None:
        """None unless the node waits for peers."""

    def late(self, now: float) -> Sequence[Straggler]:
        """The peers whose vector has been missing for unusually long, whether or not the node still waits for it."""

    def received_from(self, slot: Slot) -> Collection[PeerId]:
        """The members whose vector of a slot is here and confirmed; empty once the slot is forgotten."""

    def has_finisher(self, done: Collection[PeerId]) -> bool:
        """Whether more of these peers have reached the end than may be Byzantine. A peer may be done before the end."""

    # The next network.

    @property
    def may_leave(self) -> bool:
        """Whether the node may follow a decided change now. If not, the next network needs a state from it."""

    @property
    def held(self) -> tuple[Slot, Digest] | None:
        """The common state that the node would take along; None if it has none."""
