"""Each message has one encoding, and any other bytes raise a WireError."""

import random
import sys
from contextlib import suppress
from dataclasses import replace
from typing import get_args, get_origin

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.config.identity import batch_signatures
from p2pnode.config.identity.batch_signatures import LENGTHS
from p2pnode.config.identity.keys import NodeKey, SignatureVerifier
from p2pnode.errors import Malformed, NonCanonical, WireError
from p2pnode.monitoring.usage_message import Usage
from p2pnode.network.codec import (
    EVIDENCE_MAGIC,
    HELD_MAX,
    MESSAGE_BYTES_MAX,
    Available,
    Described,
    Done,
    Entered,
    Gone,
    Have,
    Heartbeat,
    Pull,
    Rate,
    Want,
    WireMessage,
    decode,
    decode_evidence,
    decode_kept,
    encode,
    encode_evidence,
)
from p2pnode.protocols.change import (
    DOCUMENT_BYTES_MAX,
    Approval,
    Carried,
    Change,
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
    Proposal,
    Ready,
    UncertifiedHeader,
    WitnessReport,
)
from p2pnode.protocols.faults import Equivocation
from p2pnode.protocols.header import FLOAT32, LENGTH_MAX, STEP_MAX, Header, SignedHeader, Slot
from p2pnode.protocols.rounds.messages import (
    Begin,
    Body,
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
from p2pnode.protocols.rounds.plan import ROUND_MEMBERS_MAX
from p2pnode.protocols.votes import Prepare, Wish

fuzz = settings(max_examples=200)

HEADER = Header(b"n" * 32, 3, Slot(300, 1, 2), FLOAT32, 1000, b"d" * 32)
SIGNED = SignedHeader(HEADER, b"s" * 64)
LARGEST = SignedHeader(
    Header(b"\xff" * 32, MEMBERS_MAX - 1, Slot(STEP_MAX, 255, 65535), 255, LENGTH_MAX, b"\xff" * 32), b"\xff" * 64
)
SIGNATURES = ((0, b"0" * 64), (200, b"2" * 64))
CARRIED, PREPARED = Carried(b"{}", SIGNATURES), Prepared(1, Change(b"{}", 20), SIGNATURES)
ONE_OF_EACH = [
    Proposal(SIGNED),
    Echo(HEADER.slot, 3, b"e" * 64),
    Certificate(SIGNED, ((0, b"0" * 64), (200, b"2" * 64))),
    UncertifiedHeader(SIGNED),
    Want(HEADER.slot, b"d" * 32),
    Done(),
    Hello(300),
    HeaderEcho(SIGNED),
    Ready(HEADER.slot, 3, b"d" * 32),
    WitnessReport(HEADER.slot, (0, 1, 200)),
    Evidence(Equivocation(SIGNED, replace(SIGNED, signature=b"t" * 64))),
    Have(((HEADER.slot, b"d" * 32),), ((b"e" * 32, 1000),)),
    Approval(b"{}", b"s" * 64),
    Stop(20, b"s" * 64, CARRIED),
    Wish(300),
    Offer(1, CARRIED, ((0, 20, b"s" * 64), (200, 21, b"t" * 64))),
    Renewal(2, PREPARED),
    Prepare(1, b"d" * 32, b"s" * 64),
    Commit(PREPARED, b"s" * 64),
    Decision(1, PREPARED.change, PREPARED.signatures),
    Heartbeat((1,)),
    Usage(10, 8, 2, 1000),
    RoundMessage(HEADER.slot, Vouch(b"d" * 32, 1)),
    Described(b"{}"),
    Entered(300),
    Available(Slot(3), b"d" * 32, b"b" * 32, b"c" * 32, 70),
    Pull(Slot(3), b"c" * 32, 9),
    Gone(b"c" * 32),
    Rate(300, 2**40),
]
CHOSEN = Prepared(1, Choice(b"b" * 32, ((0, b"d" * 32), (200, b"e" * 32))), SIGNATURES)
IN_ROUNDS = [
    RoundMessage(Slot(300, 1), body)
    for body in (
        *ONE_OF_EACH[:4],
        Fetch(b"d" * 32, 7),
        Lacks(b"d" * 32),
        Vouch(b"d" * 32, 1),
        Listing((0, 200), b"s" * 64),
        Missing((0, 200)),
        Seal(b"m" * 32, b"s" * 64),
        ModelCertificate(b"m" * 32, SIGNATURES),
        Begin(),
        WantSeeds(200, b"d" * 32),
        Seeds(200, b"box" * 40),
        CoinShares((b"d" * 32, b"e" * 32)),
        Pieces((b"d" * 32, b"e" * 32)),
        Wish(2),
        UnionOffer(1, CHOSEN.change, ((0, (0, 200), b"s" * 64),)),
        Renewal(2, CHOSEN),
        Prepare(1, b"d" * 32, b"s" * 64),
        Commit(CHOSEN, b"s" * 64),
        Decision(1, CHOSEN.change, SIGNATURES),
    )
]


def decodes_only_to_itself(data):
    """Every byte string is the one encoding of a message, or raises a WireError."""
    try:
        message = decode(data)
    except Malformed, NonCanonical:
        return
    assert encode(message) == data


def test_each_kind_of_message_comes_back_from_its_encoding():
    assert {type(message) for message in ONE_OF_EACH} == set(get_args(WireMessage))
    assert [encode(message)[1] for message in ONE_OF_EACH] == list(range(1, 30))
    assert [decode(encode(message)) for message in ONE_OF_EACH] == ONE_OF_EACH


def test_each_message_of_a_round_comes_back_from_its_encoding():
    assert {type(message.body) for message in IN_ROUNDS} == {get_origin(kind) or kind for kind in get_args(Body)}
    assert [decode(encode(message)) for message in IN_ROUNDS] == IN_ROUNDS


def test_offer_of_the_largest_network_with_rounds_fits_into_a_message():
    members = tuple(range(ROUND_MEMBERS_MAX))
    choice = Choice(bytes(32), tuple((member, bytes(32)) for member in members))
    offer = RoundMessage(
        Slot(STEP_MAX, 1), UnionOffer(2**32 - 1, choice, tuple((one, members, bytes(64)) for one in members))
    )
    assert decode(encode(offer)) == offer


@pytest.mark.long
@pytest.mark.parametrize("message", ONE_OF_EACH + IN_ROUNDS, ids=lambda message: type(message).__name__)
def test_changed_byte_gives_another_message_or_an_error(message):
    data = encode(message)
    for at in range(len(data)):
        for byte in {0, 255, *(data[at] ^ 1 << bit for bit in range(8))}:
            decodes_only_to_itself(data[:at] + bytes([byte]) + data[at + 1 :])


wire_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.sampled_from([*range(1, 21), 1.0, -1])
    | st.floats()
    | st.text("aé", max_size=3)
    | st.binary(max_size=70)
    | st.builds(msgpack.ExtType, st.integers(0, 127), st.binary(max_size=3))
    | st.builds(msgpack.Timestamp, st.integers(0, 2**34 - 1), st.integers(0, 10**9 - 1)),
    lambda inner: st.lists(inner, max_size=7) | st.dictionaries(st.text("ab", max_size=2), inner, max_size=2),
    max_leaves=20,
)


