"""The type of a node's status, which `/status` answers and `p2pnode status --json` prints."""

from collections.abc import Mapping, Sequence
from typing import Literal, NotRequired, TypedDict, cast

from p2pnode.outputs.account import AccountJson
from p2pnode.outputs.insight import InsightJson
from p2pnode.outputs.result import LoweredJson, PrivacyJson, VerdictJson
from p2pnode.outputs.scores import ScoresJson

RunStateJson = Literal["running", "stopped", "finished", "failed", "removed", "died"]

ScriptStateJson = Literal["running", "stopped", "finished", "failed", "died"]


class SlotJson(TypedDict):
    """A place in the run."""

    step: int
    """The step or round, from 0."""
    exchange: int
    """The exchange within that step, from 0."""
    sub_round: int
    """The sub-round within that exchange, from 0."""


class LastMessageJson(TypedDict):
    """The latest message of a peer."""

    what: str
    """The [kind of the message](../specification/wire.md), or `vector` for a complete vector."""
    step: NotRequired[int]
    """The step that the message is about."""
    exchange: NotRequired[int]
    """The exchange that it is about."""
    sub_round: NotRequired[int]
    """The sub-round that it is about."""
    seconds: float
    """The time since it arrived."""


class MissingPeerJson(TypedDict):
    """A peer for which the node waits."""

    peer: str
    """The peer's name."""
    connected: bool
    """Whether the node has a link to it."""
    missing_part: str
    """[What the node lacks](results.md#what-a-node-waits-for) from it."""
    late: bool
    """Whether it is past its deadline."""
    last_message: LastMessageJson | None
    """Its latest message; null if it has sent none."""


class WaitingJson(TypedDict):
    """What a blocked node still needs from its peers."""

    received: int
    """The number of members whose vector, state or signature the node has, its own included."""
    needed: int
    """The number that `received` must reach."""
    deadline: float
    """The seconds after which a missing peer is reported as late."""
    begins_in: float | None
    """The seconds that are left while the node [waits for a late site](runs.md#wait-for-a-late-site); null in
    every other wait."""
    missing: list[MissingPeerJson]
    """The peers for which it waits."""


class LatePeerJson(SlotJson):
    """A peer whose vector for this place in the run is overdue."""

    peer: str
    """The peer's name."""
    seconds: float
    """How long its vector has been missing."""
    deadline: float
    """The seconds after which it counted as late."""
    last_message: LastMessageJson | None
    """Its latest message; null if it has sent none."""


class ProposalJson(TypedDict):
    """An open change of the network."""

    proposal: str
    """The digest of the change, in hexadecimal."""
    approved: list[str]
    """The members that approve it."""


class FaultJson(TypedDict):
    """How often a member has committed one kind of fault."""

    peer: str
    """The member's name."""
    fault: str
    """The kind of fault, such as `equivocated`."""
    count: int
    """How often this process has seen it."""


class ProofJson(SlotJson):
    """A proof that a member signed two different vectors for this place in the run."""

    accused: str
    """The member's name."""
    digests: list[str]
    """The digests of both vectors, in hexadecimal."""
    file: str
    """The path of the proof."""
    check: str
    """The command that verifies the proof."""
    expelled: bool
    """Whether the member has been removed from the network since."""


class LinkJson(TypedDict):
    """The link to another member. Bytes and vectors count from the start of this process."""

    peer: str
    """The member's name."""
    wire_version: int | None
    """The version of the [wire format](../specification/wire.md); null if no link is up."""
    obstacle: str | None
    """Why the last attempt to open a link failed; null if a link is up, or none was tried."""
    was_linked: bool
    """Whether a link to it has been up since the node started in this network."""
    was_banned: bool
    """Whether this node has banned it in this network, even if the ban has ended."""
    refuses: bool
    """Whether it closes this node's connections after the handshake, as it does if it has banned this node."""
    finished: bool
    """Whether it has reported the end of its run, and f+1 peers have reached that end."""
    relay: str | None
    """The relay that carries the link; null for a direct link, or none."""
    unlinked: list[str]
    """The members to which that member has no link, by its last heartbeat."""
    receiving: Sequence[int] | None
    """The bytes so far and the bytes in all of the vector that the member is sending; null if it sends none."""
    control_sent: int
    """The bytes of messages to the member."""
    control_received: int
    """The bytes of messages from it."""
    bulk_sent: int
    """The bytes of vectors to the member."""
    bulk_received: int
    """The bytes of vectors from it."""
    vectors: int
    """The number of its vectors that have arrived completely."""


class DiskJson(TypedDict):
    """The room on the disk of the node's home."""

    free: int
    """The free bytes."""
    needed: int
    """The free bytes that the node needs for its next checkpoint, its logs and its records."""


class PositionJson(SlotJson):
    """Where a node is, since when, and which peers keep it waiting."""

    phase: str
    """`starting`, `training`, `waiting`, `aggregating`, `evaluating` or `finished`."""
    phase_seconds: float
    """How long the node has been in this phase of this sub-round."""
    waiting_for: list[str]
    """The names of the peers for which it waits."""
    waiting: WaitingJson | None
    """The details of this wait; null if it waits for no peer."""
    late: list[LatePeerJson]
    """The peers that are [late](results.md#what-a-node-waits-for) and not banned, even if the node no longer waits
    for them."""


