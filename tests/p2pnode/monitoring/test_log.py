import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from p2pnode.errors import DiskError
from p2pnode.monitoring.log import open_log, read_log
from p2pnode.system.network_name import network_name
from tests.machines import require_linux


def test_events_are_appended_as_json_lines_with_the_nodes_position(tmp_path):
    path = tmp_path / "log.jsonl"
    for step in range(2):
        log = open_log(path, "node0", where=lambda step=step: {"step": step, "phase": "waiting"})
        log.warning("late", peer="é\n")
    log.info("late", step=7)
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert [(line["event"], line["level"], line["node"], line["phase"], line["step"]) for line in lines] == [
        ("late", "warning", "node0", "waiting", 0),
        ("late", "warning", "node0", "waiting", 1),
        ("late", "info", "node0", "waiting", 7),
    ]
    assert lines[0]["peer"] == "é\n"
    assert lines[0]["timestamp"].endswith("Z")


def test_people_read_the_networks_name_and_the_file_keeps_its_hash(tmp_path, capsys):
    open_log(tmp_path / "log", "a", "people").info("run opened", network="ab" * 32)
    assert f"network={network_name('ab' * 32)}" in capsys.readouterr().err
    assert json.loads(*read_log(tmp_path / "log"))["network"] == "ab" * 32


def test_warning_has_code_and_remedy_and_the_terminal_shows_the_remedy_once(tmp_path, capsys):
    log = open_log(tmp_path / "log", "a", "people")
    log.warning("rounds missed", reason="it was away. Remedy: keep it running")
    log.error("new words", code="run.old-words")
    log.info("step")
    assert [(line.get("code"), line.get("remedy")) for line in map(json.loads, read_log(tmp_path / "log"))] == [
        ("run.rounds-missed", "keep it running"),
        ("run.old-words", ""),
        (None, None),
    ]
    shown = capsys.readouterr().err
    assert (shown.count("keep it running"), shown.count("code=run.rounds-missed")) == (1, 1)


def test_half_a_line_does_not_spoil_the_next(tmp_path):
    """A killed process leaves one, or a disk that was full for a time."""
    path = tmp_path / "log.jsonl"
    path.write_text('{"ev')
    log = open_log(path, "node0")
    for _ in range(2):
        log.info("node starts")
        with path.open("a") as file:
            file.write('{"ev')
    lines = read_log(path)
    assert [json.loads(line)["event"] for line in lines if line != '{"ev'] == ["node starts"] * 2
    assert len(lines) == 5


def test_exception_has_a_traceback(tmp_path):
    path = tmp_path / "log.jsonl"
    try:
        {}["no such vector"]
    except KeyError:
        open_log(path, "node0").exception("failed", exc_info=True)
    [event] = map(json.loads, path.read_text().splitlines())
    assert "KeyError: 'no such vector'" in event["exception"]
    assert "in test_exception_has" in event["exception"]


@pytest.mark.parametrize(("shown", "wanted"), [("info", 3), ("warning", 2), ("error", 1)])
@pytest.mark.parametrize("console", ["people", "json"])
def test_level_limits_only_the_terminal(tmp_path, capsys, console, shown, wanted):
    log = open_log(tmp_path / "log.jsonl", "node0", console, shown)
    log.info("connected")
    log.warning("connected")
    log.error("connected")
    out, err = capsys.readouterr()
    assert (out if console == "json" else err).count("node0") == wanted
    assert len((tmp_path / "log.jsonl").read_text().splitlines()) == 3


def test_events_go_to_the_terminal_once_if_the_disk_is_full(capsys):
    require_linux()
    for console in ("none", "people", "json"):
        log = open_log(Path("/dev/full"), "node0", console)
        for _ in range(3):
            log.error("failed", reason="no room")
        out, err = capsys.readouterr()
        assert (out + err).count("no room") == 3


def test_unwritable_log_is_reported_with_a_remedy(tmp_path):
    with pytest.raises(DiskError, match=f"{tmp_path}: Is a directory. Remedy: "):
        open_log(tmp_path, "node0")


def test_log_keeps_its_latest_lines_within_the_allowed_bytes_over_restarts(tmp_path):
    path, allowed = tmp_path / "log.jsonl", 8000
    for start in range(0, 300, 50):
        log = open_log(path, "node0", bytes_max=allowed)
        for number in range(start, start + 50):
            log.info("step", number=number)
    kept = [json.loads(line)["number"] for line in read_log(path)]
    assert kept == list(range(kept[0], 300))
    assert 0.7 * allowed < sum(file.stat().st_size for file in tmp_path.iterdir()) <= allowed


def test_threads_lose_no_line_when_the_file_is_full(tmp_path):
    log = open_log(tmp_path / "log.jsonl", "node0", bytes_max=100_000)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda number: log.info("step", number=number), range(500)))
    assert (tmp_path / "log.jsonl.1").exists()
    assert sorted(json.loads(line)["number"] for line in read_log(tmp_path / "log.jsonl")) == list(range(500))


def test_control_codes_in_fields_and_tracebacks_do_not_reach_the_terminal(tmp_path, capsys):
    log = open_log(tmp_path / "log.jsonl", "node0", "people")
    log.error("failed", file="a\x1b[2J", exc_info=ValueError("b\x1b[2J"))
    shown = capsys.readouterr().err
    assert "\x1b" not in shown
    assert r"file=a\x1b[2J" in shown
    assert r"ValueError: b\x1b[2J" in shown


def test_log_that_is_a_pipe_does_not_wait_for_its_reader(tmp_path):
    os.mkfifo(path := tmp_path / "log.jsonl")
    log = open_log(path, "node0")
    for number in range(20):
        log.info("step", number=number, text="." * 10_000)
    with path.open() as reader:
        assert [json.loads(reader.readline())["number"] for _ in range(20)] == [*range(20)]
