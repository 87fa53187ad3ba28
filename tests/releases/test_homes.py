"""The homes of each release open whole. Files of a later release are refused, and left alone."""

import json
from contextlib import closing
from zipfile import ZipFile

import pytest
from safetensors.numpy import save

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.site.home import Home
from p2pnode.legacy.formats import NewerFormat
from p2pnode.legacy.keys import present_history
from p2pnode.protocols.header import FLOAT32, Header, Slot
from p2pnode.storage.checkpoint import load_checkpoint
from p2pnode.storage.journal import frame
from p2pnode.storage.signer import DurableSigner
from tests.raising import raises
from tests.running_nodes import make

pytestmark = pytest.mark.long


STEP_SIZES = {
    "ed30eb0": 0.5,
    "8267d2e": 0.5,
    "8ecb17f": 0.5,
    "e53cc0b": 0.2,
    "8788f7f": 0.2,
    "5cfcf9a7": 0.1,
    "ec9eb0ee": 0.1,
    "d84338d4": 0.1,
    "fab99b31": 0.1,
    "485df072": 0.1,
    "ebfd63c9": 0.1,
}

of_trimmed = pytest.mark.parametrize("release", ["ed30eb0", "8267d2e"])
of_one_release = pytest.mark.parametrize("release", ["8267d2e"])


def test_genesis_keeps_hash_and_meaning_when_it_is_saved_again(frozen, release):
    home = Home(frozen / "a")
    Genesis.load(home.genesis).save(home.genesis)
    genesis = Genesis.load(home.genesis)
    assert load_checkpoint(home.checkpoint, genesis.network) is not None
    assert genesis.up_to_date.training.step_size == pytest.approx(STEP_SIZES[release])


@pytest.mark.parametrize(
    ("release", "network", "rule"),
    [
        ("ed30eb0", None, "trimmed-mean"),
        ("8267d2e", None, "trimmed-mean"),
        ("ec9eb0ee", "trimmed", "trimmed-mean"),
        ("d84338d4", "rotated", "rotated-trimmed-mean"),
        ("d84338d4", "adam", "remembering-huber-mean"),
        ("fab99b31", "chain", "rotated-trimmed-mean"),
        ("fab99b31", "sized", "sized-huber-mean"),
    ],
)
def test_genesis_keeps_the_default_rule_of_its_release(frozen, rule):
    assert [one.rule for one in Genesis.load(frozen / "genesis.json").resolved_recipe.exchanges] == [rule]


@pytest.mark.parametrize("detour", [[], [b"o" * 32]], ids=["at once", "after another network"])
@of_trimmed
def test_journal_still_forbids_a_second_signature(frozen, detour):
    home = Home(frozen / "a")
    key, network = NodeKey.load(home.key), Genesis.load(home.genesis).network
    for one in (*detour, network):
        with closing(DurableSigner(key, home.journal, one)) as signer:
            signer.reserve_steps(0)
    with closing(DurableSigner(key, home.journal, network)) as signer:
        claims = {step: Header(network, 0, Slot(step), FLOAT32, 1, bytes(32)).proposal() for step in (*range(51), 60)}
        assert [step for step, claim in claims.items() if signer.sign(claim)] == [60]


@of_trimmed
def test_model_evidence_and_history_open(frozen, call):
    home = Home(frozen / "a")
    assert call("export", home.path, frozen / "m.safetensors")[0] == 0
    assert json.loads(call("evaluate", frozen / "m.safetensors", "--json")[1])["accuracy"] == pytest.approx(
        0.9528, abs=1e-4
    )
    assert (
        "e equivocated"
        in call("verify-evidence", home.evidence / "e.equivocated.evidence", "--genesis", home.genesis)[1]
    )
    last = present_history(json.loads(home.history.read_text()))["steps"][-1]
    assert last["seconds"]["aggregation"] > 0
    assert len(last["exchanges"][0]["excluded"]) == 5


NEWER_JSON = b'{"version": 99}\n'
NEWER = {
    "genesis.json": NEWER_JSON,
    "privacy.json": NEWER_JSON,
    "node.toml": b"version = 99",
    "signed.journal": frame(b"p2pnode journal 99"),
    "checkpoint.safetensors": save({}, {"version": "99"}),
    "outbox/00000000000000000050-000-00000.safetensors": save({}, {"version": "99"}),
    "conduct": b"p2pnode conduct 99\n",
    "votes": b"p2pnode votes 99\n",
    "evidence/e.equivocated.evidence": b"p2pnode evidence 99\n",
    "changes/NETWORK": b"p2pnode decision 99\n",
}


@of_one_release
@pytest.mark.parametrize("name", NEWER)
def test_node_refuses_a_newer_file_by_name(frozen, name):
    file = frozen / "a" / name.replace("NETWORK", Genesis.load(frozen / "genesis.json").network.hex())
    file.parent.mkdir(exist_ok=True)
    file.write_bytes(NEWER[name])
    with raises("file.newer-format", NewerFormat, match=f"{file.name}: .* format 99 "):
        make(Home(frozen / "a"))
    assert file.read_bytes() == NEWER[name]


@of_one_release
def test_commands_refuse_a_newer_file_by_name(frozen, call, monkeypatch):
    monkeypatch.chdir(frozen)
    for name in ("a/card.json", "a/proposals.json", "a/summary.json", "b/results.jsonl"):
        (frozen / name).write_bytes(NEWER_JSON)
    (frozen / "recording").write_text('["p2pnode recording 99"]\n')
    with ZipFile("packed", "w") as archive:
        archive.comment = b"p2pnode home 99"
    for line in (
        "genesis new a/card.json --out g",
        "members show a",
        "report a",
        "report b",
        "replay recording",
        "unpack packed z",
    ):
        code, _, error = call(*line.split())
        assert (code, "format 99 is from a later release" in error) == (2, True), error
