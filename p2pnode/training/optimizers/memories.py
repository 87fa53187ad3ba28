"""Says what an exchange does to the state of each optimizer of torch, and mends the state that it has made false.

An exchange moves the weights between two steps. Averages of past gradients stay true, as they do when the optimizer
itself moves the weights. A state becomes false if it assumes that the weights still are where the last step left them.

`MEMORIES` is the one table of this. A subclass has the row of its base. Any other optimizer is left as it is, and
`require_no_copies` refuses it if it keeps a copy of the weights.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor, optim
from torch.optim import Optimizer

from p2pnode.errors import ConfigError
from p2pnode.training.host_copies import each_on_host
from p2pnode.training.parameters.sharded import local
from p2pnode.training.parameters.tensors import head, is_dense, leading_rows

ROUNDING = 2**-20
"""An exchange has not moved the weights if it has changed none by more than this share of the largest.

A lone site gets its own weights back, but as a sum of two numbers in float32.
"""

_COMPARED_MIN, _COMPARED_MAX = 16, 2**16
"""So many leading elements of a weight are compared with an optimizer's state. Fewer may be alike by chance."""

type Mend = Callable[[dict[str, Any], Mapping[str, Any], Tensor | None], None]
"""Such a function takes a parameter's state, the settings of its group, and its move, which is None if unknown."""


class Memory(NamedTuple):
    """Describes the state of one kind of optimizer, with all its options.

    Args:
        true: the names of the entries that an exchange leaves true.
        false: the names of those that it makes false.
        mend: makes these true again, or makes the optimizer forget them.
    """

    true: tuple[str, ...]
    false: tuple[str, ...] = ()
    mend: Mend | None = None


def _restart(state: dict[str, Any], _group: Mapping[str, Any], _move: Tensor | None) -> None:
    """Makes the next step of L-BFGS its first one, which discards its pairs of a step and a change of the gradient.

    The newest pair would credit the exchange's change to the last step. Dropping or correcting only that pair is not
    enough: the older ones describe the curvature at another place, and a step without a line search then diverges.
    """
    state["n_iter"] = 0


def _cancel_growth(state: dict[str, Any], group: Mapping[str, Any], move: Tensor | None) -> None:
    """Keeps the next step of Rprop from growing for each weight whose last step the exchange has mostly undone.

    Rprop lengthens a step if the gradient has kept its sign. Where the peers undo a site's steps, that shows no
    progress, and the steps would grow to their limit. So the step size is divided by the factor of growth in advance.
    The sign stays, since without it Rprop could not shorten a step that overshoots. Only an unknown move erases it.
    """
    gradient, size = local(state["prev"]), local(state["step_size"])
    if move is None:
        gradient.zero_()
    else:
        # A weight may take no step between two exchanges. Rprop reads only the sign of the last gradient, so the
        # largest magnitude can mark a step whose growth is cancelled already.
        mark = torch.finfo(gradient.dtype).max
        undone = (2 * move * gradient.sign() > size) & (gradient.abs() != mark)
        size.copy_(torch.where(undone, (size / group["etas"][1]).clamp(min=group["step_sizes"][0]), size))
        gradient.copy_(torch.where(undone, gradient.sign() * mark, gradient))


def _average_moved_weights(state: dict[str, Any], group: Mapping[str, Any], move: Tensor | None) -> None:
    """Replaces the newest weights in the average of ASGD by the moved ones. No step reads that average."""
    if move is not None:
        local(state["ax"]).add_(move / (local(state["step"]) - 1 - group["t0"]).clamp(min=1))


_ADAM = ("step", "exp_avg", "exp_avg_sq")

MEMORIES: Mapping[str, Memory] = {
    "Adadelta": Memory(("step", "square_avg", "acc_delta")),
    "Adafactor": Memory(("step", "row_var", "col_var", "variance")),
    "Adagrad": Memory(("step", "sum")),
    "Adam": Memory((*_ADAM, "max_exp_avg_sq")),
    "Adamax": Memory(("step", "exp_avg", "exp_inf")),
    "AdamW": Memory((*_ADAM, "max_exp_avg_sq")),
    "ASGD": Memory(("step", "eta", "mu"), ("ax",), _average_moved_weights),
    "LBFGS": Memory(
        ("func_evals",),
        ("n_iter", "d", "t", "old_dirs", "old_stps", "ro", "al", "H_diag", "prev_flat_grad", "prev_loss"),
        _restart,
    ),
    "Muon": Memory(("momentum_buffer",)),
    "NAdam": Memory((*_ADAM, "mu_product")),
    "RAdam": Memory(_ADAM),
    "RMSprop": Memory(("step", "square_avg", "grad_avg", "momentum_buffer")),
    "Rprop": Memory(("step",), ("step_size", "prev"), _cancel_growth),
    "SGD": Memory(("momentum_buffer",)),
    "SparseAdam": Memory(_ADAM),
}
"""This table has a row for each optimizer of `torch.optim`, by its name, since an older torch lacks some of them."""


