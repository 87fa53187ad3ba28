"""Makes an unchanged script train as an attacker: each of its optimizer steps is replaced by one of the attacker's.

The script keeps its own data, loss and backward pass. The attacker notes the weights and their gradients during that
pass, so it does not matter which optimizer follows, or when the script clears the gradients.
"""

from collections.abc import Sequence
from contextlib import ExitStack

import torch
from torch import Tensor

from p2pnode.errors import ConfigError
from p2pnode.loop import hooks
from p2pnode.testbed.attacks.aiming.aims import Aim
from p2pnode.testbed.attacks.aiming.training import AttackerOptimizer
from p2pnode.training.parameters.sharded import is_sharded
from p2pnode.training.parameters.tensors import assign


class ScriptSteering:
    """The `Steering` of a script's exchanged parameters. Under torchrun, it uses the gradients of the first rank.

    Raises:
        ConfigError: if the parameters are sharded.
    """

    def __init__(self, parameters: Sequence[Tensor], aim: Aim) -> None:
        if any(map(is_sharded, parameters)):
            raise ConfigError(
                "--attack: an attacker that trains needs its whole model in one process, and FSDP has sharded it",
                remedy="run the attacker's script without fully_shard, or choose another attack",
                code="attack.needs-whole-model",
            )
        self._parameters, self._optimizer = parameters, AttackerOptimizer(aim)
        self._weights: dict[Tensor, Tensor] = {}
        self._gradients: dict[Tensor, Tensor] = {}
        self._has_stepped = False
        self._hooks = ExitStack()
        self._hooks.enter_context(hooks.on_gradients([one for one in parameters if one.requires_grad], self._note))

    def _note(self, parameter: Tensor, _backward_pass: int) -> None:
        """Of several passes before a step, the first has the step's weights, and the last has the whole gradient."""
        if parameter not in self._weights:
            self._weights[parameter] = _flat_copy(parameter)
        if parameter.grad is not None:
            self._gradients[parameter] = _flat_copy(parameter.grad)

    def replace_step(self) -> None:
        """Undoes the step that the script has just taken, and takes the attacker's.

        Raises:
            ConfigError: if the script computes its gradients without `backward`.
        """
        if not self._gradients and not self._has_stepped:
            raise ConfigError(
                "--attack: an attacker that trains needs the gradients of backward(), and the script has none",
                remedy="choose another attack, or let the attacker's script raise its loss by itself",
                code="attack.needs-backward",
            )
        weights = {one: self._weights.pop(one) if one in self._weights else _flat_copy(one) for one in self._parameters}
        gradient = torch.cat([self._gradients.pop(one, torch.zeros_like(flat)) for one, flat in weights.items()])
        vector = torch.cat([*weights.values()])
        self._optimizer.step(vector, gradient)
        for parameter, values in zip(weights, vector.split_with_sizes([one.numel() for one in weights]), strict=True):
            assign(parameter, values.view(parameter.shape))
        self._has_stepped = True

    def close(self) -> None:
        self._hooks.close()


def _flat_copy(tensor: Tensor) -> Tensor:
    return tensor.detach().to_dense().to("cpu", torch.float32, copy=True).flatten()
