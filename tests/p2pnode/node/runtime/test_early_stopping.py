import json
import math
from pathlib import Path

import pytest
import torch
from torch import nn

from p2pnode.api import fit
from p2pnode.node.runtime.early_stopping import EarlyStopping
from p2pnode.node.steps.step_worker import Step
from tests.loops import a_model, homes_for
from tests.own_code import found_own
from tests.raising import raises

ROOT = Path(__file__).parents[4]


class Run:
    """A run whose model's only weight is the step."""

    def __init__(self, patience=2):
        self.model = nn.Linear(1, 1, bias=False)
        self.stopping = EarlyStopping(self.model, patience)
        self.stopped = []

    def take(self, results, every=1, higher=True):
        """A step for each (accuracy, test loss), evaluated at every so many."""
        for step, (accuracy, loss) in enumerate(results, 1):
            nn.init.constant_(self.model.weight, step)
            evaluated = step % every == 0
            stop = lambda at=step: self.stopped.append(at)  # noqa: E731
            self.stopping(Step(step, 99, 0.5, accuracy, loss, evaluated, stop, {"first": accuracy}, higher))

    def restored(self):
        self.stopping.restore()
        return self.model.weight.item()


def test_best_accuracy_is_restored_and_ends_the_run():
    run = Run()
    run.take([(0.5, 1.0), (0.9, 0.5), (0.8, 0.1), (0.7, 0.1)])
    assert run.stopped == [4]
    assert (run.stopping.best.step, run.restored()) == (2, 2)


@pytest.mark.parametrize("accuracy", [0.9, None, float("nan")])
def test_test_loss_decides_between_equal_or_missing_accuracies(accuracy):
    run = Run()
    run.take([(accuracy, 0.5), (accuracy, 0.3), (accuracy, float("nan")), (accuracy, 0.4)])
    assert (run.stopped, run.restored()) == ([4], 2)


def test_steps_without_an_evaluation_do_not_count():
    run = Run()
    run.take([(0.9, 0.5)] * 5, every=3)
    assert (run.stopped, run.restored()) == ([], 3)
    none = Run()
    none.take([(None, None)] * 5, every=9)
    assert none.restored() == 5


def test_metric_that_states_no_direction_and_moves_with_the_loss_is_asked_for_it():
    run = Run()
    run.take([(3.0, 9.0), (2.0, 4.0), (1.0, 1.0), (0.5, 0.3)], higher=None)
    with pytest.warns(UserWarning, match="higher_is_better"):
        assert (run.stopped, run.restored()) == ([], 4)
    run = Run()
    run.take([(0.5, 1.0), (0.9, 0.5), (0.8, 0.4), (0.7, 0.3)], higher=None)
    assert (run.stopped, run.restored()) == ([4], 2)


@pytest.mark.long
def test_callback_gets_each_score_and_the_last_and_an_error_is_no_accuracy(tmp_path):
    def error(outputs, labels):
        return {
            f"mean absolute error of the load, at scale {at}": at * (outputs - labels).abs().mean()
            for at in range(1, 8)
        }

    error.higher_is_better = False
    [home] = homes_for(model := a_model(), tmp_path, rounds=5, scoring={"score_every": 2})
    x, steps, stopping = torch.randn(64, 4), [], EarlyStopping(model, patience=1)
    data, on_step = (x, x.sum(1, keepdim=True)), lambda step: (steps.append(step), stopping(step))
    adam = lambda module: torch.optim.Adam(module.parameters(), 0.005)  # noqa: E731
    fitted = fit(model, data, nn.MSELoss(), home.path, test=data, metric=error, on_step=on_step, optimizer=adam)
    result = json.loads(home.result.read_text())
    losses = {one["round"]: one["own"]["loss"] for one in result["scores"]["rounds"][1:]} | {5: fitted.loss}
    assert {step.step: step.test_loss for step in steps if step.evaluated} == losses
    assert (fitted.finished, stopping.best.step, fitted.accuracy) == (True, 5, None)
    assert math.isnan(steps[-1].accuracy)
    *shared, last = result["metrics"]
    assert [*result["scores"]["final"]["all"]["metrics"]] == shared
    assert [last in one["text"] for one in result["findings"] if one["code"] == "run.metrics-not-shared"] == [True]


def test_patience_of_no_evaluation_is_refused():
    with raises("option.invalid-patience", match="1 or more"):
        Run(patience=0)


@pytest.mark.long
def test_fit_returns_to_the_best_test_results(tmp_path):
    from examples.wrong_labels import Net, digits  # slow to load

    code = f"{ROOT}/examples/wrong_labels.py:Net"
    settings = {"steps": 200, "evaluate_every": 4, "evaluate_samples": 2000, "shutdown_grace_s": 0.1}
    _, (home,) = found_own(tmp_path / "net", 1, code, **settings)
    model, (images, labels) = Net(), digits(test=True).tensors
    stopping = EarlyStopping(model, patience=5)
    fitted = fit(model, digits(test=False), nn.CrossEntropyLoss(), home.path, test=digits(test=True), on_step=stopping)
    stopping.restore()
    assert not fitted.finished
    assert float((model(images).argmax(1) == labels).double().mean()) == stopping.best.accuracy > 0.6
