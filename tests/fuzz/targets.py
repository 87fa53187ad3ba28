"""Every reader of bytes from outside, as a target of `test_fuzz.py` and `scripts/fuzz`.

A reader accepts bytes, or rejects them with its documented error. Anything else is a finding, and so is a hang or too
much memory.
"""

import base64
import io
import json
import ssl
import struct
import tempfile
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import cycle, repeat
from pathlib import Path
from unittest.mock import patch

import blake3
import numpy as np
import pandas as pd
import torch
from safetensors import SafetensorError, deserialize
from safetensors.numpy import save

from p2pnode.aggregation.gradient_sizes import WeightSizes, median_codes
from p2pnode.arrays.vectors import digest_of
from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.identity import keys
from p2pnode.config.identity.keys import NodeKey, certificate_der, certified_key
from p2pnode.config.leave_one_out import without
from p2pnode.config.settings import check
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.defence.stages.tensor_norm import TensorNorm
from p2pnode.errors import ConfigError, JournalCorrupt, Malformed, NonCanonical
from p2pnode.export import contribution_words
from p2pnode.export.checked_contributions import contradiction
from p2pnode.export.contributions import Contributions
from p2pnode.export.set_files import find_set
from p2pnode.legacy.formats import NewerFormat
from p2pnode.network.channels import ControlChannel, VectorChannel
from p2pnode.network.codec import (
    EVIDENCE_MAGIC,
    MESSAGE_BYTES_MAX,
    decode,
    decode_evidence,
    decode_kept,
    encode,
    encode_evidence,
    encode_kept,
)
from p2pnode.network.compression import FRAME_BYTES_MAX, Compressor
from p2pnode.network.health.connectivity import Connectivity
from p2pnode.network.peer_scores import PeerScores
from p2pnode.network.rate_limits import PeerRateLimiter, RateLimits
from p2pnode.node.final_weights.base_files import BaseFiles
from p2pnode.node.membership.founding import invitation
from p2pnode.node.membership.founding import messages as founding
from p2pnode.node.membership.founding.invitation import Invitation
from p2pnode.node.membership.founding.roll import Memory, Roll, Seat
from p2pnode.node.rounds.certified.certificate import Certificate, NotCertified, beside
from p2pnode.node.rounds.scores import claims
from p2pnode.protocols.ballots import Votes
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import SigningRequest, Slot
from p2pnode.protocols.rounds.messages import ModelCertificate
from p2pnode.protocols.votes import Decision
from p2pnode.sitedata.description import PeerData
from p2pnode.sitedata.schema_file import load_schema, schema_text
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.sitedata.tables.rows import load_table
from p2pnode.sitedata.tables.schema.inference import Hints, infer_schema
from p2pnode.storage.checkpoint import Checkpoint, Outbox, _checksum, load_checkpoint, save_checkpoint
from p2pnode.storage.journal import Journal
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.round_log import Record, RoundLog
from p2pnode.storage.signer import DurableSigner
from p2pnode.storage.vector_store import Admission
from p2pnode.training.gradient_weighting.factors import LONGEST, Factors
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.training.parameters import weights
from p2pnode.updates.codecs import CODECS
from p2pnode.updates.codecs.codec import MAGNITUDE_MAX
from p2pnode.updates.payload import Claim, UpdateFormat
from tests import model_sets
from tests.fuzz import cohorts, masks, newton, relays, run_files
from tests.p2pnode.config.test_genesis import GENESIS, VALUES, member
from tests.p2pnode.export import test_contributions
from tests.p2pnode.network.test_channels import FakeTransport, framed, on_wire
from tests.p2pnode.network.test_codec import CHOSEN, EVIDENCE, IN_ROUNDS, ONE_OF_EACH
from tests.p2pnode.node.membership.founding import test_invitation, test_roll
from tests.p2pnode.node.rounds.certified import test_certificate
from tests.p2pnode.sitedata import test_description
from tests.p2pnode.sitedata.tables import test_predictions, test_rows
from tests.p2pnode.updates import test_differences

NETWORK = b"n" * 32
IDENTITY = NodeKey.of_seed(b"the key that fuzzing signs with.")
PASSPHRASE = b"secret"
CHEAP_SEALS = patch.multiple(keys, SEAL_PASSES=1, SEAL_MEMORY_BYTES=8192, SEAL_PASSES_MAX=1, SEAL_MEMORY_BYTES_MAX=9000)
PLENTY = PeerRateLimiter(RateLimits(1e12, 1e15, 1e12))
VECTOR = np.arange(4, dtype=np.float32)

