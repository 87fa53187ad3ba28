"""The page of the wire format agrees with the code: these tests read its examples and tables.

An example has bytes in hexadecimal. `{other}` stands for the example of that name, and two spaces begin a remark.
"""

import asyncio
import re
import ssl
import struct
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import get_args
from unittest.mock import Mock, call

import blake3
import numpy as np
import pytest

from p2pnode.arrays.vectors import digest_of
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.batch_signatures import sign_batch
from p2pnode.config.identity.keys import NodeKey, SignatureVerifier
from p2pnode.config.recipe import build_recipe
from p2pnode.config.settings import split_address
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import WireError
from p2pnode.monitoring.usage_message import Usage
from p2pnode.network import codec
from p2pnode.network.codec import (
    Described,
    Done,
    Have,
    Heartbeat,
    Want,
    WireMessage,
    decode,
    decode_evidence,
    encode,
    encode_evidence,
)
from p2pnode.network.mesh import Mesh
from p2pnode.network.rate_limits import allowance
from p2pnode.network.tls import client_context, server_context
from p2pnode.protocols.change import (
    Approval,
    Carried,
    Change,
    Commit,
    Decision,
    Offer,
    Prepared,
    Renewal,
    Stop,
    approval,
    stop,
)
from p2pnode.protocols.committee import Committee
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
from p2pnode.protocols.header import FLOAT32, Header, PeerId, SignedHeader, Slot
from p2pnode.protocols.rounds.messages import RoundMessage
from p2pnode.protocols.votes import Prepare, Wish, commit, prepare
from p2pnode.storage.vector_store import Admission
from tests.loopback import PATIENCE_S, LogBook, found_network, until

ROOT = Path(__file__).parents[1]
PAGE = (ROOT / "docs" / "specification" / "wire.md").read_text()
SOURCES = [*(ROOT / "p2pnode").rglob("*.py"), *(ROOT / "p2pnode" / "protocols").glob("*.py")]
SOURCES += (ROOT / "p2pnode/protocols/steps").glob("*.py")
EXAMPLES = PAGE + (ROOT / "tests" / "wire_examples.md").read_text()
BLOCKS = dict(re.findall(r"```\n# ([^\n]+)\n(.*?)```", EXAMPLES, re.DOTALL))


def example(name):
    lines = [line.split("  ")[0].strip() for line in BLOCKS[name].splitlines()]
    return b"".join(example(line[1:-1]) if line.startswith("{") else bytes.fromhex(line) for line in lines)


def text(name):
    """An example of text lines, with the line ends of the wire."""
    return BLOCKS[name].replace("\n", "\r\n")


def rows(*heads):
    """The cells of the page's table with these heads, row by row."""
    begin = PAGE.index(f"| {' | '.join(heads)} |\n")
    lines = PAGE[begin:].split("\n\n")[0].splitlines()[2:]
    return [[cell.strip() for cell in line.strip("|").split(" | ")] for line in lines]


def number(cell):
    return float(cell.replace(",", ""))


IDENTITIES = [NodeKey.of_seed(bytes([seed]) * 32) for seed in (0, 1)]
VERIFIER = SignatureVerifier([one.public_key for one in IDENTITIES])
VECTOR = np.array([1.0, -2.0, 0.5], dtype="<f4")
SLOT = Slot(7)
LIMITS = ("constant in `p2pnode`", "value", "limits")
SOME = b"Z" * 64
CARRIED, CHANGE = Carried(b"{}", ((PeerId(1), SOME),)), Change(b"{}", 7)
PREPARED = Prepared(1, CHANGE, ((PeerId(1), SOME),))
BATCH = "batch signature of member 1"


def genesis_of_the_page():
    """The genesis of the example, with addresses."""
    values = Genesis.model_validate_json(
        BLOCKS["canonical genesis"].replace("\n", "").replace('"name":"', '"address":"10.0.0.1:7000","name":"', 1)
        .replace('"name":"b"', '"address":"10.0.0.2:7000","name":"b"')
    )  # fmt: skip
    return Genesis.checked(values.model_dump(), "the page")


def header():
    return Header(genesis_of_the_page().network, PeerId(0), SLOT, FLOAT32, len(VECTOR), digest_of(VECTOR))


def signed(digest=None):
    named = header() if digest is None else Header(header().network, PeerId(0), SLOT, FLOAT32, len(VECTOR), digest)
    return SignedHeader(named, IDENTITIES[0].sign(named.proposal().statement))


def echo(member):
    return IDENTITIES[member].sign(header().echo().statement)


def proof():
    return Equivocation.of(signed(), signed(example("other digest")))


