"""The settings that both systems get, and the table. Stand-ins replace the runs, which need MNIST and minutes."""

import json
from unittest.mock import MagicMock

import pytest

from benchmarks.app import BenchFailed
from benchmarks.speed import slow_links
from benchmarks.support.ddp_baseline import Outcome

pytestmark = pytest.mark.long


@pytest.fixture
def compare(monkeypatch, capsys, tmp_path):
    """Returns the rows, the nodes' genesis, and torch's runs."""
    testnet = MagicMock(return_value=({"steps": 3, "steps_per_second": 0.5, "accuracy_min": 0.99}, []))
    torch = MagicMock(side_effect=lambda run, _: Outcome(0.1 if run.channels_last else 0.2, 0.98))
    for name, value in {
        "NetnsProvider": MagicMock(),
        "run_testnet": testnet,
        "run_ddp": torch,
    }.items():
        monkeypatch.setattr(slow_links, name, value)

    def run(**options):
        slow_links.slow_links(tmp_path, gradients=40, as_json=True, **options)
        rows = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
        return rows, testnet.call_args.args[0], [call.args[0] for call in torch.call_args_list]

    return run


@pytest.mark.parametrize(
    ("local_steps", "wire", "period"), [(16, "float16", 16), (1, "bfloat16", 1), (1, "float32", None)]
)
def test_torch_gets_the_settings_of_the_nodes_in_both_layouts(compare, local_steps, wire, period):
    rows, genesis, runs = compare(local_steps=local_steps, wire=wire)
    training = genesis["training"]
    assert genesis["recipe"] == {"name": "trimmed", "local_steps": local_steps, "wire": wire}
    assert [run.channels_last for run in runs] == [True, False]
    for run in runs:
        assert all(getattr(run, name) == training[name] for name in ("lr", "momentum", "lr_decay_every"))
        assert (run.local_steps, run.wire, run.batch) == (period, wire, training["local_batch"])
        assert run.warm_steps + run.steps == training["steps"] * local_steps
    assert [row["ratio_to_ddp"] for row in rows] == pytest.approx([6 / (0.1 * training["steps"] * local_steps), 1, 2])


def test_number_format_that_torch_lacks_is_not_compared(compare):
    (row,), _, runs = compare(wire="int8")
    assert (row["ratio_to_ddp"], runs) == (None, [])


def test_torch_must_reach_the_accuracy_too(compare):
    with pytest.raises(BenchFailed, match=r"local-sgd-gloo reached an accuracy of 0\.980"):
        compare(accuracy=0.985)
