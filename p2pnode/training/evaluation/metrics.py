"""Computes a user's metrics over the test batches, in bounded memory."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor

from p2pnode.training.datasets.batches import Batch, map_tensors, moved

KEPT_BYTES_MAX = 2**27
"""Test outputs and labels are collected up to this many bytes before the user's metric functions are called on them.

Concatenating the collected batches takes as much memory again.
"""


@runtime_checkable
class Streaming(Protocol):
    """A streaming metric takes one batch at a time and computes its result at the end, as in torchmetrics."""

    def reset(self) -> object: ...
    def update(self, outputs: Batch, labels: Batch, /) -> object: ...
    def compute(self) -> object: ...


type _One = Callable[[Any, Any], Any] | Streaming

type Metric = _One | Mapping[str, _One]
"""A user's metric is a function of (outputs, labels), a `Streaming` metric, or a mapping of names to several of these.

A function receives the outputs and labels of all test samples, on the CPU. Each metric returns a number, or a mapping
of names to numbers. The first number measures the model's quality. A higher value is better, unless its metric has the
attribute `higher_is_better` with the value False, as the errors of torchmetrics do.
"""


class Metrics:
    """This class computes the user's metrics for one evaluation, from test batches that are added one by one.

    Its methods pass on any exception that a metric raises.

    Attributes:
        parts: the number of parts in which the metric functions received the samples. There are several if the samples
            exceed the memory limit or differ in shape. The results are then means over these parts.
        higher_is_better: what the first metric states about itself, or None if it states nothing.
    """

    def __init__(self, metric: Metric) -> None:
        name = getattr(metric, "__name__", type(metric).__name__).replace("<lambda>", "metric")
        self._metrics: Mapping[str, _One] = metric if isinstance(metric, Mapping) else {name: metric}
        self._streams = {name: each for name, each in self._metrics.items() if isinstance(each, Streaming)}
        self._functions = {name: each for name, each in self._metrics.items() if not isinstance(each, Streaming)}
        self._means: dict[str, dict[str, float]] = {name: {} for name in self._functions}
        stated = getattr(next(iter(self._metrics.values()), None), "higher_is_better", None)
        self.higher_is_better = stated if isinstance(stated, bool) else None
        self._kept: list[tuple[Batch, int]] = []
        self._bytes = self._samples = self.parts = 0
        for stream in self._streams.values():
            stream.reset()

    def add(self, outputs: Batch, labels: Batch, samples: int) -> None:
        """Adds the model's outputs and the labels of one test batch, which has `samples` samples, to the evaluation."""
        if self._bytes >= KEPT_BYTES_MAX:
            self._score_kept()
        batch = map_tensors(self._on_host, (outputs, labels))
        for stream in self._streams.values():
            stream.update(*moved(batch, getattr(stream, "device", "cpu")))
        if self._functions:
            self._kept.append((batch, samples))

    def result(self) -> dict[str, float]:
        """Returns the values of all metrics over the added batches, by name and in the user's order.

        Raises:
            ValueError: if the metrics return no number.
        """
        self._score_kept()
        found = self._means | {name: _numbers(name, stream.compute()) for name, stream in self._streams.items()}
        results: dict[str, float] = {}
        for name in self._metrics:
            results |= {f"{name}.{key}" if key in results else key: value for key, value in found[name].items()}
        if not results:
            raise ValueError("it gives no number")
        return results

    def _on_host(self, parts: list[Any]) -> object:
        if not isinstance(part := parts[0], Tensor):
            return part.to("cpu")
        self._bytes += part.numel() * part.element_size()
        return part.detach().cpu()

    def _score_kept(self) -> None:
        """Calls the metric functions on the collected batches, updates their means, and frees the batches."""
        kept, self._kept, self._bytes = self._kept, [], 0
        if kept:
            with suppress(RuntimeError, TypeError, ValueError):  # Batches of different shapes are scored one by one.
                kept = [(map_tensors(_joined, *(batch for batch, _ in kept)), sum(samples for _, samples in kept))]
        for batch, samples in kept:
            self._samples += samples
            self.parts += 1
            share = samples / self._samples
            for name, function in self._functions.items():
                means = self._means[name]
                for key, value in _numbers(name, function(*batch)).items():
                    means[key] = (1 - share) * means.get(key, 0.0) + share * value


def _numbers(name: str, result: Any) -> dict[str, float]:  # noqa: ANN401  as the metric returns it
    named = result if isinstance(result, Mapping) else {name: result}
    return {str(key): float(value) for key, value in named.items()}


def _joined(parts: list[Any]) -> Tensor:
    return torch.stack(parts) if isinstance(parts[0], Tensor) and not parts[0].dim() else torch.cat(parts)
