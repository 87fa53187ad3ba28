"""Lays out a model's parameters as one vector, and its gradients as another.

Nodes exchange and aggregate this vector. Only trainable parameters are in it. Frozen parameters and constants are equal
at every node. Running statistics are recomputed from the node's own data before each evaluation. So the vector is all
that a node takes from its peers, and the aggregation rule defends all of it.
"""

import copy
import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, NonFinite, ShapeMismatch, TrainingError
from p2pnode.training.parameters.normalisation import kept_in_evaluation, norm_layers
from p2pnode.training.parameters.personal import is_personal, require_parts
from p2pnode.training.parameters.tensors import obstacle_to_exchange

_SWAPPED_AT_ONCE = 2**20


class FlatModel:
    """A module whose trainable parameters live in `vector` and whose gradients live in `gradient`, both float32.

    Parameters of another dtype are rounded copies of their part of the vector, and their gradients add up in float32.
    So small steps are not lost, as they would be in bfloat16.

    Code that gives a parameter or its gradient other memory, as by `weight.data = …`, keeps its effect: see `reattach`.

    Attributes:
        vector: (d,) float32, contiguous: the exchanged parameters, in the module's order, and then the personal ones.
        gradient: (d,) float32, contiguous, in the same order.
        exchanged, personal: the two parts of `vector`, which share its memory.
        named: the trainable parameters by name, in the order of `vector`.
        norm_layers: the layers with running statistics; see `normalisation.norm_layers`.
        kept_in_evaluation: the layers that `train` leaves in evaluation mode.
    """

    def __init__(self, module: nn.Module, device: torch.device, personal: str | None = None) -> None:
        """Move the module to the device and its parameters into one vector.

        Args:
            personal: as in `exchanged_parameters`.

        Raises:
            ConfigError, TrainingError: as in `exchanged_parameters`.
        """
        self.module = module.to(device)
        self.norm_layers = list(norm_layers(module).values())
        self.kept_in_evaluation = kept_in_evaluation(module)
        exchanged = exchanged_parameters(module, personal)
        self.named = exchanged | trainable_parameters(module)
        self._parameters = list(self.named.values())
        self.vector = torch.cat([parameter.detach().reshape(-1).float() for parameter in self._parameters])
        length = sum(parameter.numel() for parameter in exchanged.values())
        self.exchanged, self.personal = self.vector[:length], self.vector[length:]
        self.gradient = torch.zeros_like(self.vector)
        self._rounded: list[tuple[nn.Parameter, Tensor, Tensor]] = []
        self._exact: list[tuple[nn.Parameter, Tensor, Tensor]] = []
        self._resting = set(self.kept_in_evaluation)
        """With the layers that the model's own passes put in evaluation mode."""
        self.changes_itself = False
        """Whether a pass inside `unchanged` has written to a trainable parameter."""
        for parameter, values, slopes in self._views(self.vector, self.gradient):
            if parameter.dtype == torch.float32:
                parameter.data, parameter.grad = values, slopes
                self._exact.append((parameter, values, slopes))
            else:
                parameter.grad = torch.zeros_like(parameter)
                self._rounded.append((parameter, values, slopes))

    def train(self) -> None:
        """Put the module in training mode, but for the layers that the user keeps in evaluation mode."""
        self.module.train()
        for layer in self.kept_in_evaluation:
            layer.training = False

    def load(self, vector: Tensor) -> None:
        """Copy a (d,) float32 vector, on any device, into the parameters.

        Raises:
            ShapeMismatch: if it has another shape or dtype; nothing changes.
        """
        require_like(vector, self.vector)
        self.reattach()
        self.vector.copy_(vector)
        self.refresh()

    def refresh(self) -> None:
        """Update the rounded parameters after `vector` was changed in place."""
        for parameter, values, _ in self._rounded:
            parameter.data.copy_(values)

    def swap(self, vector: Tensor) -> None:
        """Exchange the parameters with the content of a vector on their device, without a third vector."""
        for own, other in zip(
            torch.split(self.vector, _SWAPPED_AT_ONCE), torch.split(vector, _SWAPPED_AT_ONCE), strict=True
        ):
            kept = own.clone()
            own.copy_(other)
            other.copy_(kept)
        self.refresh()

    def reattach(self) -> None:
        """Bring parameters and gradients that got other memory back into the vectors, with their new values."""
        for parameter, values, slopes in self._exact:
            if parameter.data_ptr() != values.data_ptr():
                parameter.data = values.copy_(parameter.data)
            if parameter.grad is not slopes:
                parameter.grad = slopes if parameter.grad is None else slopes.add_(parameter.grad)

    def ignored_changes(self) -> list[str]:
        """What the user's code has changed since the start, and the training cannot follow.

        Raises:
            ConfigError: if there is a trainable parameter outside the vector.
        """
        known, found = set(self._parameters), []
        for name, parameter in self.module.named_parameters():
            if parameter.requires_grad and parameter not in known:
                raise ConfigError(
                    f"model: {name} was unfrozen, added or replaced in training, but the genesis fixes the trainable "
                    "parameters",
                    remedy="assign to its .data; or make it trainable from the start, with an lr of 0",
                    code="model.trainable-parameters-changed",
                )
        if name := next((name for name, parameter in self.named.items() if not parameter.requires_grad), ""):
            found.append(f"model: {name} was frozen in training, but momentum and the peers' updates still move it")
        layers = self.module.named_modules() if self.module.training else ()
        if name := next((name for name, layer in layers if not layer.training and layer not in self._resting), ""):
            found.append(
                f"model: {name} was put in evaluation mode, but each step calls model.train(). Remedy: do it before "
                "the training, or in the model's own train()"
            )
        return found

    @contextmanager
    def unchanged(self) -> Iterator[None]:
        """Undo afterwards what passes write to the trainable parameters, as `Embedding(max_norm=…)` does."""
        self.reattach()
        before = self.vector.clone()
        try:
            yield
        finally:
            self.reattach()
            self.changes_itself |= not torch.equal(before, self.vector)
            self.load(before)
            if self.module.training:
                self._resting.update(layer for layer in self.module.modules() if not layer.training)

    @contextmanager
    def parameters_in(self, vector: Tensor, gradient: Tensor) -> Iterator[None]:
        """Inside, all trainable parameters are float32 and lie in this vector, and their gradients in the other.

        Whatever an optimiser does to the parameters ends in this vector. If that is the model's own, `refresh` it.
        """
        self.reattach()
        own = [(parameter, parameter.data, _gradient_of(parameter)) for parameter in self._parameters]
        try:
            _place(views := list(self._views(vector, gradient)))
            yield
            for parameter, values, _ in views:
                if parameter.data_ptr() != values.data_ptr():
                    values.copy_(parameter.data)
        finally:
            _place(own)

    @contextmanager
    def constant(self) -> Iterator[None]:
        """Inside, no pass keeps what a gradient of the parameters needs.

        Unlike `torch.no_grad`, it lets models and losses differentiate by their inputs, as forces and physics need.
        """
        trainable = [parameter for parameter in self.module.parameters() if parameter.requires_grad]
        for parameter in trainable:
            parameter.requires_grad = False
        try:
            yield
        finally:
            for parameter in trainable:
                parameter.requires_grad = True

    def backward(self, loss: Tensor) -> None:
        """Set `gradient` to the gradient of a scalar loss."""
        self.accumulate([loss])

    def differentiate(self, loss: Tensor) -> None:
        """As `backward`, without the passes that zero and add. Only for models whose code ignores `.grad`."""
        parameters, _, parts = zip(*self._exact, *self._rounded, strict=True)
        for slopes, found in zip(parts, torch.autograd.grad(loss, parameters, materialize_grads=True), strict=True):
            slopes.copy_(found)

    def accumulate(self, losses: Iterable[Tensor], copies: Sequence["FlatModel"] = ()) -> Tensor:
        """Set `gradient` to that of the sum of some scalar losses, and return the sum, on the device.

        Each loss is differentiated before the next is requested, so only one graph is in memory.

        Args:
            copies: replicas on any devices that took part in the losses. Their gradients are added to this one's.

        Raises:
            TrainingError: if a loss is not a scalar.
        """
        models = (self, *copies)
        for model in models:
            model._zero_gradients()
        total = torch.zeros((), device=self.vector.device)
        for loss in losses:
            require_scalar(loss)
            torch.autograd.backward(loss)
            for model in models:
                model.reattach()
                model._collect_rounded()
            total = total + loss.detach()
        for other in copies:
            self.gradient.add_(other.gradient.to(self.gradient.device))
        return total

    def _views(self, vector: Tensor, gradient: Tensor) -> Iterator[tuple[nn.Parameter, Tensor, Tensor]]:
        """Each trainable parameter with its part of two vectors, in its shape."""
        sizes = [parameter.numel() for parameter in self._parameters]
        parts = zip(self._parameters, torch.split(vector, sizes), torch.split(gradient, sizes), strict=True)
        return ((each, values.view(each.shape), slopes.view(each.shape)) for each, values, slopes in parts)

    def _zero_gradients(self) -> None:
        self.reattach()
        self.gradient.zero_()
        for parameter, _, _ in self._rounded:
            _gradient_of(parameter).zero_()

    def _collect_rounded(self) -> None:
        """Add the gradients of rounded parameters to the vector, and zero them. Keep what code wrote to them."""
        for parameter, values, slopes in self._rounded:
            if not torch.equal(parameter.data, rounded := values.to(parameter.dtype)):
                values.copy_(values.where(parameter.data == rounded, parameter.data))
            slopes.add_(_gradient_of(parameter))
            _gradient_of(parameter).zero_()


