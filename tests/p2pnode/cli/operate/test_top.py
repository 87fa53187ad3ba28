import json
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from io import StringIO
from itertools import islice
from queue import Queue

import pytest
from rich.console import Console

from p2pnode.cli.operate import top
from p2pnode.cli.operate.finished import finished_node
from p2pnode.cli.operate.top import Overview, Watched, homes_of, show, table, watch
from p2pnode.config.site.home import Home
from p2pnode.errors import P2PNodeError
from p2pnode.monitoring.client import TIMEOUT_S, NodeNotRunning
from p2pnode.monitoring.headlines import Observation, headlines
from p2pnode.storage.homes.run_changes import take_up
from tests.loopback import found_network
from tests.made_up import proof
from tests.p2pnode.monitoring import test_metrics as metrics
from tests.raising import raises

ECHO = {"what": "echo", "step": 3, "exchange": 0, "sub_round": 0, "seconds": 2.0}
MISSING = {"peer": "node2", "connected": True, "missing_part": "bytes", "late": True, "last_message": ECHO}
LATE = {"peer": "node2", "step": 3, "exchange": 0, "sub_round": 0, "seconds": 2.25, "deadline": 0.25} | {
    "last_message": ECHO
}
STATUS = metrics.STATUS | {
    "steps_taken": 3,
    "loss": 0.5,
    "waiting": {"received": 2, "needed": 3, "deadline": 0.25, "missing": [MISSING]},
    "late": [LATE],
    "banned": ["node4"],
    "evidence": ["node4", "node5", "node6", "node7"],
}


class Threads(ThreadPoolExecutor):
    """Completes each job on submission."""

    def submit(self, job, *arguments):
        future = super().submit(job, *arguments)
        future.exception()
        return future


def rows_of(tmp_path, *answers):
    """The row after each update, one second apart."""
    left = list(answers)

    def ask(home):
        answer = left.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    node, rows = Watched(Home(tmp_path / "node0"), ask), []
    with Threads(1) as threads:
        node.update(threads, 100.0)
        for second in range(1, len(answers)):
            node.update(threads, 100.0 + second)
            rows.append(node.row(100.0 + second))
    return rows


def text(rows):
    console = Console(width=200)
    with console.capture() as capture:
        console.print(table(rows))
    return capture.get()


def test_row_shows_position_and_missing_peers(tmp_path):
    status = STATUS | {"banned": ["node4", "node5", "node6", "node7"]}
    [row] = rows_of(tmp_path, status, status)
    assert (row["node"], row["silent"], row["step"], row["steps_per_second"]) == ("node0", 0.0, 3, None)
    assert (row["waiting_for"], row["late"]) == ([MISSING], [LATE])
    shown = text([row])
    for word in (
        "3 / 9",
        "0.5000",
        "waiting 1.5 s",
        "late node2 (2.2 s)",
        "banned node4",
        "+1",
        "propose ab, cd",
    ):
        assert word in shown, word


def test_node_that_stays_after_a_failure_is_failed(tmp_path):
    status = STATUS | {"phase": "finished", "finished": True, "failure": "it diverged"}
    assert "│failed" in text(rows_of(tmp_path, status, status))


def test_peer_that_is_only_awaited_is_not_named(tmp_path):
    healthy = MISSING | {"peer": "node1", "missing_part": "confirmation", "late": False}
    status = STATUS | {"waiting": {"missing": [healthy, MISSING | {"connected": False}]}}
    shown = text(rows_of(tmp_path, status, status))
    assert ("node1" in shown, "no link to node2" in shown) == (False, True)


@pytest.mark.long
def test_live_display_of_64_nodes_begins_with_the_proofs(tmp_path):
    proofs = [proof(f"node{i}") for i in range(54, 64)]
    status = STATUS | {"evidence": [one["accused"] for one in proofs]}
    rows = [rows_of(tmp_path, status, status)[0] | {"node": f"node{i}"} for i in range(64)]
    console = Console(width=80, height=30, file=StringIO())
    console.print(Overview(rows, headlines([Observation("node0", proofs=proofs)])))
    shown = console.file.getvalue()
    assert shown.startswith("proven        10 members equivocated")
    assert ("…" in shown, "verify" in shown, shown.count("│node")) == (False, False, 64)


