"""The user's loop as a `Learner`.

The node's worker asks, and the loop answers between two optimizer steps. So only the loop's thread touches the model,
on its own streams, and never between a forward pass and the optimizer's step.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any, TypeVar, cast

import torch
from torch import Tensor

from p2pnode.errors import Interrupted, ShapeMismatch
from p2pnode.loop.live_model import LiveModel
from p2pnode.loop.watch import COUNT_STEPS
from p2pnode.training.normalisation import load_statistics, running_statistics
from p2pnode.training.scoring import Evaluation

Answer = TypeVar("Answer")

IDLE_S = 60.0
"""Time without a counted step after which the node warns."""


@dataclass(frozen=True)
class _Request:
    """Work for the loop's thread. With `enough`, the loop first takes the local steps of a round."""

    work: Callable[[], Any]
    enough: Callable[[int], bool] | None
    answer: Future[Any] = field(default_factory=Future)


class LoopLearner:
    """Hands a model back and forth between a training loop and a node. See `Learner` for the node's side.

    Attributes:
        local_steps: optimizer steps of a round.
        round: the last round that the node asked for.
        reported: the script's latest evaluation, until the node takes it.
    """

    private = None
    batch_loss = None

    def __init__(self, model: LiveModel, samples: int | None, warn: Callable[[str], None] = lambda _: None) -> None:
        self.module, self.length, self.samples = model.module, model.length, samples
        self.exchanged, self.personal, self.norm_layers = model.exchanged, model.personal, model.norm_layers
        self.before_gradient: Callable[[], None] = lambda: None
        self.local_steps = 1
        self.round = 0
        self.reported: Evaluation | None = None
        self._model, self._warn = model, warn
        self._own = self._copy_own()
        self._taken = 0
        self._changed = threading.Condition()
        self._request: _Request | None = None
        self._node_ended = self._loop_left = False

    # The loop's side.

    def count_step(self) -> bool:
        """Count an optimizer step. Returns whether the loop must `serve` the node now."""
        self._taken += 1
        request = self._request
        if request is None or request.enough is None or self._taken >= self.local_steps:
            return True
        try:
            self.before_gradient()
        except Interrupted:
            return True
        return request.enough(self._taken)

    def serve(self, *, trains: bool) -> bool:
        """End the round, and answer the node until it asks for the next (True) or has ended (False).

        Args:
            trains: False if the loop has ended. All further rounds then have no local steps.
        """
        with self._changed:
            while True:
                self._changed.wait_for(lambda: self._request or self._node_ended)
                if (request := self._request) is None:
                    return False
                if request.enough is not None and trains and not self._taken:
                    return True
                try:
                    request.answer.set_result(request.work())
                except Exception as error:
                    request.answer.set_exception(error)
                self._request, self._taken = None, 0
                self._changed.notify_all()

    def leave(self) -> None:
        """Answer no more. The node gives up the round, and may touch the model by itself while it stops."""
        with self._changed:
            self._loop_left = True
            self._changed.notify_all()

    # The node's side.

    def node_ended(self) -> None:
        """No request follows."""
        with self._changed:
            self._node_ended = True
            self._changed.notify_all()

    @property
    def vector(self) -> Tensor:
        return self._ask(self._model.read)

    def add_update(self, t: int, base: Tensor, into: Tensor, enough: Callable[[int], bool] = lambda _: False) -> int:
        def hand_over() -> int:
            self.before_gradient()
            self._model.require_same_parameters()
            if self._taken:
                self._model.add_difference(base, into, t)
            return self._taken

        self.round = t
        return self._ask(hand_over, enough)

    def adopt(self, vector: Tensor) -> None:
        def take() -> None:
            self._model.write(vector)
            self._own = self._copy_own()

        self._ask(take)

    def statistics(self) -> Tensor:
        return self._ask(lambda: running_statistics(self._model.norm_layers))

    def adopt_statistics(self, statistics: Tensor) -> None:
        self._ask(lambda: load_statistics(self._model.norm_layers, statistics))

    def evaluate(self, limit: int | None = None, abort: Callable[[], bool] = lambda: False) -> Evaluation | None:
        """What the script reported during the round. It evaluates the final model only after the node has ended."""
        reported, self.reported = self.reported, None
        return None if limit is None else reported

    def local_state(self) -> dict[str, Tensor]:
        return {"loop": self._own} if len(self._own) else {}

    def restore(self, state: dict[str, Tensor]) -> None:
        def take() -> None:
            own, tensors = state.get("loop", self._own), self._model.own
            if own.shape != self._own.shape:
                raise ShapeMismatch("the checkpoint has other personal layers or running statistics than the model")
            self._model.write(state["model"])
            for tensor, values in zip(tensors, own.split_with_sizes([each.numel() for each in tensors]), strict=True):
                tensor.copy_(values.view(tensor.shape))
            self._own = self._copy_own()

        self._ask(take)

    def _copy_own(self) -> Tensor:
        parts = [tensor.to("cpu", torch.float32).flatten() for tensor in self._model.own]
        return torch.cat(parts) if parts else torch.empty(0)

    def _ask(self, work: Callable[[], Answer], enough: Callable[[int], bool] | None = None) -> Answer:
        with self._changed:
            self._changed.wait_for(lambda: self._request is None or self._loop_left)
            request = self._request = _Request(work, enough)
            self._changed.notify_all()
            taken = self._taken
            while not self._changed.wait_for(lambda: request.answer.done() or self._loop_left, IDLE_S):
                if taken == self._taken:
                    self._warn(
                        f"the node has counted no optimizer step for {IDLE_S:g} s, and this site's round waits for "
                        f"one. Remedy: none if the loop is only slow. Check that it still gets data; {COUNT_STEPS}"
                    )
                taken = self._taken
            if request.answer.done():
                return cast(Answer, request.answer.result())
            self._request = None
            if enough is not None:
                raise Interrupted("the training loop was left")
            return work()
