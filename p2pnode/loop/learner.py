"""The user's loop as a `Learner`.

The node's worker asks, and the loop answers between two optimizer steps. So only the loop's thread touches the model,
on its own streams, and never between a forward pass and the optimizer's step.

With overlap, the loop goes on after it has handed over its weights. It takes the round's model when the node next needs
it, so it does not wait while the node hashes or saves that. `optimizer.step()` then returns with the common model, as
it does without overlap, and the step after that adds the site's progress.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, field
from typing import Any, TypeVar, cast

import torch
from torch import Tensor, nn

from p2pnode.errors import Interrupted, ShapeMismatch
from p2pnode.loop.live_model import LiveModel
from p2pnode.loop.watch import COUNT_STEPS
from p2pnode.training.normalisation import load_statistics, running_statistics
from p2pnode.training.overlap import Overlap, Progress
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
        next_steps: those of the round after it, if the rounds differ in them.
        round: the last round that the loop has begun from its common model.
        reported: the script's latest evaluation, until the node takes it.
        taken: optimizer steps since the last update.
        ahead: whether the loop trains while its last update is exchanged.
        stepped: whether the model has local steps that the last outcome lacks.
        written: whether the last `serve` changed the model.
    """

    private = None
    batch_loss = None

    def __init__(self, model: LiveModel, samples: int | None, warn: Callable[[str], None] = lambda _: None) -> None:
        self.length, self.samples = model.length, samples
        self.exchanged, self.personal, self.norm_layers = model.exchanged, model.personal, model.norm_layers
        self.before_gradient: Callable[[], None] = lambda: None
        self.computing: AbstractContextManager[None] = nullcontext()
        self.local_steps = 1
        self.next_steps: int | None = None
        self.round = self._asked_round = 0
        self.reported: Evaluation | None = None
        self._model, self._warn = model, warn
        self.taken = 0
        self.ahead = self.stepped = self.written = self._due = self._may_run_ahead = False
        self._own = self._own_at_update = self._copy_own()
        self._overlap: Overlap | None = None
        self._progress = Progress()
        self._outcome: Tensor | None = None
        """The model that `adopt` got while the loop was ahead, until the loop takes it."""
        self._training = ExitStack()
        self._changed = threading.Condition()
        self._request: _Request | None = None
        self._node_ended = self._loop_left = False

    # The loop's side.

    def count_step(self) -> bool:
        """Count an optimizer step. Returns whether the loop must `serve` the node now."""
        self.taken += 1
        self.stepped, self._due = True, self._must_wait()
        return self._due or self._progress.aside

    def serve(self, *, trains: bool) -> bool:
        """Answer the node until the loop may go on (True), or the node has ended (False).

        If the loop is `ahead`, this waits for the outcome of the round under way.

        Args:
            trains: False if the loop has ended. All further rounds then have no local steps.
        """
        self._training.close()
        self.written = False
        with self._changed:
            goes_on = self._answer(trains=trains)
        if goes_on:
            self._training.enter_context(self.computing)
        return goes_on

    def _must_wait(self) -> bool:
        request = self._request
        if self.ahead:
            if request is not None or self._node_ended or self.taken >= self._steps_ahead():
                return True
        elif request is None or request.enough is None or self.taken >= self.local_steps:
            return True
        try:
            self.before_gradient()
        except Interrupted:
            return True
        return request is not None and request.enough is not None and request.enough(self.taken)

    def _steps_ahead(self) -> int:
        if (overlap := self._overlap) is None:
            return 0
        return overlap.steps if self.next_steps is None else self.next_steps - 1

    def _answer(self, *, trains: bool) -> bool:
        while True:
            self._changed.wait_for(lambda: self._request or self._node_ended)
            self._take_outcome()
            if (request := self._request) is None:
                return False
            if request.enough is not None:
                self.round, self.ahead = self._asked_round, False
                if not self.stepped and not self._progress.fits(self.round):  # steps taken ahead are lost
                    self._progress.drop()
                    self.taken = 0
                if trains and not self.stepped:
                    return True
                if self._progress.aside:
                    self.written |= self._progress.put_back(self.exchanged, self.round)
                if trains and not self._due:
                    return True
                self._may_run_ahead = trains
            try:
                request.answer.set_result(request.work())
            except Exception as error:
                request.answer.set_exception(error)
            self._request = None
            self._changed.notify_all()
            if request.enough is not None:
                self.taken, self.stepped = 0, self.ahead
                if self.ahead:
                    return True

    def _take_outcome(self) -> None:
        if (outcome := self._outcome) is not None:
            self._progress.set_aside(self.exchanged)
            self._outcome = None
            self._write(outcome)
            self._own = self._copy_own()  # those with which this model is scored

    def _write(self, vector: Tensor) -> None:
        self._model.write(vector)
        self.ahead, self.stepped, self.written = False, False, True

    def leave(self) -> None:
        """Answer no more. The node gives up the round, and may touch the model by itself while it stops."""
        self._training.close()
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
    def module(self) -> nn.Module:
        if self._outcome is not None:
            self.ask(lambda: None)
        return self._model.module

    @property
    def vector(self) -> Tensor:
        return self.ask(self._model.read)

    def overlap(self, overlap: Overlap | None) -> None:
        self._overlap = overlap

    def add_update(self, t: int, base: Tensor, into: Tensor, enough: Callable[[int], bool] = lambda _: False) -> int:
        def hand_over() -> tuple[int, bool]:
            self.before_gradient()
            self._model.require_same_parameters()
            if self._may_run_ahead and self._overlap and self._overlap.follows(t) and self._steps_ahead():
                self._progress.mark(self.exchanged, t)
                self._own_at_update, self.ahead = self._copy_own(), True
            elif self.taken:
                self._model.add_difference(base, into, t)
            return self.taken, self.ahead

        self._asked_round = t
        taken, ahead = self.ask(hand_over, enough)
        if ahead:
            self._progress.add_update(base, into, t)
        return taken

    def adopt(self, vector: Tensor) -> None:
        def take() -> None:
            self._write(vector)
            self._own = self._copy_own()

        if not self.ahead:
            return self.ask(take)
        if vector.shape != (self.length,) or vector.dtype != torch.float32:
            raise ShapeMismatch(f"a vector has shape {tuple(vector.shape)} and {vector.dtype}, the model {self.length}")
        self._outcome, self._own = vector, self._own_at_update
        return None

    def statistics(self) -> Tensor:
        return self.ask(lambda: running_statistics(self._model.norm_layers))

    def adopt_statistics(self, statistics: Tensor) -> None:
        self.ask(lambda: load_statistics(self._model.norm_layers, statistics))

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
            self._progress.set_aside(self.exchanged)
            self._write(state["model"])
            for tensor, values in zip(tensors, own.split_with_sizes([each.numel() for each in tensors]), strict=True):
                tensor.copy_(values.view(tensor.shape))
            self._own = self._copy_own()

        self.ask(take)

    def _copy_own(self) -> Tensor:
        parts = [tensor.to("cpu", torch.float32).flatten() for tensor in self._model.own]
        return torch.cat(parts) if parts else torch.empty(0)

    def ask(self, work: Callable[[], Answer], enough: Callable[[int], bool] | None = None) -> Answer:
        """Have the loop's thread do this between two steps. Without `enough`, it then waits for the next round."""
        with self._changed:
            self._changed.wait_for(lambda: self._request is None or self._loop_left)
            request = self._request = _Request(work, enough)
            self._changed.notify_all()
            taken = self.taken
            while not self._changed.wait_for(lambda: request.answer.done() or self._loop_left, IDLE_S):
                if taken == self.taken:
                    self._warn(
                        f"the node has counted no optimizer step for {IDLE_S:g} s, and this site's round waits for "
                        f"one. Remedy: none if the loop is only slow. Check that it still gets data; {COUNT_STEPS}"
                    )
                taken = self.taken
            if request.answer.done():
                return cast(Answer, request.answer.result())
            self._request = None
            if enough is not None:
                raise Interrupted("the training loop was left")
            self._take_outcome()
            return work()