_MEMORY = Path("/dev/shm")
_TEMPORARY = tempfile.TemporaryDirectory(prefix="p2pnode-fuzz-", dir=_MEMORY if _MEMORY.is_dir() else None)
_FOLDER = Path(_TEMPORARY.name)


@dataclass(frozen=True)
class Target:
    """One reader.

    Args:
        read: whether it accepts the bytes; raises on a finding.
        samples: makes bytes that it accepts.
        words: pieces of such bytes, which the fuzzer inserts anywhere.
        completed: the bytes with what the reader checks first, such as a valid checksum.
    """

    read: Callable[[bytes], bool]
    samples: Callable[[], Iterable[bytes]]
    words: tuple[bytes, ...] = ()
    completed: Callable[[bytes], Iterable[bytes]] = lambda data: ()

    def accepts(self, data):
        """Whether the reader accepts the bytes as they are, or completed."""
        accepted = [self.read(each) for each in (data, *self.completed(data))]
        return any(accepted)


def _file(data):
    path = _FOLDER / "file"
    path.write_bytes(data)
    return path


# Messages and channels.


def _reads_message(data):
    try:
        message = decode(data)
    except Malformed, NonCanonical:
        return False
    assert encode(message) == data
    return True


def _reads_evidence(data):
    try:
        evidence = decode_evidence(data)
    except Malformed, NonCanonical:
        return False
    assert encode_evidence(evidence) == data
    return True


class _Receiver:
    """Receives as a node does, and checks vectors."""

    def __init__(self):
        self.message_bytes = 0

    def message(self, data):
        self.message_bytes += 4 + len(data)
        decode(data)

    def admit_vector(self, slot, digest, nbytes):
        return list(Admission)[slot.step % len(Admission)] if nbytes == VECTOR.nbytes else Admission.REFUSE

    def vector(self, digest, vector):
        assert vector.nbytes == VECTOR.nbytes
        assert digest_of(vector) == digest

    def retransmission_needed(self, digest): ...

    def lost(self, reason): ...


_SIZES = 4
"""Bytes before a stream that determine the sizes of its pieces."""


def _pieces(data):
    """A stream, and the sizes of its pieces, without end."""
    return data[_SIZES:], cycle([1 + size * size for size in data[:_SIZES]] or [1])


def _reads_control_channel(data):
    """The result must not depend on where the stream is cut."""
    stream, sizes = _pieces(data)
    assert _received_messages(stream, sizes) == _received_messages(stream, repeat(len(stream)))
    return _received_messages(stream, repeat(len(stream)))[1] is None


def _received_messages(stream, sizes):
    """The bytes of received messages, and the type of the error that closed the channel."""
    receiver, fed = _Receiver(), 0
    channel = ControlChannel(receiver, PLENTY, MESSAGE_BYTES_MAX)
    channel.connection_made(FakeTransport())
    while fed < len(stream) and channel.open:
        piece = stream[fed : fed + next(sizes)]
        fed += len(piece)
        channel.data_received(piece)
        assert not channel.open or fed - receiver.message_bytes < 4 + MESSAGE_BYTES_MAX, "memory"
    return receiver.message_bytes, None if channel.open else type(channel.failure)


def _reads_vector_channel(data):
    stream, sizes = _pieces(data)
    transport = FakeTransport()
    channel = VectorChannel(
        _Receiver(),
        PLENTY,
        MESSAGE_BYTES_MAX,
        PartialTransfers(),
        0,
    )
    channel.connection_made(transport)
    while stream and transport.reading and channel.open:
        room = channel.get_buffer(-1)
        assert 0 < len(room) <= FRAME_BYTES_MAX, "memory"
        taken = min(len(room), next(sizes), len(stream))
        room[:taken] = stream[:taken]
        channel.buffer_updated(taken)
        stream = stream[taken:]
    assert channel.open or type(channel.failure) is Malformed
    return channel.open


def _vector_streams():
    steps = [step for step, verdict in enumerate(Admission) if verdict in (Admission.TAKE, Admission.DISCARD)]
    sent = b"".join(on_wire(VECTOR, Slot(step, 1, 2)) for step in steps)
    return [bytes([size] * _SIZES) + sent for size in (0, 3, 200)]


