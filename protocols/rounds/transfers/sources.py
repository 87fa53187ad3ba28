"""Lists the peers that may have the bytes that a member lacks, in the order in which it should ask them."""

from collections.abc import Collection, Container
from hashlib import sha256

from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.peers import Vouches
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.rounds.transfers.downloads import Source


def of_updates(current: Round, here: Container[Digest], connected: Collection[PeerId]) -> dict[bytes, list[Source]]:
    """Returns the peers to ask for each update of the round that is not `here`, by digest, in the order to ask them.

    Before the round is decided, only an update's origin is asked. For a decided update, the members that signed its
    certificate follow, and then all other connected peers.
    """
    wanted: dict[bytes, list[Source]] = {}
    choice = current.choice
    for origin, digest in current.unchecked.items() if choice is None else choice.updates:
        if digest in here:
            continue
        holders = [origin] if origin in connected else []
        if choice is not None:
            certificate = current.certificates.get(origin)
            signers = set() if certificate is None else {member for member, _ in certificate.echoes}
            holders += sorted(shuffled(connected, digest, current.party.me), key=lambda peer: peer not in signers)
        sources = [Source(peer, current.slot, digest, current.party.length) for peer in holders]
        wanted[digest] = list(dict.fromkeys([*wanted.get(digest, ()), *sources]))
    return wanted


def of_states(vouches: Vouches, me: PeerId, position: Slot, own: Digest | None, nbytes: int) -> list[Source]:
    """Returns the peers from which the member can fetch a common state other than its `own`, the latest round first.

    It considers the rounds from `position` on, and only states that so many members announce that one of them is
    honest.
    """
    return [
        Source(peer, slot, state, nbytes)
        for slot in sorted({slot for slot in vouches.at.values() if slot >= position}, reverse=True)
        if (state := vouches.vouched(slot)) is not None and state != own
        for peer in shuffled(vouches.holders(slot, state).intersection(vouches.present(slot)), state, me)
    ]


def shuffled(peers: Collection[PeerId], digest: Digest, me: PeerId) -> list[PeerId]:
    """Returns the peers in a pseudorandom order that depends on the asking member and on the requested digest.

    This spreads the load, and keeps Byzantine members that are adjacent in the genesis from always being asked in a
    row.
    """
    return sorted(peers, key=lambda peer: sha256(digest + me.to_bytes(2) + peer.to_bytes(2)).digest())