def finish(home, genesis, **result):
    take_up(home, genesis)
    home.result.write_text(json.dumps({"name": home.path.name, "steps": 1, "accuracy": 0.5, **result}))


@pytest.mark.long
def test_top_ends_once_no_node_runs_and_one_has_finished(tmp_path):
    genesis, homes = found_network(tmp_path, 3)
    assert len(list(islice(watch(homes, 0.01), 5))) == 5, "nodes that have not started may still do so"
    finish(homes[0], genesis)
    finish(homes[1], genesis, failure="it skipped most steps")
    with homes[2].lock():
        assert len(list(islice(watch(homes, 0.01), 5))) == 5
    *_, last = islice(watch(homes, 0.01), 1000)
    assert last.is_over
    assert [one["kind"] for one in last.headlines] == ["failed", "finished"]
    assert [line.split("│")[7].strip() for line in text(last.rows).splitlines() if "│" in line] == [
        "finished", "failed", "not running",
    ]  # fmt: skip


def test_node_that_starts_again_is_no_longer_finished(tmp_path):
    genesis, [home] = found_network(tmp_path, 1)
    finish(home, genesis)
    ended, starting = NodeNotRunning("ended"), P2PNodeError("starting")
    assert [row["running"] for row in rows_of(tmp_path, ended, starting, STATUS, STATUS)] == [False, True, True]


def test_result_of_an_earlier_run_or_a_damaged_one_finishes_nothing(tmp_path):
    genesis, [home] = found_network(tmp_path, 1)
    finish(home, genesis)
    genesis.model_copy(update={"seed": genesis.seed + 1}).save(home.genesis)
    assert finished_node(home) is None
    genesis.save(home.genesis)
    assert finished_node(home) is not None
    home.result.write_text("{")
    assert finished_node(home) is None


@pytest.mark.long
def test_status_and_top_say_that_a_node_has_finished_and_keep_their_exit_codes(call, tmp_path):
    genesis, [home] = found_network(tmp_path, 1)
    finish(home, genesis)
    for code, words in ((1, ["status"]), (1, ["top", "--once"]), (1, ["top"])):
        found, out, _ = call(*words, home.path)
        assert (found, out.splitlines()[0]) == (code, "finished      node0 has finished its run.")
        assert "0.5000" in out
    code, _, err = call("status", home.path, "--json")
    assert (code, "has finished its run" in err) == (1, True)


def test_speed_uses_the_nodes_clock_and_resets_after_a_restart(tmp_path):
    later, again = STATUS | {"seconds": 14.0, "steps_taken": 13}, STATUS | {"seconds": 1.0, "steps_taken": 13}
    more = again | {"seconds": 4.0, "steps_taken": 16}
    rows = rows_of(tmp_path, STATUS, later, again, more, more)
    assert [row["steps_per_second"] for row in rows] == [None, 2.5, None, 1.0]


@pytest.mark.parametrize(("seconds", "steps", "speed"), [(0.5, 0, None), (0.5, 1, None), (0.5, 3, 6.0), (9.0, 0, 0.0)])
def test_speed_is_unknown_until_enough_steps_or_seconds_have_passed(tmp_path, seconds, steps, speed):
    later = STATUS | {"seconds": STATUS["seconds"] + seconds, "steps_taken": STATUS["steps_taken"] + steps}
    assert rows_of(tmp_path, STATUS, later, later)[-1]["steps_per_second"] == speed


def test_unresponsive_node_keeps_its_row(tmp_path):
    failed = P2PNodeError("no answer")
    never, *_ = rows_of(tmp_path, failed, failed)
    assert never == {"node": "node0", "silent": None, "running": True}
    assert "no answer yet" in text([never])
    rows = rows_of(tmp_path, STATUS, failed, failed, failed, failed)
    assert [row["silent"] for row in rows] == [0, 1, 2, 3]
    assert rows[-1]["step"] == 3
    assert "no answer for 3 s" in text(rows[-1:])