def _compressed_streams():
    steps = [step for step, verdict in enumerate(Admission) if verdict in (Admission.TAKE, Admission.DISCARD)]
    frame = Compressor().frame(VECTOR.data)
    heads = [struct.pack(">QBHQQ32s", step, 1, 2, VECTOR.nbytes, 2**63, digest_of(VECTOR)) for step in steps]
    beat = struct.pack(">QBHQQ32s", 1000, 0, 0, 5, 2**64 - 1, b"")
    return [bytes([size] * _SIZES) + b"".join(beat + head + frame for head in heads) for size in (0, 3, 200)]


def _control_streams():
    messages = [encode(each) for each in ONE_OF_EACH]
    return [bytes([0, 3, 1, 9]) + framed(*messages), bytes([200] * _SIZES) + framed(*messages[:3])]


# Settings and keys.


def _rejected(error):
    """False, once the message is short enough to read: it must not repeat the input at any length."""
    assert len(max(str(error).splitlines(), key=len)) < 2000
    return False


def _reads_genesis(data):
    path = _file(data)
    try:
        genesis = Genesis.load(path)
    except ConfigError as error:
        return _rejected(error)
    assert len(genesis.certificates_der) == len(genesis.members) == genesis.committee.n
    genesis.save(path)
    again = Genesis.load(path)
    assert (again, again.network) == (genesis, genesis.network)
    return True


def _genesis_samples():
    small = {"f": 0, "training": VALUES["training"], "members": VALUES["members"][:1]}
    return [json.dumps(values).encode() for values in (VALUES, small)]


def _reads_change(data):
    """Peers send changes of the network."""
    try:
        change = ChangeDocument.decode(data, "peer")
        next_genesis(GENESIS, change, 9)
    except ConfigError as error:
        return _rejected(error)
    assert change.encoded == data
    return True


def _change_samples():
    change = ChangeDocument(network=GENESIS.network.hex(), add=(check(Member, member(5), ""),), remove=("n1",), lr=0.5)
    return [change.encoded]


def _reads_config(data):
    try:
        NodeConfig.load(_file(data))
    except ConfigError as error:
        return _rejected(error)
    return True


def _accepted(read):
    def reads(data):
        try:
            read(_file(data))
        except ConfigError as error:
            return _rejected(error)
        return True

    return reads


def _read_table(path):
    schema, _ = infer_schema([path], Hints("ill"))
    load_table(schema, path, path, None)


def _outcome_target(hints):
    read = _accepted(lambda path: load_table(infer_schema([path], hints)[0], path, path, None))
    return Target(read, lambda: [b"age,x,ill\n0,1,0\n4,2,1\n7.5,3,0\n"], (b",", b"\n", b"-1", b"1e30"))


def _table_samples():
    frame, book = pd.read_csv(io.StringIO(test_rows.CLEAN)), io.BytesIO()
    frame.to_excel(book, index=False)
    return [test_rows.CLEAN.encode(), test_rows.SAVED["title"].encode(), frame.to_parquet(), book.getvalue()]


def _reads_description(data):
    warning = PeerData(test_description.OWN, 1).hear("b", data, training=False)
    assert warning is None or warning.isprintable()
    return warning is not None


def _armoured(data, label):
    """The bytes as a PEM file."""
    return f"-----BEGIN {label}-----\n{base64.b64encode(data).decode()}\n-----END {label}-----\n".encode()


def _bare(text):
    return base64.b64decode(b"".join(text.splitlines()[1:-1]))


def _reads_certificate(data):
    try:
        text = data.decode()
        key = certified_key(text, "a")
    except ValueError:
        return False
    assert len(key) == 32
    assert certificate_der(text)
    return True


def _certificate_samples():
    text = IDENTITY.certificate("a").encode()
    return [text, _bare(text)]


def _reads_key(data):
    try:
        with CHEAP_SEALS:
            key = NodeKey.load(_file(data), lambda: PASSPHRASE)
    except ConfigError as error:
        return _rejected(error)
    assert len(key.sign(b"statement")) == 64
    return True


def _key_samples():
    path = _FOLDER / "sample"
    path.unlink(missing_ok=True)
    IDENTITY.save(path)
    with CHEAP_SEALS:
        sealed = keys._sealed(_bare(IDENTITY.pem())[-32:], PASSPHRASE)
    return [path.read_bytes(), _bare(path.read_bytes()), sealed, _bare(sealed)[:-16]]


# Invitations.


def _reads_invitation(data):
    try:
        read = Invitation.parse(data.decode(errors="replace"))
    except ConfigError as error:
        return _rejected(error)
    assert Invitation.parse(read.text) == read
    return True