@pytest.mark.long
@fuzz
@given(wire_values, st.integers(1, len(ONE_OF_EACH)), st.integers(0, 6))
def test_any_value_in_a_field_has_one_encoding_or_is_an_error(value, tag, at):
    fields = msgpack.unpackb(encode(ONE_OF_EACH[tag - 1]))
    nested = fields[1] if len(fields) > 1 and isinstance(fields[1], list) else fields
    nested[at % len(nested)] = value
    decodes_only_to_itself(msgpack.packb(fields))


@pytest.mark.parametrize("tag", [0, 11, 255, -1, 6.0, True, None, "", (), 2**64 - 1])
def test_unknown_tag_is_rejected(tag):
    with pytest.raises(Malformed, match=r"^no message has tag|^a tag is an integer"):
        decode(msgpack.packb([tag, 1]))


@pytest.mark.parametrize(
    ("opening", "closing"),
    [
        (b"\x91", b"\x00"),
        (b"\x92", b"\x00" * 2),
        (b"\x92\x01", b"\x00"),
        (b"\x92\x63", b"\x00"),
        (b"\x92\x01\x97", b"\x00" * 7),
    ],
    ids=["tag", "tag and more", "header", "unknown field", "network"],
)
def test_deep_nesting_is_rejected(opening, closing):
    for depth in (1, 10, 500, *range(900, 1100), 10_000, MESSAGE_BYTES_MAX - 10):
        with pytest.raises(Malformed, match=r"^(?!.*extra data)") as caught:
            decode(opening + b"\x91" * depth + closing)
        assert len(str(caught.value)) < 200


