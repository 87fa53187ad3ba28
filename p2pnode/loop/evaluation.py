"""Runs a script's `evaluate` function without disturbing its training, and passes the scores to the node."""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, SupportsFloat

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from p2pnode.arrays import scratch
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import describe_error
from p2pnode.findings import Finding
from p2pnode.loop import hooks
from p2pnode.loop.distributed.ranks import Ranks, saying_if_late
from p2pnode.loop.site import Position, State
from p2pnode.loop.steps import Attached, held
from p2pnode.loop.weights.live_model import LiveModel, marks_of
from p2pnode.loop.weights.snapshot import Snapshot
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.runtime.model_checks import NO_TEST_DATA, invalid_loss
from p2pnode.storage.cold_vectors import cold_vector
from p2pnode.training.datasets.randomness import restored_generators
from p2pnode.training.devices import started_gpus
from p2pnode.training.host_copies import on_host
from p2pnode.training.parameters.methods import set_mode
from p2pnode.training.parameters.normalisation import kept_modes
from p2pnode.training.parameters.sharded import pieces
from p2pnode.training.parameters.tensors import assign, is_dense

type Evaluate = Callable[[Any], Mapping[str, Any] | None]
"""A function of this type takes the model and returns metrics by name, with "loss" among them, or None for no score."""

_ALONE = "the other ranks may wait for this one's shards until their process group times out, since only here"

_BUFFER_MAX = 2**20
"""A buffer with at most this many numbers is copied before an evaluation, and restored after it.

Running statistics have fewer numbers. Larger buffers, such as quantized weights, need no copy.
"""

_FORM = 'return numbers by name, such as {"loss": 0.31, "accuracy": 0.9}'


def steps_in_evaluate() -> ConfigError:
    return ConfigError(
        "evaluate: it takes a step of the training loop, which cannot be undone",
        remedy="tune a copy of the model there, or use an optimizer of its own whose steps you do not report",
        code="evaluate.steps-the-loop",
    )


def measure(evaluate: Evaluate, module: nn.Module) -> Score | None:
    """Calls the script's `evaluate` on the module, in evaluation mode and without gradients, and returns its score.

    The result is None if the function returns None. The layers' modes, gradients, small buffers and random generators
    are restored afterwards.

    Raises:
        ConfigError: The function raises an exception, or returns no loss.
    """
    try:
        with _undisturbed(module), torch.no_grad():
            found = evaluate(set_mode(module, training=False))
    except Exception as error:
        if isinstance(error, ConfigError) and error.code == steps_in_evaluate().code:
            raise
        raise ConfigError(
            f"evaluate: it fails: {describe_error(error)}",
            remedy="let it take the model; if it needs gradients, use torch.enable_grad() in it",
            code="evaluate.failed",
        ) from error
    return None if found is None else score_of(found, "evaluate")


def measure_final(evaluate: Evaluate, module: nn.Module) -> Score | None:
    """Does what `measure` does, and watches in the same call whether the model is no better than a constant answer."""
    from p2pnode.training.evaluation.answers import AnswerWatch

    def watched(model: nn.Module) -> Mapping[str, Any] | None:
        with hooks.on_outputs(module, watch.add_outputs), nullcontext() if skips_padding else watch:
            return evaluate(model)

    # While torch's calls are watched, such a `TransformerEncoder` computes its padding, which may change the score.
    skips_padding = any(vars(layer).get("use_nested_tensor") for layer in nn.Module.modules(module))
    watch = AnswerWatch()
    score = measure(watched, module)
    return score and replace(score, like_constant=watch.finding(), constant_loss=watch.constant_loss(score.loss))


def score_of(found: object, source: str) -> Score:
    """Converts the metrics that a script has returned by name into a `Score`.

    Entries that are not single numbers are left out. The entry "samples" gives the number of evaluated samples. If
    that is 0, the other entries mean nothing, and `Evaluator.accepted` drops the score.

    Raises:
        ConfigError: `found` is no mapping, or has no single number named "loss". The message begins with `source`.
    """
    if not isinstance(found, Mapping):
        raise ConfigError(f"{source}: it returns a {type(found).__name__}", remedy=_FORM, code="evaluate.no-loss")
    numbers = {str(name): number for name, value in downloaded(found).items() if (number := _number(value)) is not None}
    if numbers.get("samples") == 0:
        return Score(math.nan, 0)
    if "loss" not in numbers:
        raise ConfigError(
            f'{source}: no single number is named "loss" among {list(found)}', remedy=_FORM, code="evaluate.no-loss"
        )
    loss, samples = numbers.pop("loss"), numbers.pop("samples", 0)
    return Score(loss, round(samples) if 1 <= samples < 2**32 else None, numbers)