def messages():
    """The example of each kind, by its name."""
    digest = digest_of(VECTOR)
    return {
        "Proposal": Proposal(signed()),
        "Echo": Echo(SLOT, PeerId(0), echo(1)),
        "Certificate": Certificate(signed(), ((PeerId(1), echo(1)),)),
        "UncertifiedHeader": UncertifiedHeader(signed()),
        "Want": Want(SLOT, digest, 4),
        "Done": Done(),
        "Hello": Hello(5),
        "Available": codec.Available(SLOT, digest),
        "Pull": codec.Pull(SLOT, digest, 4),
        "Gone": codec.Gone(digest),
        "Entered": codec.Entered(5),
        "Rate": codec.Rate(5, codec.RATE_UNIT // 2),
        "HeaderEcho": HeaderEcho(signed()),
        "Ready": Ready(SLOT, PeerId(0), digest),
        "WitnessReport": WitnessReport(SLOT, (PeerId(0), PeerId(1))),
        "Evidence": Evidence(proof()),
        "Have": Have(((SLOT, digest),), ((b"\xab" * 32, 1000),)),
        "Approval": Approval(b"{}", SOME),
        "Stop": Stop(7, SOME, CARRIED),
        "Heartbeat": Heartbeat((PeerId(1),)),
        "Usage": Usage(10, 8, 2, 1000),
        "Described": Described(b"{}"),
        "RoundMessage": RoundMessage(Slot(7, 1), Wish(2)),
        "Wish": Wish(2),
        "Offer": Offer(1, CARRIED, ((PeerId(1), 7, SOME),)),
        "Renewal": Renewal(2, PREPARED),
        "Prepare": Prepare(1, digest, SOME),
        "Commit": Commit(PREPARED, SOME),
        "Decision": Decision(1, CHANGE, ((PeerId(1), SOME),)),
    }


def test_network_is_the_hash_of_the_canonical_genesis():
    canonical = BLOCKS["canonical genesis"].replace("\n", "")
    assert blake3.blake3(b"p2pnode/genesis/v1\0" + canonical.encode()).digest() == example("network")
    genesis = genesis_of_the_page()
    assert genesis.network == example("network")
    assert [bytes.fromhex(member.public_key) for member in genesis.members] == [one.public_key for one in IDENTITIES]


def test_statements_and_signatures_are_those_of_the_page():
    assert header().proposal().statement == example("statement of a proposal")
    assert header().echo().statement == example("statement of an echo")
    assert signed().signature == example("signature of member 0 on the proposal")
    assert echo(1) == example("signature of member 1 on the echo")
    assert VERIFIER(PeerId(1), example("statement of an echo"), example("signature of member 1 on the echo"))


def test_statements_about_changes_have_the_domains_of_the_page():
    network = example("network")
    requests = [
        approval(network, b"{}"),
        stop(network, 7),
        prepare(network, 1, bytes(32)),
        commit(network, 1, bytes(32)),
    ]
    domains = [domain.strip("`").encode() for _, domain, _ in rows("message", "domain", "the rest")]
    assert [one.statement.split(network)[0] for one in requests] == [domain + b"\0" for domain in domains]


def test_batch_signature_of_the_page_holds_for_both_statements():
    statements = [replace(header(), slot=Slot(step)).echo().statement for step in (7, 8)]
    assert IDENTITIES[1].sign(example("statement of a batch signature")) + example("hashes") == example(BATCH)
    assert set(sign_batch(IDENTITIES[1].sign, statements).values()) == {example(BATCH)}
    assert all(VERIFIER(PeerId(1), statement, example(BATCH)) for statement in statements)
    assert {len(decode(encode(Echo(SLOT, PeerId(0), bytes(size)))).signature) for size in (128, 320)} == {128, 320}


@pytest.mark.long
@pytest.mark.parametrize("name", [kind.__name__ for kind in get_args(WireMessage)])
def test_every_message_has_the_encoding_and_tag_of_the_page(name):
    assert encode(messages()[name]) == example(name)
    assert decode(example(name)) == messages()[name]
    tags = {cells[1].strip("`"): int(cells[0]) for cells in rows("tag", "message", "fields after the tag", "sent")}
    assert tags[name] == example(name)[1]
    assert len(tags) == len(get_args(WireMessage))


def test_frame_vector_and_evidence_file_are_those_of_the_page():
    assert example("frame of Hello") == struct.pack(">I", len(example("Hello"))) + example("Hello")
    assert VECTOR.tobytes() == example("vector")
    assert digest_of(VECTOR) == example("digest")
    assert example("vector on the channel") == example("bulk head") + example("vector")[4:]
    assert encode_evidence(proof()) == example("evidence file")
    assert decode_evidence(example("evidence file")).holds(example("network"), VERIFIER)


@pytest.mark.long
def test_each_limit_of_the_page_is_a_constant_of_that_value():
    limits = rows(*LIMITS)
    assert len(limits) > 8
    for name, value, _ in limits:
        defined = [file for file in SOURCES if re.search(rf"^{name.strip('`')}\b.* = ", file.read_text(), re.MULTILINE)]
        assert len(defined) == 1, f"{name} is defined in {defined}"
        module = import_module(".".join(defined[0].relative_to(ROOT).with_suffix("").parts))
        assert getattr(module, name.strip("`")) == number(value), name
    assert f"{codec.MESSAGE_BYTES_MAX:,} bytes at most" in PAGE


def test_rate_limit_of_the_page_follows_from_the_recipe():
    [[_, *limits]] = rows("network", "messages a second", "bytes a second", "discarded vectors a second")
    committee = Committee(5, 1)
    allowed = allowance(build_recipe("trimmed", committee), committee, 200)
    assert [allowed.messages, allowed.nbytes, allowed.vectors] == [number(cell) for cell in limits]


def at_most(name, value):
    """A message with this value in the named field, and the least in all others."""
    slot = {"step": 0, "exchange": 0, "sub-round": 0} | {name: value}
    place = Slot(slot["step"], slot["exchange"], slot["sub-round"])
    fields = {"origin": 0, "dtype": 0, "length": 0, "offset": 0} | {name: value}
    if name == "offset":
        return encode(Want(place, bytes(32), fields["offset"]))
    named = Header(bytes(32), fields["origin"], place, fields["dtype"], fields["length"], bytes(32))
    return encode(Proposal(SignedHeader(named, bytes(64))))


def test_each_field_accepts_its_largest_value_and_no_larger_one():
    fields = rows("field", "what", "most")
    assert len(fields) == 7
    for name, _, most in fields:
        value = int(most.replace(",", ""))
        assert decode(at_most(name.strip("`"), value))
        with pytest.raises(WireError):
            decode(at_most(name.strip("`"), value + 1))


def mesh_of(genesis, home, me):
    """The mock that receives a mesh's events, and the mesh."""
    delegate = Mock()
    delegate.admit_vector.return_value = Admission.TAKE
    return delegate, Mesh(PeerId(me), home, genesis, NodeConfig.load(home.config), delegate, LogBook())


def request(channel, pair, host, network=bytes(32)):
    filled = text("request").replace("CHANNEL", channel).replace("PAIR", pair).replace("HOST", host)
    return filled.replace("NETWORK", network.hex()).encode()


def answer_of(genesis):
    return text("answer").replace("NETWORK", genesis.network.hex()).encode()


def test_a_client_written_from_the_page_opens_a_link(tmp_path):
    async def work():
        genesis, homes = found_network(tmp_path, 2)
        delegate, mesh = mesh_of(genesis, homes[1], 1)
        host, port = split_address(genesis.members[1].address)
        tls, pair = client_context(homes[0], genesis), "0123456789abcdef" * 2
        await mesh.start()
        channels = {}
        try:
            for channel in ("control", "bulk"):
                reader, writer = await asyncio.open_connection(host, port, ssl=tls)
                assert writer.get_extra_info("ssl_object").version() == "TLSv1.3"
                writer.write(request(channel, pair, host, genesis.network))
                expected = answer_of(genesis)
                assert await asyncio.wait_for(reader.readexactly(len(expected)), PATIENCE_S) == expected
                channels[channel] = writer
            channels["control"].write(example("frame of Hello"))
            whole = example("bulk head").replace(struct.pack(">QQ", 12, 4), struct.pack(">QQ", 12, 0))
            channels["bulk"].write(whole + example("vector"))
            await until(lambda: delegate.received.called and delegate.vector.called, "a message and a vector")
            assert delegate.received.call_args_list == [call(0, Hello(5))]
            [(peer, digest, vector)] = (received.args for received in delegate.vector.call_args_list)
            assert (peer, digest, vector.tobytes()) == (0, example("digest"), example("vector"))
        finally:
            for writer in channels.values():
                writer.transport.abort()
            await mesh.stop()

    asyncio.run(work())


def test_a_mesh_sends_the_requests_of_the_page(tmp_path):
    async def work():
        genesis, homes = found_network(tmp_path, 2)
        _, mesh = mesh_of(genesis, homes[0], 0)
        host, port = split_address(genesis.members[1].address)
        asked, writers = [], []

        async def serve(reader, writer):
            writers.append(writer)
            asked.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(answer_of(genesis))

        tls = server_context(homes[1], genesis)
        assert tls.minimum_version == ssl.TLSVersion.TLSv1_3
        server = await asyncio.start_server(serve, host, port, ssl=tls)
        try:
            await mesh.start()
            await until(lambda: mesh.connected == (1,), "the link")
            pair = re.search(rb"pair=([0-9a-f]{32}) ", asked[0]).group(1).decode()
            assert asked == [request(channel, pair, host, genesis.network) for channel in ("control", "bulk")]
        finally:
            await mesh.stop()
            server.close()
            for writer in writers:
                writer.transport.abort()

    asyncio.run(work())


def test_a_request_has_room_for_the_longest_host_name():
    longest = request("control", "0" * 32, "h" * 253)
    assert len(longest) <= next(number(value) for _, value, what in rows(*LIMITS) if what == "bytes of a request")