@pytest.mark.parametrize(
    "bomb",
    [
        b"\xdd\xff\xff\xff\xff",  # an array of 2^32 - 1
        b"\xdc\x04\x01",  # of one more than the members
        b"\x92\x01\xdd\x7f\xff\xff\xff",
        b"\x93\x0a\x93\x00\x00\x00\xdd\xff\xff\xff\xff",  # a report of so many members
        b"\xc6\xff\xff\xff\xff",  # bytes
        b"\xdb\xff\xff\xff\xff",  # text
        b"\xdf\xff\xff\xff\xff",  # a map
        b"\xc9\xff\xff\xff\xff\x01",  # an extension
    ],
)
def test_declared_length_takes_no_memory(bomb):
    with pytest.raises(Malformed, match=r"^not a message"):
        decode(bomb)


def test_lengths_are_checked_before_the_fields():
    for field in (b"x" * (DOCUMENT_BYTES_MAX + 1), "x", {1: 1}, msgpack.ExtType(1, b"x"), [0] * (MEMBERS_MAX + 1)):
        with pytest.raises(Malformed, match=r"^not a message: .*exceeds"):
            decode(msgpack.packb([2, field]))


def test_message_over_the_limit_is_not_parsed():
    with pytest.raises(Malformed, match=f"{MESSAGE_BYTES_MAX + 1} bytes"):
        decode(b"\x91\x06" + bytes(MESSAGE_BYTES_MAX - 1))
    with pytest.raises(Malformed, match="extra data"):
        decode(b"\x91\x06" + bytes(MESSAGE_BYTES_MAX - 2))


