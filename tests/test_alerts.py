"""Each alert fires for its cause alone. Prometheus' own `promtool` evaluates the rules over what nodes serve."""

import re
from pathlib import Path

import pytest

from p2pnode.monitoring.metrics import families
from tests.p2pnode.monitoring.test_metrics import LINK, STATUS, expressions, names_and_labels
from tests.prometheus import EVERY, RULES, SERIES, assert_alerts, assert_passes

pytestmark = pytest.mark.long


ROOT = Path(__file__).parents[1]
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


def late(*peers):
    return lambda minutes: {"late": [{"peer": peer, "seconds": 60 * minutes} for peer in peers]}


CASES = {
    # Each node's trouble, and after how many minutes of it each alert fires.
    "healthy": ({}, {}),
    "finished": ({"step": 10_000, "connected": []}, {}),
    "stuck-before-the-certificate": ({"step": 10_000, "waiting_for": PEERS[2:]}, {"P2PNodeNoProgress": 30}),
    "down": (None, {"P2PNodeDown": 10}),
    "stands-still": ({"step": BEGINS}, {"P2PNodeNoProgress": 30}),
    "computes": ({"step": BEGINS, "computing_seconds": 200.0}, {}),
    "hangs": ({"step": BEGINS, "computing_seconds": 4000.0}, {"P2PNodeNoProgress": 30}),
    "shut-out": ({"used_by_peers": {"counted": 0.1, "weight": None}}, {"P2PNodeSiteUnused": 30}),
    "trimmed-away": ({"used_by_peers": {"counted": 0.8, "weight": 0.2}}, {"P2PNodeSiteUnused": 30}),
    "disk": ({"disk": {"free": 2**20, "needed": 2**21}}, {"P2PNodeDiskNearlyFull": 5}),
    "miscalculates": ({"miscalculations": 1}, {"P2PNodeMiscalculates": 0}),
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
    """The metrics of a node in a minute; None if it is down."""
    trouble, status = CASES[instance][0], HEALTHY | {"step": minute}
    if BEGINS <= minute < HEALS:
        change = trouble(minute - BEGINS) if callable(trouble) else trouble
        status = None if change is None else status | change
    return None if status is None else list(families(status))


def firing(minute):
    """The labels of the alerts that must fire in a minute."""
    return [
        {"alertname": alert, "instance": instance}
        for instance, (_, alerts) in CASES.items()
        for alert, after in alerts.items()
        if BEGINS + after <= minute < HEALS
    ]


def test_alerts_fire_for_their_cause_alone(tmp_path):
    delays = {after for _, alerts in CASES.values() for after in alerts.values()}
    minutes = {BEGINS + after + since for after in delays for since in (-EVERY, 0)} | {HEALS - EVERY, ENDS - EVERY}
    scrapes = {instance: [scraped(instance, minute) for minute in range(0, ENDS, EVERY)] for instance in CASES}
    assert_alerts(tmp_path, scrapes, {minute: firing(minute) for minute in minutes})


def test_alerts_read_existing_series_and_have_a_severity_and_a_runbook():
    names, labels = names_and_labels()
    assert names >= SERIES
    rules = re.split(r"- alert: ", RULES.read_text())[1:]
    runbook = (ROOT / "docs" / "reference" / "alerts.md").read_text()
    for rule in rules:
        name = rule.split()[0]
        assert re.search(r"severity: (critical|warning|info)}", rule), name
        assert f"runbook: docs/reference/alerts.md#{name.lower()}\n" in rule, name
        assert f"\n## {name}\n" in runbook, name
        assert set(re.findall(r"\$labels\.(\w+)", rule)) <= labels, name
    assert set(re.findall(r"\n## (P2PNode\w+)", runbook)) == {rule.split()[0] for rule in rules}


@pytest.mark.parametrize("seconds", [5, 60, 120])
def test_each_rate_of_the_board_has_data_between_two_scrapes(tmp_path, seconds):
    """Grafana assumes a scrape every 15 seconds unless it is told otherwise, which makes its own range a minute."""
    rates = [each.replace("$__rate_interval", "1m").replace("$node", ".*") for each in expressions() if "[" in each]
    counters = {name for each in rates for name in re.findall(r"(\w+)\[", each)}
    series = [{"series": f'{name}{{instance="a"}}', "values": "0+1x200"} for name in counters]
    series.append({"series": 'p2pnode_node_info{instance="a",node="a"}', "values": "1+0x200"})
    questions = [
        {"expr": f"count({each})", "eval_time": f"{moment}s", "exp_samples": [{"labels": "{}", "value": 1}]}
        for each in rates
        for moment in (481, 599, 600)  # promtool loads samples only up to its last evaluation of the alerts.
    ]
    assert len(rates) >= 7
    assert_passes(tmp_path, {"interval": f"{seconds}s", "input_series": series, "promql_expr_test": questions})