def downloaded(metrics: Mapping[Any, Any]) -> dict[Any, Any]:
    """Returns the metrics with each tensor of a single number on the CPU. The host waits for a GPU once for all."""
    single = {name: each for name, each in metrics.items() if isinstance(each, Tensor) and each.numel() == 1}
    return {**metrics, **dict(zip(single, on_host(single.values(), copied=False), strict=True))}


def _number(value: Any) -> float | None:  # noqa: ANN401
    """Returns the value as a float if it is a single number, also inside a tensor or an array, and otherwise None."""
    if isinstance(value, Tensor | np.ndarray):
        value = value.item() if len(value.reshape(-1)) == 1 else None
    try:
        return None if isinstance(value, str | bytes) else float(value)
    except TypeError, ValueError, OverflowError:
        return None


def _may_be_state(buffer: Tensor) -> bool:
    """Returns True if this buffer is small and plain enough to be state that a pass changes, such as running
    statistics.
    """
    return is_dense(buffer) and buffer.numel() <= _BUFFER_MAX and buffer.is_contiguous()


@contextmanager
def _undisturbed(module: nn.Module) -> Iterator[None]:
    """Restores the layers' modes, gradients and small buffers, and the random generators, when this context ends."""
    gradients = [(parameter, parameter.grad) for parameter in nn.Module.parameters(module)]
    for parameter, _ in gradients:
        parameter.grad = None
    buffers = [(buffer, buffer.detach().clone()) for buffer in nn.Module.buffers(module) if _may_be_state(buffer)]
    try:
        # An evaluation may draw on another GPU than the model's. Reading a generator does not occupy its GPU.
        with kept_modes(module), restored_generators(started_gpus()):
            yield
    finally:
        for parameter, gradient in gradients:
            with suppress(RuntimeError):  # The function has cast or moved the model.
                parameter.grad = gradient
        for buffer, before in buffers:
            # On a GPU, the copy costs less than the wait for a comparison.
            if buffer.shape == before.shape and not (buffer.is_cpu and before.is_cpu and buffer.equal(before)):
                with torch.inference_mode(buffer.is_inference()):
                    buffer.data.copy_(before)
        # Autocast's cache would give the next training pass weights without gradients.
        torch.clear_autocast_cache()


class _Tuning:
    """Listens to `hooks.on_optimizers` during an evaluation, and copies the weights that an optimizer will change."""

    def __init__(self, model: LiveModel, attached: Attached) -> None:
        self._model, self._attached = model, attached
        self._uncopied = set(nn.Module.parameters(model.module))
        self.copies: list[Snapshot] = []

    def before_step(self, optimizer: Optimizer) -> None:
        if self._attached is not None and optimizer is self._attached():
            raise steps_in_evaluate()
        if tuned := [each for each in held(optimizer) if each in self._uncopied]:
            self._uncopied.difference_update(tuned)
            self.copies.append(self._model.snapshot(tuned))

    def _ignore(self, *_: object) -> AbstractContextManager[None]:
        return nullcontext()

    after_step = around_scaled_step = around_averaging = _ignore


def _lost_score(error: ConfigError) -> Finding:
    """Returns the warning that an evaluation has failed with this error, and that the training goes on."""
    remedy = f"{error.remedy}. The training goes on without this score"
    return Finding("attach.evaluation-failed", "note", error.text, remedy)