SLOT, DIGEST = LARGEST.header.slot, b"\xff" * 32
NBYTES = 8 * LENGTH_MAX
EVERYONE = tuple(range(MEMBERS_MAX))
ECHOES = tuple((member, b"\xff" * 64) for member in EVERYONE)
BATCH_ECHOES = tuple((member, b"\xff" * max(LENGTHS)) for member in range(batch_signatures.BATCH_MEMBERS_MAX))
DOCUMENT = b"\xff" * DOCUMENT_BYTES_MAX
QUORUM = ECHOES[: 2 * MEMBERS_MAX // 3 + 1]
STOPS = tuple((member, STEP_MAX, b"\xff" * 64) for member in EVERYONE)
HAVE = Have(((SLOT, DIGEST),) * HELD_MAX, ((DIGEST, NBYTES),) * HELD_MAX)


@pytest.mark.parametrize(
    "message",
    [
        Certificate(LARGEST, ECHOES),
        Certificate(LARGEST, BATCH_ECHOES),
        HAVE,
        WitnessReport(SLOT, EVERYONE),
        Commit(Prepared(2**32 - 1, Change(DOCUMENT, STEP_MAX), ECHOES), b"\xff" * 64),
        Offer(2**32 - 1, Carried(DOCUMENT, QUORUM), STOPS[: len(QUORUM)]),
        Offer(2**32 - 1, Carried(DOCUMENT, ECHOES[: MEMBERS_MAX // 2 + 1]), STOPS),
    ],
    ids=["certificate", "batch certificate", "have", "report", "commit", "offer, f = n/3", "offer, f = 0"],
)
def test_largest_messages_fit(message):
    assert decode(encode(message)) == message


@pytest.mark.parametrize(
    "message",
    [
        Certificate(LARGEST, (*ECHOES, ECHOES[0])),
        replace(HAVE, whole=(*HAVE.whole, HAVE.whole[0])),
        replace(HAVE, parts=(*HAVE.parts, HAVE.parts[0])),
        replace(HAVE, parts=((DIGEST, NBYTES + 1),)),
        Want(SLOT, DIGEST, NBYTES + 1),
        WitnessReport(SLOT, (*EVERYONE, 0)),
    ],
    ids=["certificate", "have", "have parts", "have offset", "want offset", "report"],
)
def test_larger_message_is_rejected(message):
    with pytest.raises(Malformed):
        decode(encode(message))


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ([8], "tag 8 and 0 fields"),
        ([8, [300, 1, 2]], "array of 7"),
        ([8, 3], "array of 7"),
        ([8, [b"n" * 33, 3, [0, 0, 0], 1, 1, b"d" * 32, b"s" * 64]], "expected 32 bytes"),
        ([8, [b"n" * 32, 3, [0, 0, 0], 1, -1, b"d" * 32, b"s" * 64]], f"0 to {LENGTH_MAX}"),
        ([9, [300, 1, 2], 3], "tag 9 and 2 fields"),
        ([9, [300, 1, 2], 3, b"d" * 32, 0], "tag 9 and 4 fields"),
        ([9, [300, 1, 2], 3, b"d" * 31], "expected 32 bytes"),
        ([9, [300, 1, 2], 3, b"d" * 64], "expected 32 bytes"),
        ([9, [300, 1, 2], 3, None], "expected 32 bytes"),
        ([9, [300, 1, 2], MEMBERS_MAX, b"d" * 32], "0 to 1023"),
        ([9, [300, 1, 2], -1, b"d" * 32], "0 to 1023"),
        ([9, [300, 1, 2], True, b"d" * 32], "0 to 1023"),
        ([9, [300, 1, 2], 3.0, b"d" * 32], "0 to 1023"),
        ([9, [300, 1], 3, b"d" * 32], "array of 3"),
        ([10, [300, 1, 2], 3], "expected an array"),
        ([10, [300, 1, 2], b"\x00\x01"], "expected an array"),
        ([10, [300, 1, 2], [0, MEMBERS_MAX]], "0 to 1023"),
        ([10, [300, 1, 2], [0, False]], "0 to 1023"),
        ([10, [300, 1, 2], [[0, 1]]], "0 to 1023"),
    ],
)
def test_wrong_number_type_or_bound_of_fields_is_rejected(fields, reason):
    with pytest.raises(Malformed, match=reason):
        decode(msgpack.packb(fields))


def test_only_echoes_may_have_batch_signatures():
    accepted = {"header": [], "echo": [], "certificate": []}
    for length in range(400):
        signature = b"s" * length
        for name, message in (
            ("header", Proposal(SignedHeader(HEADER, signature))),
            ("echo", Echo(HEADER.slot, 3, signature)),
            ("certificate", Certificate(SIGNED, ((1, signature),))),
        ):
            with suppress(Malformed):
                assert decode(encode(message)) == message
                accepted[name].append(length)
    both = [64, *range(128, 321, 32)]
    assert accepted == {"header": [64], "echo": both, "certificate": both}


# Evidence files.


NETWORK = b"n" * 32
BYZANTINE = NodeKey.generate()
VERIFY = SignatureVerifier([NodeKey.generate().public_key, BYZANTINE.public_key])


def proposed(digest, step=300):
    header = Header(NETWORK, 1, Slot(step, 1, 2), FLOAT32, 1000, digest * 32)
    return SignedHeader(header, BYZANTINE.sign(header.proposal().statement))


EVIDENCE = Equivocation.of(proposed(b"b"), proposed(b"a"))


def holds(data):
    try:
        evidence = decode_evidence(data)
    except WireError:
        return False
    assert encode_evidence(evidence) == data
    return evidence.holds(NETWORK, VERIFY)


def test_evidence_comes_back_and_holds_in_its_network_only():
    data = encode_evidence(EVIDENCE)
    assert decode_evidence(data) == EVIDENCE
    assert holds(data)
    assert not EVIDENCE.holds(b"m" * 32, VERIFY)


@pytest.mark.long
def test_no_byte_of_evidence_can_be_changed():
    """So each proof has one file, and counts once."""
    data = encode_evidence(EVIDENCE)
    rng = random.Random(0)
    for at in range(len(data)):
        for byte in {data[at] ^ 1, data[at] ^ 128, rng.randrange(256), 0, 255} - {data[at]}:
            assert not holds(data[:at] + bytes([byte]) + data[at + 1 :])
    assert not any(holds(data[:end]) for end in range(len(data)))
    assert not holds(data + b"\x00")
    assert not holds(data.removeprefix(EVIDENCE_MAGIC))


@pytest.mark.parametrize("data", [b"", b"p2pnode evidence 2\n\x90", encode(Proposal(EVIDENCE.first))])
def test_other_files_are_no_evidence(data):
    with pytest.raises(Malformed, match="not an evidence file"):
        decode_evidence(data)


def test_errors_do_not_depend_on_the_callers_stack_depth():
    def at_depth(depth):
        return at_depth(depth - 1) if depth else decodes_only_to_itself(b"\x91" * 600 + b"\x00")

    at_depth(sys.getrecursionlimit() - 300)


@pytest.mark.parametrize("fields", [[], [0], [0, None, None, None]])
def test_stored_record_with_another_number_of_fields_is_rejected(fields):
    with pytest.raises(Malformed, match="neither votes nor a certificate"):
        decode_kept(msgpack.packb(fields))
