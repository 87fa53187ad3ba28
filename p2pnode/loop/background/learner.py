"""Presents the user's training loop to the node as a `Learner`, the interface through which a node trains its model.

The node's worker thread makes a request, and the loop answers it between two optimizer steps. So only the loop's thread
touches the model, on its own device streams, and never between a forward pass and the optimizer's step. The node itself
reads the model only while the loop waits, as to hash the final one. The loop lets the GPUs finish before it answers, so
the node may do that on any stream.

In `consensus`, the node usually releases the loop as soon as it has the next model. The node then judges, saves and
hashes the last round while the loop trains, and asks for the update afterwards. If something else comes first, such as
a change of the members, the node recalls the loop, whose steps are set aside.

With overlap, the loop keeps training while a round is exchanged. One `optimizer.step()` still returns with each common
model. The step after that adds what the site has learned in the meantime.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn

from p2pnode.arrays.vectors import digest_of
from p2pnode.errors import Interrupted, ShapeMismatch
from p2pnode.findings import Finding
from p2pnode.loop.background.start_warnings import about_overlap
from p2pnode.loop.entry_points import EntryPoint
from p2pnode.loop.weights.live_model import LiveModel
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.host_copies import each_on_host
from p2pnode.training.overlap import NO_OVERLAP, RUNNING, Overlap, Phase, Progress
from p2pnode.training.parameters.normalisation import load_statistics, running_statistics
from p2pnode.training.parameters.personal_constants import PersonalConstants
from p2pnode.training.parameters.sharded import pieces
from p2pnode.training.parameters.tensors import assign, is_dense
from p2pnode.training.parameters.transfers import Scaling

if TYPE_CHECKING:
    from p2pnode.training.gradient_weighting.weighting import Reading, SizeReader


IDLE_S = 60.0
"""The node warns if it has waited this many seconds for the loop without counting an optimizer step."""


class Steering(Protocol):
    """Takes a Byzantine node's own steps in place of those of its script. An honest node has none."""

    def replace_step(self) -> None:
        """Runs in the loop's thread, after each optimizer step that counts."""

    def close(self) -> None:
        """Runs once or more, when the loop takes no further steps for the node."""


class _Recalled(NamedTuple):
    """The weights and the flat `_kept` tensors that a loop had reached in a round, from the θ with the hash `base`."""

    round: int
    base: bytes
    weights: Tensor
    own: Tensor


