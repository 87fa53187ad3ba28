"""Runs a script's `evaluate` function without disturbing its training, and brings the scores to the node."""

import math
import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import describe_error
from p2pnode.findings import Finding
from p2pnode.loop.distributed.ranks import Ranks, saying_if_late
from p2pnode.loop.site import Position, State
from p2pnode.loop.weights.live_model import LiveModel, marks_of
from p2pnode.loop.weights.snapshot import Snapshot
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.training.parameters.normalisation import set_modes
from p2pnode.training.parameters.tensors import is_dense

Evaluate: TypeAlias = Callable[[Any], Mapping[str, Any] | None]
"""model → numbers by name, with "loss" among them; or None for no score."""

_ALONE = "the other ranks may wait for this one's shards until their process group times out, since only here"

_BUFFER_MAX = 2**20
"""Numbers in a buffer that is copied. Running statistics have fewer, and quantized weights need no copy."""

_FORM = 'return numbers by name, such as {"loss": 0.31, "accuracy": 0.9}'


def measure(evaluate: Evaluate, module: nn.Module) -> Score | None:
    """Call the function in evaluation mode, without gradients.

    Raises:
        ConfigError: if it raises an exception, or returns no loss.
    """
    try:
        with _undisturbed(module), torch.no_grad():
            found = evaluate(module.eval())
    except Exception as error:
        raise ConfigError(
            f"evaluate: it fails: {describe_error(error)}",
            remedy="let it take the model; if it needs gradients, use torch.enable_grad() in it",
            code="evaluate.failed",
        ) from error
    return None if found is None else score_of(found, "evaluate")


def score_of(found: object, source: str) -> Score:
    """Entries that are not single numbers are left out.

    Raises:
        ConfigError: naming the source, if there is no loss.
    """
    if not isinstance(found, Mapping):
        raise ConfigError(f"{source}: it returns a {type(found).__name__}", remedy=_FORM, code="evaluate.no-loss")
    numbers = {str(name): number for name, value in found.items() if (number := _number(value)) is not None}
    if "loss" not in numbers:
        raise ConfigError(
            f'{source}: no single number is named "loss" among {list(found)}', remedy=_FORM, code="evaluate.no-loss"
        )
    loss, samples = numbers.pop("loss"), numbers.pop("samples", 0)
    return Score(loss, round(samples) if 1 <= samples < 2**32 else None, numbers)


def _number(value: Any) -> float | None:  # noqa: ANN401
    if isinstance(value, Tensor | np.ndarray):
        value = value.item() if len(value.reshape(-1)) == 1 else None
    try:
        return None if isinstance(value, str | bytes) else float(value)
    except (TypeError, ValueError, OverflowError):
        return None


def _may_be_state(buffer: Tensor) -> bool:
    return is_dense(buffer) and buffer.numel() <= _BUFFER_MAX and buffer.is_contiguous()


@contextmanager
def _undisturbed(module: nn.Module) -> Iterator[None]:
    """Afterwards the layers' modes, the buffers and the global random generators are as before."""
    modes = {layer: layer.training for layer in module.modules()}
    buffers = [(buffer, buffer.clone()) for buffer in module.buffers() if _may_be_state(buffer)]
    gpus = {parameter.device for parameter in module.parameters() if parameter.is_cuda}
    of_numpy, of_python = np.random.get_state(), random.getstate()
    try:
        with torch.random.fork_rng(devices=list(gpus)):
            yield
    finally:
        np.random.set_state(of_numpy)
        random.setstate(of_python)
        set_modes(modes)
        for buffer, before in buffers:
            if buffer.shape == before.shape and not torch.equal(buffer, before):
                buffer.data.copy_(before)
        torch.clear_autocast_cache()  # it would hold weights without gradients


def _lost_score(error: ConfigError) -> Finding:
    """Return the warning that an evaluation has failed with this error, and that the training goes on."""
    remedy = f"{error.remedy}. The training goes on without this score"
    return Finding("attach.evaluation-failed", "note", error.text, remedy)


