from dataclasses import asdict
from io import StringIO
from pathlib import Path
from types import SimpleNamespace

import pytest
from rich.console import Console

from p2pnode.aggregation.limits import limits
from p2pnode.cli.rendering import node_status
from p2pnode.cli.rendering import plan as plan_view
from p2pnode.cli.rendering import progress as progress_view
from p2pnode.cli.rendering import testnet as testnet_view
from p2pnode.cli.rendering.account import account_table
from p2pnode.cli.rendering.progress import Progress
from p2pnode.config.site.home import Home
from p2pnode.monitoring.members.words import account_in
from p2pnode.system.network_name import network_name
from p2pnode.testbed.testnet.testnet import NodeView, TestnetConfig
from tests.made_up import proof
from tests.p2pnode.monitoring import test_metrics as metrics

pytestmark = pytest.mark.long


ECHO = {"what": "header echo", "step": 3, "exchange": 0, "sub_round": 2, "seconds": 1.26}
SLOT = {"step": 2, "exchange": 0, "sub_round": 1}

WAITING = {
    "received": 2,
    "needed": 4,
    "deadline": 0.25,
    "missing": [
        {"peer": "node1", "connected": True, "missing_part": "bytes", "late": False, "last_message": ECHO},
        {"peer": "node2", "connected": False, "missing_part": "announcement", "late": True, "last_message": None},
    ],
}
STATUS = metrics.STATUS | {"waiting": WAITING, "late": [], "banned": [], "evidence": []}


def rows(result):
    """The lines of each row by its name."""
    console = Console(width=160)
    with console.capture() as capture:
        console.print(node_status.status(result))
    lines = [line.strip("│ ") for line in capture.get().splitlines() if "│" in line]
    read = {}
    for key, value in ((key.strip(), value.strip()) for key, _, value in (line.partition("│") for line in lines)):
        if key and value:
            read[key] = [value]
        else:  # continues the row above
            read[list(read)[-1]].append(key or value)
    return read


def test_status_says_when_the_network_begins_without_a_late_site_and_how_to_begin_sooner():
    assert "start" not in rows(STATUS)
    shown = " ".join(rows(STATUS | {"f": 2, "waiting": WAITING | {"begins_in": 611.2}})["start"])
    assert "in 611 s" in shown
    assert "set start_wait_s = 0 in node.toml at 3 sites" in shown


SUMMARY = {
    "recipe": "trimmed",
    "task": "digits",
    "nodes": 7,
    "byzantine": 1,
    "attack": "alie,equivocate",
    "f": 1,
    "exchanges": [{"what": "model", "rule": "trimmed-mean", "broadcast": "signed-echo"}],
    "honest": [
        {
            "name": "node0",
            "accuracy": 0.975,
            "loss": 0.0756,
            "steps": 200,
            "bytes_sent": 23 * 2**20,
            "bytes_received": 22 * 2**20,
            "peak_rss_mib": 240.0,
            "exit": 0,
            "used_by_peers": {"counted": 0.8, "weight": 1.0, "problem": None},
        }
    ],
}


@pytest.mark.parametrize("width", [60, 80, 200])
def test_summary_fits_narrow_terminals(width):
    console = Console(width=width)
    with console.capture() as capture:
        console.print(testnet_view.summary(SUMMARY, width))
    (row,) = (line for line in capture.get().splitlines() if "node0" in line)
    assert row.split() == [
        "node0", "0.9750", "0.0756", "200", "80%", "23.0", "22.0", "240", "0",
    ]  # fmt: skip


def printed(shown, width, **options):
    console = Console(width=width, file=StringIO())
    console.print(shown, **options)
    return console.file.getvalue()


@pytest.mark.parametrize("name", ["node127", "university-hospital-" * 3])
def test_summary_keeps_large_figures_whole_and_apart_at_80_columns(name):
    large = {"name": name, "loss": 3e30, "steps": 100_000, "bytes_sent": 2**36, "bytes_received": 2**36, "exit": -9}
    shown = printed(testnet_view.summary(SUMMARY | {"honest": [SUMMARY["honest"][0] | large]}, 80), 80)
    assert "0.9750 3.00e+30 100000 80% 65536.0 65536.0 240 signal 9" in " ".join(shown.split())
    assert name in "".join(line.partition(" ")[0] for line in shown.splitlines())


def test_summary_names_a_failure_first_and_then_every_proof_and_the_expelled_members():
    proofs = [proof(f"node{i}", expelled=i == 63) for i in range(54, 64)]
    figures = ("steps_per_second", "accuracy_min", "accuracy_mean", "disagreement", "seconds", "startup_seconds")
    summary = SUMMARY | dict.fromkeys(figures, 1.0) | {"honest": [], "attackers": [], "evidence": proofs[:1]}
    summary |= {"proofs": proofs, "failures": ["node0: it skipped most steps"]}
    lines = printed(testnet_view.opening(summary), 40, soft_wrap=True).splitlines()
    assert [line.split()[0] for line in lines] == ["failed", "proven", "proof", *["verify"] * 10]
    assert [line.split(maxsplit=1)[1] for line in lines[3:]] == [one["check"] for one in proofs]
    closing = testnet_view.closing(summary, Path("summary.json")).plain
    assert "against node54, 1 file\nexpelled      node63\n" in closing


