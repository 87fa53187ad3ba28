import asyncio
import json
import math
import re
from dataclasses import asdict
from pathlib import Path

import pytest
import uvloop
from prometheus_client.openmetrics import parser as openmetrics
from prometheus_client.parser import text_string_to_metric_families

from p2pnode.aggregation.limits import measured_limit
from p2pnode.monitoring.metrics import render_metrics
from p2pnode.node.runtime.build import build_node
from p2pnode.outputs.history import HistoryJson
from p2pnode.outputs.result import ResultJson
from p2pnode.outputs.status import StatusJson
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.faults import Fault
from p2pnode.testbed.attacks.byzantine_node import byzantine
from tests.loopback import LogBook, found_network, until
from tests.outputs import mismatches

DASHBOARD = Path(__file__).parents[3] / "deploy" / "grafana" / "p2pnode.json"
NAMES = [f"node{i}" for i in range(5)]

LINK = {"control_sent": 10, "control_received": 20, "bulk_sent": 30, "bulk_received": 40, "vectors": 7}
STATUS = {
    "name": "node0",
    "network": "ab" * 32,
    "recipe": "trimmed",
    "f": 1,
    "first_step": 2,
    "proposals": [{"proposal": "ab", "approved": ["node0"]}, {"proposal": "cd", "approved": ["node1", "node2"]}],
    "seconds": 10.0,
    "step": 3,
    "exchange": 1,
    "sub_round": 0,
    "steps": 9,
    "steps_taken": 2,
    "miscalculations": 0,
    "phase": "waiting",
    "phase_seconds": 1.5,
    "waiting_for": ["node1"],
    "late": [{"peer": "node1", "seconds": 2.5, "deadline": 0.25}],
    "connected": ["node2"],
    "accuracy": 0.75,
    "loss": None,
    "privacy": None,
    "faults": [{"peer": "node2", "fault": "out of turn", "count": 4}],
    "evidence": ["node2"],
    "links": [
        {"peer": "node1", "obstacle": "Connection refused", **LINK},
        {"peer": "node2", "obstacle": None, **LINK, "bulk_sent": 31},
    ],
    "aggregated": {"node0": 2, "node1": 1},
    "included": {"node0": 1},
    "bytes_sent": 2**20,
    "bytes_received": 2**21,
    "peak_rss_mib": 2.0,
    "disk": {"free": 2**30, "needed": 2**20},
    "banned": ["node2"],
    "phases": {"gradient": 0.5, "idle": 1.0},
    "computing_seconds": None,
    "used_by_peers": {"counted": None, "weight": None},
    "goodhart": {"verdict": "weak", "pairs": 60},
    "limits": [asdict(measured_limit(7, 1, "model", 0.1))],
}


def read(text):
    """{(series, labels): value} as Prometheus' own client reads it."""
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def value(series, name, **labels):
    return series[f"p2pnode_{name}", tuple(sorted(labels.items()))]


def test_metrics_match_the_status():
    series = read(render_metrics(STATUS)[0].decode())
    assert (value(series, "step"), value(series, "steps"), value(series, "steps_taken_total")) == (3, 9, 2)
    assert (value(series, "first_step"), value(series, "tolerated_members")) == (2, 1)
    assert [value(series, "proposals", approved=answer) for answer in ("yes", "no")] == [1, 1]
    assert (value(series, "disk_free_bytes"), value(series, "disk_needed_bytes")) == (2**30, 2**20)
    assert value(series, "test_accuracy_ratio") == 0.75
    assert str(value(series, "test_loss")) == "nan"
    assert value(series, "privacy_epsilon") == math.inf
    private = read(render_metrics(STATUS | {"privacy": {"epsilon": 2.5, "delta": 1e-5, "budget": 4.0}})[0].decode())
    assert value(private, "privacy_epsilon") == 2.5
    assert value(series, "current_phase_seconds") == 1.5
    assert value(series, "memory_peak_bytes") == 2 * 2**20
    assert value(series, "node_info", node="node0", network="ab" * 32, recipe="trimmed") == 1
    assert value(series, "phase_seconds_total", phase="gradient") == 0.5
    assert value(series, "phase_seconds_total", phase="waiting") == 0
    assert value(series, "peer_faults_total", peer="node2", kind="out of turn") == 4
    assert value(series, "peer_faults_total", peer="node0", kind="malformed") == 0
    assert value(series, "peer_link_bytes_total", peer="node2", plane="bulk", direction="sent") == 31
    assert value(series, "peer_link_bytes_total", peer="node1", plane="control", direction="received") == 20
    of_both = {
        "peer_connected": (0, 1),
        "peer_awaited": (1, 0),
        "peer_banned": (0, 1),
        "peer_evidence": (0, 1),
        "peer_late_seconds": (2.5, 0),
        "peer_vectors_received_total": (7, 7),
        "peer_vectors_aggregated_total": (1, 0),
        "peer_vectors_included_total": (0, 0),
    }
    for name, wanted in of_both.items():
        assert tuple(value(series, name, peer=peer) for peer in ("node1", "node2")) == wanted, name
    assert value(series, "peer_vectors_aggregated_total", peer="node0") == 2
    assert series["process_resident_memory_bytes", ()] > 2**20