def copied(module: nn.Module) -> nn.Module:
    """A deep copy of the module, with its ties, frozen parameters and gradient hooks.

    Layers with weight normalisation or pruning keep results of an earlier pass, which are copied without their history.

    Raises:
        ConfigError: if the module cannot be copied.
    """
    kept = [value for layer in module.modules() for value in vars(layer).values() if isinstance(value, Tensor)]
    try:
        made = copy.deepcopy(module, {id(value): value.detach().clone() for value in kept if not value.is_leaf})
    except (RuntimeError, TypeError) as error:
        raise ConfigError(
            f"model: it cannot be copied: {error}",
            remedy="let copy.deepcopy(model) work, or give a function that makes the model, and name one device",
            code="model.not-copyable",
        ) from error
    for own, new in zip(module.parameters(), made.parameters(), strict=True):
        if own.requires_grad:
            for hook in (own._backward_hooks or {}).values():
                new.register_hook(hook)  # type: ignore[no-untyped-call]
            for hook in (own._post_accumulate_grad_hooks or {}).values():
                new.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]
    return made


def exchanged_parameters(module: nn.Module, personal: str | None) -> dict[str, nn.Parameter]:
    """The parameters that nodes exchange by name, in order, tied ones once: all trainable ones but the personal.

    Args:
        personal: the part that stays at each node; see `p2pnode.training.parameters.personal`. None: all are exchanged.

    Raises:
        ConfigError: if nothing that trains is personal, no parameter is exchanged, or one is both.
        TrainingError: as in `trainable_parameters`.
    """
    trainable = trainable_parameters(module)
    if personal is None:
        return trainable
    require_parts(module, personal)
    within: set[nn.Parameter] = set()
    elsewhere: set[nn.Parameter] = set()
    for name, parameter in module.named_parameters(remove_duplicate=False):
        if parameter.requires_grad:
            (within if is_personal(name, personal) else elsewhere).add(parameter)
    statistics = any(is_personal(name, personal) for name, _ in module.named_buffers())
    if not (within or statistics) or not elsewhere:
        raise ConfigError(
            f"personal = {personal!r}: {'none' if elsewhere else 'all'} of the trainable parameters are in it",
            remedy=f"name a part of the model, such as {next(reversed(trainable)).rpartition('.')[0] or 'head'}",
            code="personal.none-or-all",
        )
    if within & elsewhere:
        raise ConfigError(
            f"personal = {personal!r}: a parameter in it is tied to one outside, which is exchanged",
            remedy="untie them, or name a part that holds both",
            code="personal.tied-to-exchanged",
        )
    return {name: parameter for name, parameter in trainable.items() if parameter in elsewhere}


