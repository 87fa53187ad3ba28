"""Members prove their keys in the handshake, and no sealed key reaches the disk in clear."""

import base64
import ssl
from datetime import UTC, datetime
from pathlib import Path

import pytest

from p2pnode.config.identity import keys
from p2pnode.config.identity.keys import NodeKey, certificate_der
from p2pnode.config.site.home import Home
from p2pnode.network.tls import client_context, server_context
from p2pnode.node.membership.network_creation import MemberSpec, create_network
from tests.raising import raises

VALUES = {"f": 0, "training": {"steps": 3, "local_batch": 5, "momentum": 0.9, "lr": 0.1}}


def found(folder):
    specs = [MemberSpec(name, f"127.0.0.1:{port}", {}) for name, port in (("a", 7000), ("b", 7001))]
    return create_network(folder, specs, VALUES), [Home(folder / "a"), Home(folder / "b")]


@pytest.fixture
def network(tmp_path, monkeypatch):
    monkeypatch.setattr(keys, "SEAL_MEMORY_BYTES", 8192)
    return found(tmp_path)


def handshake(server, client):
    """The peer certificates of client and server, after a handshake in memory."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [client.wrap_bio(down, up), server.wrap_bio(up, down, server_side=True)]
    for _ in range(4):
        for end in ends:
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
    return [end.getpeercert(binary_form=True) for end in ends]


def test_both_sides_prove_keys_that_are_in_no_file(network, tmp_path):
    genesis, homes = network
    identities = [NodeKey.load(home.key) for home in homes]
    for home in homes:
        home.key.unlink()
    descriptors = set(Path("/dev/fd").iterdir())
    contexts = server_context(homes[0], genesis, identities[0]), client_context(homes[1], genesis, identities[1])
    assert set(Path("/dev/fd").iterdir()) == descriptors
    assert handshake(*contexts) == [certificate_der(member.certificate) for member in genesis.members]
    for secret in (key.pem().splitlines()[1] for key in identities):
        for file in (file for file in tmp_path.rglob("*") if file.is_file()):
            assert secret not in file.read_bytes()
            assert base64.b64decode(secret)[-32:] not in file.read_bytes()


def test_members_of_another_network_are_rejected_by_both_sides(network, tmp_path):
    genesis, homes = network
    other, other_homes = found(tmp_path / "other")
    for contexts in (
        (server_context(other_homes[0], other), client_context(homes[1], genesis)),
        (server_context(homes[0], genesis), client_context(other_homes[1], other)),
    ):
        with pytest.raises(ssl.SSLCertVerificationError):
            handshake(*contexts)


def test_key_is_loaded_from_the_home_unless_it_is_sealed(network):
    genesis, homes = network
    assert None not in handshake(server_context(homes[0], genesis), client_context(homes[1], genesis))
    NodeKey.load(homes[0].key).resave(homes[0].key, b"secret")
    for make in (server_context, client_context):
        with raises("key.sealed"):
            make(homes[0], genesis)


@pytest.mark.parametrize(("begin", "end"), [(9000, 9999), (1970, 1971)], ids=["slow clock", "fast clock"])
def test_wrong_clock_does_not_matter(tmp_path, monkeypatch, begin, end):
    monkeypatch.setattr(keys, "_LONG_AGO", datetime(begin, 1, 1, tzinfo=UTC))
    monkeypatch.setattr(keys, "_NEVER_EXPIRES", datetime(end, 1, 1, tzinfo=UTC))
    genesis, (a, b) = found(tmp_path)
    ends = handshake(server_context(a, genesis), client_context(b, genesis))
    assert ends == [certificate_der(member.certificate) for member in genesis.members]


def test_key_of_another_certificate_is_rejected(network):
    genesis, homes = network
    with pytest.raises(OSError, match=r"KEY_VALUES_MISMATCH|Illegal seek"):  # the pipe's error may come first
        server_context(homes[0], genesis, NodeKey.load(homes[1].key))
