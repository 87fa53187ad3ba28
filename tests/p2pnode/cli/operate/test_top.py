import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from rich.console import Console

from p2pnode.cli.operate import top
from p2pnode.cli.operate.top import Watched, homes_of, show, table, watch
from p2pnode.config.site.home import Home
from p2pnode.errors import P2PNodeError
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
    [row] = rows_of(tmp_path, STATUS, STATUS)
    assert (row["node"], row["silent"], row["step"], row["steps_per_second"]) == ("node0", 0.0, 3, None)
    assert (row["waiting_for"], row["late"]) == ([MISSING], [LATE])
    shown = text([row])
    for word in (
        "3 / 9",
        "0.5000",
        "waiting 1.5 s",
        "missing node2 (bytes)",
        "late node2 (2.2 s)",
        "banned node4",
        "+1",
        "propose ab, cd",
    ):
        assert word in shown, word


def test_speed_uses_the_nodes_clock_and_resets_after_a_restart(tmp_path):
    later, again = STATUS | {"seconds": 14.0, "steps_taken": 13}, STATUS | {"seconds": 1.0, "steps_taken": 13}
    more = again | {"seconds": 2.0, "steps_taken": 14}
    rows = rows_of(tmp_path, STATUS, later, again, more, more)
    assert [row["steps_per_second"] for row in rows] == [None, 2.5, None, 1.0]


def test_unresponsive_node_keeps_its_row(tmp_path):
    failed = P2PNodeError("no answer")
    never, *_ = rows_of(tmp_path, failed, failed)
    assert never == {"node": "node0", "silent": None}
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
        rows = next(rows for rows in updates if rows[0]["silent"] is not None)
        assert rows[1] == {"node": "node1", "silent": None}
        free.set()
        assert next(rows for rows in updates if rows[1]["silent"] is not None)[1]["step"] == 3
    finally:
        free.set()


def test_table_is_printed_once_without_a_terminal_and_fails_without_an_answer(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(top, "node_status", lambda home, patience: STATUS)
    show([Home(tmp_path / "node0")], Console(), 0.05, once=True, as_json=True)
    [line] = capsys.readouterr().out.splitlines()
    assert json.loads(line)["nodes"][0]["late"] == [LATE | {"said": ECHO}]
    show([Home(tmp_path / "node0")], Console(width=200), 0.05, once=False, as_json=False)
    assert "missing node2 (bytes)" in capsys.readouterr().out

    monkeypatch.undo()
    with raises("node.not-running", P2PNodeError, match="`p2pnode run HOME`"):
        show([Home(tmp_path / "node0")], Console(), 0.05, once=True, as_json=True)


@pytest.mark.parametrize("as_json", [True, False])
def test_ctrl_c_ends_top_without_an_error(tmp_path, monkeypatch, as_json):
    def two(homes, every):
        yield [{"node": "node0", "silent": None}]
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
