from pathlib import Path

import pytest
from torch import nn

from p2pnode.api import fit
from p2pnode.node.runtime.early_stopping import EarlyStopping
from p2pnode.node.steps.step_worker import Step
from tests.own_code import found_own
from tests.raising import raises

ROOT = Path(__file__).parents[4]


class Run:
    """A run whose model's only weight is the step."""

    def __init__(self, patience=2):
        self.model = nn.Linear(1, 1, bias=False)
        self.stopping = EarlyStopping(self.model, patience)
        self.stopped = []

    def take(self, results, every=1):
        """A step for each (accuracy, test loss), evaluated at every so many."""
        for step, (accuracy, loss) in enumerate(results, 1):
            nn.init.constant_(self.model.weight, step)
            evaluated = step % every == 0
            self.stopping(Step(step, 99, 0.5, accuracy, loss, evaluated, lambda at=step: self.stopped.append(at)))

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
