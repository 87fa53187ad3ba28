"""Encodes messages as canonical msgpack, and decodes them with a bound on every length.

A message is an array `[tag, field, …]`. A signed header within it is one flat array of the header's fields and the
signature. Decoding checks the type and bounds of each field. It then packs the fields again and rejects bytes that
differ, so a message has exactly one encoding. Decoding verifies no signature: the protocols do that.

The module also encodes the evidence and the votes that a node keeps on disk.
"""

from collections.abc import Callable, Sized
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from functools import partial
from operator import call
from typing import Any, NamedTuple

import msgpack

from p2pnode.config.identity.batch_signatures import LENGTHS
from p2pnode.errors import Malformed, NonCanonical
from p2pnode.monitoring.usage_message import FULL_WEIGHT, Usage
from p2pnode.protocols.ballots import Votes
from p2pnode.protocols.change import (
    DOCUMENT_BYTES_MAX,
    Approval,
    Carried,
    Change,
    ChangeMessage,
    Commit,
    Decision,
    Offer,
    Prepared,
    Renewal,
    Stop,
)
from p2pnode.protocols.committee import MEMBERS_MAX
from p2pnode.protocols.effects import (
    Certificate,
    Echo,
    Evidence,
    HeaderEcho,
    Hello,
    Message,
    Proposal,
    Ready,
    UncertifiedHeader,
    WitnessReport,
)
from p2pnode.protocols.faults import Equivocation
from p2pnode.protocols.header import (
    DIGEST_BYTES,
    LENGTH_MAX,
    NETWORK_BYTES,
    SIGNATURE_BYTES,
    STEP_MAX,
    Digest,
    Header,
    PeerId,
    Signature,
    SignedHeader,
    Slot,
)
from p2pnode.protocols.reconfiguration import Memory
from p2pnode.protocols.rounds.messages import (
    Begin,
    Choice,
    CoinShares,
    Fetch,
    Lacks,
    Listing,
    Missing,
    ModelCertificate,
    Pieces,
    RoundMessage,
    Seal,
    Seeds,
    UnionOffer,
    Vouch,
    WantSeeds,
)
from p2pnode.protocols.votes import Prepare, Wish

MESSAGE_BYTES_MAX = 128 * 1024
"""The largest size of an encoded message, in bytes.

It fits a certificate of the largest network, which takes 70 bytes for each echo. Echoes that are signed in batches take
up to 327 bytes, but only networks of up to `BATCH_MEMBERS_MAX` members use them.
"""

HELD_MAX = MEMBERS_MAX
"""The most whole vectors, and the most partial ones, that a `Have` message lists. The peer sends any others again."""

_BALLOT_MAX = 2**32 - 1

_NBYTES_MAX = 8 * LENGTH_MAX
"""The upper bound for a vector's size in bytes, and so for an offset into it, whatever its dtype is."""

RATE_UNIT, RATE_MAX = 2**40, 2**62
"""A `Rate` states a share of 1 as the first number, and no share as more than the second."""

EVIDENCE_MAGIC = b"p2pnode evidence 1\n"


@dataclass(frozen=True, slots=True)
class Want:
    """The message that asks a peer to send the vector with this digest, for this slot, from byte `offset` on."""

    slot: Slot
    digest: Digest
    offset: int = 0


@dataclass(frozen=True, slots=True)
class Have:
    """The message that lists the vectors, or parts of them, that the receiver need not send again.

    Each side sends it when a link opens.

    Args:
        whole: the slot and the digest of each of the receiver's own vectors that the sender already has.
        parts: the digest of each vector whose transfer was interrupted, with the number of its bytes that the sender
            has.
    """

    whole: tuple[tuple[Slot, Digest], ...] = ()
    parts: tuple[tuple[Digest, int], ...] = ()


@dataclass(frozen=True, slots=True)
class Done:
    """The message that its sender has ended its training, and will leave as soon as no peer needs it."""


@dataclass(frozen=True, slots=True)
class Entered:
    """The message that its sender has entered this step, and waits for no vector of an earlier one."""

    step: int


@dataclass(frozen=True, slots=True)
class Available:
    """The message that its sender's proposal with this digest is ready, and will travel only on request.

    Args:
        base: the digest of the earlier proposal from which codes lead to this one.
        codes, nbytes: the digest and the size of these codes. A size of 0 means that the vector has none.
    """

    slot: Slot
    digest: Digest
    base: Digest = bytes(DIGEST_BYTES)
    codes: Digest = bytes(DIGEST_BYTES)
    nbytes: int = 0


