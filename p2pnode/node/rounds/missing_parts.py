"""Tells what a member in rounds waits for, and from whom. Only the status depends on it. Pure."""

from collections.abc import Collection
from typing import NamedTuple

from p2pnode.protocols.header import PeerId
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.rounds.sequence import Rounds


class Lacking(NamedTuple):
    """As in `p2pnode.node.engine.Waiting`."""

    received: int
    needed: int
    missing: dict[PeerId, str]


def arrived(rounds: Rounds) -> Collection[PeerId]:
    """The members whose update of the present round is certified."""
    if (current := rounds.round) is None:
        return ()
    return current.certificates.keys() if current.choice is None else {*current.certificates, *current.choice.origins}


def missing_parts(rounds: Rounds) -> Lacking:
    """What a member that waits needs next."""
    committee, current, missing = rounds.party.committee, rounds.round, rounds.missing
    here = rounds.vouches.holders(rounds.position, rounds.state)
    if len(here) < committee.gather_quorum:
        parts = dict.fromkeys(missing, "state")
    elif current is None:
        parts = dict.fromkeys(missing, "signature")
    elif current.listed:
        parts = dict.fromkeys(missing, "vote")
    else:
        parts = {peer: _part_of_update(current, peer) for peer in missing}
    return Lacking(committee.n - len(parts), committee.gather_quorum, parts)


def _part_of_update(current: Round, peer: PeerId) -> str:
    if peer in current.unchecked:
        return "bytes"
    return "confirmation" if peer in current.announced else "announcement"
