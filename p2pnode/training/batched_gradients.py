"""Computes the gradients of many nodes together, for networks that run in one process.

Small models, and all models on a GPU, run as one batch: vmap(grad) over stacked parameters. On a CPU, large models fill
the caches anyway; they run side by side, one node per thread. For 26 perceptrons the batch takes a quarter of the time,
for 21 LeNets half as much again.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap

from p2pnode.arrays.replay import traced
from p2pnode.config.genesis import Training
from p2pnode.errors import ConfigError
from p2pnode.training.devices import is_thread_safe, resolve_devices, stay_on
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.parameters.flat_model import trainable_parameters
from p2pnode.training.tasks.registry import TASKS
from p2pnode.training.tasks.task import Task
from p2pnode.training.trainer import Trainer

BATCHED_PARAMETERS_MAX = 2**16
"""Largest model that runs as a batch on a CPU: one of its layers fits into a core's cache."""

TRACED_PARAMETERS_MAX = 2**17
"""Largest model whose pass is `traced` when it runs side by side. Larger ones spend little of their time in Python."""

CHUNK_NUMBERS_MAX = 2**28
"""Numbers held at once by a batch: 1 GiB of parameters, gradients and activations. Larger batches are split."""

_CALIBRATION_BATCH = 64
"""Samples in a batch for running statistics."""

_ACTIVATIONS_PER_FEATURE = 64
"""Upper bound of the activations kept for the backward pass; LeNet keeps 60 per feature."""

type Job = tuple[Tensor, Tensor, Tensor]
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


_PASSES: dict[object, Callable[..., tuple[Tensor, ...]]] = {}
"""All trials of a model and a shape of batch share one traced pass."""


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
        self.task = task
        self._device = resolve_devices(device)[0]
        stay_on(self._device)
        # Other models may draw from the global randomness.
        workers = workers if task.name in TASKS and is_thread_safe(self._device) else 1
        self._workers = workers
        self._module = task.model(seed=0).to(self._device).train()
        small = self._device.type != "cpu" or task.dimension <= BATCHED_PARAMETERS_MAX
        rounded = any(each.dtype != torch.float32 for each in trainable_parameters(self._module).values())
        self._batched = small and not rounded
        self._may_trace = not (small or rounded) and task.dimension <= TRACED_PARAMETERS_MAX
        self._passes: dict[torch.Size, Callable[..., tuple[Tensor, ...]]] = {}
        """The traced pass, by the shape of its features. Batches may grow, so only the first shape gets one."""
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
        if self.task.name not in TASKS or any(trainer.computes_alone for trainer, _ in requests):
            for trainer, t in requests:
                if trainer in at:
                    trainer.prefetch_gradient(t, at[trainer])
            return
        if self._batched:
            jobs = [(at.get(one, one.vector).to(self._device), *one.minibatch(t)) for one, t in requests]
            try:
                for (trainer, t), gradient in zip(requests, self._as_batches(jobs), strict=True):
                    trainer.supply(t, gradient)
            except RuntimeError:  # vmap does not support a layer, or memory is short
                self._batched = False
        if not self._batched:
            self._side_by_side(requests, at)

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
        batches = {(one, t): one.minibatch(t) for one, t in requests if self._may_trace and one not in at}
        if batches and not self._passes:
            self._trace(*next(iter(batches.values())))
        replayed = [request for request, (features, _) in batches.items() if features.shape in self._passes]

        def replay(share: Sequence[tuple[Trainer, int]]) -> None:
            gradients = [trainer.exchanged[0].new_empty(self.task.dimension) for trainer, _ in share]
            with torch.inference_mode():
                for (trainer, t), gradient in zip(share, gradients, strict=True):
                    features, labels = batches[trainer, t]
                    parts = self._passes[features.shape](features, labels, *trainer.exchanged)
                    trainer.supply(t, torch.cat(parts, out=gradient))

        self._share(replay, [replayed[first :: self._workers] for first in range(min(self._workers, len(replayed)))])
        others = {trainer: t for trainer, t in requests if (trainer, t) not in replayed}
        self._share(lambda trainer: trainer.prefetch_gradient(others[trainer], at.get(trainer)), list(others))

    def _trace(self, *batch: Tensor) -> None:
        def gradient(features: Tensor, labels: Tensor, *parameters: Tensor) -> tuple[Tensor, ...]:
            loss = self.task.loss(self._module(features), labels)
            return tuple(each.flatten() for each in torch.autograd.grad(loss, parameters, materialize_grads=True))

        try:
            if (key := (self.task.factory, self.task.loss, batch[0].shape)) not in _PASSES:
                _PASSES[key] = traced(gradient, *batch, *trainable_parameters(self._module).values())
            self._passes[batch[0].shape] = _PASSES[key]
        except RuntimeError:  # The model branches on a value.
            self._may_trace = False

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
        held = 3 * self.task.dimension + _ACTIVATIONS_PER_FEATURE * jobs[0][1].numel()
        chunk = max(1, CHUNK_NUMBERS_MAX // held)
        of_all = stacked_gradients(self._module, lambda model, x, y: self.task.loss(model(x), y), chunk)
        return of_all(*map(torch.stack, zip(*jobs, strict=True))).unbind()

    def _share[Input, Output](self, work: Callable[[Input], Output], inputs: Sequence[Input]) -> list[Output]:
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