def _as_invitation(data):
    """With the bytes as the founder's places, and a valid checksum."""
    content = bytes(53) + data
    return [f"p2pnode1_a_{invitation._base32(content + invitation._checksum('a', content))}".encode()]


def _reads_founding_request(data):
    try:
        request = founding.decode(founding.Request, data)
    except Malformed:
        return False
    terms = test_roll.TERMS
    memory = Memory(terms=terms.digest, seats=(Seat(name="b", secret="01" * 16, expires=1),))
    founding.encode(Roll(terms, test_roll.FOUNDER, memory, lambda _: None, lambda *_: None).answer(request, 0))
    return True


def _founding_requests():
    signing = test_roll.KEYS["b"], test_roll.FOUNDER, b"\1" * 16, test_roll.TERMS.digest
    requests = (
        founding.Request.signed("offer", *signing),
        founding.Request.signed("accept", *signing, test_roll.CARDS["b"]),
    )
    return [request.model_dump_json().encode() for request in requests]


def _reads_founding_reply(data):
    try:
        reply = founding.decode(founding.Reply, data)
        if reply.genesis is not None:
            test_roll.TERMS.require_kept(Genesis.checked(reply.genesis, "the offer"))
    except Malformed:
        return False
    except ConfigError as error:
        return _rejected(error)
    return True


def _founding_replies():
    offer = founding.Reply(genesis=test_roll.TERMS.draft.model_dump(mode="json"), start_bytes=9, start_digest="a" * 64)
    return [reply.model_dump_json().encode() for reply in (offer, founding.Reply(refusal="used", waiting=("c",)))]


# Storage.


def _reads_round_votes(data):
    try:
        kept = decode_kept(data)
    except Malformed:
        return False
    assert decode_kept(encode_kept(kept)) == kept
    return True


def _round_votes_samples():
    decided = Votes(1, CHOSEN, Decision(1, CHOSEN.change, CHOSEN.signatures))
    return map(encode_kept, [Votes(2), decided, ModelCertificate(bytes(32), CHOSEN.signatures)])


def _round_log(data):
    path = _FOLDER / "rounds" / f"{0:020}-{NETWORK.hex()}"
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(data)
    return RoundLog(path.parent, NETWORK), path


def _reads_round_log(data):
    log, path = _round_log(data)
    try:
        records = list(log.recover())
    except NewerFormat:
        return False
    assert data.startswith(path.read_bytes())
    assert all(digest_of(log.read(one.slot, one.digest)) == digest_of(one.data) == one.digest for one in records)
    return bool(records)


def _round_log_samples():
    log, path = _round_log(b"")
    for step in (0, 7):
        log.add(Record(1, Slot(step, 1), digest_of(VECTOR), VECTOR.view(np.uint8)))
    log.flush()
    return [path.read_bytes()]


def _reads_journal(data):
    path = _file(data)
    try:
        journal = Journal(path)
    except JournalCorrupt:
        return False
    journal.close()
    sound = path.read_bytes()
    assert data.startswith(sound)
    Journal.make(path, journal.records)
    assert path.read_bytes() == sound
    return True


def _reads_signer(data):
    """Records, each behind its length in one byte."""
    path, records = _FOLDER / "journal", []
    while data:
        records.append(data[1 : 1 + data[0]])
        data = data[1 + data[0] :]
    Journal.make(path, [bytes([3]) + IDENTITY.public_key, *records])
    try:
        signer = DurableSigner(IDENTITY, path, NETWORK)
    except JournalCorrupt:
        return False
    claim = SigningRequest(2**64 - 1, "another slot key", b"statement")
    assert signer.reserve(claim)
    signer.reserve_steps(0, min(signer.min_step + 1, 2**64 - 1))
    signer.flush()
    signer.close()
    again = DurableSigner(IDENTITY, path, NETWORK)
    again.close()
    assert again.reserved(claim.slot_key) == claim.statement
    assert again.min_step == signer.min_step
    return True


def _journal_samples():
    """Journals as the signer writes them, before and after pruning."""
    path = _FOLDER / "sample"
    path.unlink(missing_ok=True)
    DurableSigner.begin(IDENTITY, path)
    signer = DurableSigner(IDENTITY, path, NETWORK)
    for step in (3, 9):
        assert signer.reserve(SigningRequest(step, f"echo {step} of ä", b"statement" * step))
    signer.flush()
    before = path.read_bytes()
    signer.reserve_steps(0, 5)
    assert signer.reserve(SigningRequest(2**63, "later", b""))
    signer.close()
    return [before, path.read_bytes()]


