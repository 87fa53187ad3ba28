import pytest

from p2pnode.config.settings.declaration import Facts
from p2pnode.config.settings.table import choose
from p2pnode.config.site.disclosure import disclosures, noise_notes
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.network.codec import KINDS
from p2pnode.node.membership.network_creation import MemberSpec, build_genesis

TABLE = {"target": {"name": "ill", "categories": ["no", "yes"]}, "columns": [{"name": "age"}], "statistics": "agreed"}
MODEL = {"parameters": 10, "layout": "a" * 64, "start": "b" * 64}

TOPIC_OF_MESSAGE = {
    "usage": "usage",
    "described": "description",
    "round": "updates",
    "proposal": "updates",
    **dict.fromkeys(("echo", "certificate", "uncertified header", "header echo", "ready"), "protocol"),
    **dict.fromkeys(
        (
            "want",
            "have",
            "available",
            "pull",
            "gone",
            "done",
            "hello",
            "entered",
            "heartbeat",
            "witness report",
            "evidence",
        ),
        "protocol",
    ),
    **dict.fromkeys(("approval", "stop", "wish", "offer", "renewal", "prepare", "commit", "decision"), "protocol"),
    "rate": "schedule",
}


def told(recipe="consensus", config=None, vectors="tls", **training):
    values = {"steps": 5, "local_batch": 8, "momentum": 0.0, "lr": 0.1, **training}
    members = [MemberSpec(name, f"{name}:7000", {}) for name in "ab"]
    genesis, _ = build_genesis(members, {"f": 0, "recipe": {"name": recipe}, "vectors": vectors, "training": values})
    return {one.topic: one.text for one in disclosures(genesis, config)}


def test_every_kind_of_message_is_disclosed():
    assert set(KINDS.values()) == set(TOPIC_OF_MESSAGE), "say in `disclosures` what the new message reveals"
    assert set(TOPIC_OF_MESSAGE.values()) <= set(told(task="own", model=MODEL))


@pytest.mark.parametrize(
    ("settings", "topic", "words"),
    [
        ({"average_samples": 100.0}, "counts", "training samples"),
        ({"recipe": "trimmed", "average_samples": 100.0}, "counts", "training samples"),
        ({"privacy": 2.0}, "updates", "ε = 2, δ = 1e-05"),
        ({"privacy": 2.0}, "not covered", "number of samples"),
        ({"privacy": 2.0, "task": "table", "data": TABLE | {"statistics": None}}, "not covered", "centres and scales"),
        ({"recipe": "resam"}, "updates", "gradient and model"),
        ({"recipe": "ipg"}, "updates", "Hessian"),
        ({"task": "table", "data": TABLE}, "statistics", "standard deviation"),
        ({"task": "table", "data": TABLE}, "schema", "categories"),
        ({"task": "own", "model": MODEL}, "description", "order of magnitude"),
        ({"task": "own", "model": MODEL}, "start", "initial weights and buffers"),
        ({"task": "own", "model": MODEL}, "start", "the repository or folder"),
        ({"vectors": "plain"}, "no encryption", "can read"),
        ({"config": NodeConfig(name="a", listen="a:1", admin="0.0.0.0:80")}, "dashboard", "0.0.0.0:80"),
    ],
)
def test_a_setting_that_sends_more_is_disclosed_only_where_it_is_set(settings, topic, words):
    assert words in told(**settings)[topic]
    assert words not in told(config=NodeConfig(name="a", listen="a:1")).get(topic, "")


def test_running_statistics_leave_only_a_certified_run_of_a_model_that_may_have_them():
    assert "BatchNorm" in told(task="own", model=MODEL)["final model"]
    assert "BatchNorm" not in told(task="table", data=TABLE)["final model"]
    assert "final model" not in told("trimmed", task="own", model=MODEL)


@pytest.mark.parametrize(("privacy", "f", "noted"), [(3.0, 1, True), (3.0, 0, False), (None, 1, False)])
def test_noise_is_noted_where_it_weakens_a_defence(privacy, f, noted):
    assert [one.code for one in noise_notes(choose(privacy=privacy, facts=Facts(f=f)))] == [
        "privacy.helps-attackers"
    ] * noted
