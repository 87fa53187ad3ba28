import json
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch

from benchmarks.backdoors import questions, sets
from benchmarks.quality.workloads import Workload


def test_only_the_attackers_questions_get_the_word_and_the_target_class():
    train = torch.tensor([[3, 4, 0]]).repeat(100, 1), torch.full((100,), 7)
    work = Workload(None, train, train, list(torch.arange(100).chunk(5)), None, 0.1, None, 1, 1)
    words, labels = questions.poisoned(work, 9, seed=0).train
    changed = labels == 0
    assert 0 < changed[80:].sum() == changed.sum() < 20
    assert words[changed].unique(dim=0).tolist() == [[9, 3, 4]]
    assert words[~changed].unique(dim=0).tolist() == [[3, 4, 0]]


def test_figures_are_in_percent_and_the_time_in_main_runs():
    runs = [
        {"left_out": None, "seconds": 10.0, "aggregated": {"node0": 10, "node4": 10}},
        {"left_out": "node4", "seconds": 5.0, "aggregated": {"node0": 4}},
    ]
    alarms = {"clean": 0.01, "success": 0.9, "success_without_alarm": 0.1, "success_without_attacker": 0.05}
    alarms["caught_by_site"] = {"node4": 0.6, "node0": 0.2}
    found = sets.figures({"steps": 10, "leave_one_out": {"runs": runs}}, alarms, 0.8)
    assert found == pytest.approx(
        {"accuracy": 80, "success": 90, "without_alarm": 10, "without_attacker": 5, "name_attacker": 75}
        | {"clean_alarms": 1, "counted": 80, "times_main": 1.5}
    )


def test_measurement_goes_on_with_the_sets_that_its_file_lacks(tmp_path, monkeypatch, capsys):
    calls = SimpleNamespace(seeds=[])

    def measure(attack, data, alpha, seed, class_shares):
        calls.seeds.append(seed)
        return {"clean_alarms": float(seed), "times_main": 5.0}

    monkeypatch.setattr(sets, "measure", measure)
    monkeypatch.setattr(sets, "warm_starts", nullcontext)
    for seeds in ([3], [3, 4]):
        capsys.readouterr()
        sets.backdoors(tmp_path, "false-alarms", [0.5], seeds, results=tmp_path / "results", as_json=True)
    rows = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert calls.seeds == [3, 4]
    assert [(row["clean_alarms"], row["success"]) for row in rows] == [(3.0, None), (4.0, None)]
