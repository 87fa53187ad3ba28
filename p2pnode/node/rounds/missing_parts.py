"""Works out what a member in `consensus` is waiting for, and from which peers.

Only the status and the log depend on the results. The functions read the protocol's state, and never change it.
"""

from collections.abc import Collection

from p2pnode.protocols.header import PeerId
from p2pnode.protocols.rounds.phases import Phase
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.protocols.rounds.transfers.downloads import STATE


def arrived(rounds: Rounds) -> Collection[PeerId]:
    """Returns the members whose updates of the present round this member knows to be certified by a quorum.

    They include all members whose updates the round's decision names. The result is empty outside a round.
    """
    if (current := rounds.round) is None:
        return ()
    return current.certificates.keys() if current.choice is None else {*current.certificates, *current.choice.origins}


def missing(rounds: Rounds) -> list[PeerId]:
    """Returns the peers from which this member still lacks the kind of message that it needs next.

    Depending on the member's progress, that is a vouch for its state, a certified update, a signed list of updates, or
    a signature on the final model. The result is empty while the member trains or computes, and once it has finished.
    """
    if rounds.finished or rounds.busy or rounds.training:
        return []
    if not rounds.confirmed or rounds.at_end:
        here = rounds.vouches.holders(rounds.position, rounds.state)
    elif rounds.round is None:
        here = set(rounds.sealing.seals)
    else:
        here = set(rounds.round.ballots.lists if rounds.round.listed else rounds.round.certificates)
    return [peer for peer in rounds.party.committee.receivers(rounds.party.me) if peer not in here]


def missing_parts(rounds: Rounds) -> dict[PeerId, str]:
    """Returns, for each peer that this member waits for, a word for the status page that names what is missing.

    Examples are "state", "announcement", "bytes", "confirmation", "vote", "decision" and "signature". Call it only
    while the member neither trains nor computes.
    """
    current, downloads, quorum = rounds.round, rounds.downloads, rounds.party.committee.gather_quorum
    if downloads.requests and (rounds.phase in (Phase.FETCHING, Phase.UNMASKING) or STATE in downloads.asking):
        return {source.peer: "bytes" for source in downloads.requests}
    if rounds.phase is Phase.UNMASKING:
        return rounds.unmasking.missing
    if current is None:
        vouched = len(rounds.vouches.holders(rounds.position, rounds.state)) >= quorum
        return dict.fromkeys(missing(rounds), "signature" if vouched else "state")
    if rounds.phase is Phase.COLLECTING and (absent := rounds.loading.absent(rounds.position)):
        return dict.fromkeys(sorted(absent), "state")
    if rounds.phase is Phase.WAITING:
        return {peer: _part_of_update(current, peer) for peer in sorted(rounds.awaited - {rounds.party.me})}
    if rounds.phase is Phase.VOTING:
        leader = current.ballots.leader
        if len(current.ballots.lists) >= quorum and leader != rounds.party.me:
            return {leader: "decision"}
        return dict.fromkeys(missing(rounds), "vote")
    return {peer: _part_of_update(current, peer) if current.proposed else "state" for peer in missing(rounds)}


def _part_of_update(current: Round, peer: PeerId) -> str:
    """Returns which part of a peer's update is missing: its "announcement", its "bytes", or its "confirmation"."""
    if peer in current.unchecked and (peer, current.unchecked[peer]) not in current.verdicts:
        return "bytes"
    return "confirmation" if peer in current.announced else "announcement"
