"""The user's loop as a `Learner`.

The node's worker asks, and the loop answers between two optimizer steps. So only the loop's thread touches the model,
on its own streams, and never between a forward pass and the optimizer's step.

With overlap, `optimizer.step()` still returns with each common model. The step after that adds the site's progress.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from p2pnode.errors import Interrupted, ShapeMismatch
from p2pnode.findings import Finding
from p2pnode.loop.entry_points import EntryPoint
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.overlap import NO_OVERLAP, RUNNING, Overlap, Phase, Progress
from p2pnode.training.parameters.normalisation import load_statistics, running_statistics
from p2pnode.training.parameters.sharded import pieces
from p2pnode.training.parameters.tensors import assign

Answer = TypeVar("Answer")

IDLE_S = 60.0
"""Time without a counted step after which the node warns."""


class LoopLearner:
    """Hands a model back and forth between a training loop and a node. See `Learner` for the node's side.

    Attributes:
        local_steps: optimizer steps of a round.
        next_steps: those of the round after it, if the rounds differ in them.
        round: the last round that the loop has begun from its common model.
        reported: the script's latest evaluation, until the node takes it.
        base: the node's common model, while the node waits for the update.
        taken: optimizer steps since the last update.
        stepped: whether the model has local steps that the last outcome lacks.
        written: whether the last `serve` changed the model.
    """

    scripted, private, batch_loss = True, None, None

    def __init__(self, model: LiveModel, samples: int | None, warn: Callable[[Finding], None] = lambda _: None) -> None:
        self._model, self._warn, self.length, self.samples = model, warn, model.length, samples
        self.exchanged, self.personal, self.norm_layers = model.exchanged, model.personal, model.norm_layers
        self.before_gradient: Callable[[], None] = lambda: None
        self.computing: AbstractContextManager[None] = nullcontext()
        self.local_steps = 1
        self.next_steps: int | None = None
        self.round = self._asked_round = self.taken = self._steps_ahead = 0
        self.reported: Evaluation | None = None
        self.base: Tensor | None = None
        self.stepped = self.written = self._due = self._closed = False
        self._own = self._own_at_update = self._copy_own()
        self._overlap, self._progress, self._training = NO_OVERLAP, Progress(), ExitStack()
        self._changed = threading.Condition()  # guards the request, and every change of the phase
        self._request: tuple[Callable[[], Any], Future[Any]] | None = None
        self._enough: Callable[[int], bool] | None = None  # set while the request is for a round's update

    @property
    def entry(self) -> EntryPoint:
        return self._model.entry

    # The loop's side.

    @property
    def ahead(self) -> bool:
        """Whether the loop trains while its last update is exchanged."""
        return self._progress.phase in RUNNING

    @property
    def overlaps(self) -> bool:
        """Whether the loop may ever be `ahead` in this network."""
        return self._overlap is not NO_OVERLAP

    def count_step(self) -> bool:
        """Count an optimizer step. Returns whether the loop must `serve` the node now."""
        self.taken += 1
        self.stepped, self._due = True, self._must_wait()
        return self._due or self._progress.phase is Phase.ASIDE

    def _must_wait(self) -> bool:
        enough = self._enough
        if self.ahead:
            if self._request is not None or self._closed or self.taken >= self._steps_ahead:
                return True
        elif enough is None or self.taken >= self.local_steps:
            return True
        try:
            self.before_gradient()
        except Interrupted:
            return True
        return enough is not None and enough(self.taken)

    def serve(self, *, trains: bool) -> bool:
        """Answer the node until the loop may go on (True), or the node has ended (False).

        A loop that is `ahead` waits for the round's outcome. Without `trains`, all further rounds have no local steps.
        """
        self._training.close()
        self.written = False
        with self._changed:
            while self._changed.wait_for(lambda: self._request or self._closed):
                self._take_outcome()
                if self._request is None:
                    return False
                if (for_update := self._enough is not None) and self._needs_steps(trains=trains):
                    break
                self._answer(*self._request)
                if for_update and self.ahead:
                    break
        self._training.enter_context(self.computing)
        return True

    def _needs_steps(self, *, trains: bool) -> bool:
        """Begin the round that the node asks for, or go on with it. Returns whether its update must wait for steps."""
        self.round = t = self._asked_round
        most = self._overlap.steps if self.next_steps is None else self.next_steps - 1
        self._steps_ahead = most if trains and self._overlap.follows(t) else 0
        if self.stepped or (not trains and self._progress.fits(t)):  # not before the script has seen the common model
            self.written |= self._progress.put_back(self.exchanged, t)
        elif not self._progress.fits(t):
            self._progress.drop()
            self.taken = 0
        return trains and not (self.stepped and self._due)

    def _answer(self, work: Callable[[], Answer], answer: Future[Answer]) -> None:
        try:
            answer.set_result(work())
        except Exception as error:
            answer.set_exception(error)
        self._request = self._enough = None
        self._changed.notify_all()

    def _take_outcome(self) -> None:
        if self._progress.outcome is not None:
            self._write(self._progress.outcome)

    def _write(self, vector: Tensor) -> None:
        if self._model.shards and not self._model.shards.is_open:  # the loop has left, and the ranks no longer listen
            return
        self._progress.adopt(vector)
        self._progress.set_aside(self.exchanged)
        self._model.write(vector)
        self.stepped, self.written, self._own = False, True, self._copy_own()

    def leave(self) -> None:
        """Answer no more. The node gives up the round, and may touch the model by itself while it stops."""
        self._training.close()
        self.node_ended()

    # The node's side.

    def node_ended(self) -> None:
        """End the exchange: neither side waits for the other any more."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    @property
    def module(self) -> nn.Module:
        if self._progress.phase is Phase.OVERTAKEN:
            self.ask(self._take_outcome)
        return self._model.module

    @property
    def vector(self) -> Tensor:
        return self.ask(self._model.read)

    def overlap(self, overlap: Overlap | None) -> None:
        if overlap is not None and self._model.shards:
            text = "the network has --overlap, but the ranks of a sharded model wait for each round"
            remedy = "none, the site's updates count all the same; DDP overlaps"
            self._warn(Finding("attach.no-overlap", "note", text, remedy))
        self._overlap = NO_OVERLAP if overlap is None or self._model.shards else overlap

    def add_update(self, t: int, base: Tensor, into: Tensor, enough: Callable[[int], bool] = lambda _: False) -> int:
        def hand_over() -> int:
            taken, self.taken, self.stepped = self.taken, 0, False
            self.before_gradient()
            self._model.require_same_parameters()
            if self._steps_ahead:
                self._progress.mark(self.exchanged, t)
                self._own_at_update, self.stepped = self._copy_own(), True
            elif taken:
                self._model.add_difference(base, into, t)
            return taken

        self._asked_round, self.base = t, base
        try:
            taken = self.ask(hand_over, enough)
        finally:
            self.base = None
        if self.ahead:
            self._progress.add_update(base, into, t)
        return taken

    def adopt(self, vector: Tensor) -> None:
        if vector.shape != (self.length,) or vector.dtype != torch.float32:
            raise ShapeMismatch(f"a vector has shape {tuple(vector.shape)} and {vector.dtype}, the model {self.length}")
        with self._changed:
            if self.ahead:
                self._progress.adopt(vector)
                self._own = self._own_at_update
            else:
                self.ask(lambda: self._write(vector))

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
            self._write(state["model"])
            for tensor, values in zip(tensors, own.split_with_sizes([each.numel() for each in tensors]), strict=True):
                assign(tensor, values.view(tensor.shape))
            self._own = self._copy_own()

        self.ask(take)

    def _copy_own(self) -> Tensor:
        parts = [piece.to("cpu", torch.float32).flatten() for tensor in self._model.own for piece in pieces(tensor)]
        return torch.cat(parts) if parts else torch.empty(0)

    def ask(self, work: Callable[[], Answer], enough: Callable[[int], bool] | None = None) -> Answer:
        """Have the loop's thread do this between two steps. Without `enough`, it then waits for the next round."""
        answer: Future[Answer] = Future()
        with self._changed:
            self._changed.wait_for(lambda: self._request is None or self._closed)
            self._request, self._enough = (work, answer), enough
            self._changed.notify_all()
            taken = self.taken
            while not self._changed.wait_for(lambda: answer.done() or self._closed, IDLE_S):
                if taken == self.taken:
                    self._warn(self._idle_warning())
                taken = self.taken
            if answer.done():
                return answer.result()
            self._request = self._enough = None
            if enough is not None:
                raise Interrupted("the training loop was left")
            self._take_outcome()
            return work()

    def _idle_warning(self) -> Finding:
        """Return the warning that the loop has taken no optimizer step for `IDLE_S` seconds."""
        return Finding(
            "attach.loop-idle",
            "note",
            f"the node has counted no optimizer step for {IDLE_S:g} s, and this site's round waits for one",
            remedy=f"none if the loop is only slow. Check that it still gets data; {self._model.entry.count_steps}",
        )