def memory_of(optimizer: Optimizer) -> Memory:
    """Returns the row of the optimizer's class or of its nearest base in torch. It is empty for any other optimizer."""
    names = (each.__name__ for each in type(optimizer).__mro__ if each is getattr(optim, each.__name__, None))
    return next((MEMORIES[name] for name in names if name in MEMORIES), Memory(()))


@torch.no_grad()
def mend(optimizer: Optimizer, before: Mapping[Tensor, Tensor] | None) -> None:
    """Mends the optimizer's state if something other than its steps has moved its parameters.

    Args:
        before: this process's values of each parameter that may have moved, as they were before. None means that the
            parameters have moved by an unknown amount.
    """
    memory = memory_of(optimizer)
    if memory.mend is None or (before is not None and not _have_moved(before)):
        return
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            state = optimizer.state.get(parameter, {})
            # A subclass may keep its state under other names.
            if memory.false[0] in state:
                old = None if before is None else before.get(parameter)
                memory.mend(state, group, None if old is None else local(parameter) - old)


def _have_moved(before: Mapping[Tensor, Tensor]) -> bool:
    pairs = [(local(parameter), old) for parameter, old in before.items() if old.numel()]
    rows = [torch.stack([(new - old).abs().max(), new.abs().max()]).float() for new, old in pairs]
    if not rows:
        return False
    move, weight = torch.stack([row.to(rows[0].device) for row in rows]).amax(dim=0).tolist()
    return not move <= ROUNDING * weight  # Weights that were NaN have moved too.


def require_no_copies(optimizer: Optimizer, exchanged: Iterable[Tensor]) -> None:
    """Raises `ConfigError` if the optimizer keeps a copy of an exchanged weight, such as a master or a slow weight.

    The peers' updates do not reach such a copy, so steps from it undo them. The optimizer must have taken a step
    already. A quantized state is not compared, since its tensors support few operations. Nor is an entry that
    `MEMORIES` lists.
    """
    memory, shared = memory_of(optimizer), set(exchanged)
    compared = [
        (name, parameter, kept)
        for parameter, state in optimizer.state.items()
        if parameter in shared and parameter.ndim >= 2 and parameter.numel() >= _COMPARED_MIN
        for name, kept in (state.items() if isinstance(state, Mapping) else ())
        if name not in (*memory.true, *memory.false) and isinstance(kept, Tensor) and kept.shape == parameter.shape
        if is_dense(local(parameter)) and is_dense(local(kept))
    ]
    rows = (leading_rows(local(each).detach(), _COMPARED_MAX) for _, *pair in compared for each in pair)
    heads = (head(each, _COMPARED_MAX).float() for each in each_on_host(rows, copied=False))
    for (name, _, _), own, other in zip(compared, heads, heads, strict=False):
        if own.shape == other.shape and own.dist(other) < (own - own.mean()).norm() / 2:
            raise ConfigError(
                f"optimizer: {type(optimizer).__name__} keeps a copy of the weights in {name!r}, which the "
                "peers' updates do not reach. Steps from that copy undo them",
                remedy="choose an optimizer without such a copy, or use this one only for personal layers",
                code="optimizer.keeps-weights",
            )


class Memories:
    """Keeps the states of a script's optimizers true while the node writes the weights of their model.

    Only an optimizer whose state can become false costs anything: a copy of its parameters during each exchange.

    Args:
        replaced: whether the node has already replaced the weights that the script brought.
    """

    def __init__(self, *, replaced: bool) -> None:
        self._replaced = replaced
        self._followed, self._fresh = WeakSet[Optimizer](), WeakSet[Optimizer]()

    def before_step(self, optimizer: Optimizer) -> None:
        """Follows an optimizer of the model from now on. One that is new may bring a state, as from a checkpoint."""
        if optimizer not in self._followed:
            self._followed.add(optimizer)
            # Adagrad has a state before its first step.
            if not any(isinstance(each, Mapping) and each and each.get("step", 1) for each in optimizer.state.values()):
                self._fresh.add(optimizer)
            if self._replaced:
                mend(optimizer, None)

    @property
    def optimizers(self) -> list[Optimizer]:
        """Returns the optimizers that have stepped, and that the script still has."""
        return list(self._followed)

    @property
    def began_afresh(self) -> bool:
        """Returns whether an optimizer that keeps a state has brought none to its first step here."""
        return any(any(optimizer.state.values()) for optimizer in self._fresh)

    @contextmanager
    def moving(self) -> Iterator[None]:
        """Surrounds the node's writes to the weights, and mends the optimizers afterwards."""
        before = {
            optimizer: {
                each: local(each).detach().clone()
                for group in optimizer.param_groups
                for each in group["params"]
                if each in optimizer.state or each.requires_grad
            }
            for optimizer in self.optimizers
            if memory_of(optimizer).mend is not None
        }
        yield
        self._replaced = True
        for optimizer, values in before.items():
            mend(optimizer, values)