@dataclass(frozen=True, slots=True)
class Pull:
    """The message that asks for the vector or the codes of an `Available`, by their digest, from byte `offset` on."""

    slot: Slot
    digest: Digest
    offset: int = 0


@dataclass(frozen=True, slots=True)
class Gone:
    """The message that its sender no longer has the requested bytes with this digest."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """The periodic message that shows that its sender is alive.

    `unlinked` lists the members to which it has no link.
    """

    unlinked: tuple[PeerId, ...] = ()


@dataclass(frozen=True, slots=True)
class Described:
    """The message that describes the form of its sender's data, such as columns and classes, if the genesis does not.

    `document` is the description in JSON; see `p2pnode.sitedata.description`.
    """

    document: bytes


@dataclass(frozen=True, slots=True)
class Rate:
    """The message that its sender's script has ended this step with this `share` of its initial learning rate."""

    step: int
    share: int


Notice = Want | Have | Done | Entered | Available | Pull | Gone
"""The messages that the node's core and engines exchange beside those of the protocols."""

WireMessage = Message | Hello | Notice | Evidence | ChangeMessage | Heartbeat | Usage | Described | Rate | RoundMessage

type _Reader = Callable[[Any], Any]
"""The type of a function that checks one unpacked field of a message, and returns the field's value.

It raises `Malformed` if the field has a wrong type or is out of bounds.
"""


def encode(message: WireMessage) -> bytes:
    """Returns the canonical msgpack bytes of a message, which are the only encoding of it that `decode` accepts."""
    fields = _values(message.proof if isinstance(message, Evidence) else message)
    if isinstance(message, RoundMessage):
        fields[1] = [_BODY_TAGS[type(message.body)], *_values(message.body)]
    data: bytes = msgpack.packb([_TAGS[type(message)], *fields], default=_flat)
    return data


def decode(data: bytes) -> WireMessage:
    """Returns the message that these untrusted bytes encode, after checking the type and bounds of every field.

    It verifies no signature.

    Raises:
        Malformed: if the bytes are too long or are no message, or if a field has a wrong type or is out of bounds.
        NonCanonical: if the bytes are not the canonical encoding of their message.
    """
    if len(data) > MESSAGE_BYTES_MAX:
        raise Malformed(f"a message of {len(data)} bytes; the maximum is {MESSAGE_BYTES_MAX}")
    message: WireMessage = _message(fields := _unpack(data), _KINDS)
    # msgpack can write one value in several ways, so only this comparison makes the encoding unique. No reader changes
    # a value, so these are the bytes that `encode` would return.
    if msgpack.packb(fields) != data:
        raise NonCanonical(f"a second encoding of a {type(message).__name__}")
    return message


def encode_evidence(evidence: Equivocation) -> bytes:
    """Returns the content of an evidence file, which holds two conflicting headers that one member has signed.

    Every byte of the file is signed, or fixed by the format.
    """
    headers: bytes = msgpack.packb(_values(evidence), default=_flat)
    return EVIDENCE_MAGIC + headers


def decode_evidence(data: bytes) -> Equivocation:
    """Returns the two signed headers that an evidence file holds, as a claim that their origin has equivocated.

    It does not verify the claim. The caller does that with `Equivocation.holds`.

    Raises:
        Malformed: if the bytes are no evidence file, or if a field has a wrong type or is out of bounds.
        NonCanonical: if the bytes are not the canonical encoding of the evidence.
    """
    if not data.startswith(EVIDENCE_MAGIC):
        raise Malformed("not an evidence file")
    first, second = _array(_unpack(data[len(EVIDENCE_MAGIC) :]), 2)
    evidence = Equivocation(_signed(first), _signed(second))
    if encode_evidence(evidence) != data:
        raise NonCanonical("a second encoding of an evidence file")
    return evidence


def encode_memory(memory: Memory) -> bytes:
    """Returns the bytes in which a node stores its memory of the votes on a change of the network."""
    data: bytes = msgpack.packb(_values(memory), default=_flat)
    return data