def trainable_parameters(module: nn.Module) -> dict[str, nn.Parameter]:
    """The trainable parameters by name, in order, tied ones once.

    Raises:
        TrainingError: if there are none, or rounds cannot exchange one.
    """
    named = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    if not named:
        raise TrainingError("the model has no trainable parameter", remedy="set requires_grad on one")
    for name, parameter in named.items():
        if found := obstacle_to_exchange(parameter):
            raise TrainingError(f"parameter {name} {found.text}", remedy=found.remedy, code=found.code)
    return named


def unflatten(module: nn.Module) -> None:
    """Give each parameter its own memory again, as before `FlatModel`."""
    for parameter in module.parameters():
        if parameter.requires_grad:
            parameter.data = parameter.data.clone()
            parameter.grad = None


def require_scalar(loss: object) -> None:
    """Check that a loss is a tensor with one number.

    Raises:
        TrainingError: if not.
    """
    if not isinstance(loss, Tensor):
        raise TrainingError(f"the loss is a {type(loss).__name__}", remedy="return only the tensor to minimise")
    if loss.numel() != 1:
        raise TrainingError(f"the loss has shape {tuple(loss.shape)}", remedy="return its mean, a scalar")


def require_like(vector: Tensor, model: Tensor) -> None:
    """Check that a vector has the model's shape and dtype.

    Raises:
        ShapeMismatch: if not.
    """
    if vector.shape != model.shape or vector.dtype != model.dtype:
        raise ShapeMismatch(
            f"a vector has shape {tuple(vector.shape)} and {vector.dtype}, the model "
            f"{tuple(model.shape)} and {model.dtype}; every member must train the same task"
        )


