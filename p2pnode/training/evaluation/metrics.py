"""Computes a user's metrics over the test batches, in bounded memory."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Protocol, TypeAlias, runtime_checkable

import torch
from torch import Tensor

from p2pnode.training.datasets.batches import Batch, map_tensors, moved

KEPT_BYTES_MAX = 2**27
"""Memory for outputs and labels that wait for a metric function. Joining them takes as much again."""


@runtime_checkable
class Streaming(Protocol):
    """A metric that takes one batch at a time, as those of torchmetrics do."""

    def reset(self) -> object: ...
    def update(self, outputs: Batch, labels: Batch, /) -> object: ...
    def compute(self) -> object: ...


_One: TypeAlias = Callable[[Any, Any], Any] | Streaming

Metric: TypeAlias = _One | Mapping[str, _One]
"""A function of (outputs, labels) of all test samples on the CPU, a `Streaming` metric, or several by name. Each gives
a number, or several by name. The first number is the quality; higher is better."""


class Metrics:
    """One evaluation by the user's metrics. Its methods pass on what these raise.

    Attributes:
        parts: in how many parts the functions got the samples. With several, their results are means over these.
    """

    def __init__(self, metric: Metric) -> None:
        name = getattr(metric, "__name__", type(metric).__name__).replace("<lambda>", "metric")
        self._metrics: Mapping[str, _One] = metric if isinstance(metric, Mapping) else {name: metric}
        self._streams = {name: each for name, each in self._metrics.items() if isinstance(each, Streaming)}
        self._functions = {name: each for name, each in self._metrics.items() if not isinstance(each, Streaming)}
        self._means: dict[str, dict[str, float]] = {name: {} for name in self._functions}
        self._kept: list[tuple[Batch, int]] = []
        self._bytes = self._samples = self.parts = 0
        for stream in self._streams.values():
            stream.reset()

    def add(self, outputs: Batch, labels: Batch, samples: int) -> None:
        if self._bytes >= KEPT_BYTES_MAX:
            self._score_kept()
        batch = map_tensors(self._on_host, (outputs, labels))
        for stream in self._streams.values():
            stream.update(*moved(batch, getattr(stream, "device", "cpu")))
        if self._functions:
            self._kept.append((batch, samples))

    def result(self) -> dict[str, float]:
        """All numbers by name, in the user's order."""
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
        kept, self._kept, self._bytes = self._kept, [], 0
        if kept:
            with suppress(RuntimeError, TypeError, ValueError):  # batches of different shapes count one by one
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
