"""The store keeps every finished trial, also after crashes and damage."""

import json
import os
from dataclasses import replace

import pytest

from p2pnode.testbed.experiments.grid import canonical, key_of
from p2pnode.testbed.experiments.results import Record, Store
from tests.raising import raises
from tests.trials import experiment, learned, without_metric


@pytest.fixture
def trials(tmp_path):
    return experiment(tmp_path).trials


def stored(folder, trials):
    """Store records of these trials; returns the content of the file."""
    with Store(folder) as store:
        for trial in trials:
            store.append(Record.of(trial, learned(trial), None))
    return store.path.read_bytes()


def test_records_survive_reopening(tmp_path, trials):
    content = stored(tmp_path / "new" / "folder", trials[:2])
    with Store(tmp_path / "new" / "folder") as store:
        assert list(store.records) == [key_of(trial) for trial in trials[:2]]
        outcome = learned(trials[0])
        assert store.records[key_of(trials[0])].outcome.mean == outcome.mean
        assert store.records[key_of(trials[0])].outcome.curve == tuple(outcome.curve)
    lines = [json.loads(line) for line in content.splitlines()]
    assert [set(line) for line in lines] == [{"version", "key", "trial", "rule", "revision", "outcome", "error"}] * 2
    assert lines[0]["rule"] == trials[0].sweep().plan().exchanges[0].rule
    assert lines[0]["trial"] == json.loads(json.dumps(canonical(trials[0])))


def test_an_incomplete_last_line_is_removed(tmp_path, trials):
    content = stored(tmp_path, trials[:2])
    first = content.index(b"\n") + 1
    path = tmp_path / "results.jsonl"
    for end in [*range(first, len(content), 37), len(content) - 1]:
        path.write_bytes(content[:end])
        with Store(tmp_path) as store:
            assert list(store.records) == [key_of(trials[0])]
            store.append(Record.of(trials[2], learned(trials[2]), None))
        with Store(tmp_path) as store:
            assert list(store.records) == [key_of(trials[0]), key_of(trials[2])]


@pytest.mark.parametrize("damage", [b"\x00\xff", b"[]", b"{}", b'{"key": 7}', b"", b"null", b"[" * 10_000])
def test_a_damaged_line_is_skipped(tmp_path, trials, damage):
    first, second = stored(tmp_path, trials[:2]).splitlines()
    (tmp_path / "results.jsonl").write_bytes(b"\n".join([first, damage, second, b""]))
    with Store(tmp_path) as store:
        assert list(store.records) == [key_of(trial) for trial in trials[:2]]


def test_append_flushes_each_record_to_disk(tmp_path, trials, monkeypatch):
    calls = []
    monkeypatch.setattr(os, "write", lambda file, line: calls.append("write") or len(line))
    monkeypatch.setattr(os, "fsync", lambda file: calls.append("fsync"))
    stored(tmp_path, trials[:2])
    assert calls == ["write", "fsync"] * 2


def test_a_full_disk_is_reported(tmp_path, trials, monkeypatch):
    monkeypatch.setattr(os, "write", lambda file, line: len(line) - 1)
    with raises("experiment.write-failed", match="results.jsonl"):
        stored(tmp_path, trials[:1])


def test_only_one_process_can_open_a_store(tmp_path):
    with Store(tmp_path), raises("experiment.folder-in-use"):
        Store(tmp_path)
    Store(tmp_path).__exit__(None, None, None)


def test_an_impossible_folder_is_refused(tmp_path):
    (tmp_path / "file").write_text("")
    with raises("experiment.unusable-folder", match="file: "):
        Store(tmp_path / "file")


def test_the_last_record_of_a_trial_counts(tmp_path, trials):
    with Store(tmp_path) as store:
        store.append(Record.of(trials[0], None, "out of memory"))
        assert store.records[key_of(trials[0])].outcome is None
        store.append(Record.of(trials[0], learned(trials[0]), None))
    with Store(tmp_path) as store:
        assert store.records[key_of(trials[0])].outcome is not None
        assert store.records[key_of(trials[0])].error is None


def test_an_infinite_diameter_is_stored_as_null(tmp_path, trials):
    outcome = replace(learned(trials[0]), honest_diameter=float("inf"))
    with Store(tmp_path) as store:
        store.append(Record.of(trials[0], outcome, None))
    (line,) = store.path.read_text().splitlines()
    assert json.loads(line, parse_constant=pytest.fail)["outcome"]["honest_diameter"] is None
    with Store(tmp_path) as store:
        assert store.records[key_of(trials[0])].outcome.mean == outcome.mean


def test_task_without_a_metric_is_stored_unless_its_loss_is_no_number(tmp_path, trials):
    outcome = without_metric(trials[0])
    with Store(tmp_path) as store:
        store.append(Record.of(trials[0], outcome, None))
    with Store(tmp_path) as store:
        (record,) = store.records.values()
    assert (record.outcome.mean, record.outcome.loss) == (None, outcome.loss)
    assert "diverged" in Record.of(trials[0], replace(outcome, loss=float("inf")), None).error
    assert "no rmse" in Record.of(trials[0], replace(outcome, metric="rmse"), None).error


def test_results_of_the_former_schedule_serve_only_trials_that_ask_for_it(tmp_path):
    text = 'name = "x"\n[base]\nbyzantine = 1\n{}\n[grid]\nattack = ["none", "alie"]'
    former = experiment(tmp_path, text.format('schedule = "random"')).trials
    outcome = {"accuracies": {"node0": 0.5}, "mean": 0.5, "worst": 0.5, "honest_diameter": 0.0, "curve": []}
    outcome |= {"seconds": 1.0, "deliveries": 1, "violations": None}
    lines = ({"key": key_of(one), "trial": canonical(one), "outcome": outcome, "error": None} for one in former)
    (tmp_path / "results.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    calm, attacked = experiment(tmp_path, text.format("")).trials
    with Store(tmp_path) as store:
        assert [key_of(one) in store.records for one in (*former, calm, attacked)] == [True, True, True, False]
    assert attacked.schedule == "rushing"
