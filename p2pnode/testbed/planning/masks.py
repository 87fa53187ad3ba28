"""What `plan` says of secure aggregation, and one member's work in a masked round, for the calibration."""

from collections.abc import Callable

from p2pnode.arrays.vectors import Vector
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.secure_aggregation import collusion_limit, collusion_note
from p2pnode.masking.opening import Opening, piece
from p2pnode.masking.payload import Payload
from p2pnode.masking.scheme import Scheme
from p2pnode.node.rounds.masked.member import MaskingMember
from p2pnode.outputs.forecast import MasksJson
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import NETWORK_BYTES, PeerId

_COIN = bytes(32)


def described(scheme: Scheme) -> MasksJson:
    """The entry `secure_aggregation` of a plan."""
    return {
        "collusion": scheme.t,
        "collusion_max": collusion_limit(Committee(scheme.n, scheme.f)),
        "least_summed": scheme.least_summed,
        "update_bytes": scheme.nbytes,
        "piece_bytes": fetched_bytes(scheme),
        "warning": collusion_note(scheme.f, scheme.t),
    }


def fetched_bytes(scheme: Scheme | None) -> int:
    """Of the pieces that a member fetches in a round. On average it serves as many."""
    return 0 if scheme is None else len(scheme.lacked_by(0)) * scheme.piece_bytes


def opening_bytes(scheme: Scheme | None) -> int:
    """Of the memory that the opening takes: the fetched pieces, a served one, the sum and the mean."""
    return 0 if scheme is None else fetched_bytes(scheme) + 3 * scheme.piece_bytes


def masked_round(scheme: Scheme, update: Vector) -> Callable[[], Vector]:
    """Masks an update, checks n−1, serves pieces and opens a mean. That is noise, as one payload stands in for all."""
    key, me = NodeKey.generate(), PeerId(0)
    member = MaskingMember(scheme, bytes(NETWORK_BYTES), me, key.private_bytes, [key.public_key] * scheme.n)
    held = scheme.held_by(me)

    def work() -> Vector:
        own = Payload(scheme, member.place(0, me), member.masked(0, update, 0.0))
        for _ in range(scheme.n - 1):
            own.check(me, own.own_seeds(me, member.secret))
        payloads = {one: Payload(scheme, member.place(0, PeerId(one)), own.data) for one in range(scheme.n)}
        seeds = {one: own.own_seeds(me, member.secret) for one in payloads}
        opening = Opening(payloads, _COIN)
        opening.add_own(seeds, held)
        for index in scheme.lacked_by(me):
            opening.add(index, piece(payloads, seeds, held[0], _COIN))
        return opening.result().times(1.0)

    return work
