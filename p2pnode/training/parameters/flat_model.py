"""Lays out a model's parameters as one vector, and its gradients as another.

Nodes exchange and aggregate the vector of parameters. It holds only trainable parameters. Frozen parameters and
constants are equal at every node. Running statistics are recomputed from the node's own data before each evaluation.
So the vector is all that a node takes from its peers, and the aggregation rule defends all of it.
"""

import copy
import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, NonFinite, ShapeMismatch, TrainingError
from p2pnode.training.parameters.methods import invoke, set_mode
from p2pnode.training.parameters.normalisation import kept_in_evaluation, norm_layers
from p2pnode.training.parameters.personal import is_personal, require_parts
from p2pnode.training.parameters.tensors import obstacle_to_exchange

_AT_ONCE = 2**20
"""Swapping and comparing vectors handle this many numbers at once, which bounds their temporary memory."""


class FlatModel:
    """Wraps a module, and keeps its trainable parameters in one float32 `vector` and their gradients in `gradient`.

    A parameter of another dtype is a rounded copy of its part of the vector, and its gradients add up in float32. So
    small steps are not lost, as they would be in bfloat16.

    The user's code may give a parameter or its gradient other memory, as `weight.data = …` does. Such an assignment
    keeps its effect, because `reattach` copies the new values back into the vectors.

    Attributes:
        vector: The contiguous (d,) float32 vector of all trainable parameters. The exchanged parameters come first, in
            the module's order. The personal parameters, which stay at this site, follow.
        gradient: The contiguous (d,) float32 vector of their gradients, in the same order.
        shared_parameters: The parameters that the nodes exchange.
        exchanged, personal: The two parts of `vector`, as views that share its memory.
        named: The trainable parameters by name, in the order of `vector`.
        norm_layers: The layers whose running statistics change in training, such as BatchNorm.
        kept_in_evaluation: The layers that `train` leaves in evaluation mode.
    """

    def __init__(
        self, module: nn.Module, device: torch.device, personal: str | None = None, vector: Tensor | None = None
    ) -> None:
        """Moves the module to the device, and its trainable parameters into one vector.

        Args:
            personal: The comma-separated names of the layers that stay at this site, or None if all are exchanged.
            vector: The `vector` of an equal model, if both are to share its memory.

        Raises:
            ConfigError: `personal` does not divide the model into a personal and an exchanged part.
            TrainingError: The module has no trainable parameter, or one that nodes cannot exchange.
        """
        invoke(module, "to", device)
        self.module = module
        self.norm_layers = list(norm_layers(module).values())
        self.kept_in_evaluation = kept_in_evaluation(module)
        exchanged = exchanged_parameters(module, personal)
        self.named, self.shared_parameters = exchanged | trainable_parameters(module), list(exchanged.values())
        self._parameters = list(self.named.values())
        if vector is None:
            vector = torch.cat([parameter.detach().reshape(-1).float() for parameter in self._parameters])
        self.vector = vector
        length = sum(parameter.numel() for parameter in exchanged.values())
        self.exchanged, self.personal = self.vector[:length], self.vector[length:]
        self.gradient = torch.zeros_like(self.vector)
        self._rounded: list[tuple[nn.Parameter, Tensor, Tensor]] = []
        self._exact: list[tuple[nn.Parameter, Tensor, Tensor]] = []
        self._resting = set(self.kept_in_evaluation)
        """These layers may be in evaluation mode without a warning: the user or the model's passes put them there."""
        self.changes_itself = False
        """This flag is true once a forward pass inside `unchanged` has written to a trainable parameter."""
        self.watched: set[nn.Parameter] = set()
        """`accumulate` finds out which of these parameters get no gradient, without reading the device."""
        self.without_gradient: set[nn.Parameter] = set()
        """These watched parameters got no gradient in the last `accumulate`."""
        for parameter, values, slopes in self._views(self.vector, self.gradient):
            if parameter.dtype == torch.float32:
                parameter.data, parameter.grad = values, slopes
                self._exact.append((parameter, values, slopes))
            else:
                parameter.grad = torch.zeros_like(parameter)
                self._rounded.append((parameter, values, slopes))

    def train(self) -> None:
        """Puts the module in training mode, except for the layers that the user keeps in evaluation mode."""
        set_mode(self.module, training=True)
        for layer in self.kept_in_evaluation:
            layer.training = False

    def load(self, vector: Tensor) -> None:
        """Copies a (d,) float32 vector, which may be on any device, into the trainable parameters.

        Raises:
            ShapeMismatch: The vector has another shape or dtype. The parameters are then unchanged.
        """
        require_like(vector, self.vector)
        self.reattach()
        self.vector.copy_(vector)
        self.refresh()

    def refresh(self) -> None:
        """Copies `vector` into the parameters that are not float32, and so do not share its memory.

        Call it after changing `vector` in place.
        """
        for parameter, values, _ in self._rounded:
            parameter.data.copy_(values)

    def swap(self, vector: Tensor) -> None:
        """Swaps the values of the trainable parameters with the contents of `vector`, which is on the same device.

        It works in chunks, so it needs no memory for a third vector.
        """
        for own, other in zip(torch.split(self.vector, _AT_ONCE), torch.split(vector, _AT_ONCE), strict=True):
            kept = own.clone()
            own.copy_(other)
            other.copy_(kept)
        self.refresh()

    def reattach(self) -> None:
        """Makes the float32 parameters and their gradients views of the flat vectors again, if code gave them other
        memory.

        A parameter's new values are copied into `vector`, and a new gradient is added to `gradient`.
        """
        for parameter, values, slopes in self._exact:
            if parameter.data_ptr() != values.data_ptr():
                parameter.data = values.copy_(parameter.data)
            if parameter.grad is not slopes:
                parameter.grad = slopes if parameter.grad is None else slopes.add_(parameter.grad)

    def ignored_changes(self) -> list[str]:
        """Returns warnings about changes that the user's code made to the model during training, and that have no
        effect.

        It reports a parameter that was frozen since the start, and a layer that was put in evaluation mode.

        Raises:
            ConfigError: The model now has a trainable parameter that is not in the vector.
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
        """Restores the trainable parameters at the end of the block, and so undoes what forward passes wrote to them.

        For example, `Embedding(max_norm=…)` writes to its weight. If anything was written, `changes_itself` becomes
        true.
        """
        self.reattach()
        before = self.vector.clone()
        try:
            yield
        finally:
            self.reattach()
            # On a GPU, comparing the whole vectors at once would take a quarter of a vector more.
            pairs = zip(torch.split(before, _AT_ONCE), torch.split(self.vector, _AT_ONCE), strict=True)
            self.changes_itself |= bool(torch.stack([(one != other).any() for one, other in pairs]).any())
            self.load(before)
            if self.module.training:
                self._resting.update(layer for layer in nn.Module.modules(self.module) if not layer.training)

    @contextmanager
    def parameters_in(self, vector: Tensor, gradient: Tensor) -> Iterator[None]:
        """Makes the trainable parameters float32 views of `vector`, and their gradients views of `gradient`, for the
        block.

        Whatever an optimizer does to the parameters inside the block ends up in `vector`. If that is the model's own
        vector, call `refresh` afterwards.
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
        """Freezes the trainable parameters for the block, so that no pass keeps what their gradients would need.

        Unlike `torch.no_grad`, it still lets a model or loss differentiate with respect to its inputs, as models of
        forces and of physics do.
        """
        trainable = [parameter for parameter in nn.Module.parameters(self.module) if parameter.requires_grad]
        for parameter in trainable:
            parameter.requires_grad = False
        try:
            yield
        finally:
            for parameter in trainable:
                parameter.requires_grad = True

    def differentiate(self, loss: Tensor) -> None:
        """Sets `gradient` to the gradient of a scalar loss, without the steps of `accumulate` that zero and add.

        Use it only for models whose code ignores `.grad`.
        """
        parameters, _, parts = zip(*self._exact, *self._rounded, strict=True)
        for slopes, found in zip(parts, torch.autograd.grad(loss, parameters, materialize_grads=True), strict=True):
            slopes.copy_(found)

    def accumulate(self, losses: Iterable[Tensor], copies: Sequence[FlatModel] = ()) -> Tensor:
        """Sets `gradient` to the gradient of the sum of the scalar losses, and returns that sum on the model's device.

        Each loss is differentiated before the next is requested, so only one graph is in memory.

        Args:
            copies: Replicas of the model, on any devices, that took part in the losses. Their gradients are added to
                this model's gradient.

        Raises:
            TrainingError: A loss is not a scalar.
        """
        models = (self, *copies)
        for model in models:
            model._zero_gradients()
        total = torch.zeros((), device=self.vector.device)
        self.without_gradient = set() if copies else self.watched
        for loss in losses:
            require_scalar(loss)
            for parameter in self.without_gradient:
                parameter.grad = None
            torch.autograd.backward(loss)
            for parameter in self.without_gradient:
                if parameter.grad is not None and parameter.grad.is_sparse:
                    parameter.grad = torch.zeros_like(parameter).add_(parameter.grad)  # as if it had not been watched
            self.without_gradient = {parameter for parameter in self.without_gradient if parameter.grad is None}
            for model in models:
                model.reattach()
                model._collect_rounded()
            total = total + loss.detach()
        for other in copies:
            self.gradient.add_(other.gradient.to(self.gradient.device))
        return total

    def _views(self, vector: Tensor, gradient: Tensor) -> Iterator[tuple[nn.Parameter, Tensor, Tensor]]:
        """Yields each trainable parameter with its slices of `vector` and of `gradient`, both viewed in its shape."""
        sizes = [parameter.numel() for parameter in self._parameters]
        parts = zip(self._parameters, torch.split(vector, sizes), torch.split(gradient, sizes), strict=True)
        return ((each, values.view(each.shape), slopes.view(each.shape)) for each, values, slopes in parts)

    def _zero_gradients(self) -> None:
        self.reattach()
        self.gradient.zero_()
        for parameter, _, _ in self._rounded:
            _gradient_of(parameter).zero_()

    def _collect_rounded(self) -> None:
        """Adds the gradients of the parameters that are not float32 to `gradient`, and then zeroes their own `.grad`.

        If the user's code wrote to such a parameter, the written values are copied into `vector`.
        """
        for parameter, values, slopes in self._rounded:
            rounded = values.to(parameter.dtype)
            # The comparison saves the CPU some work, but it would make the host wait for a GPU.
            if not (values.is_cpu and torch.equal(parameter.data, rounded)):
                values.copy_(values.where(parameter.data == rounded, parameter.data))
            slopes.add_(_gradient_of(parameter))
            _gradient_of(parameter).zero_()