class Evaluator:
    """Calls the function at all ranks, as it may use collectives. The result of rank 0 counts.

    Before the with block has begun, the function may lack what the block defines. If it fails there, it gets the same
    model again at the first step. Only then is a failure in round 0 an error; later ones cost a score and a warning.

    Attributes:
        running: during a call, the round of the model and whether it is the common one.
        latest: the score of the latest call.
    """

    def __init__(
        self, evaluate: Evaluate | None, model: LiveModel, ranks: Ranks, warn: Callable[[Finding], None]
    ) -> None:
        self._evaluate, self._model, self._ranks, self._warn = evaluate, model, ranks, warn
        self.running: Position | None = None
        self.latest: Score | None = None
        self.entered = False
        self._may_write = True
        self._postponed: tuple[Position, Snapshot] | None = None

    def lead(self, step: int, common: bool) -> Score | None:
        """At rank 0, while the others wait for a position."""
        return self.follow(Position(*self._ranks.numbers(*Position(State.SCORES, step, common=common))))

    def follow(self, position: Position) -> Score | None:
        self._ranks.tensors(self._model.changing if self.entered else self._model.everything)
        score, error = self._call(position)
        if error is not None and self.entered:
            self._warn(_lost_score(error))
        elif error is not None and position.common:
            self._postponed = position, self._model.snapshot(self._model.changing)
        return score

    def catch_up(self) -> tuple[int, Score] | None:
        """After an optimizer step: the round and the score of a call that failed before the block.

        Raises:
            ConfigError: if it fails again, on the initial model.
        """
        if self._postponed is None:
            return None
        (position, earlier), self._postponed = self._postponed, None
        present = self._model.snapshot(self._model.changing)
        earlier.restore()
        try:
            score, error = self._call(position)
        finally:
            present.restore()
        if error is not None and not position.round:
            raise error
        if error is not None:
            self._warn(_lost_score(error))
        return None if score is None else (position.round, score)

    def _call(self, position: Position) -> tuple[Score | None, ConfigError | None]:
        """All ranks have an error if rank 0 has one."""
        if self._evaluate is None:
            remedy = f"give it to {self._model.entry.name} at every rank"
            raise ConfigError(
                "evaluate: only rank 0 has this function", remedy=remedy, code="evaluate.only-at-first-rank"
            )
        self.running, score, error, exchanged = position, None, None, self._model.exchanged
        before, marks = self._model.snapshot(exchanged if self._may_write else []), marks_of(exchanged)
        try:
            score = measure(self._evaluate, self._model.module)
        except ConfigError as failure:
            error = failure
        finally:
            self.running, self.latest = None, score
            self._model.shards.reshard()
            self._may_write = error is not None or marks != marks_of(exchanged)  # as a constraint in `forward` does
            before.restore()
        if score is not None and position.common and not position.round and not math.isfinite(score.loss):
            text = f"evaluate: the loss of the initial model is {score.loss}, and such a final one fails the run"
            remedy = "check that this site has held-out data, and that they have no NaN"
            self._warn(Finding("attach.initial-loss-not-finite", "note", text, remedy))
        with saying_if_late(f"{_ALONE}: {error}") if error and self._model.shards else nullcontext():
            [failed] = self._ranks.numbers(error is not None)
        return score, (
            error
            or ConfigError("evaluate: it fails", remedy="see the error of rank 0", code="evaluate.failed-at-first-rank")
        ) if failed else None


class LoopExaminer:
    """The `Examiner` of a loop.

    Args:
        ask: runs a function in the loop's thread.
        evaluate: there, scores the live model, given its round and whether it is the common one.

    Attributes:
        handed: the script's latest score of a common model, with its round.
    """

    def __init__(
        self,
        ask: Callable[[Callable[[], Score | None]], Score | None],
        evaluate: Callable[[int, bool], Score | None] | None,
    ) -> None:
        self._ask, self._evaluate = ask, evaluate
        self.handed: tuple[int, Score] | None = None
        self.measures, self.has_begun = evaluate is not None, False

    def score(self, step: int, *, whole: bool = False, common: bool = True) -> Score | None:
        return None if self._evaluate is None else self._ask(partial(self._evaluate, step, common))

    def local_score(self, step: int) -> Score | None:
        return self.score(step, common=False)

    def handed_in(self, step: int) -> Score | None:
        handed = self.handed
        return handed[1] if handed is not None and handed[0] == step else None
