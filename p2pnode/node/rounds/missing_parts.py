"""Tells what a member in rounds waits for, and from whom. Only the status depends on it. Pure."""

from collections.abc import Collection

from p2pnode.protocols.header import PeerId
from p2pnode.protocols.rounds.phases import Phase
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.protocols.rounds.transfers.downloads import STATE


def arrived(rounds: Rounds) -> Collection[PeerId]:
    """The members whose update of the present round is certified."""
    if (current := rounds.round) is None:
        return ()
    return current.certificates.keys() if current.choice is None else {*current.certificates, *current.choice.origins}


def missing(rounds: Rounds) -> list[PeerId]:
    """The peers whose vouch, update, list or seal a member lacks, whichever it needs next."""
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
    """What a member that neither trains nor computes needs next of each peer."""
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
    if peer in current.unchecked and (peer, current.unchecked[peer]) not in current.verdicts:
        return "bytes"
    return "confirmation" if peer in current.announced else "announcement"
