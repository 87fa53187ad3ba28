"""Computes the gradients of many nodes together, for networks that run in one process.

Small models, and all models on a GPU, run as one batch: vmap(grad) over stacked parameters. On a CPU, large models fill
the caches anyway; they run side by side, on the trainers' own modules. For 26 perceptrons the batch takes a quarter of
the time, for 21 LeNets half as much again.
"""

import warnings
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from typing import TypeAlias, TypeVar

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap

from p2pnode.config.genesis import Training
from p2pnode.errors import ConfigError
from p2pnode.training.devices import is_thread_safe, resolve_devices, stay_on
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.host_copies import joined
from p2pnode.training.parameters.flat_model import trainable_parameters
from p2pnode.training.tasks.registry import TASKS
from p2pnode.training.tasks.task import Task
from p2pnode.training.trainer import Trainer

BATCHED_PARAMETERS_MAX = 2**16
"""Largest model that runs as a batch on a CPU: one of its layers fits into a core's cache."""

GROUP_MAX, GROUPED_PARAMETERS_MAX = 16, 2**17
"""Side by side, so many models of up to this size share one backward pass. For larger ones its fixed cost is small."""

CHUNK_NUMBERS_MAX = 2**28
"""Numbers held at once by a batch: 1 GiB of parameters, gradients and activations. Larger batches are split."""

_CALIBRATION_BATCH = 64
"""Samples in a batch for running statistics."""

_ACTIVATIONS_PER_FEATURE = 64
"""Upper bound of the activations kept for the backward pass; LeNet keeps 60 per feature."""

_RESHAPES = (torch.ops.aten.view.default, torch.ops.aten._unsafe_view.default, torch.ops.aten.expand.default)
"""vmap surrounds each product with these operations, also where they change nothing."""

Input = TypeVar("Input")
Output = TypeVar("Output")
Job: TypeAlias = tuple[Tensor, Tensor, Tensor]
"""(d,) parameters, (batch, *shape) features, (batch,) labels."""


def stacked_gradients(
    module: nn.Module, loss: Callable[..., Tensor], chunk: int | None = None
) -> Callable[..., Tensor]:
    """Returns a function from n models, as (n, d) parameters, and their stacked batches to the (n, d) gradients.

    That function raises a `RuntimeError` if the module draws random numbers, writes a buffer or branches on a value.

    Args:
        loss: takes a model, which it may only call, and the tensors of one batch.
        chunk: at most so many models are computed at once.
    """
    shapes = {name: parameter.shape for name, parameter in trainable_parameters(module).items()}

    def loss_at(vector: Tensor, *batch: Tensor) -> Tensor:
        parts = torch.split(vector, [shape.numel() for shape in shapes.values()])
        parameters = {name: part.view(shapes[name]) for name, part in zip(shapes, parts, strict=True)}
        return loss(lambda *inputs: functional_call(module, parameters, inputs), *batch)

    return vmap(grad(loss_at), chunk_size=chunk)


def _embedding_gradient(output: Tensor, indices: Tensor, rows: int, padding: int, by_frequency: bool) -> Tensor:
    """Adds all rows in one pass. Torch's own kernel calls another one for each row."""
    if padding >= 0 or by_frequency:
        return NotImplemented  # type: ignore[no-any-return]
    width = output.shape[-1]
    places = torch.arange(rows * width).view(rows, width).index_select(0, indices.flatten())
    return output.new_zeros(rows * width).scatter_add(0, places.flatten(), output.flatten()).view(rows, width)


_CHEAPER = {
    torch.ops.aten.embedding_dense_backward.default: _embedding_gradient,
    # The backward pass then needs no value of the loss.
    torch.ops.aten.ones_like.default: lambda like, dtype=None, **_: torch.ones(like.shape, dtype=dtype or like.dtype),
}


def traced(function: Callable[..., Tensor], *example: Tensor) -> Callable[..., Tensor]:
    """Records a function's operations, and returns one that replays them on tensors with the example's layout.

    For a few thousand weights, `stacked_gradients` spends nine tenths of its time in Python and in the dispatch of its
    transforms. The replay is as fast as gradients that are written by hand, and needs no compiler.
    """
    from torch.fx.experimental.proxy_tensor import make_fx  # This import is slow.

    recorded = make_fx(function, _CHEAPER)(*example)
    for node in recorded.graph.nodes:
        if node.target in _RESHAPES and node.meta["val"].shape == node.args[0].meta["val"].shape:
            node.replace_all_uses_with(node.args[0])
    recorded.graph.eliminate_dead_code()
    recorded.recompile()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        replay: Callable[..., Tensor] = torch.jit.trace(recorded, example, check_trace=False)  # type: ignore[no-untyped-call]
    return replay


