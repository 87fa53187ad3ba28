"""Traces torch's recurrent layers as ONNX's operators LSTM, GRU and RNN, so that they take sequences of any length.

Torch's exporter unrolls these layers to learn their shapes, which fixes the length. Recent releases avoid that for the
first LSTM or GRU that a process exports, but then still declare the example's length for the outputs. They cannot
trace packed sequences at all.

In a trace, a `PackedSequence` stays padded: its `data` have the shape (length, batch, features), and its `batch_sizes`
hold the length of each sequence, in the shape (1, batch). That is what ONNX's operators take.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence
from torch.overrides import TorchFunctionMode


@dataclass(frozen=True)
class _Operator:
    """An ONNX operator that computes one recurrent layer.

    Args:
        gates: the index among torch's gates of each of ONNX's gates.
        activation: the activation of a plain RNN.
    """

    name: str
    gates: tuple[int, ...]
    activation: str | None = None

    def attributes(self, hidden: int, directions: int) -> dict[str, Any]:
        found: dict[str, Any] = {"hidden_size": hidden, "direction": "forward" if directions == 1 else "bidirectional"}
        if self.name == "GRU":
            found["linear_before_reset"] = 1
        if self.activation is not None:
            found["activations"] = [self.activation] * directions
        return found

    def reordered(self, weight: Tensor) -> Tensor:
        gates = weight.chunk(len(self.gates))
        return torch.cat([gates[index] for index in self.gates])


_OPERATORS: Mapping[object, _Operator] = {
    torch.lstm: _Operator("LSTM", (0, 3, 1, 2)),
    torch.gru: _Operator("GRU", (1, 0, 2)),
    torch.rnn_tanh: _Operator("RNN", (0,), "Tanh"),
    torch.rnn_relu: _Operator("RNN", (0,), "Relu"),
}


@contextmanager
def as_onnx_operators(module: nn.Module) -> Iterator[None]:
    """Within this block, the module's recurrent layers leave an ONNX operator in a trace, and compute no values."""
    layers, mode = [layer for layer in nn.Module.modules(module) if isinstance(layer, nn.RNNBase)], _Recurrence()
    with ExitStack() as stack:
        for layer in layers:
            stack.enter_context(layer.register_forward_pre_hook(mode.unpack))
            stack.enter_context(layer.register_forward_hook(mode.pack))
        if layers:
            stack.enter_context(mode)
        yield


class _Recurrence(TorchFunctionMode):
    """Replaces torch's recurrent functions. ONNX has no LSTM with projections, so that one is left to torch."""

    def __init__(self) -> None:
        super().__init__()
        self._lengths: Tensor | None = None

    def unpack(self, layer: nn.RNNBase, arguments: tuple[Any, ...]) -> tuple[Any, ...]:
        """Gives a layer the padded data of a packed sequence in their first order, and notes their lengths."""
        if not arguments or not isinstance(packed := arguments[0], PackedSequence):
            return arguments
        steps, lengths, order = packed.data, packed.batch_sizes[0], packed.unsorted_indices
        steps, self._lengths = (steps, lengths) if order is None else (steps.index_select(1, order), lengths[order])
        return steps.transpose(0, 1) if layer.batch_first else steps, *arguments[1:]

    def pack(self, layer: nn.RNNBase, _: object, results: tuple[Any, ...]) -> tuple[Any, ...]:
        lengths, self._lengths = self._lengths, None
        if lengths is None:
            return results
        return PackedSequence(results[0].transpose(0, 1) if layer.batch_first else results[0], lengths[None]), results[
            1
        ]

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:  # noqa: ANN401
        if func is torch._pack_padded_sequence:
            padded, lengths, batch_first = args
            return padded.transpose(0, 1) if batch_first else padded, lengths[None]
        if func is torch._pad_packed_sequence:
            return _padded(*args)
        if func in _OPERATORS and not kwargs:
            inputs, first, weights, has_biases, _, _, _, bidirectional, batch_first = args
            states = [first] if isinstance(first, Tensor) else list(first)
            if states[0].shape[-1] == states[-1].shape[-1]:
                each = 4 if has_biases else 2
                by_direction = [weights[at : at + each] for at in range(0, len(weights), each)]
                steps = inputs.transpose(0, 1) if batch_first else inputs
                outputs, *last = _layers(
                    _OPERATORS[func], steps, self._lengths, states, by_direction, 1 + bidirectional
                )
                return outputs.transpose(0, 1) if batch_first else outputs, *last
        return func(*args, **(kwargs or {}))


def _padded(steps: Tensor, sizes: Tensor, batch_first: bool, padding: float, total: int) -> tuple[Tensor, Tensor]:
    """Returns what `pad_packed_sequence` does. Its `total` is the constant 1 unless the caller has chosen a length."""
    lengths = sizes[0]
    places = torch.arange(lengths.max().item() if type(total) is int and total == 1 else total, device="cpu")
    steps = steps.index_select(0, places.clamp(max=steps.shape[0] - 1))
    steps = steps.masked_fill((places[:, None] >= lengths)[..., None], padding)
    return steps.transpose(0, 1) if batch_first else steps, lengths


def _layers(
    operator: _Operator,
    steps: Tensor,
    lengths: Tensor | None,
    states: Sequence[Tensor],
    weights: Sequence[Sequence[Tensor]],
    directions: int,
) -> list[Tensor]:
    """Returns the last layer's outputs of shape (length, batch, directions · hidden), and then the final states.

    Args:
        steps: the inputs, of shape (length, batch, features).
        lengths: the length of each sequence, or None if all have the full length.
        states: the initial hidden state, and an LSTM's cell state. Each is (layers · directions, batch, hidden).
        weights: for each layer and direction, the weights of the inputs and of the state, and then any biases.
    """
    length, batch, hidden = *steps.shape[:2], states[0].shape[2]
    lengths, last = None if lengths is None else lengths.int(), []
    for begin in range(0, len(weights), directions):
        own = slice(begin, begin + directions)
        kinds = zip(*weights[own], strict=True)
        of_inputs, of_state, *biases = [torch.stack([operator.reordered(each) for each in kind]) for kind in kinds]
        bias = torch.cat(biases, 1) if biases else None
        outputs, *final = torch.onnx.ops.symbolic_multi_out(
            operator.name,
            [steps, of_inputs, of_state, bias, lengths, *[state[own] for state in states]],
            operator.attributes(hidden, directions),
            dtypes=[steps.dtype] * (1 + len(states)),
            shapes=[(length, directions, batch, hidden), *[(directions, batch, hidden)] * len(states)],
        )
        steps = torch.cat([outputs[:, direction] for direction in range(directions)], 2)
        last.append(final)
    return [steps, *[torch.cat(kind) for kind in zip(*last, strict=True)]]
