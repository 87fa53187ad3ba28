"""Turns a symptom, and the state of the run and its peers, into a cause and a remedy.

One rule holds throughout: what the node knows comes before what a symptom suggests. A ban, a refusal, a proof or the
end of a run explains a missing link, so none of them gets advice about ports, addresses or starting a node.
"""

import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path

from p2pnode.monitoring.situation.state import Advice, PeerState, RunState, Situation
from p2pnode.protocols.committee import one_honest_quorum

_AGAINST_FAULTS = (
    "show its owner the faults that this node has logged, or remove it by `p2pnode members propose --remove`"
)

_ASK_PEER = "ask its owner for the faults in its log"
"""One peer may lie. So only `exclusion`, which needs f+1 of them, blames this node or advises stopping it."""

_AGAINST_BAN = "ask for the faults in their log, and stop any attack or second copy of this node"

_DURING_BAN = (
    "A ban ends by itself. If the others have finished meanwhile, stop this node, and take the export of a peer that "
    "you trust"
)


def address_command(home: Path | None, name: str, address: str | None = None) -> str:
    """Returns the command that corrects a member's address, in backticks. Capitals stand for what is None."""
    words = "p2pnode", "members", "address", str(home or "HOME"), f"{name}={address or 'HOST:PORT'}"
    return f"`{shlex.join(words)}`"


def if_moved(home: Path | None, name: str, otherwise: str = "") -> str:
    """Returns the remedy for a peer at whose address no machine answers. A firewall and a move look alike from here."""
    remedy = f"if {name} has a new address, which `doctor` shows there, run {address_command(home, name)}"
    return f"{remedy}. Otherwise {otherwise}" if otherwise else remedy


def known_cause(peer: PeerState, run: RunState) -> Advice | None:
    """Returns why a peer has no link, if the node knows more than a failed connection shows. Otherwise it is None."""
    if peer.linked:
        return None
    if peer.banned:
        return _misconduct(peer, run)
    if run.is_over:
        return Advice(f"this node's run has {run}, so it needs no link")
    if peer.proven or (peer.was_banned and peer.refuses):
        return _misconduct(peer, run)
    if peer.refuses:
        cause = "it has closed this node's connections after the handshake, so it has banned this node, or "
        if peer.was_linked:
            return Advice(cause + "gone on without it", _ASK_PEER)
        return Advice(
            cause + "its genesis lacks this node",
            f"compare `p2pnode genesis show` at both sites. If they agree, {_ASK_PEER}",
        )
    if peer.finished:
        return Advice("it has reported the end of its run, and left")
    return None


def why_unlinked(peer: PeerState, run: RunState) -> Advice:
    """Returns why a peer has no link."""
    if (known := known_cause(peer, run)) is not None:
        return known
    if peer.obstacle is None:
        return Advice("the link was lost" if peer.was_linked else "no answer so far")
    cause, remedy = peer.obstacle
    if peer.absent and peer.was_linked:
        cause, remedy = f"{cause}. It had a link before, so its node has stopped or moved", "start it again"
    if peer.was_banned:
        cause += ". This node's ban of it has ended"
    if peer.absent and peer.left_out:
        cause += ". This run leaves out its data, but its node takes part"
    return Advice(cause, remedy)


def may_lack_links(peer: PeerState, run: RunState) -> bool:
    """Returns whether it is no fault of the network if other members have no link to this peer."""
    return run.is_over or peer.finished or peer.banned or peer.was_banned or peer.proven


def why_apart(peer: PeerState, situation: Situation) -> Advice | None:
    """Returns what to do if a linked peer lacks links to other linked peers. It is None if all that matter are up."""
    others = [situation.peers[name] for name in peer.unlinked if name in situation.peers]
    others = [one for one in others if one.linked and not may_lack_links(one, situation.run)]
    if not others or may_lack_links(peer, situation.run):
        return None
    has_relays = all(one.relayed for one in (peer, *others))
    remedy = "run `p2pnode doctor` there" if has_relays else "give them an open port or a relay"
    return Advice(f"it has no link to {_names(others)}", f"unless one has banned the other, {remedy}")