class Evaluator:
    """Calls the script's `evaluate` function in every process (rank) of the script whenever the node wants a score.

    All ranks call it because it may use collective operations. Only the result of rank 0 counts.

    Before the with block has begun, the function may lack variables that the block defines. If it fails then, it gets
    the same model again at the first optimizer step. A second failure on the initial model is an error. Any later
    failure only loses that score, and gives a warning.

    Attributes:
        running: During a call, this holds the model's round and whether it is the common model. Otherwise it is None.
        latest: This holds the score that the latest call returned.
        lacks_data: This is True while the script's latest score was of 0 samples.
        entered: This becomes True when the with block has begun.
    """

    def __init__(
        self,
        evaluate: Evaluate | None,
        model: LiveModel,
        attached: Attached,
        ranks: Ranks,
        warn: Callable[[Finding], None],
    ) -> None:
        self._attached = attached
        self._evaluate, self._model, self._ranks, self._warn = evaluate, model, ranks, warn
        self.running: Position | None = None
        self.latest: Score | None = None
        self.entered = self.lacks_data = False
        self._may_write, self._has_told = True, False
        self._postponed: tuple[Position, Snapshot] | None = None

    def lead(self, step: int, common: bool, final: bool) -> Score | None:
        """Makes all ranks score the model after `step` rounds, and returns the score, or None if there is none.

        Rank 0 calls this while the other ranks wait for its next position. `common` says whether the model is the one
        that all members share, and `final` whether it is the exported one.
        """
        return self.follow(Position(*self._ranks.numbers(*Position(State.SCORES, step, common=common, final=final))))

    def follow(self, position: Position) -> Score | None:
        """Gives this rank the weights of rank 0, calls the script's `evaluate`, and returns the score, or None.

        All ranks call it together. A failure inside the with block gives a warning. Before the block, a failure on the
        common model is kept for `catch_up`.
        """
        self._ranks.tensors(self._model.changing if self.entered else self._model.everything)
        score, error = self._call(position)
        if error is not None and self.entered:
            self._warn(_lost_score(error))
        elif error is not None and position.common:
            self._postponed = position, self._model.snapshot(self._model.changing)
        return score

    def catch_up(self) -> tuple[int, Score] | None:
        """Repeats an evaluation that failed before the with block, on the weights that the model had then.

        It is called after the first optimizer step. It returns the model's round and its score, or None if there is no
        new score.

        Raises:
            ConfigError: The evaluation of the initial model fails again.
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

    def accepted(self, score: Score | None, step: int, *, on_the_way: bool) -> Score | None:
        """Returns the script's score of the model after `step` rounds, or None if it is of 0 samples.

        It warns of the first such score, or of the first invalid one of a common model `on_the_way`. An invalid score
        is returned, since only the members together can tell whether the model is to blame.
        """
        if score is None:
            return None
        self.lacks_data = score.samples == 0
        if self.lacks_data and not self._has_told:
            self._has_told = True
            self._warn(Finding("attach.no-test-data", "note", *NO_TEST_DATA))
        elif on_the_way and not (score.is_valid or self._has_told):
            self._has_told = True
            words = invalid_loss(score.loss, step)
            later = Finding("attach.loss-not-finite", "note", *words)
            self._warn(later if step else Finding("attach.initial-loss-not-finite", "note", *words))
        return None if self.lacks_data else score

    def is_of_no_data(self, report: Mapping[str, SupportsFloat]) -> bool:
        """Returns True if the script's report states 0 samples, or has a NaN loss while the script `lacks_data`."""
        if "samples" in report and float(report["samples"]) == 0:
            self.accepted(Score(math.nan, 0), 0, on_the_way=False)
            return True
        return "samples" not in report and self.lacks_data and math.isnan(report.get("loss", 0.0))

    def _call(self, position: Position) -> tuple[Score | None, ConfigError | None]:
        """Calls the script's `evaluate` once, undoes its writes to the weights, and returns its score and its error.

        All ranks return an error if the call has failed at rank 0, and otherwise none does.
        """
        if self._evaluate is None:
            remedy = f"give it to {self._model.entry.name} at every rank"
            raise ConfigError(
                "evaluate: only rank 0 has this function", remedy=remedy, code="evaluate.only-at-first-rank"
            )
        self.running, score, error, exchanged = position, None, None, self._model.exchanged
        before, marks = self._model.snapshot(exchanged if self._may_write else []), marks_of(exchanged)
        tuning = _Tuning(self._model, self._attached)
        try:
            with hooks.on_optimizers(tuning):
                score = (measure_final if position.final else measure)(self._evaluate, self._model.module)
            score = self.accepted(score, position.round, on_the_way=bool(position.common and not position.final))
        except ConfigError as failure:
            error = failure
        finally:
            self.running, self.latest = None, score
            self._model.shards.reshard()
            # A constraint in `forward` writes weights. The next call copies them only if this one wrote or failed.
            self._may_write = error is not None or marks != marks_of(exchanged)
            for copy in (*tuning.copies, before):
                copy.restore()
        with saying_if_late(f"{_ALONE}: {error}") if error and self._model.shards else nullcontext():
            [failed] = self._ranks.numbers(error is not None)
        return score, (
            error
            or ConfigError("evaluate: it fails", remedy="see the error of rank 0", code="evaluate.failed-at-first-rank")
        ) if failed else None