class NodeStateJson(PositionJson):
    """The part of a status that the node's event loop knows."""

    name: str
    """The node's name."""
    network: str
    """The hash of its genesis, in hexadecimal."""
    network_name: str
    """The name by which the commands call this network."""
    recipe: str
    """The name of the network's [recipe](recipes.md)."""
    f: int
    """The number of members that may be Byzantine or offline."""
    first_step: int
    """The first step of the network in its present form. It grows with each change of members, f or schedule."""
    proposals: list[ProposalJson]
    """The open changes of the network."""
    steps: int
    """The number of steps of the whole run."""
    steps_taken: int
    """The number of steps in which the node has taken part, over all restarts."""
    connected: list[str]
    """The peers to which it has a link."""
    accuracy: float | None
    """The accuracy or first metric of the latest evaluation; null if there is none, or it is not finite."""
    loss: float | None
    """The test loss of that evaluation."""
    evaluated_step: int | None
    """The number of steps that had trained the model of that evaluation."""
    is_kept: bool
    """Whether the run ends with that model in place of its last one, as after a rollback."""
    verdicts: list[VerdictJson]
    """The problems of the final model, as in the result."""
    diverged: str | None
    """The cause and the remedy while the model gives numbers that are not finite; otherwise null."""
    scores: ScoresJson | None
    """The sites' [scores](results.md#scores) of the common model; null if the recipe has no such model."""
    privacy: PrivacyJson | None
    """The privacy that the node has spent; null without differential privacy."""
    faults: list[FaultJson]
    """The faults that it has seen."""
    evidence: list[str]
    """The members against which it has a proof of equivocation in the present network."""
    proofs: list[ProofJson]
    """Its proofs of the whole run, including those against expelled members."""
    links: list[LinkJson]
    """The link to each other member."""
    aggregated: dict[str, int]
    """For each member, how often its vector was among those that were aggregated."""
    included: dict[str, int]
    """For each member, how often the rule gave its vector a part in the aggregate."""
    account: AccountJson
    """How the members' updates compare."""
    lowered: list[LoweredJson]
    """The members whose weights the judges have lowered in this run."""
    missed: list[list[int]] | None
    """The rounds that the node has skipped, as in the result."""
    miscalculations: int
    """How often the node has miscalculated a round, as in the result."""
    bytes_sent: int
    """The bytes that this process has sent over all links, without the overhead of TLS."""
    bytes_received: int
    """The bytes that it has received, counted in the same way."""
    peak_rss_mib: float
    """The most memory that this process has held, in MiB."""
    disk: DiskJson
    """The room on the node's disk."""
    banned: list[str]
    """The peers that the node has banned."""
    seconds: float
    """The time since the node started in this network."""
    phases: dict[str, float]
    """These seconds by phase, as in the result."""
    computing_share: float | None
    """The share of the time that has gone to local steps, since the first step after that start."""
    finished: bool
    """Whether the node has its result."""
    run_follows: bool
    """Whether it has that result, and waits for the next run of its [set](sets.md)."""
    failure: str | None
    """The cause and the remedy if that result is a failure, or if the script failed afterwards; otherwise null."""
    run_state: RunStateJson
    """[The state of its run](runs.md#how-a-run-has-ended)."""
    script_state: ScriptStateJson | None
    """Once the node has its result, the state of the script that `p2pnode run` has started; otherwise null."""


class WorkJson(TypedDict):
    """The part of a status that says what the node's threads do."""

    gradients: int
    """The number of gradients that the node has begun since it started."""
    computing_seconds: float | None
    """The age of the gradient or other computation that is under way; null at rest."""
    held_up_by: str | None
    """Where a computation or a write is that has lasted for over a second, such as `the data loader, at task.py:12 in
    __getitem__`; null if there is none, or if it is the node's own work."""
    hangs: bool
    """Whether a computation or a write has lasted for five seconds, and three times as long as any before it."""
    dropped_lines: int
    """The lines of standard output and standard error that this process has dropped, because nothing read them."""


class ProgressJson(NodeStateJson, WorkJson):
    """A status without the conclusions, which take time to compute."""


class LastKnownJson(TypedDict):
    """Marks the status that a node has left in its home. Only the keys on the end of the run are newer."""

    at: float
    """The time of that status, in seconds since 1970."""
    seconds: float
    """Its age."""
    error: str | None
    """The error that has ended the node or refused its last start, with the remedy."""


class StatusJson(ProgressJson, InsightJson):
    """What a node does right now, or what it knew last."""

    last_known: NotRequired[LastKnownJson]
    """The node does not run."""


def as_status(answer: Mapping[str, object]) -> StatusJson:
    """Returns a node's parsed answer to `/status` with its type. It checks nothing: the node may be of any release."""
    return cast(StatusJson, answer)
