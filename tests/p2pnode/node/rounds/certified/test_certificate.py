"""A certificate proves one content of a file, to whoever has the genesis."""

import json

import pytest
import torch
from typer.testing import CliRunner

from p2pnode.cli import app
from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.genesis import Genesis, Member
from p2pnode.config.identity.keys import NodeKey
from p2pnode.legacy.formats import NewerFormat
from p2pnode.node.rounds.certified.certificate import Certificate, NotCertified, beside, verify_model
from p2pnode.node.rounds.certified.manifest import Manifest, outline
from p2pnode.protocols.rounds.messages import seal
from p2pnode.training.parameters import weights
from tests.raising import raises

KEYS = {name: NodeKey.of_seed(name.encode() * 32) for name in "abcd"}
GENESIS = Genesis.checked(
    {
        "f": 1,
        "recipe": {"name": "consensus"},
        "training": {"steps": 3, "local_batch": 1, "momentum": 0.0, "lr": 0.1},
        "members": [
            {"name": n, "public_key": key.public_key.hex(), "certificate": key.certificate(n), "address": f"{n}:1"}
            for n, key in KEYS.items()
        ],
    },
    "test",
)
TENSORS, METADATA = {"w": torch.ones(2), "head": torch.ones(1)}, {"data": '{"centre": [1.0]}'}
MANIFEST = Manifest(
    outlines=[outline(TENSORS, METADATA)], weights={"w": weights.tensor_digest(TENSORS["w"]), "head": None}
)
SIGNED = {name: KEYS[name].sign(seal(GENESIS.network, 3, MANIFEST.digest).statement).hex() for name in "abd"}
CERTIFICATE = Certificate(network=GENESIS.network.hex(), manifest=MANIFEST, signatures=SIGNED, changes={})
TWO = {name: SIGNED[name] for name in "ab"}


@pytest.fixture
def file(tmp_path):
    weights.write_tensors(path := tmp_path / "model.safetensors", TENSORS, METADATA)
    CERTIFICATE.save(beside(path))
    return path


def test_verifier_needs_no_rule_even_after_an_upgrade(file, call):
    """The rule is a member's own code, and the genesis is outdated because it states no revision."""
    recipe = GENESIS.recipe.model_copy(update={"name": "trimmed", "rule": "mine@" + "0" * 16})
    first = GENESIS.model_copy(update={"version": 2, "certify": True, "recipe": recipe})
    first.save(genesis := file.with_name("genesis.json"))
    last = first.upgraded().network
    signed = {name: KEYS[name].sign(seal(last, 3, MANIFEST.digest).statement).hex() for name in "abd"}
    Certificate(network=last.hex(), manifest=MANIFEST, signatures=signed, changes={}).save(beside(file))
    assert call("verify-model", file, "--genesis", genesis)[0] == 0


def test_command_names_the_signers_and_what_they_did_not_sign(file):
    GENESIS.save(genesis := file.with_name("genesis.json"))
    command = ["verify-model", str(file), "--genesis", str(genesis)]
    assert "by 3 of 4 members, which is enough: a, b, d\nunsigned head" in CliRunner().invoke(app, command).stdout
    assert json.loads(CliRunner().invoke(app, [*command, "--json"]).stdout)["uncovered"] == ["head"]


@pytest.mark.parametrize(
    ("tensors", "metadata"),
    [
        (TENSORS | {"w": torch.tensor([1, 1 + 2**-23])}, METADATA),
        (TENSORS | {"head": torch.ones(2)}, METADATA),
        (TENSORS | {"more": torch.ones(1)}, METADATA),
        ({"head": TENSORS["head"]}, METADATA),
        ({"head": TENSORS["head"], "_orig_mod.w": TENSORS["w"]}, METADATA),
        (TENSORS, {"data": '{"centre": [2.0]}'}),
    ],
    ids=["one bit", "shape", "added", "removed", "renamed", "statistics of a table"],
)
def test_any_change_of_the_file_fails(file, tensors, metadata):
    weights.write_tensors(file, tensors, metadata)
    with raises("certificate.other-model", NotCertified):
        verify_model(file, GENESIS)


@pytest.mark.parametrize(
    ("changed", "code"),
    [
        ({"signatures": TWO}, "certificate.invalid-signatures"),
        ({"signatures": TWO | {"c": SIGNED["a"]}}, "certificate.invalid-signatures"),
        ({"signatures": TWO | {"stranger": SIGNED["d"]}}, "certificate.invalid-signatures"),
        ({"signatures": TWO | {"d": "00"}}, "certificate.invalid-signatures"),
        (
            {"manifest": MANIFEST.model_copy(update={"weights": dict.fromkeys(TENSORS)})},
            "certificate.invalid-signatures",
        ),
        ({"network": "0" * 64}, "certificate.other-network"),
        ({"network": "0" * 64, "changes": {GENESIS.network.hex(): "9100"}}, "certificate.undecided-change"),
    ],
)
def test_false_certificate_fails(file, changed, code):
    CERTIFICATE.model_copy(update=changed).save(beside(file))
    with raises(code, NotCertified) as raised:
        verify_model(file, GENESIS)
    assert raised.value.remedy


def test_newest_genesis_rejects_a_quorum_of_replaced_keys(file):
    genesis = GENESIS
    for name in SIGNED:
        key = NodeKey.of_seed(name.upper().encode() * 32)
        card = Member(
            name=name, public_key=key.public_key.hex(), certificate=key.certificate(name), address=f"{name}:1"
        )
        genesis = next_genesis(genesis, ChangeDocument(network=genesis.network.hex(), replace=(card,)), 1)
    with raises("certificate.other-network", NotCertified):
        verify_model(file, genesis)
    forged = {name: KEYS[name].sign(seal(genesis.network, 3, MANIFEST.digest).statement).hex() for name in SIGNED}
    CERTIFICATE.model_copy(update={"network": genesis.network.hex(), "signatures": forged}).save(beside(file))
    with raises("certificate.invalid-signatures", NotCertified):
        verify_model(file, genesis)


def test_missing_and_newer_certificates_are_refused(file):
    with raises("file.unreadable", match="`p2pnode export`"):
        verify_model(file, GENESIS, file.with_name("none"))
    beside(file).write_text('{"version": 3}')
    with pytest.raises(NewerFormat):
        verify_model(file, GENESIS)