def test_notes_that_differ_only_in_figures_are_one():
    of_nodes = {"a": ["91% of 'x1'"], "b": ["7.5% of 'x1'"], "c": ["91% of 'x2'"]}
    assert testnet_view.notes({"data_notes": of_nodes}) == ["a: 91% of 'x1'. Likewise b", "c: 91% of 'x2'"]


@pytest.mark.parametrize(
    ("code", "result", "shown"), [(0, {"steps": 200}, "200 / 200 done"), (2, None, "59 / 200 ended: 2")]
)
def test_finished_node_shows_done_or_its_exit_code(code, result, shown):
    node = NodeView("node0", Home(Path("node0")), honest=True, status={"step": 59}, result=result, exit=code)
    plan = TestnetConfig(Path("out"), {"training": {"steps": 200}}, 1, 0, (), None, 60.0)
    console = Console(width=120)
    with console.capture() as capture:
        console.print(progress_view._live_table([node], plan))
    (row,) = (line for line in capture.get().splitlines() if "node0" in line)
    cells = [cell.strip() for cell in row.strip("│ ").split("│")]
    assert f"{cells[1]} {cells[4]}" == shown


def test_status_lists_missing_vectors():
    result = rows(STATUS)
    assert result["phase"] == ["waiting for 1.5 s, in slot 3.1.0"]
    assert result["waiting for"] == [
        "2 of 4 vectors received",
        "node1: no bytes yet; last message: header echo of slot 3.0.2, 1.3 s ago",
        "node2, late, not connected: no announcement yet; no message yet",
    ]
    assert (result["late"], result["banned"], result["proven to equivocate"]) == (["none"], ["none"], ["none"])
    assert rows({**STATUS, "waiting": None})["waiting for"] == ["none"]
    assert result["no link"] == ["node1: Connection refused"]


def test_status_lists_the_open_changes_of_the_network():
    result = rows(STATUS)
    assert result["network"] == [f"{network_name(STATUS['network'])}, from step 2 on"]
    assert result["open changes"] == ["ab, approved by node0", "cd, approved by node1, node2"]
    assert rows({**STATUS, "proposals": []})["open changes"] == ["none"]


def test_status_of_an_earlier_release_has_no_account():
    assert not printed(account_table(account_in(STATUS)), 200)


def test_status_lists_late_and_banned_peers():
    late = [
        {
            "peer": "node1",
            **SLOT,
            "seconds": 3.14,
            "deadline": 0.25,
            "last_message": {"what": "vector", "seconds": 4.0},
        },
        {"peer": "node2", **SLOT, "seconds": 90.0, "deadline": 1.0, "last_message": None},
    ]
    result = rows({**STATUS, "late": late, "banned": ["node2", "node4"], "evidence": ["node4"]})
    assert result["late"] == [
        "node1, slot 2.0.1: waited 3.1 s, expected 0.2 s; last message: vector, 4.0 s ago",
        "node2, slot 2.0.1: waited 90.0 s, expected 1.0 s; no message yet",
    ]
    assert (result["banned"], result["proven to equivocate"]) == (["node2, node4"], ["node4"])


def test_status_tells_the_verdict_and_the_least_error():
    result = rows(STATUS)
    assert result["Goodhart's law"] == ["weak, from 60 evaluations"]
    assert result["least error of the aggregated model"] == ["0.0447 = √(f/(n−2f))·G, G = 0.1, estimated"]


def test_plan_without_any_bound_says_so():
    console = Console(width=120)
    with console.capture() as capture:
        console.print(plan_view._limits([asdict(limit) for limit in (*limits(7, 1), *limits(4, 2))]))
    text = capture.get()
    assert text.count("no bound") == 3
    assert "0.447 G" in text


def test_unchanged_progress_is_repeated_ever_more_rarely(monkeypatch):
    now, file = 0, StringIO()
    monkeypatch.setattr(progress_view, "time", SimpleNamespace(monotonic=lambda: now))
    plan = TestnetConfig(Path("out"), {"training": {"steps": 60}}, 1, 0, (), None, 60.0)
    progress = Progress(Console(file=file), plan, quiet=True)
    for now in range(300):
        status = {"step": min(now // 5, 2), "accuracy": None, "waiting_for": [], "phase": "evaluating"}
        progress.show([NodeView("node0", Home(Path("node0")), honest=True, status=status)])
    assert [int(line.split()[0]) for line in file.getvalue().splitlines()] == [5, 10, 70, 190]


def test_time_left_follows_the_pace_after_the_first_step(monkeypatch):
    now, file = 0, StringIO()
    monkeypatch.setattr(progress_view, "time", SimpleNamespace(monotonic=lambda: now))
    plan = TestnetConfig(Path("out"), {"training": {"steps": 62}}, 1, 0, (), None, 60.0)
    progress = Progress(Console(file=file), plan, quiet=True)
    for now, step in ((50, 0), (100, 1), (110, 2), (640, 55)):  # noqa: B007  the clock reads it
        status = {"step": step, "accuracy": None, "waiting_for": [], "phase": "waiting"}
        progress.show([NodeView("node0", Home(Path("node0")), honest=True, status=status)])
    assert [line.partition("; ")[2] for line in file.getvalue().splitlines()] == ["", "", "about 10 min left", ""]