def _signer_samples():
    for sample in _journal_samples():
        journal = Journal(_file(sample))
        journal.close()
        yield b"".join(bytes([len(record)]) + record for record in journal.records[1:])


def _reads_checkpoint(data):
    path, reasons = _file(data), []
    checkpoint = load_checkpoint(path, NETWORK, lambda _, why: reasons.append(why))
    assert (checkpoint is None) == bool(reasons)
    if checkpoint is None:
        return False
    save_checkpoint(path, NETWORK, checkpoint)
    again = load_checkpoint(path, NETWORK)
    assert again.step == checkpoint.step
    assert _contents(again.tensors) == _contents(checkpoint.tensors)
    return True


def _contents(tensors):
    return {name: (tensor.dtype, tensor.shape, tensor.tobytes()) for name, tensor in tensors.items()}


def _checkpoint_samples():
    path = _FOLDER / "sample"
    for tensors in ({}, {"model": VECTOR.reshape(2, 2), "momentum": VECTOR}):
        save_checkpoint(path, NETWORK, Checkpoint(7, tensors))
        yield path.read_bytes()


def _reads_outbox(data):
    folder, slot = _FOLDER / "outbox", Slot(7, 1, 2)
    outbox = Outbox(folder, NETWORK)
    (folder / "00000000000000000007-001-00002.safetensors").write_bytes(data)
    vector = outbox.get(slot)
    assert vector is None or vector.dtype in (np.float32, np.uint16, np.float16)
    assert list(outbox.kept()) == ([] if vector is None else [slot])
    return vector is not None


_NUMPY = {"F32": np.float32, "F64": np.float64, "F16": np.float16, "I64": np.int64, "U8": np.uint8, "BOOL": np.bool_}


def _with_checksum(data):
    """The same safetensors file with a valid checksum, if it is one."""
    try:
        tensors = {
            name: np.frombuffer(each["data"], _NUMPY[each["dtype"]]).reshape(each["shape"])
            for name, each in deserialize(data)
        }
        header = json.loads(data[8 : 8 + struct.unpack_from("<Q", data)[0]])
    except SafetensorError, ValueError, KeyError, RecursionError:
        return
    metadata = {key: value for key, value in header.get("__metadata__", {}).items() if key != "checksum"}
    yield _safetensors(tensors, metadata)


def _safetensors(tensors, metadata):
    return save(tensors, {**metadata, "checksum": _checksum(tensors, metadata)})


def _reads_peer_scores(data):
    scores = PeerScores(7, 2, 60.0, 3600.0)
    if not scores.restore(data, NETWORK, 10.0, 2e9):
        assert len(scores) == 0
        return False
    for peer in range(7):
        assert 0 <= scores.score(peer, 10.0) < float("inf")
        assert 0 <= scores.banned(peer, 10.0) <= 86400
        assert 0 <= scores.penalize(peer, Fault.MALFORMED, 11.0) <= 86400
    assert PeerScores(7, 2, 60.0, 3600.0).restore(scores.dump(NETWORK, 12.0, 2e9), NETWORK, 12.0, 2e9)
    return True


def _peer_scores_samples():
    scores = PeerScores(7, 2, 60.0, 3600.0)
    for peer, fault in ((1, Fault.EQUIVOCATED), (2, Fault.MALFORMED), (6, Fault.OUT_OF_TURN)):
        scores.penalize(peer, fault, 9.0)
    sealed = scores.dump(NETWORK, 10.0, 2e9)
    return [sealed, sealed[sealed.index(b"{") :]]


_UPDATES = [UpdateFormat(codec, len(VECTOR)) for codec in CODECS]
_UPDATES.append(UpdateFormat("int2", len(VECTOR), [(1,), (len(VECTOR) - 1,)]))


def _reads_update(data):
    payload = np.frombuffer(data, np.uint8)
    valid = [form for form in _UPDATES if form.is_valid(payload)]
    for form in valid:
        assert min(form.claim(payload)) >= 0
        assert abs(form.decode(payload)).max() <= MAGNITUDE_MAX
    return bool(valid)


def _reads_differences(data):
    codes, base = np.frombuffer(data, np.uint8), np.linspace(-1, 1, 200, dtype=np.float32)
    return any(test_differences.is_read_as_specified(codec, codes, base) for codec in test_differences.CODECS)


