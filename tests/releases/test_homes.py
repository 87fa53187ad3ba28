"""The homes of each release open whole and resume. Files of a later release are refused, and left alone."""

import json
from contextlib import closing
from zipfile import ZipFile

import pytest
import uvloop
from safetensors.numpy import save

from p2pnode.config.changes import next_genesis
from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.site.home import Home
from p2pnode.legacy.formats import NewerFormat
from p2pnode.legacy.keys import present_history
from p2pnode.monitoring.metrics import render_metrics
from p2pnode.protocols.header import FLOAT32, Header, Slot
from p2pnode.storage.checkpoint import load_checkpoint
from p2pnode.storage.journal import frame
from p2pnode.storage.proposals import approved
from p2pnode.storage.signer import DurableSigner
from tests.raising import raises
from tests.releases.conftest import RELEASES
from tests.running_nodes import make, run_all

pytestmark = pytest.mark.long


LOSS = 0.104
"""Of the frozen network of 8267d2e, when that release resumes it."""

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
}

of_trimmed = pytest.mark.parametrize("release", ["ed30eb0", "8267d2e"])
of_one_release = pytest.mark.parametrize("release", ["8267d2e"])


@of_trimmed
def test_network_resumes_to_its_end_at_its_own_learning_rate(homes):
    async def work():
        nodes = [make(home) for home in homes]
        assert all(node.worker.model_step >= 49 and set(node.faults.proofs) == {4} for node in nodes)
        return nodes, await run_all(*nodes)

    nodes, results = uvloop.run(work())
    for node, result in zip(nodes, results, strict=True):
        assert "file unusable" not in dict(node._log.events)
        assert (result.steps, set(node.faults.proofs)) == (100, {4})
        assert result.loss == pytest.approx(LOSS, abs=0.002)
    assert json.loads(homes[0].result.read_text())["aggregated"] == results[0].aggregated
    metrics = render_metrics(nodes[0].status())[0].decode()
    assert f'p2pnode_peer_vectors_aggregated_total{{peer="b"}} {results[0].aggregated["b"]}' in metrics


def test_genesis_keeps_hash_and_meaning_when_it_is_saved_again(frozen, release):
    home = Home(frozen / "a")
    Genesis.load(home.genesis).save(home.genesis)
    genesis = Genesis.load(home.genesis)
    assert load_checkpoint(home.checkpoint, genesis.network) is not None
    assert genesis.training.step_size == pytest.approx(STEP_SIZES[release])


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


@pytest.mark.parametrize(
    ("release", "network", "stopped", "steps", "loss"),
    [
        ("ec9eb0ee", "trimmed", 40, 200, 0.078),
        ("d84338d4", "rotated", 81, 400, 0.079),
        ("fab99b31", "chain", 71, 400, 0.074),
    ],
)
def test_network_of_trimmed_on_a_task_of_its_own_resumes_to_its_end(homes, stopped, steps, loss):
    """The order of arrivals decides which four vectors a step takes, and so the last digits of the loss."""

    async def work():
        nodes = [make(home) for home in homes]
        assert [node.worker.model_step for node in nodes] == pytest.approx([stopped] * 5, abs=2)
        return nodes, await run_all(*nodes)

    for node, result in zip(*uvloop.run(work()), strict=True):
        assert "file unusable" not in dict(node._log.events)
        assert (result.steps, result.failure, result.loss) == (steps, None, pytest.approx(loss, abs=0.005))


@pytest.mark.parametrize(("release", "network"), [("8788f7f", "shared")])
def test_genesis_with_shared_noise_keeps_its_hash_when_it_is_saved_again(frozen):
    home = Home(frozen / "a")
    Genesis.load(home.genesis).save(home.genesis)
    assert load_checkpoint(home.checkpoint, Genesis.load(home.genesis).network) is not None


@pytest.mark.parametrize(("flag", "value"), [("--steps", "+5"), ("--lr", 0.03), ("--momentum", 0.5)])
@pytest.mark.parametrize("release", [one for one in RELEASES if one != "5cfcf9a7"])  # its run takes no change
def test_change_means_the_same_for_every_genesis(frozen, release, call, flag, value):
    home = Home(frozen / "a")
    step_size = {"--steps": STEP_SIZES[release], "--lr": 0.3, "--momentum": STEP_SIZES[release] / 5}[flag]
    assert call("members", "propose", home.path, flag, value)[0] == 0
    (change,) = approved(home, None).values()
    next_genesis(Genesis.load(home.genesis), change, 30).save(home.genesis)
    assert Genesis.load(home.genesis).training.step_size == pytest.approx(step_size)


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