def why_awaited(peer: PeerState, situation: Situation, part: str | None) -> Advice | None:
    """Returns how a peer holds up this node, or None if it does not.

    `part` is what the node awaits from that peer, such as its vector. It is None if the node awaits nothing from it.
    """
    if not peer.linked:
        cause, remedy = why_unlinked(peer, situation.run)
        return Advice(f"no link: {cause}", remedy)
    if (apart := why_apart(peer, situation)) is not None or part is None:
        return apart
    return Advice(f"it is connected, but its {part} is missing", "see its log")


def why_uncounted(peer: PeerState, run: RunState, *, had_link: bool | None) -> Advice:
    """Returns why few or none of a peer's updates have counted.

    `had_link` says whether the peer had a link in most of these steps. It is None if the node has not counted that.
    """
    if peer.left_out:
        return Advice("this run leaves out its data")
    if peer.banned or peer.was_banned or peer.proven:
        return _misconduct(peer, run)
    if peer.refuses or (peer.has_refused and not had_link):
        return Advice("it has refused this node's connections", "ask its owner whether it has banned this node")
    if had_link:
        # `--patience` waits only for members that have a link.
        return Advice("it had a link, but was slow", "let the network wait with --patience")
    cause = "it was absent or late" if had_link is None else "it mostly had no link"
    if run.is_over or peer.finished:
        return Advice(cause, "if its data matter, train again, and let all sites run at the same time")
    if peer.linked:
        return Advice(f"{cause}, and has one now")
    return Advice(cause, "start it, or check its link with `p2pnode doctor`")


def exclusion(situation: Situation, *, ever: bool = False) -> Advice | None:
    """Returns the advice for a node that its peers shut out, or None unless an honest peer must be among them.

    With `ever`, past refusals count too. They explain steps that this node has missed.
    """
    refusing = [one for one in situation.peers.values() if one.refuses or (ever and one.has_refused)]
    if len(refusing) < one_honest_quorum(situation.f):
        return None
    cause = f"{_names(refusing)} refused this node's connections"
    if not any(one.was_linked for one in refusing):
        return Advice(
            cause, "compare `p2pnode genesis show` at these sites, and ask whether they have banned this node"
        )
    lasts = not situation.run.is_over and any(one.refuses for one in refusing)
    remedy = f"{_AGAINST_BAN}. {_DURING_BAN}" if lasts else _AGAINST_BAN
    return Advice(f"{cause}, and have probably banned it", remedy)


def why_waiting(situation: Situation) -> Advice:
    """Returns the advice for a node that has made no progress for long."""
    if (excluded := exclusion(situation)) is not None:
        return excluded
    absent = [name for name, one in situation.peers.items() if not one.linked]
    if absent and to_start(situation, absent) == absent:
        return Advice("the node waits for its peers", "check that they run; `p2pnode status` names them")
    return Advice("the node waits for its peers", "see `p2pnode status`, which names each with its cause")


def to_start(situation: Situation, missing: Sequence[str]) -> list[str]:
    """Returns those of these missing peers whose owners can help by starting them."""
    states = (situation.peers.get(name, PeerState(name)) for name in missing)
    return [one.name for one in states if known_cause(one, situation.run) is None]


def _misconduct(peer: PeerState, run: RunState) -> Advice:
    cause = "it has equivocated, and this node has the proof"
    if peer.banned or peer.was_banned:
        cause = f"this node has banned it for {'equivocation' if peer.proven else 'its faults'}"
    # The members of a finished run cannot vote any more.
    return Advice(cause, "show its owner the faults that this node has logged" if run.is_over else _AGAINST_FAULTS)


def _names(peers: Iterable[PeerState]) -> str:
    return ", ".join(one.name for one in peers)