_GRADIENT_SIZES = SizeFormat([(5, 4), (3,), (2, 2, 2)])


def _reads_gradient_sizes(data):
    """The bytes are the statements of two peers. Whatever they are, the update stays finite and within its limit."""
    peers = np.frombuffer(
        data[: 2 * _GRADIENT_SIZES.nbytes].ljust(2 * _GRADIENT_SIZES.nbytes, b"\0"), np.uint8
    ).reshape(2, -1)
    for own, f in ((1, 0), (176, 1), (255, 2)):
        stated = np.vstack([np.full(_GRADIENT_SIZES.nbytes, own, np.uint8), peers])
        factors, update = Factors(_GRADIENT_SIZES, stated, np.ones(3), f, [False] * 3), torch.ones(31)
        factors.apply(update, slice(0, 31))
        factors.take_back(torch.ones(31), slice(0, 31), update)
        assert 0 <= update.min() <= update.max() <= 3.001
        assert update.norm() <= 1.001 * LONGEST * 31**0.5
        WeightSizes(_GRADIENT_SIZES.parts, median_codes(stated)).read(slice(0, 31), sizes := np.zeros(31, np.float32))
        assert 2.0**-44 <= sizes.min() <= sizes.max() <= 2.0**20
        norm = TensorNorm([part.weights for part in _GRADIENT_SIZES.parts])
        norm.agree(stated[:, :3], f)
        assert 0 < norm.divide(np.ones(31, np.float32)).max() < 1.42
    return True


def _reads_scores(data):
    claim = claims.decode(data[: claims.TRAILER_BYTES].ljust(claims.TRAILER_BYTES, b"\0"))
    if claim is not None:
        assert abs(claim.change or 0) <= claims.WORST
        json.dumps(claims.over_all([claim.score] * 2).shown(), allow_nan=False)
    return claim is not None


def _reads_model_certificate(data):
    try:
        certificate = Certificate.load(_file(data))
        certificate.signed_in(test_certificate.GENESIS)
    except (ConfigError, NotCertified) as error:
        return _rejected(error)
    assert certificate.manifest == test_certificate.MANIFEST
    return True


_SET = model_sets.network()


def _set_samples(of_file):
    """The bytes of a model without a site, or of its certificate."""
    model = model_sets.write_signed(_FOLDER / "sample", without(_SET, "b"), torch.nn.Linear(1, 1))
    return [of_file(model).read_bytes()]


def _reads_left_out_certificate(data):
    try:
        certificate = Certificate.load(_file(data))
        genesis = certificate.signed_in(_SET)
    except (ConfigError, NotCertified) as error:
        return _rejected(error)
    assert (certificate.left_out.member, genesis) == ("b", without(_SET, "b"))
    return True


def _reads_contributions(data):
    try:
        record = Contributions.load(_file(data))
    except ConfigError as error:
        return _rejected(error)
    contradiction(record, test_contributions.DIGEST, [test_certificate.GENESIS])
    assert contribution_words.after_verification(record.as_json()).replace("\n", "").isprintable()
    return True


def _weights_models():
    eye = torch.eye(2)
    by_channel = torch.quantize_per_channel(eye, torch.ones(2), torch.arange(2), 0, torch.qint8)
    for tensor in (eye, eye.cdouble(), eye.to_sparse(), eye.to_sparse_csr(), eye.to_sparse_bsr(1), by_channel):
        (model := torch.nn.Module()).register_buffer("a", tensor)
        yield model


def _read_weights(path):
    """The file must fit one of the models."""
    tensors, errors = weights.read(path)[0], []
    assert all(map(weights.tensor_digest, tensors.values()))
    for model in (models := list(_weights_models())):
        try:
            weights.load_weights(model, tensors, path)
        except ConfigError as error:
            errors.append(error)
    if len(errors) == len(models):
        raise errors[0]


def _reads_connectivity(data, *_):
    if (view := Connectivity.parse(data, 5)) is not None:
        assert set(view.linked).union(*view.apart) <= set(range(5))
    return view is not None