class LoopLearner:
    """Passes control of a model back and forth between a script's training loop and the node's worker thread.

    The loop calls `count_step`, `serve` and `leave`. The node calls the methods that the protocol `Learner` describes.

    Attributes:
        local_steps: The present round has this many optimizer steps.
        next_steps: The round after it has this many. It is None if all rounds have equally many.
        round: This is the last round that the loop has begun from its common model.
        reported: This holds the script's latest evaluation until the node takes it.
        train_loss: This holds the script's latest training loss, until the round's update makes it the `batch_loss`.
        reading: The loop leaves its gradient sizes here after a round's last step, if the network weighs updates.
        base: This holds the common model as a vector while the loop takes a round's steps from it, and else None.
        taken: The loop has taken this many optimizer steps since it gave the node its last update.
        stepped: This is True if the model has local steps that the last round's outcome lacks.
        written: This is True if the last call of `serve` changed the model's weights.
    """

    scripted, private = True, None

    def __init__(self, model: LiveModel, samples: int | None, warn: Callable[[Finding], None] = lambda _: None) -> None:
        self._model, self._warn, self.length, self.samples = model, warn, model.length, samples
        self.exchanged, self.personal, self.norm_layers = model.exchanged, model.personal, model.norm_layers
        self._constants = PersonalConstants(model.module, model.personal, floats=False)
        self.before_gradient: Callable[[], None] = lambda: None
        self.computing: AbstractContextManager[None] = nullcontext()
        self.steering: Steering | None = None
        self.local_steps = 1
        self.next_steps: int | None = None
        self.round = self._asked_round = self.taken = self._steps_ahead = 0
        self.reported: Evaluation | None = None
        self.train_loss: float | None = None
        self.batch_loss: float | None = None
        self.reading: Reading | None = None
        self._weighting: SizeReader | None = None
        self.base: Tensor | None = None
        self.stepped = self.written = self._due = self._closed = False
        # While the loop is there, only its thread sets this. It holds from `release` until the update or `recall`.
        self._released = False
        self._reported_before: Evaluation | None = None
        self._recalled: _Recalled | None = None
        self._own = self._own_at_update = self._copy_own()
        self._overlap, self._progress, self._training = NO_OVERLAP, Progress(), ExitStack()
        # This condition guards the request, and every change of the overlap's phase.
        self._changed = threading.Condition()
        self._request: tuple[Callable[[], Any], Future[Any]] | None = None
        # This is set only while the pending request is for a round's update.
        self._enough: Callable[[int], bool] | None = None
        model.settle()

    @property
    def entry(self) -> EntryPoint:
        return self._model.entry

    # The training loop calls the methods below.

    @property
    def ahead(self) -> bool:
        """Returns True if the loop is now taking the next round's steps while its last update is still being
        exchanged.
        """
        return self._progress.phase in RUNNING

    @property
    def overlaps(self) -> bool:
        """Returns True if the network lets this loop keep training while its updates are exchanged."""
        return self._overlap is not NO_OVERLAP

    @property
    def ends_round(self) -> bool:
        """Returns True if the step that was counted last completes the update of a round."""
        return self._due and not self.ahead

    def count_step(self) -> bool:
        """Counts one optimizer step, and returns True if the loop must now call `serve` to answer the node."""
        if self.steering is not None:
            self.steering.replace_step()
        self.taken, self.reading = self.taken + 1, None
        self.stepped, self._due = True, self._must_wait()
        return self._due or self._progress.phase is Phase.ASIDE or self._is_wanted_back()

    def _is_wanted_back(self) -> bool:
        """Returns True if the node has released the loop, and now recalls it or has ended. That ends no round."""
        if not self._released:
            return False
        with self._changed:
            return self._closed or (self._request is not None and self._enough is None)

    def _must_wait(self) -> bool:
        """Returns True if the loop may take no further step before it has answered the node.

        That is so if it has taken all the steps that it may, or if the node needs the model, ends the round early, or
        stops.
        """
        enough = self._enough
        if self.ahead:
            if self._request is not None or self._closed or self.taken >= self._steps_ahead:
                return True
        elif (enough is None and not self._released) or self.taken >= self.local_steps:
            return True
        try:
            self.before_gradient()
        except Interrupted:
            return enough is not None or not self._released  # A node that stops recalls a released loop.
        return enough is not None and enough(self.taken)

    def serve(self, *, trains: bool) -> bool:
        """Answers the node's requests in the loop's thread, and blocks until the loop may train again.

        A loop that has been training during an exchange waits here for that round's outcome.

        Args:
            trains: False means that the loop has ended, so all further rounds have no local steps.

        Returns:
            The result is True if the loop may go on, and False if the node has ended.
        """
        self._training.close()
        self.written = False
        with self._changed:
            while self._changed.wait_for(lambda: self._request or self._closed):
                self._take_outcome()
                if self._request is None:
                    self._end_steering()
                    return False
                if (for_update := self._enough is not None) and self._needs_steps(trains=trains):
                    break
                self._answer(*self._request)
                if (for_update and self.ahead) or (self._released and self._needs_steps(trains=trains)):
                    break
        self._training.enter_context(self.computing)
        return True

    def _needs_steps(self, *, trains: bool) -> bool:
        """Begins or continues the round whose update the node asks for, and returns True if the loop must first take
        steps.

        Steps that the loop took during the last exchange are added back to the weights if they belong to this round.
        """
        self.round = t = self._asked_round
        most = self._overlap.steps if self.next_steps is None else self.next_steps - 1
        self._steps_ahead = most if trains and self._overlap.follows(t) else 0
        self._resume_recalled(t)
        # The steps that were set aside return only after the script has seen the common model, or has ended.
        if self.stepped or (not trains and self._progress.fits(t)):
            self.written |= self._progress.put_back(self.exchanged, t)
        elif not self._progress.fits(t):
            self._progress.drop()
            self.taken = 0
        return trains and not (self.stepped and self._due)

    def _resume_recalled(self, t: int) -> None:
        """Returns to the weights at which the loop was recalled, if they belong to round t and its common model."""
        recalled, self._recalled = self._recalled, None
        if recalled is not None and (recalled.round, recalled.base) == (t, self._base_digest()):
            self._load(recalled.weights, recalled.own)
            self.stepped = True

    def _base_digest(self) -> bytes:
        assert self.base is not None
        return digest_of(self.base.numpy())

    def _load(self, weights: Tensor, own: Tensor) -> None:
        self._model.write(weights)
        _assign_flat(self._kept(), own)
        self.written = True

    def _answer[Answer](self, work: Callable[[], Answer], answer: Future[Answer]) -> None:
        """Runs the node's pending request, and passes its result or its exception to the waiting node."""
        try:
            result = work()
            # The handing over of an update writes no weights.
            if self._enough is None:
                self._model.settle()
            answer.set_result(result)
        except Exception as error:
            answer.set_exception(error)
        self._request = self._enough = None
        self._changed.notify_all()

    def _take_outcome(self) -> None:
        """Writes a round's outcome into the model, if one has arrived while the loop kept training."""
        if self._progress.outcome is not None:
            self._write(self._progress.outcome)

    def _write(self, vector: Tensor) -> None:
        """Sets the model's weights to this common model. Steps that were taken during the exchange are set aside
        first.
        """
        # Once the loop has left, the other ranks no longer listen, so sharded weights cannot be written.
        if self._model.shards and not self._model.shards.is_open:
            return
        self._progress.adopt(vector)
        self._progress.set_aside(self.exchanged)
        self._model.write(vector)
        self.stepped, self.written, self._own = False, True, self._copy_own()

    def leave(self) -> None:
        """Tells the node that the loop will answer no more requests.

        The node gives up the present round, and may touch the model from its own thread while it stops.
        """
        self._training.close()
        self._end_steering()
        self.node_ended()

    def _end_steering(self) -> None:
        if self.steering is not None:
            self.steering.close()

    # The node calls the methods below.

    def node_ended(self) -> None:
        """Ends the cooperation of loop and node, and wakes both, so that neither waits for the other any more."""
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

    def weigh_by(self, weighting: SizeReader) -> None:
        self._weighting = weighting

    def release(self, t: int, base: Tensor) -> None:
        def begin() -> None:
            self._asked_round, self.base, self._released = t, base, True
            self._reported_before, self.reported = self.reported, None

        if not self.overlaps and self.steering is None:
            self.ask(begin)

    def recall(self) -> None:
        if self._released and not self._closed:
            self.ask(self._set_aside)

    def _set_aside(self) -> None:
        # A script that has left keeps its weights.
        if self.stepped and self.base is not None and not self._closed:
            self._recalled = _Recalled(self.round, self._base_digest(), self._model.read(), self._copy_own())
            self._load(self.base, self._own)
        self.base, self._released, self.stepped = None, False, False

    def overlap(self, overlap: Overlap | None) -> None:
        self.recall()
        for warning in about_overlap(overlaps=overlap is not None, sharded=bool(self._model.shards)):
            self._warn(warning)
        self._overlap = NO_OVERLAP if overlap is None or self._model.shards else overlap

    def add_update(self, t: int, base: Tensor, into: Tensor, enough: Callable[[int], bool] = lambda _: False) -> int:
        def hand_over() -> tuple[int, Scaling | None]:
            taken, self.taken, self.stepped, self._released = self.taken, 0, False, False
            reading, self.reading = self.reading, None
            self.batch_loss, self.train_loss = self.train_loss, None
            self.before_gradient()
            if reading is None:  # The loop has checked the model before it took a reading.
                self._model.require_same_parameters()
            scaling = None if self._weighting is None else self._weighting.factors(t, reading)
            if self._steps_ahead:
                self._progress.mark(self.exchanged, t)
                self._own_at_update, self.stepped = self._copy_own(), True
            elif taken:
                self._model.add_difference(base, into, t, scaling)
            return taken, scaling

        self._asked_round, self.base = t, base
        try:
            taken, scaling = self.ask(hand_over, enough)
        finally:
            self.base = None
        if self.ahead:
            self._progress.add_update(base, into, t, scaling)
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
        """Returns the metrics that the script has reported since the last call, or None. It evaluates nothing itself.

        Without a `limit`, the node asks about the final model. The answer is then None, since the script evaluates that
        model only after the node has ended.
        """
        if self._released:  # Later reports belong to the next round.
            reported, self._reported_before = self._reported_before, None
        else:
            reported, self.reported = self.reported, None
        return None if limit is None else reported

    @property
    def own_tensors(self) -> dict[str, list[Tensor]]:
        return {"loop": self._kept()}

    def local_state(self) -> dict[str, Tensor]:
        return ({"loop": self._own} if len(self._own) else {}) | self._constants.state

    def restore(self, state: dict[str, Tensor]) -> None:
        def take() -> None:
            own, tensors = state.get("loop", self._own), self._kept()
            if len(own) == sum(each.numel() for each in self._model.own):  # Format 1 lacks the personal constants.
                tensors = self._model.own
            elif own.shape != self._own.shape:
                raise ShapeMismatch("the checkpoint has other personal layers or running statistics than the model")
            self._write(state["model"])
            self._constants.restore(state, self._model.module)
            _assign_flat(tensors, own)
            self._own = self._copy_own()

        self.ask(take)

    def _kept(self) -> list[Tensor]:
        """Returns what a restart must find again, and no round exchanges: running statistics and personal weights."""
        model = self._model
        if model.personal is None or model.shards:  # Of a sharded model, `constants` has only this rank's parts.
            return model.own
        personal = (each for name, each in model.constants.items() if model.is_personal(name))
        return model.own + [each for each in personal if is_dense(each) and each.is_floating_point()]

    def _copy_own(self) -> Tensor:
        """Returns a flat float32 copy of the `_kept` tensors."""
        own = each_on_host((piece for tensor in self._kept() for piece in pieces(tensor)), copied=False)
        parts = [each.float().flatten() for each in own]
        return torch.cat(parts) if parts else torch.empty(0, device="cpu")

    def ask[Answer](self, work: Callable[[], Answer], enough: Callable[[int], bool] | None = None) -> Answer:
        """Has the loop's thread run `work` between two optimizer steps, waits for it, and returns its result.

        If the loop has left, the work runs in the calling thread instead. Any work but an update recalls the loop.

        Args:
            work: This function may read or write the model.
            enough: It is given only if the work hands over a round's update, so the loop first takes that round's
                steps. It gets the number of steps taken, and returns True to end the round early. Without it, the loop
                does the work and then waits for the next request.

        Raises:
            Interrupted: The work was to hand over an update, and the loop has left.
        """
        if enough is None and work != self._set_aside:
            self.recall()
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
            with self._model.settled():
                self._take_outcome()
                return work()

    def _idle_warning(self) -> Finding:
        """Returns the warning that the loop has taken no optimizer step for `IDLE_S` seconds."""
        return Finding(
            "attach.loop-idle",
            "note",
            f"the node has counted no optimizer step for {IDLE_S:g} s, and this site's round waits for one",
            remedy=f"none if the loop is only slow. Check that it still gets data; {self._model.entry.count_steps}",
        )


def _assign_flat(tensors: list[Tensor], flat: Tensor) -> None:
    for tensor, values in zip(tensors, flat.split_with_sizes([each.numel() for each in tensors]), strict=True):
        assign(tensor, values.view(tensor.shape))
