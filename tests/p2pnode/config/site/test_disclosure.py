import ast
import re
from pathlib import Path

import pytest

from p2pnode.config.settings.declaration import Facts
from p2pnode.config.settings.table import choose
from p2pnode.config.site import disclosure
from p2pnode.config.site.disclosure import disclosures, noise_notes
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.network.codec import BODY_KINDS, KINDS
from p2pnode.node.membership.founding.messages import Reply, Request
from p2pnode.node.membership.network_creation import MemberSpec, build_genesis
from p2pnode.sitedata.description import Description
from tests.canaries import listed

TABLE = {"target": {"name": "ill", "categories": ["no", "yes"]}, "columns": [{"name": "age"}], "statistics": "agreed"}
MODEL = {"parameters": 10, "layout": "a" * 64, "start": "b" * 64}

ROOT = Path(__file__).parents[4]


def told(recipe="consensus", config=None, vectors="tls", **training):
    values = {"steps": 5, "local_batch": 8, "momentum": 0.0, "lr": 0.1, **training}
    members = [MemberSpec(name, f"{name}:7000", {}) for name in "ab"]
    genesis, _ = build_genesis(members, {"f": 0, "recipe": {"name": recipe}, "vectors": vectors, "training": values})
    return {one.topic: one.text for one in disclosures(genesis, config)}


def topics():
    """All that any network may list."""
    yielded = (
        one.value for one in ast.walk(ast.parse(Path(disclosure.__file__).read_bytes())) if isinstance(one, ast.Yield)
    )
    return {one.elts[0].value for one in yielded if isinstance(one, ast.Tuple)}


def section_names():
    text = "".join(file.read_text(encoding="utf-8") for file in (ROOT / "p2pnode/node/rounds").rglob("*.py"))
    return set(re.findall(r'(?:^    name = |Section\()"(\w+)"', text, re.MULTILINE))


@pytest.mark.parametrize(
    ("sent", "tied"),
    [
        ({*KINDS.values(), *BODY_KINDS.values()}, listed.MESSAGES),
        (section_names(), listed.SECTIONS),
        (set(Description.model_fields), listed.DESCRIPTION),
        ({*Request.model_fields, *Reply.model_fields}, listed.FOUNDING),
    ],
    ids=["messages", "sections", "description", "founding"],
)
def test_all_that_a_node_can_send_has_a_topic_in_the_consent(sent, tied):
    assert sent == tied.keys(), "say in `disclosures` what the new thing reveals, and enter it in `listed`"
    assert {topic for each in tied.values() for topic in each} <= topics()


def test_page_for_data_protection_has_a_row_for_each_topic():
    page = (ROOT / "docs/protect/data-protection.md").read_text(encoding="utf-8")
    rows = {topic for cell in re.findall(r"^\| (.+?) \|", page, re.MULTILINE) for topic in cell.split(", ")}
    of_options_and_outsiders = {"not masked", "not covered", "no encryption", "traffic", "relay", "dashboard", "files"}
    assert topics() - rows == of_options_and_outsiders


@pytest.mark.parametrize(
    ("settings", "topic", "words"),
    [
        ({"average_samples": 100.0}, "counts", "training samples"),
        ({"recipe": "trimmed", "average_samples": 100.0}, "counts", "training samples"),
        ({"privacy": 2.0}, "updates", "ε = 2, δ = 1e-05"),
        ({"privacy": 2.0}, "not covered", "number of samples"),
        (
            {"privacy": 2.0, "task": "table", "data": TABLE | {"statistics": None}},
            "not covered",
            "categories and classes",
        ),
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