_MSGPACK = (
    *(bytes([byte]) for byte in (0x80, 0x90, 0x91, 0x97, 0xA0, 0xC0, 0xC1, 0xC3, 0xC4, 0xCA, 0xCB, 0xD4, 0xE0)),
    *(bytes([prefix]) + b"\xff" * 4 for prefix in (0xC6, 0xC9, 0xDB, 0xDD, 0xDF)),
    *(bytes([prefix]) + b"\0" * (width - 1) + b"\1" for prefix, width in ((0xCC, 1), (0xCD, 2), (0xCE, 4), (0xCF, 8))),
    *(b"\x91" * 1100, b"\xc4\x40", b"\xc4\x20"),
)
_FRAMES = (b"\0\0\0\0", b"\0\2\0\0", b"\0\2\0\1", b"\xff\xff\xff\xff", b"\0\0\0\2\x91\x06")
_JSON = (
    *(b"null", b"true", b"NaN", b"Infinity", b"-1", b"1e999", b"0.5", b'""', b"{}", b"[]", b"9" * 5000, b'"\\ud800"'),
    *(b"[" * 1100, b'{"a":' * 1100, b"\xef\xbb\xbf", b"\xff"),
)
_TOML = (
    *(word.encode() for word in ("True", "“", "\u00a0")),
    b"\n[a]\n",
    b"\n[[a]]\n",
    b"=",
    b"inf",
    b"nan",
    b'"""',
    b"0x",
    b"1979-05-27",
    b"a." * 3000,
    b"\xff\xfe",
    b"[" * 1100,
    b"9" * 5000,
)
_TENSORS = (b'"F64"', b'"I64"', b'"BOOL"', b'"BF16"', b'"F8_E4M3"', b'"step":"x"', b"[0]", b"[]", b"\xff" * 8, *_JSON)
_DER = (b"\x30\x80", b"\x30\x84\xff\xff\xff\xff", b"\x06\x03\x2b\x65\x70", b"\x04\x20", b"\5\0", b"\xa0\3\2\1\3")
_BASE_FILES = b'{"version":1,"places":{"a":{"file":{"path":"p"},"key":"k","dtype":"d","digest":"0"}},"ties":{"b":"a"}}'