def decode_memory(data: bytes) -> Memory:
    """Returns what a node remembered of the votes on a change of the network, from the bytes of `encode_memory`.

    Raises:
        Malformed: if the bytes are damaged.
    """
    carried, ballot, lock, decision = _array(_unpack(data), 4)
    return Memory(
        None if carried is None else _carried(carried),
        _ballot(ballot),
        None if lock is None else _prepared(lock),
        None if decision is None else _decision(decision),
    )


def encode_kept(record: Votes[Choice] | ModelCertificate) -> bytes:
    """Returns the bytes in which a node stores on disk its votes in a round, or the certificate of the final model."""
    data: bytes = msgpack.packb(_values(record), default=_flat)
    return data


def decode_kept(data: bytes) -> Votes[Choice] | ModelCertificate:
    """Returns a node's votes in a round, or the certificate of the final model, from the bytes of `encode_kept`.

    Raises:
        Malformed: if the bytes are damaged.
    """
    # These records have no tag. The number of their fields tells them apart.
    match _tuple(_unpack(data)):
        case model, signatures:
            return ModelCertificate(_digest(model), _signatures(signatures))
        case ballot, lock, decision:
            locked = None if lock is None else _prepared_choice(lock)
            return Votes(_ballot(ballot), locked, None if decision is None else _decided_choice(decision))
    raise Malformed("neither votes nor a certificate")


def _values(record: Any) -> list[Any]:  # noqa: ANN401
    """Returns the values of a dataclass instance's fields, in the order of their declaration."""
    return [getattr(record, name) for name in record.__match_args__]


def _flat(record: SignedHeader | Carried | Prepared | Change) -> list[Any]:
    """Returns a nested record as a list that msgpack can pack. A signed header becomes its fields and its signature."""
    return [*_values(record.header), record.signature] if isinstance(record, SignedHeader) else _values(record)


def _unpack(data: bytes) -> Any:  # noqa: ANN401
    try:
        # The limits bound what a declared length can make the library allocate. No message contains a string, a map or
        # an extension type.
        return msgpack.unpackb(
            data,
            use_list=False,
            raw=False,
            max_array_len=MEMBERS_MAX,
            max_bin_len=DOCUMENT_BYTES_MAX,
            max_str_len=0,
            max_map_len=0,
            max_ext_len=0,
        )
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise Malformed(f"not a message: {error or type(error).__name__}") from error


def _message(value: Any, kinds: dict[int, _Kind]) -> Any:  # noqa: ANN401
    """Checks an unpacked array `[tag, field, …]`, and returns the message that it encodes.

    `kinds` maps each allowed tag to its kind of message. Any other array raises `Malformed`.
    """
    if not isinstance(value, tuple) or not value:
        raise Malformed("a message is an array that begins with its tag")
    tag, *fields = value
    if type(tag) is not int:
        raise Malformed("a tag is an integer")
    kind = kinds.get(tag)
    if kind is None or len(kind.fields) != len(fields):
        raise Malformed(f"no message has tag {tag} and {len(fields)} fields")
    values = map(call, kind.fields, fields)
    return Evidence(Equivocation(*values)) if kind.make is Evidence else kind.make(*values)


def _signed(value: Any) -> SignedHeader:  # noqa: ANN401
    network, origin, slot, dtype, length, digest, signature = _array(value, 7)
    header = Header(
        _bytes(network, NETWORK_BYTES),
        _member(origin),
        _slot(slot),
        _integer(dtype, 255),
        _integer(length, LENGTH_MAX),
        _digest(digest),
    )
    return SignedHeader(header, _bytes(signature, SIGNATURE_BYTES))


def _echo_signature(value: Any) -> Signature:  # noqa: ANN401
    if not isinstance(value, bytes) or len(value) not in LENGTHS:
        raise Malformed(f"an echo's signature has {SIGNATURE_BYTES} bytes, or up to {max(LENGTHS)} for a batch")
    return value


def _slot(value: Any) -> Slot:  # noqa: ANN401
    step, exchange, sub_round = _array(value, 3)
    return Slot(_integer(step, STEP_MAX), _integer(exchange, 255), _integer(sub_round, 65535))


def _tuple(value: Any) -> tuple[Any, ...]:  # noqa: ANN401
    if not isinstance(value, tuple):
        raise Malformed("expected an array")
    return value


def _array(value: Any, length: int) -> tuple[Any, ...]:  # noqa: ANN401
    if not isinstance(value, tuple) or len(value) != length:
        raise Malformed(f"expected an array of {length}")
    return value


