"""Ends a run by its goal, the test results, instead of by its measure, the training loss."""

import math
import warnings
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


def _goal(step: Step) -> tuple[float, float]:
    """Returns the first metric and the test loss so that higher is better. Those that are not finite are worst."""
    first = -next(iter(step.metrics.values()), math.nan) if step.higher_is_better is False else step.accuracy
    loss = None if step.test_loss is None else -step.test_loss
    return _or_worst(first), _or_worst(loss)


def _or_worst(number: float | None) -> float:
    return number if number is not None and math.isfinite(number) else -math.inf


class EarlyStopping:
    """Keeps the weights with the best test results, and stops the node when they get no better.

    Pass it to `fit` as `on_step`, and call `restore` afterwards:

        stopping = p2pnode.EarlyStopping(model)
        p2pnode.fit(model, …, test=…, on_step=stopping)
        stopping.restore()

    The first metric decides, and then the test loss. A metric may state its direction by the attribute
    `higher_is_better`. If it does not, and mostly moves with the loss, the callback only asks for that attribute.

    Args:
        model: the module that `fit` gets.
        patience: the number of evaluations without a better one after which the node stops, ≥ 1. There is one with
            each score of the network, and every `evaluate_every` steps of node.toml.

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
        self._best_goal = self._last_goal = -math.inf, -math.inf
        self._agreements = self._contradictions = 0
        self._model = model
        self._patience = patience
        self._since_best = 0
        self._weights: dict[str, object] = {}

    def __call__(self, step: Step) -> None:
        """Look at a step's test results, if it has new ones."""
        if not step.evaluated:
            return
        goal, last = _goal(step), self._last_goal
        self._last_goal, trend = goal, (goal[0] - last[0]) * (goal[1] - last[1])
        if step.higher_is_better is None and math.isfinite(trend):
            self._agreements += trend > 0
            self._contradictions += trend < 0
        if self.best is None or goal > self._best_goal:
            self.best, self._best_goal, self._since_best = (
                TestResults(step.step, step.accuracy, step.test_loss),
                goal,
                0,
            )
            self._weights = {
                name: each.detach().clone() if isinstance(each, Tensor) else each
                for name, each in invoke(self._model, "state_dict", keep_vars=True).items()
                if not isinstance(each, nn.Parameter) or each.requires_grad
            }
            return
        self._since_best += 1
        if self._since_best >= self._patience and not self._may_be_error:
            step.stop()

    @property
    def _may_be_error(self) -> bool:
        return self._contradictions > 2 * self._agreements

    def restore(self) -> None:
        """Give the model the weights of the best step. Without any evaluation, it keeps its own."""
        if self._may_be_error:
            warnings.warn(
                "EarlyStopping: the first metric rises and falls with the test loss, like an error, so the model keeps "
                "its last weights. Remedy: set `metric.higher_is_better` to False or True",
                stacklevel=2,
            )
        elif self.best is not None:
            invoke(self._model, "load_state_dict", self._weights, strict=False)  # without frozen parameters