def to_host(vector: Tensor) -> Tensor:
    """The vector in host memory, pinned for copies from a GPU: 0.7 ms instead of 24 ms for 10 million numbers."""
    if not vector.is_cuda:
        return vector
    with torch.cuda.device(vector.device):
        return torch.empty_like(vector, device="cpu", pin_memory=True).copy_(vector)


def require_finite(vector: Tensor, t: int) -> None:
    """Check that a vector of step t has no NaN and no infinity.

    Raises:
        NonFinite: if it has.
    """
    if not is_finite(vector):
        raise NonFinite(f"step {t} leads to NaN or infinity; a smaller lr may keep it finite")


def is_finite(tensor: Tensor) -> bool:
    """Whether it has no NaN and no infinity."""
    # NaN and infinity survive every sum, which takes half the time of aminmax. Finite numbers may overflow in it, too.
    return math.isfinite(abs(tensor.detach().sum().item())) or bool(tensor.isfinite().all())


def _place(parameters: Iterable[tuple[nn.Parameter, Tensor, Tensor]]) -> None:
    """Give each parameter these values and this gradient, which share memory with it."""
    for parameter, values, gradient in parameters:
        parameter.grad = None  # it would need the dtype of the values
        parameter.data, parameter.grad = values, gradient


def _gradient_of(parameter: nn.Parameter) -> Tensor:
    if parameter.grad is None:  # after zero_grad
        parameter.grad = torch.zeros_like(parameter)
    return parameter.grad