def test_openmetrics_is_valid_and_served_on_request():
    body, media_type = render_metrics(STATUS, "application/openmetrics-text; version=1.0.0")
    assert media_type.startswith("application/openmetrics-text")
    families = list(openmetrics.text_string_to_metric_families(body.decode()))
    assert {"p2pnode_steps_taken", "p2pnode_peer_late_seconds"} <= {family.name for family in families}
    assert render_metrics(STATUS)[1].startswith("text/plain; version=0.0.4")


def test_every_series_follows_the_naming_conventions_and_has_a_help_text():
    for family in text_string_to_metric_families(render_metrics(STATUS)[0].decode()):
        assert re.fullmatch(r"(p2pnode|process)_[a-z_]+[a-z]", family.name)
        assert family.documentation
        for sample in family.samples:
            assert sample.name.endswith("_total") == (family.type == "counter"), sample.name
            named = {"peer", "kind", "phase", "plane", "direction", "node", "network", "recipe", "approved"}
            assert set(sample.labels) <= named


@pytest.mark.long
def test_peers_cannot_add_series(tmp_path):
    """Attacks, faults of every kind and bans change only values, also in the node's other outputs."""
    _, homes = found_network(tmp_path, 5, 1, steps=6, shutdown_grace_s=0.5, ban_s=0.5)

    def scraped(driver):
        assert mismatches(driver.status(), StatusJson) == mismatches(driver.history(), HistoryJson) == []
        return read(render_metrics(json.loads(json.dumps(driver.status())))[0].decode())

    async def work():
        attacks = byzantine(homes[4], ["forge", "equivocate", "replay"], ["node4"]).tamper
        drivers = [build_node(home, LogBook(), attacks if home is homes[4] else None) for home in homes]
        watched = drivers[0]
        before = scraped(watched)
        runs = [asyncio.create_task(driver.run()) for driver in drivers]
        await until(lambda: all(driver._result is not None for driver in drivers[:4]), "all results", 60)
        for peer in (1, 4):
            for fault in Fault:
                watched.faults.record(ReportFault(peer, fault))
        after = scraped(watched)
        for driver in drivers:
            driver.stop()
        await asyncio.gather(*runs)
        return before, after

    before, after = uvloop.run(work())
    assert set(before) == set(after)
    assert mismatches(json.loads(homes[0].result.read_text()), ResultJson) == []
    assert mismatches(json.loads(homes[0].history.read_text()), HistoryJson) == []
    assert {value for _, labels in after for name, value in labels if name == "peer"} == set(NAMES)
    assert value(after, "peer_faults_total", peer="node4", kind="equivocated") > 0
    assert value(after, "steps_taken_total") == 6
    assert value(after, "peer_vectors_received_total", peer="node1") > 0


def load_dashboard():
    return json.loads(DASHBOARD.read_text())


def expressions():
    dashboard = load_dashboard()
    queries = [variable["definition"] for variable in dashboard["templating"]["list"] if "definition" in variable]
    return queries + [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]


def names_and_labels():
    """Names of all series, and of their labels with those that Prometheus adds."""
    series = read(render_metrics(STATUS)[0].decode())
    return {name for name, _ in series}, {label for _, labels in series for label, _ in labels} | {"instance"}


def test_dashboard_queries_only_existing_series_and_uses_all():
    names, labels = names_and_labels()
    queries = set()
    for expression in expressions():
        queries |= (named := set(re.findall(r"\b(?:p2pnode|process)_\w+", expression)))
        assert named, expression
        assert named <= names, expression
        groups = re.findall(r"(?:by|on|group_left) ?\(([^)]*)\)", expression)
        chosen = [label for group in groups for label in re.split(", *", group)] + re.findall(r"(\w+)=~", expression)
        assert set(chosen) <= labels, expression
        assert expression.count("(") == expression.count(")")
    own = {name for name in names if name.startswith("p2pnode_")}
    assert own == {name for name in queries if name.startswith("p2pnode_")}


def test_dashboard_panels_are_described_and_do_not_overlap():
    taken = set()
    panels = load_dashboard()["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels)
    for panel in panels:
        assert panel["title"]
        assert panel["description"]
        place = panel["gridPos"]
        cells = {(place["x"] + x, place["y"] + y) for x in range(place["w"]) for y in range(place["h"])}
        assert max(x for x, _ in cells) < 24
        assert not cells & taken
        taken |= cells


@pytest.mark.long
def test_dashboard_legends_use_existing_labels():
    for panel in load_dashboard()["panels"]:
        for target in panel["targets"]:
            shown = set(re.findall(r"{{(\w+)}}", target["legendFormat"]))
            kept = re.match(r"sum by \(([^)]*)\)|avg by \(([^)]*)\)", target["expr"])
            if kept is not None:
                assert shown <= set(re.split(", *", kept[1] or kept[2])), target["expr"]
            assert shown <= names_and_labels()[1]