def test_hanging_node_does_not_delay_others(tmp_path, monkeypatch):
    free = threading.Event()

    def ask(home, patience):
        if home.path.name == "node1":
            free.wait()
        return STATUS | {"name": home.path.name}

    monkeypatch.setattr(top, "node_status", ask)
    updates = watch([Home(tmp_path / "node0"), Home(tmp_path / "node1")], 0.01)
    try:
        rows = next(one.rows for one in updates if one.rows[0]["silent"] is not None)
        assert rows[1] == {"node": "node1", "silent": None, "running": True}
        free.set()
        assert next(one.rows for one in updates if one.rows[1]["silent"] is not None)[1]["step"] == 3
    finally:
        free.set()


@pytest.mark.long
def test_table_is_printed_once_without_a_terminal_and_fails_without_an_answer(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(top, "node_status", lambda home, patience: STATUS)
    show([Home(tmp_path / "node0")], Console(), 0.05, once=True, as_json=True)
    [line] = capsys.readouterr().out.splitlines()
    assert json.loads(line)["nodes"][0]["late"] == [LATE]
    show([Home(tmp_path / "node0")], Console(width=200), 0.05, once=False, as_json=False)
    assert "late node2" in capsys.readouterr().out

    monkeypatch.undo()
    (tmp_path / "node0").mkdir()
    with raises("node.not-running", P2PNodeError, match="`p2pnode run HOME`"):
        show([Home(tmp_path / "node0")], Console(), 0.05, once=True, as_json=True)


def test_single_table_awaits_a_slow_node_as_long_as_status_does(tmp_path, monkeypatch, capsys):
    def ask(home, patience):
        assert patience == TIMEOUT_S
        threading.Event().wait(0.1)  # longer than the two intervals of 0 s
        return STATUS

    monkeypatch.setattr(top, "node_status", ask)
    show([Home(tmp_path / "node0")], Console(), 0, once=True, as_json=True)
    assert json.loads(capsys.readouterr().out)["nodes"][0]["step"] == 3


def test_single_table_does_not_advise_starting_a_suspended_node(tmp_path, monkeypatch):
    monkeypatch.setattr(top, "TIMEOUT_S", 0.05)
    home = Home(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as suspended:
        home.admin.write_text(f"127.0.0.1:{suspended.getsockname()[1]}")
        with raises("node.no-answer", P2PNodeError, match="SIGCONT"):
            show([home], Console(), 0, once=True, as_json=True)


def test_query_that_hangs_delays_neither_a_single_table_nor_the_exit(tmp_path, monkeypatch):
    free, asking = threading.Event(), Queue()

    def ask(home, patience):
        asking.put(threading.current_thread())
        free.wait()

    monkeypatch.setattr(top, "node_status", ask)
    monkeypatch.setattr(top, "_FIRST_ANSWER_S", 0.01)
    try:
        with raises("node.no-answer", P2PNodeError, match="the load of this machine"):
            show([Home(tmp_path / "node0")], Console(), 0, once=True, as_json=True)
        assert asking.get().daemon
    finally:
        free.set()


@pytest.mark.parametrize("as_json", [True, False])
def test_ctrl_c_ends_top_without_an_error(tmp_path, monkeypatch, as_json):
    def two(homes, every):
        yield Overview([{"node": "node0", "silent": None, "running": True}], [])
        raise KeyboardInterrupt

    monkeypatch.setattr(top, "watch", two)
    show([Home(tmp_path)], Console(force_terminal=True), 0.05, once=False, as_json=as_json)


def test_homes_are_found_in_folders_in_numeric_order(tmp_path):
    for name in ("node10", "node2", "other"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "node.toml").touch()
    (tmp_path / "summary").mkdir()
    assert [home.path.name for home in homes_of([tmp_path])] == ["node2", "node10", "other"]
    assert [home.path.name for home in homes_of([tmp_path / "other", tmp_path / "node2"])] == ["other", "node2"]
    with raises("home.none-in-folder", match=f"{tmp_path / 'summary'}: "):
        homes_of([tmp_path, tmp_path / "summary"])
