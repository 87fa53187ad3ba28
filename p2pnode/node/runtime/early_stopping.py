"""Ends a run by its goal, the test results, instead of by its measure, the training loss."""

import math
from typing import NamedTuple

from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.node.steps.step_worker import Step
from p2pnode.training.parameters.methods import invoke


class TestResults(NamedTuple):
    """The test results after a step; see `Step`."""

    step: int
    accuracy: float | None
    test_loss: float | None

    @property
    def goal(self) -> tuple[float, float]:
        """Higher is better. Numbers that are missing or not finite are worst."""
        accuracy = self.accuracy if self.accuracy is not None and math.isfinite(self.accuracy) else -math.inf
        loss = self.test_loss if self.test_loss is not None and math.isfinite(self.test_loss) else math.inf
        return accuracy, -loss


class EarlyStopping:
    """Keeps the weights with the best test results, and stops the node when they get no better.

    Pass it to `fit` as `on_step`, and call `restore` afterwards:

        stopping = p2pnode.EarlyStopping(model)
        p2pnode.fit(model, …, test=…, on_step=stopping)
        stopping.restore()

    Args:
        model: the module that `fit` gets.
        patience: the number of evaluations without a better one after which the node stops, ≥ 1. `evaluate_every` in
            node.toml has the steps between two of them.

    Attributes:
        best: the `step`, `accuracy` and `test_loss` of the best evaluation so far, or None before the first.

    Raises:
        ConfigError: if the patience is less than 1.
    """

    def __init__(self, model: nn.Module, patience: int = 10) -> None:
        if not patience >= 1:  # nor NaN
            raise ConfigError(
                f"patience = {patience}: no evaluation at all",
                remedy="choose 1 or more",
                code="option.invalid-patience",
            )
        self.best: TestResults | None = None
        """Those with the highest accuracy, and among these with the lowest test loss."""
        self._model = model
        self._patience = patience
        self._since_best = 0
        self._weights: dict[str, object] = {}

    def __call__(self, step: Step) -> None:
        """Look at a step's test results, if it has new ones."""
        if not step.evaluated:
            return
        results = TestResults(step.step, step.accuracy, step.test_loss)
        if self.best is None or results.goal > self.best.goal:
            self.best, self._since_best = results, 0
            self._weights = {
                name: each.detach().clone() if isinstance(each, Tensor) else each
                for name, each in invoke(self._model, "state_dict", keep_vars=True).items()
                if not isinstance(each, nn.Parameter) or each.requires_grad
            }
            return
        self._since_best += 1
        if self._since_best >= self._patience:
            step.stop()

    def restore(self) -> None:
        """Give the model the weights of the best step. Without any evaluation, it keeps its own."""
        if self.best is not None:
            invoke(self._model, "load_state_dict", self._weights, strict=False)  # without frozen parameters
