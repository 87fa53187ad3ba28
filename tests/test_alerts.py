"""Each alert fires for its cause alone. Prometheus' own `promtool` evaluates the rules over what nodes serve."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from p2pnode.monitoring.metrics import families
from tests.p2pnode.monitoring.test_metrics import LINK, STATUS, names_and_labels

ROOT = Path(__file__).parents[1]
RULES = ROOT / "deploy" / "alerts.yaml"
SERIES = set(re.findall(r"\bp2pnode_\w+", RULES.read_text()))
PEERS = [f"node{i}" for i in range(1, 5)]
HEALTHY = STATUS | {
    "f": 2,
    "steps": 10_000,
    "connected": PEERS,
    "links": [{"peer": peer, **LINK} for peer in PEERS],
    **dict.fromkeys(("waiting_for", "late", "faults", "evidence", "banned", "proposals"), ()),
}
BEGINS, HEALS, ENDS = 30, 110, 180
"""Minutes of each node's trouble. Its step is the minute."""
EVERY = 5
"""Minutes between two scrapes, and two evaluations."""


def late(*peers):
    return lambda minutes: {"late": [{"peer": peer, "seconds": 60 * minutes} for peer in peers]}


CASES = {
    # Each node's trouble, and after how many minutes of it each alert fires.
    "healthy": ({}, {}),
    "finished": ({"step": 10_000, "connected": []}, {}),
    "down": (None, {"P2PNodeDown": 10}),
    "stands-still": ({"step": BEGINS}, {"P2PNodeNoProgress": 30}),
    "computes": ({"step": BEGINS, "computing_seconds": 200.0}, {}),
    "hangs": ({"step": BEGINS, "computing_seconds": 4000.0}, {"P2PNodeNoProgress": 30}),
    "shut-out": ({"used_by_peers": {"counted": 0.1, "weight": None}}, {"P2PNodeSiteUnused": 30}),
    "trimmed-away": ({"used_by_peers": {"counted": 0.8, "weight": 0.2}}, {"P2PNodeSiteUnused": 30}),
    "disk": ({"disk": {"free": 2**20, "needed": 2**21}}, {"P2PNodeDiskNearlyFull": 5}),
    "one-late": (late("node3"), {"P2PNodeMemberLate": 65}),
    "two-late": (late("node3", "node4"), {"P2PNodeMemberLate": 65, "P2PNodeFaultBudgetUsed": 75}),
    "one-away": ({"connected": PEERS[1:]}, {}),
    "one-banned": ({"banned": ["node3"]}, {"P2PNodeMemberMisbehaves": 0}),
    "one-away-one-banned": (
        {"connected": PEERS[1:], "banned": ["node3"]},
        {"P2PNodeMemberMisbehaves": 0, "P2PNodeFaultBudgetUsed": 10},
    ),
    "one-away-and-guilty": ({"connected": PEERS[1:], "evidence": ["node1"]}, {"P2PNodeMemberMisbehaves": 0}),
    "proposal": ({"proposals": [{"proposal": "ab", "approved": ["node3"]}]}, {"P2PNodeChangeProposed": 10}),
    "approved-proposal": ({"proposals": [{"proposal": "ab", "approved": ["node0", "node3"]}]}, {}),
}


def scraped(instance, minute):
    """What the rules read of a node in a minute, as {series: value}."""
    trouble, status = CASES[instance][0], HEALTHY | {"step": minute}
    if BEGINS <= minute < HEALS:
        change = trouble(minute - BEGINS) if callable(trouble) else trouble
        status = None if change is None else status | change
    served = [] if status is None else [sample for metric in families(status) for sample in metric.samples]
    found = [("up", {}, float(status is not None))]
    found += [(sample.name, sample.labels, sample.value) for sample in served if sample.name in SERIES]
    return {_selector(name, labels | {"instance": instance, "job": "p2pnode"}): value for name, labels, value in found}


def _selector(name, labels):
    return f"{name}{{{','.join(f'{label}={json.dumps(text)}' for label, text in sorted(labels.items()))}}}"


def input_series():
    for instance in CASES:
        scrapes = [scraped(instance, minute) for minute in range(0, ENDS, EVERY)]
        for name in dict.fromkeys(name for scrape in scrapes for name in scrape):
            yield {"series": name, "values": " ".join(str(scrape.get(name, "stale")) for scrape in scrapes)}


def firing(minute):
    """The alerts that must fire in a minute, as `promtool` wants them."""
    return [
        {"labels": _selector("", {"alertname": alert, "instance": instance}), "value": 1}
        for instance, (_, alerts) in CASES.items()
        for alert, after in alerts.items()
        if BEGINS + after <= minute < HEALS
    ]


def test_alerts_fire_for_their_cause_alone(tmp_path):
    tool = shutil.which("promtool")
    if tool is None:
        pytest.skip("no promtool here. Remedy: apt-get install prometheus")
    delays = {after for _, alerts in CASES.values() for after in alerts.values()}
    minutes = {BEGINS + after + since for after in delays for since in (-EVERY, 0)} | {HEALS - EVERY, ENDS - EVERY}
    question = 'group by (alertname, instance) (ALERTS{alertstate="firing"})'
    tests = {
        "interval": f"{EVERY}m",
        "input_series": list(input_series()),
        "promql_expr_test": [
            {"expr": question, "eval_time": f"{minute}m", "exp_samples": firing(minute)} for minute in sorted(minutes)
        ],
    }
    file = tmp_path / "tests.json"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": f"{EVERY}m", "tests": [tests]}))
    done = subprocess.run([tool, "test", "rules", str(file)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_alerts_read_existing_series_and_have_a_severity_and_a_runbook():
    names, labels = names_and_labels()
    assert names >= SERIES
    rules = re.split(r"- alert: ", RULES.read_text())[1:]
    runbook = (ROOT / "docs" / "how-to" / "monitoring.md").read_text()
    for rule in rules:
        name = rule.split()[0]
        assert re.search(r"severity: (critical|warning|info)}", rule), name
        assert f"runbook: docs/how-to/monitoring.md#{name.lower()}\n" in rule, name
        assert f"\n### {name}\n" in runbook, name
        assert set(re.findall(r"\$labels\.(\w+)", rule)) <= labels, name
    assert set(re.findall(r"\n### (P2PNode\w+)", runbook)) == {rule.split()[0] for rule in rules}
