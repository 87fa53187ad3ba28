"""Refuses a script that trains parameters outside the model, which the members do not get.

Examples are the class centres of a margin loss, a separate head, and a GAN's critic. They share a backward pass with
the model. An unrelated model in the same script does not.
"""

from torch import Tensor, nn
from torch.optim import Optimizer

from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import script_line
from p2pnode.loop.checks.check import Check
from p2pnode.loop.hooks import on_gradients
from p2pnode.loop.steps import held

_WATCHED_STEPS = 20
"""Of one optimizer, while hooks follow its gradients."""

_OPTIMIZERS_MAX = 16
"""A loop may make a new optimizer for each batch."""


class Outsiders(Check):
    _watched: tuple[Optimizer, ...] = ()
    _steps_left = 0
    _found = ""
    """Names the optimizer and its line. The hook that finds it must not raise inside a backward pass."""

    def require_whole_model(self) -> None:
        if self._found:
            entry = self.model.entry
            raise ConfigError(
                f"{self._found} trains parameters together with the model that are not part of it, so the members "
                "would not exchange them",
                remedy=f"{entry.hold_all}. To keep a part of the model at this site, give {entry.name} personal=. If "
                "they are inputs, such as adversarial noise, make them plain tensors instead of nn.Parameter",
                code="optimizer.parameters-outside-model",
            )

    def other_step(self, optimizer: Optimizer) -> None:
        self.require_whole_model()
        self._steps_left -= 1
        if optimizer not in self._watched and len(self._watched) < _OPTIMIZERS_MAX:
            self._watched, self._steps_left = (*self._watched, optimizer), _WATCHED_STEPS * (len(self._watched) + 1)
            self._follow(optimizer, script_line())
        elif not self._steps_left:
            self.hooks.close()

    def _follow(self, optimizer: Optimizer, line: str) -> None:
        inside = set(nn.Module.parameters(self.model.module))
        latest: dict[bool, int] = {}

        def note(parameter: Tensor, backward: int) -> None:
            latest[parameter in inside] = backward
            if latest.get(parameter not in inside) == backward:
                self._found = f"{line}: {type(optimizer).__name__}"

        if outside := [each for each in held(optimizer) if isinstance(each, nn.Parameter) and each not in inside]:
            self.hooks.enter_context(on_gradients([each for each in (*inside, *outside) if each.requires_grad], note))
