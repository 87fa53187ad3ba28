"""Defines what a node knows about its run and each peer, and reads it from a status."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple, Self

from p2pnode.errors import with_remedy
from p2pnode.outputs.status import NodeStateJson
from p2pnode.protocols.header import PeerId


class Advice(NamedTuple):
    """A cause, and what the node's owner can do about it. The remedy is empty if nothing needs to be done."""

    cause: str
    remedy: str = ""

    def __str__(self) -> str:
        return with_remedy(self.cause, self.remedy)

    @property
    def sentence(self) -> str:
        """Returns the text with a capital letter, so that it can follow another sentence."""
        return str(self)[:1].upper() + str(self)[1:]


class RunState(StrEnum):
    """How far this node's run is. `WAITING` holds before its first step, and between two runs of a set."""

    WAITING = "waiting"
    TRAINING = "training"
    FINISHED = "finished"
    FAILED = "failed"

    @property
    def is_over(self) -> bool:
        return self in (RunState.FINISHED, RunState.FAILED)

    @classmethod
    def of(cls, *, finished: bool, failed: bool = False, has_stepped: bool = True) -> RunState:
        """Returns the state of a run that no other one follows."""
        if finished:
            return cls.FAILED if failed else cls.FINISHED
        return cls.TRAINING if has_stepped else cls.WAITING


@dataclass(frozen=True, slots=True)
class PeerState:
    """Holds what a node knows about one peer. The past reaches back to the node's start in the present network.

    Args:
        name: This is the peer's name in the genesis.
        linked: A link to the peer is up.
        was_linked: A link has been up, so the peer had the same genesis, and one of the two addresses was right.
        relayed: A relay carries the link.
        unlinked: The peer reports that it has no link to these members.
        obstacle: The last attempt to open a link failed for this reason, as the network alone explains it.
        absent: That attempt found that nothing listens at the peer's address or relay.
        banned: This node bans the peer now.
        was_banned: This node has banned the peer at some time.
        proven: This node holds a proof that the peer equivocated.
        refuses: The peer has repeatedly closed this node's connections right after the handshake, as it does during a
            ban, and has not answered since.
        has_refused: The peer has done so at some time.
        finished: The peer has reported the end of its run, and f+1 peers have reached that end.
        left_out: This run leaves out the peer's data. The peer's node still takes part in the protocol.
    """

    name: str
    linked: bool = False
    was_linked: bool = False
    relayed: bool = False
    unlinked: Sequence[str] = ()
    obstacle: Advice | None = None
    absent: bool = False
    banned: bool = False
    was_banned: bool = False
    proven: bool = False
    refuses: bool = False
    has_refused: bool = False
    finished: bool = False
    left_out: bool = False


Knowledge = Callable[[PeerId], tuple[PeerState, RunState]]
"""Such a function returns the present state of one peer, and that of the run."""


@dataclass(frozen=True, slots=True)
class Situation:
    """Holds the state of a node's run, and that of each peer by its name. At most `f` members are Byzantine."""

    run: RunState
    peers: dict[str, PeerState]
    f: int = 0

    @classmethod
    def of(cls, status: NodeStateJson) -> Self:
        """Returns what a status of any release shows. Its obstacles already take the node's knowledge into account."""
        connected, banned, proven = set(status["connected"]), status.get("banned", ()), status.get("evidence", ())
        peers = {
            name: PeerState(
                name,
                linked=name in connected,
                was_linked=link.get("was_linked", name in connected),
                relayed=bool(link.get("relay")),
                unlinked=link.get("unlinked", ()),
                obstacle=Advice(obstacle) if (obstacle := link.get("obstacle")) else None,
                banned=name in banned,
                was_banned=link.get("was_banned", name in banned),
                proven=name in proven,
                refuses=link.get("refuses", False),
                finished=link.get("finished", False),
            )
            for link in status["links"]
            for name in [link["peer"]]
        }
        finished, failed = status.get("finished", False), bool(status.get("failure"))
        run = RunState.of(finished=finished, failed=failed, has_stepped=status["step"] > status.get("first_step", 0))
        return cls(RunState.WAITING if status.get("run_follows") else run, peers, status.get("f", 0))