def _integer(value: Any, most: int) -> int:  # noqa: ANN401
    # `isinstance` would also accept True and False, which msgpack encodes differently from 1 and 0.
    if type(value) is not int or not 0 <= value <= most:
        raise Malformed(f"expected an integer from 0 to {most}")
    return value


def _member(value: Any) -> PeerId:  # noqa: ANN401
    return PeerId(_integer(value, MEMBERS_MAX - 1))


# Proofs are long arrays, and a node reads several from each member in each round. So the next two functions check all
# items of an array at once.


def _members(value: Any) -> tuple[PeerId, ...]:  # noqa: ANN401
    items = _tuple(value)
    if items and not (set(map(type, items)) == {int} and min(items) >= 0 and max(items) < MEMBERS_MAX):
        raise Malformed(f"expected an integer from 0 to {MEMBERS_MAX - 1}")
    return items


def _sized(value: Any, kind: type[Sized], lengths: AbstractSet[int]) -> tuple[Any, ...]:  # noqa: ANN401
    """Checks an array whose items must all have this type, and one of these lengths."""
    items = _tuple(value)
    if not (set(map(type, items)) <= {kind} and set(map(len, items)) <= lengths):
        expected = " or ".join(map(str, sorted(lengths)))
        raise Malformed(f"expected {expected} bytes" if kind is bytes else f"expected an array of {expected}")
    return items


def _bytes(value: Any, length: int) -> bytes:  # noqa: ANN401
    if not isinstance(value, bytes) or len(value) != length:
        raise Malformed(f"expected {length} bytes")
    return value


def _digest(value: Any) -> Digest:  # noqa: ANN401
    return _bytes(value, DIGEST_BYTES)


def _signature(value: Any) -> Signature:  # noqa: ANN401
    return _bytes(value, SIGNATURE_BYTES)


def _document(value: Any) -> bytes:  # noqa: ANN401
    if not isinstance(value, bytes):
        raise Malformed("a document is bytes")
    return value


_step = partial(_integer, most=STEP_MAX)
_ballot = partial(_integer, most=_BALLOT_MAX)
_nbytes = partial(_integer, most=_NBYTES_MAX)
_digests = partial(_sized, kind=bytes, lengths={DIGEST_BYTES})
_plain_signatures = partial(_sized, kind=bytes, lengths={SIGNATURE_BYTES})
_echo_signatures = partial(_sized, kind=bytes, lengths=LENGTHS)


def _each(item: _Reader) -> _Reader:
    """Returns a function that checks an array, and reads each of its items with `item`."""
    return lambda value: tuple(map(item, _tuple(value)))


def _table(*columns: _Reader) -> _Reader:
    """Returns a function that checks an array of rows, and returns it. Each reader checks one column, as an array."""

    def read(value: Any) -> tuple[tuple[Any, ...], ...]:  # noqa: ANN401
        rows = _sized(value, tuple, {len(columns)})
        for check, column in zip(columns, zip(*rows, strict=True), strict=False):  # An empty array has no columns.
            check(column)
        return rows

    return read


def _record(make: Callable[..., Any], *fields: _Reader) -> _Reader:
    """Returns a function that checks an array with one reader for each item, and passes the items' values to `make`."""
    return lambda value: make(*map(call, fields, _array(value, len(fields))))


def _body(value: Any) -> Any:  # noqa: ANN401
    return _message(value, _BODIES)


_signatures = _table(_members, _plain_signatures)
_change = _record(Change, _document, _step)
_carried = _record(Carried, _document, _signatures)
_prepared = _record(Prepared, _ballot, _change, _signatures)
_decision = _record(Decision, _ballot, _change, _signatures)
_stops = _table(_members, _each(_step), _plain_signatures)
_choice = _record(Choice, _digest, _table(_members, _digests))
_prepared_choice = _record(Prepared, _ballot, _choice, _signatures)
_decided_choice = _record(Decision, _ballot, _choice, _signatures)


class _Kind(NamedTuple):
    """The description of one kind of message, from which the codec decodes it.

    Attributes:
        make: the class of the message.
        name: the name of the kind in the node's `/status`.
        fields: the function that checks and reads each field after the tag, in the order of the fields.
    """

    make: type
    name: str
    fields: tuple[_Reader, ...]


