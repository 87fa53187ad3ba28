"""Ensures that a private sample leaves no trace but its gradient, in neither the model's state nor an error message."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, P2PNodeError, UserCodeError
from p2pnode.extensions.user_code import place_of
from p2pnode.training.datasets.failed_samples import sample_notes
from p2pnode.training.parameters.flat_model import FlatModel

COPIED_BYTES_MAX = 2**26
"""A snapshot copies at most this many bytes of the model's buffers and frozen parameters, the smallest tensors first.

The remaining tensors cannot be restored. For them, torch's version counter only detects a change.
"""


class Snapshot:
    """A snapshot saves the state of a model and its loss, so that the traces of a private sample's pass can be undone.

    The state consists of the parameters, the buffers, and the layers' attributes, including their lists, sets and
    dicts.
    """

    def __init__(self, model: FlatModel, loss: object) -> None:
        self._model = model
        self._vector = model.vector.clone()
        layers = [*nn.Module.modules(model.module), *(nn.Module.modules(loss) if isinstance(loss, nn.Module) else ())]
        held: list[Any] = [vars(layer) for layer in layers]
        held += [value for attributes in held for value in attributes.values() if type(value) in (list, set, dict)]
        self._containers = [(each, each.copy()) for each in held]
        values = (value for each in held for value in (each.values() if isinstance(each, dict) else each))
        tensors = {value for value in values if isinstance(value, Tensor) and not value.requires_grad}
        self._copies: list[tuple[Tensor, Tensor, Tensor]] = []
        self._versions: list[tuple[Tensor, int]] = []
        room = COPIED_BYTES_MAX
        for tensor in sorted(tensors, key=Tensor.numel):
            if tensor.layout == torch.strided and (room := room - tensor.nbytes) >= 0:
                self._copies.append((tensor, tensor.data, tensor.clone()))
            else:
                self._versions.append((tensor, tensor._version))

    def restore(self) -> None:
        """Puts the model and its loss back into the saved state, which undoes what forward and backward passes changed.

        Raises:
            ConfigError: if a pass changed a tensor of which the snapshot has no copy, because it is too large or not
                dense.
        """
        for container, content in self._containers:
            container.clear()
            (container.extend if isinstance(container, list) else container.update)(content)
        for tensor, memory, values in self._copies:
            # A comparison would make the host wait for a GPU. But some tensors cannot be written to, and need none.
            compares = memory.is_cpu or memory.is_inference() or _repeats_elements(memory)
            tensor.data = memory if compares and torch.equal(memory, values) else memory.copy_(values)
        self._model.load(self._vector)
        if any(tensor._version != version for tensor, version in self._versions):
            raise ConfigError(
                "privacy: training changes a large buffer or frozen parameter, which no noise covers",
                remedy="leave it unchanged in training",
                code="privacy.large-tensor-changed",
            )


def _repeats_elements(tensor: Tensor) -> bool:
    """Returns whether several elements of the tensor may share their memory, as after `expand` or `unfold`."""
    extent = 1
    for stride, size in sorted(zip(tensor.stride(), tensor.shape, strict=True)):
        if size > 1 and stride < extent:
            return True
        extent += (size - 1) * stride
    return False


@contextmanager
def withheld_errors() -> Iterator[None]:
    """Replaces any exception of the user's code in the block by a UserCodeError that names only its class and its line.

    The original message is withheld, because it may quote a private record. The index of a sample that could not be
    read is given. The errors of p2pnode itself and KeyboardInterrupt pass unchanged.
    """
    try:
        yield
    except P2PNodeError, KeyboardInterrupt:
        raise
    except BaseException as error:
        # The new error has no cause, because a traceback would print the message of its cause.
        samples = "".join(f". {note}" for note in sample_notes(error))
        raise UserCodeError(
            f"your code failed on private data: {type(error).__name__}{place_of(error)}. Its message is withheld, "
            f"because it may quote a record{samples}",
            remedy="run that code on your data outside the node to see it",
            code="user-code.failed-on-private-data",
        ) from None