class InitialWeights:
    """Keeps the model's present weights, so that they can be scored after the last step. Large ones go to `folder`.

    The peers of an asynchronous recipe would not wait for an evaluation at the start. And at the end, both scores are
    of the same data, even if the script has restarted with others.
    """

    def __init__(self, model: LiveModel, folder: Path) -> None:
        self._model, self._own = model, _whole_copies(model.own)
        self._vector = cold_vector(model.length, folder, refused=lambda _: None)
        self._vector[:] = model.read().numpy()
        scratch.touched(self._vector)

    @contextmanager
    def loaded(self) -> Iterator[None]:
        """Gives the model these weights inside this context, with their personal layers and running statistics."""
        model = self._model
        vector, own = model.read(), _whole_copies(model.own)
        try:
            self._write(torch.from_numpy(self._vector), self._own)
            scratch.touched(self._vector)
            yield
        finally:
            self._write(vector, own)

    def _write(self, vector: Tensor, own: list[Tensor]) -> None:
        self._model.write(vector)
        for tensor, values in zip(self._model.own, own, strict=True):
            assign(tensor, values.view(tensor.shape))


def _whole_copies(tensors: list[Tensor]) -> list[Tensor]:
    """Returns flat copies on the CPU. Unlike a `Snapshot`, they include the shards of the other ranks."""
    parts = ([piece.flatten() for piece in on_host(pieces(tensor), copied=False)] for tensor in tensors)
    return [torch.cat(each) if each else torch.empty(0, device="cpu") for each in parts]


class LoopExaminer:
    """Supplies the node with scores of a script's model. It implements the node's `Examiner` for a training loop.

    Args:
        ask: It runs a function in the loop's thread, and returns the result.
        evaluate: It scores the live model in that thread, as `Evaluator.lead` does. It is None if the script has no
            evaluation.

    Attributes:
        handed: This holds the round and the score that the script has last handed in for a common model.
        final: This holds the score of the exported model.
        scored_local: It gets the score of the site's own model before the last exchange, while the loop still waits.
        initial: This holds the initial weights if the recipe scores them only at the end.
        final_reports: In such a recipe, this holds what `evaluate` has reported of the final model, but not returned.
        reports: This holds what the script has reported since the last score began.
    """

    def __init__(
        self,
        ask: Callable[[Callable[[], Score | None]], Score | None],
        evaluate: Callable[[int, bool, bool], Score | None] | None,
    ) -> None:
        self._ask, self._evaluate = ask, evaluate
        self.handed: tuple[int, Score] | None = None
        self.final: Score | None = None
        self.scored_local: Callable[[Score], None] = lambda _: None
        self.initial: InitialWeights | None = None
        self.reports: dict[str, float] = {}
        self.final_reports: dict[str, float] = {}
        self.measures, self.has_begun = evaluate is not None, False

    def score(self, step: int, *, whole: bool = False, common: bool = True) -> Score | None:
        self.reports = {}
        score = None if self._evaluate is None else self._ask(partial(self._evaluate, step, common, whole))
        self.final = score if whole else self.final
        if whole and self.initial is not None:
            returned = () if score is None else ("loss", *score.metrics)
            self.final_reports = {name: value for name, value in self.reports.items() if name not in returned}
        return score

    def initial_score(self) -> Score | None:
        def score() -> Score | None:
            if self._evaluate is None or self.initial is None:
                return None
            with self.initial.loaded():
                return self._evaluate(0, False, False)

        return self._ask(score)

    def local_score(self, step: int) -> Score | None:
        if (score := self.score(step, common=False)) is not None:
            self.scored_local(score)
        return score

    def handed_in(self, step: int) -> Score | None:
        handed = self.handed
        return handed[1] if handed is not None and handed[0] == step else None