TARGETS = {
    "message": Target(_reads_message, lambda: map(encode, ONE_OF_EACH), _MSGPACK),
    "round-message": Target(_reads_message, lambda: map(encode, IN_ROUNDS), _MSGPACK),
    "round-votes": Target(_reads_round_votes, _round_votes_samples, _MSGPACK),
    "round-log": Target(_reads_round_log, _round_log_samples, (b"\0" * 8, b"\xff" * 8)),
    "evidence": Target(
        _reads_evidence, lambda: [encode_evidence(EVIDENCE)], _MSGPACK, lambda data: [EVIDENCE_MAGIC + data]
    ),
    "control-channel": Target(_reads_control_channel, _control_streams, (*_FRAMES, *_MSGPACK)),
    "vector-channel": Target(_reads_vector_channel, _vector_streams, (b"\0" * 7 + b"\x10", b"\xff" * 8)),
    "compressed": Target(_reads_vector_channel, _compressed_streams, (b"\x28\xb5\x2f\xfd",)),
    "relay-request": Target(relays.reads_request, relays.requests, (b"\0" * 32, b"\xff"), relays.proven),
    "relay-url": Target(relays.reads_url, lambda: relays.URLS, relays.URL_WORDS),
    "relay-forwarded": Target(relays.reads_forwarded, lambda: [b"::1, 192.0.2.7, 10.0.0.2"], relays.URL_WORDS),
    "relay-port": Target(relays.reads_first_bytes, lambda: [b"GET /", b"\x16\3\1\0\x09\x08http/1.1"], (b"\xff",)),
    "proxy-url": Target(relays.reads_proxy, lambda: [b"http://user:secret@proxy:3128"], relays.URL_WORDS),
    "proxy-answer": Target(relays.reads_tunnel, lambda: [b"HTTP/1.1 200 OK\r\n\r\n"], relays.HEAD_WORDS),
    "connectivity": Target(_reads_connectivity, lambda: [b'{"linked":[1,2],"apart":[[1,2]]}'], _JSON),
    "table": Target(_accepted(_read_table), _table_samples, (b'"', b",", b";", b"\n", b"1.234", b"1e999", b"\xff\xfe")),
    "survival-table": _outcome_target(Hints("ill=1", time="age")),
    "count-table": _outcome_target(Hints("ill", exposure="age")),
    "schema": Target(_accepted(load_schema), lambda: [schema_text(test_rows.SCHEMA).encode()], _TOML),
    "table-model": Target(
        _accepted(TableModel.load), lambda: [save(test_predictions.WEIGHTS, test_predictions.METADATA)], _TENSORS
    ),
    "weights": Target(
        _accepted(_read_weights), lambda: [weights.to_safetensors(each, {}) for each in _weights_models()], _TENSORS
    ),
    "model-certificate": Target(
        _reads_model_certificate, lambda: [test_certificate.CERTIFICATE.model_dump_json().encode()], _JSON
    ),
    "left-out-certificate": Target(_reads_left_out_certificate, lambda: _set_samples(beside), _JSON),
    "set-label": Target(_accepted(find_set), lambda: _set_samples(Path), _TENSORS),
    "contributions": Target(_reads_contributions, lambda: [json.dumps(test_contributions.RECORD).encode()], _JSON),
    "cohort": Target(_accepted(cohorts.read_cohort), run_files.samples(cohorts.RECORD), _JSON),
    "runs": Target(_accepted(run_files.read_index), run_files.samples(run_files.INDEX), _JSON),
    "kept": Target(_accepted(run_files.read_kept), run_files.samples(run_files.KEPT), _JSON),
    "last-status": Target(_accepted(run_files.read_last_status), run_files.samples(run_files.LAST_STATUS), _JSON),
    "tally": Target(_accepted(run_files.read_tally), run_files.samples(run_files.TALLY), _JSON),
    "history": Target(_accepted(run_files.read_history), run_files.samples(run_files.HISTORY), _JSON),
    "base-files": Target(_accepted(BaseFiles.load), lambda: [_BASE_FILES], _JSON),
    "description": Target(_reads_description, lambda: [test_description.OTHER], _JSON),
    "update": Target(
        _reads_update, lambda: [form.encode(VECTOR, Claim()).tobytes() for form in _UPDATES], (b"\x80\x7f", b"\xff" * 8)
    ),
    "differences": Target(
        _reads_differences,
        lambda: [test_differences.sample(codec)[2].tobytes() for codec in test_differences.CODECS],
        (b"\x80\x7f", b"\0", b"\0" * 4, b"\x0f"),
    ),
    "masked-update": Target(masks.reads_payload, masks.payloads, masks.WORDS, masks.of_full_length),
    "sealed-seeds": Target(masks.reads_answer, masks.answers, masks.WORDS, masks.boxed),
    "scores": Target(
        _reads_scores, lambda: [claims.encode(claims.Claim(claims.Score(0.5, 9, {"f1": 0.5}), -3))], (b"\xff" * 8,)
    ),
    "study-statement": Target(newton.reads_statement, newton.statements, newton.WORDS, newton.of_full_length),
    "gradient-sizes": Target(_reads_gradient_sizes, lambda: [bytes(range(160, 196))], (b"\0" * 9, b"\xff" * 9, b"\1")),
    "invitation": Target(
        _reads_invitation, lambda: [test_invitation.INVITATION.text.encode()], (b"_", b"\n", b"a"), _as_invitation
    ),
    "founding-request": Target(_reads_founding_request, _founding_requests, _JSON),
    "founding-reply": Target(_reads_founding_reply, _founding_replies, _JSON),
    "genesis": Target(_reads_genesis, _genesis_samples, _JSON),
    "change": Target(_reads_change, _change_samples, _JSON),
    "config": Target(
        _reads_config, lambda: [b'name = "a"\nlisten = "h:1"\nshutdown_grace_s = 1.5\nban_s = 0.0\n'], _TOML
    ),
    "certificate": Target(
        _reads_certificate, _certificate_samples, _DER, lambda data: [ssl.DER_cert_to_PEM_cert(data).encode()]
    ),
    "key": Target(_reads_key, _key_samples, _DER, lambda data: [_armoured(data, "PRIVATE KEY"), keys._armoured(data)]),
    "journal": Target(_reads_journal, _journal_samples, (b"\0" * 512, b"\xff")),
    "signer": Target(_reads_signer, _signer_samples, (b"\x01", b"\x02", b"\x03", b"\0", b"\xff")),
    "checkpoint": Target(_reads_checkpoint, _checkpoint_samples, _TENSORS, _with_checksum),
    "outbox": Target(
        _reads_outbox,
        lambda: [_safetensors({"vector": VECTOR}, {"network": NETWORK.hex()})],
        _TENSORS,
        _with_checksum,
    ),
    "peer-scores": Target(
        _reads_peer_scores,
        _peer_scores_samples,
        _JSON,
        lambda data: [b"p2pnode conduct 1\n" + blake3.blake3(data).digest() + data],
    ),
}