_KINDS = {
    1: _Kind(Proposal, "proposal", (_signed,)),
    2: _Kind(Echo, "echo", (_slot, _member, _echo_signature)),
    3: _Kind(Certificate, "certificate", (_signed, _table(_members, _echo_signatures))),
    4: _Kind(UncertifiedHeader, "uncertified header", (_signed,)),
    5: _Kind(Want, "want", (_slot, _digest, _nbytes)),
    6: _Kind(Done, "done", ()),
    7: _Kind(Hello, "hello", (_step,)),
    8: _Kind(HeaderEcho, "header echo", (_signed,)),
    9: _Kind(Ready, "ready", (_slot, _member, _digest)),
    10: _Kind(WitnessReport, "witness report", (_slot, _members)),
    11: _Kind(Evidence, "evidence", (_signed, _signed)),
    12: _Kind(Have, "have", (_each(_record(lambda *row: row, _slot, _digest)), _table(_digests, _each(_nbytes)))),
    13: _Kind(Approval, "approval", (_document, _signature)),
    14: _Kind(Stop, "stop", (_step, _signature, _carried)),
    15: _Kind(Wish, "wish", (_ballot,)),
    16: _Kind(Offer, "offer", (_ballot, _carried, _stops)),
    17: _Kind(Renewal, "renewal", (_ballot, _prepared)),
    18: _Kind(Prepare, "prepare", (_ballot, _digest, _signature)),
    19: _Kind(Commit, "commit", (_prepared, _signature)),
    20: _Kind(Decision, "decision", (_ballot, _change, _signatures)),
    21: _Kind(Heartbeat, "heartbeat", (_members,)),
    22: _Kind(Usage, "usage", (_step, _step, _step, partial(_integer, most=FULL_WEIGHT))),
    23: _Kind(RoundMessage, "round", (_slot, _body)),
    24: _Kind(Described, "described", (_document,)),
    25: _Kind(Entered, "entered", (_step,)),
    26: _Kind(Available, "available", (_slot, _digest, _digest, _digest, _nbytes)),
    27: _Kind(Pull, "pull", (_slot, _digest, _nbytes)),
    28: _Kind(Gone, "gone", (_digest,)),
    29: _Kind(Rate, "rate", (_step, partial(_integer, most=RATE_MAX))),
}
"""The table of all kinds of messages, by the tag that begins their encoding.

`docs/specification/wire.md` describes them.
"""

_BODIES = {
    **{tag: _KINDS[tag] for tag in (1, 2, 3, 4, 15, 18)},
    5: _Kind(Fetch, "fetch", (_digest, _nbytes)),
    6: _Kind(Lacks, "lacks", (_digest,)),
    7: _Kind(Vouch, "vouch", (_digest, _step)),
    8: _Kind(Listing, "listing", (_members, _signature)),
    9: _Kind(Missing, "missing", (_members,)),
    10: _Kind(Seal, "seal", (_digest, _signature)),
    11: _Kind(ModelCertificate, "model certificate", (_digest, _signatures)),
    12: _Kind(WantSeeds, "want seeds", (_member, _digest)),
    13: _Kind(Seeds, "seeds", (_member, _document)),
    14: _Kind(Pieces, "pieces", (_digests,)),
    16: _Kind(UnionOffer, "offer", (_ballot, _choice, _table(_members, _each(_members), _plain_signatures))),
    17: _Kind(Renewal, "renewal", (_ballot, _prepared_choice)),
    19: _Kind(Commit, "commit", (_prepared_choice, _signature)),
    20: _Kind(Decision, "decision", (_ballot, _choice, _signatures)),
    21: _Kind(CoinShares, "coin shares", (_digests,)),
    22: _Kind(Begin, "begin", ()),
}
"""The table of all kinds of bodies that a `RoundMessage`, a message of `consensus`, can carry, by their tags."""

_BODY_TAGS = {kind.make: tag for tag, kind in _BODIES.items()}
_TAGS = {kind.make: tag for tag, kind in _KINDS.items()}

KINDS = {kind.make: kind.name for kind in _KINDS.values()}
"""The name that the node's `/status` shows for each class of message."""

BODY_KINDS = {kind.make: kind.name for kind in _BODIES.values()}
"""The name that the node's `/status` shows for each class of body that a `RoundMessage` can carry."""