def copied(module: nn.Module) -> nn.Module:
    """Returns a deep copy of the module that keeps its tied weights, frozen parameters and gradient hooks.

    Layers with weight normalisation or pruning hold results of an earlier pass. These tensors are copied without their
    autograd history.

    Raises:
        ConfigError: The module cannot be copied.
    """
    kept = [value for layer in nn.Module.modules(module) for value in vars(layer).values() if isinstance(value, Tensor)]
    try:
        made = copy.deepcopy(module, {id(value): value.detach().clone() for value in kept if not value.is_leaf})
    except (RuntimeError, TypeError) as error:
        raise ConfigError(
            f"model: it cannot be copied: {error}",
            remedy="let copy.deepcopy(model) work, or give a function that makes the model, and name one device",
            code="model.not-copyable",
        ) from error
    for own, new in zip(nn.Module.parameters(module), nn.Module.parameters(made), strict=True):
        if own.requires_grad:
            for hook in (own._backward_hooks or {}).values():
                new.register_hook(hook)  # type: ignore[no-untyped-call]
            for hook in (own._post_accumulate_grad_hooks or {}).values():
                new.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]
    return made


def exchanged_parameters(module: nn.Module, personal: str | None) -> dict[str, nn.Parameter]:
    """Returns the parameters that nodes exchange, by name: all trainable parameters except the personal ones.

    They are in the module's order, and a tied parameter appears once.

    Args:
        personal: The comma-separated names of the layers that stay at each site; see
            `p2pnode.training.parameters.personal`. With None, all trainable parameters are exchanged.

    Raises:
        ConfigError: The personal part holds no weight, or it holds all trainable parameters, or one of its
            parameters is tied to an exchanged one.
        TrainingError: The module has no trainable parameter, or one that nodes cannot exchange.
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
    if not elsewhere:
        raise ConfigError(
            f"personal = {personal!r}: all of the trainable parameters are in it",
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
    """Returns the module's trainable parameters by name, in the module's order. A tied parameter appears once.

    Raises:
        TrainingError: The module has no trainable parameter, or one that nodes cannot exchange, such as a complex one.
    """
    named = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    if not named:
        raise TrainingError("the model has no trainable parameter", remedy="set requires_grad on one")
    for name, parameter in named.items():
        if found := obstacle_to_exchange(parameter):
            raise TrainingError(f"parameter {name} {found.text}", remedy=found.remedy, code=found.code)
    return named


def unflatten(module: nn.Module) -> None:
    """Gives each trainable parameter its own memory again, as it had before `FlatModel`, and drops its gradient."""
    for parameter in nn.Module.parameters(module):
        if parameter.requires_grad:
            parameter.data = parameter.data.clone()
            parameter.grad = None


def require_scalar(loss: object) -> None:
    """Checks that a loss is a tensor with exactly one element.

    Raises:
        TrainingError: The loss is not a tensor, or has another number of elements.
    """
    if not isinstance(loss, Tensor):
        raise TrainingError(f"the loss is a {type(loss).__name__}", remedy="return only the tensor to minimise")
    if loss.numel() != 1:
        raise TrainingError(f"the loss has shape {tuple(loss.shape)}", remedy="return its mean, a scalar")


def require_like(vector: Tensor, model: Tensor) -> None:
    """Checks that `vector` has the same shape and dtype as `model`, the flat vector of the model's parameters.

    Raises:
        ShapeMismatch: The shape or the dtype differs.
    """
    if vector.shape != model.shape or vector.dtype != model.dtype:
        raise ShapeMismatch(
            f"a vector has shape {tuple(vector.shape)} and {vector.dtype}, the model "
            f"{tuple(model.shape)} and {model.dtype}; every member must train the same task"
        )


def require_finite(vector: Tensor, t: int) -> None:
    """Checks that the vector contains no NaN and no infinity.

    Raises:
        NonFinite: The vector contains such a value. The message names `t` as the step that led to it.
    """
    if not is_finite(vector):
        raise NonFinite(f"step {t} leads to NaN or infinity; a smaller lr may keep it finite")


def is_finite(tensor: Tensor) -> bool:
    """Returns whether the tensor contains no NaN and no infinity."""
    # NaN and infinity survive every sum, and a sum takes half the time of `aminmax`. But a sum of finite numbers may
    # overflow, so a sum that is not finite needs the exact test.
    return math.isfinite(abs(tensor.detach().sum().item())) or bool(tensor.isfinite().all())


def _place(parameters: Iterable[tuple[nn.Parameter, Tensor, Tensor]]) -> None:
    """Sets the `.data` and `.grad` of each parameter to the two tensors that come with it, without copying them."""
    for parameter, values, gradient in parameters:
        # The old gradient goes first, because torch requires it to have the dtype of the new values.
        parameter.grad = None
        parameter.data, parameter.grad = values, gradient


def _gradient_of(parameter: nn.Parameter) -> Tensor:
    # A call of `zero_grad` may have set the gradient to None.
    if parameter.grad is None:
        parameter.grad = torch.zeros_like(parameter)
    return parameter.grad