class BatchedGradients:
    """Computes gradients for the trainers of one task.

    As a batch, gradients match those of a `Trainer` within 1e-6 of the largest element. Side by side they match bit for
    bit those of a `Trainer` with one thread.

    Args:
        workers: number of threads, ≥ 1.
        evaluator: the class of the trainers, which knows their vectors.

    Raises:
        ConfigError: if nodes keep a part of the model to themselves.
    """

    def __init__(self, task: Task, device: str = "cpu", workers: int = 1, evaluator: type[Trainer] = Trainer) -> None:
        if task.personal is not None:
            raise ConfigError(
                f"personal: simulated nodes share all parameters, but {task.name} keeps {task.personal} at each",
                remedy="run it by `p2pnode testnet`",
                code="personal.not-simulated",
            )
        self._task = task
        self._device = resolve_devices(device)[0]
        stay_on(self._device)
        # Other models may draw from the global randomness.
        workers = workers if task.name in TASKS and is_thread_safe(self._device) else 1
        self._workers = workers
        self._module = task.model(seed=0).to(self._device).train()
        small = self._device.type != "cpu" or task.dimension <= BATCHED_PARAMETERS_MAX
        rounded = any(each.dtype != torch.float32 for each in trainable_parameters(self._module).values())
        self._batched = small and not rounded
        self._group = 1 if small or task.dimension > GROUPED_PARAMETERS_MAX else GROUP_MAX
        everything = torch.arange(len(task.train), device="cpu")  # running statistics are those of all data
        size = min(_CALIBRATION_BATCH, len(everything))
        schedule = Training(steps=1, local_batch=size, momentum=0.0, lr=1.0)
        self._evaluators = SimpleQueue[Trainer]()
        for _ in range(workers):
            self._evaluators.put(evaluator(task, everything, 0, 0, schedule, device=device))

    def supply(self, requests: Sequence[tuple[Trainer, int]], at: Mapping[Trainer, Tensor] | None = None) -> None:
        """Give each trainer the gradient for its next `step` or `direction` of that step.

        A model that is not built in is left to its trainer: it may draw noise, keep state or take any form of batch. So
        are all trainers if one of them computes alone.

        Args:
            requests: trainers, each once, with their steps.
            at: (d,) float32, the model for the gradient, where it is not the trainer's own.
        """
        at = at or {}
        if self._task.name not in TASKS or any(trainer.computes_alone for trainer, _ in requests):
            _prefetch(requests, at)
            return
        if self._batched:
            jobs = [(at.get(one, one.vector).to(self._device), *one.minibatch(t)) for one, t in requests]
            try:
                for (trainer, t), gradient in zip(requests, self._as_batches(jobs), strict=True):
                    trainer.supply(t, gradient)
            except RuntimeError:  # vmap does not support a layer, or memory is short
                self._batched = False
        if not self._batched:
            size = max(1, min(self._group, -(-len(requests) // self._workers)))
            groups = [requests[start : start + size] for start in range(0, len(requests), size)]
            self._share(lambda group: self._side_by_side(group, at), groups)

    def evaluate(self, vectors: Sequence[Tensor], limit: int | None = None) -> list[Evaluation]:
        """Evaluate (d,) float32 models as `Trainer.evaluate` does."""

        def evaluate(vector: Tensor) -> Evaluation:
            evaluator = self._evaluators.get()
            try:
                evaluator.adopt(vector)
                return evaluator.evaluate(limit)
            finally:
                self._evaluators.put(evaluator)

        return self._share(evaluate, vectors)

    def _side_by_side(self, requests: Sequence[tuple[Trainer, int]], at: Mapping[Trainer, Tensor]) -> None:
        """Supplies a group of trainers. Each stage runs for all of them in turn, while its code is in the caches."""
        _prefetch(requests, at)
        if not (requests := [(trainer, t) for trainer, t in requests if trainer not in at]):
            return
        features, labels = zip(*(trainer.minibatch(t) for trainer, t in requests), strict=True)
        outputs = [trainer.module(inputs) for (trainer, _), inputs in zip(requests, features, strict=True)]
        total = torch.stack([*map(self._task.loss, outputs, labels)]).sum()
        parameters = [each for trainer, _ in requests for each in trainer.exchanged]
        parts = deque(torch.autograd.grad(total, parameters, materialize_grads=True))
        for trainer, t in requests:
            trainer.supply(t, joined([parts.popleft() for _ in trainer.exchanged]).float())

    def _as_batches(self, jobs: list[Job]) -> list[Tensor]:
        """One batch for each shape of mini-batch."""
        alike: dict[tuple[int, ...], list[int]] = defaultdict(list)
        for index, (_, features, _) in enumerate(jobs):
            alike[tuple(features.shape)].append(index)
        gradients: dict[int, Tensor] = {}
        for indices in alike.values():
            gradients.update(zip(indices, self._as_batch([jobs[index] for index in indices]), strict=True))
        return [gradients[index] for index in range(len(jobs))]

    def _as_batch(self, jobs: list[Job]) -> tuple[Tensor, ...]:
        held = 3 * self._task.dimension + _ACTIVATIONS_PER_FEATURE * jobs[0][1].numel()
        chunk = max(1, CHUNK_NUMBERS_MAX // held)
        of_all = stacked_gradients(self._module, lambda model, x, y: self._task.loss(model(x), y), chunk)
        return of_all(*map(torch.stack, zip(*jobs, strict=True))).unbind()

    def _share(self, work: Callable[[Input], Output], inputs: Sequence[Input]) -> list[Output]:
        """Applies `work` to all inputs, with one torch thread for each worker. A single worker is the caller."""

        def prepare() -> None:
            torch.set_num_threads(1)
            stay_on(self._device)

        threads = torch.get_num_threads()
        try:
            if self._workers == 1:
                prepare()
                return list(map(work, inputs))
            with ThreadPoolExecutor(self._workers, initializer=prepare) as pool:
                return list(pool.map(work, inputs))
        finally:
            torch.set_num_threads(threads)  # set_num_threads is global


def _prefetch(requests: Sequence[tuple[Trainer, int]], at: Mapping[Trainer, Tensor]) -> None:
    """Lets the trainers compute those gradients that are requested at other models than their own."""
    for trainer, t in requests:
        if trainer in at:
            trainer.prefetch_gradient(t, at[trainer])
