"""Lets copies of a model, such as a moving average or a target network, begin with the network's weights.

A script copies its model right after making it. Entering the block then replaces the model's random weights, and the
copies would keep a draw that nobody trains.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TypeAlias

import torch
from torch import Tensor, nn

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, with_remedy
from p2pnode.findings import Finding
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.entry_points import ATTACH, EntryPoint
from p2pnode.loop.guesses import objects
from p2pnode.loop.site import Backend
from p2pnode.training.notices import seem_trained
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.sharded import is_sharded, local
from p2pnode.training.parameters.start_weights import Start
from p2pnode.training.parameters.tensors import is_dense

Copies: TypeAlias = Sequence[nn.Module | Iterable[Tensor]] | None

_PLAIN = (Tensor, nn.Parameter)


@contextmanager
def following(
    module: nn.Module, named: Copies, home: Home, backend: Backend, ranks: Ranks, entry: EntryPoint = ATTACH
) -> Iterator[None]:
    """Surrounds the node's start. Afterwards the `named` copies have the model's weights; for None, the sure ones.

    In a run that resumes, a named copy keeps the weights that the script has given it.

    Raises:
        ConfigError: if a named one has other shapes than the model.
    """
    [first_run] = ranks.numbers(not home.checkpoint.exists())
    pairs, stale = _found(module, home) if named is None else (list(_paired(module, named)), False)
    pairs = [pair for pair in pairs if first_run or _equal(*pair)]
    yield
    with torch.inference_mode():
        for tensor, parameter in pairs:
            tensor.copy_(parameter)
    if pairs and named is None:
        text = "the script has a copy of its fresh model, and that took the network's weights too"
        remedy = f"none for a moving average. Give {entry.name} copies=[…] to choose which do, or copies=[] for none"
        backend.note(with_remedy(text, remedy))
    if stale and first_run:
        text = (
            "the script has a second model with the weights of the attached one. It keeps them, while that one takes "
            "the network's"
        )
        remedy = f"give {entry.name} copies=[it] if it is a moving average, and else copies=[]"
        backend.warn(Finding("attach.stale-copy", "note", text, remedy))


def _paired(module: nn.Module, named: Copies) -> Iterator[tuple[Tensor, Tensor]]:
    own, buffers = list(module.parameters()), dict(module.named_buffers())
    for copy in [named] if isinstance(named, nn.Module) else named or ():
        parts = copy.parameters() if isinstance(copy, nn.Module) else copy if isinstance(copy, Iterable) else ()
        tensors = [each for each in parts if isinstance(each, Tensor)]
        sources: Sequence[Tensor] = own if len(tensors) == len(own) else [each for each in own if each.requires_grad]
        tensors, sources = ([local(each) if is_sharded(each) else each for each in side] for side in (tensors, sources))
        if [each.shape for each in tensors] != [each.shape for each in sources]:
            raise ConfigError(
                f"copies: a {type(copy).__name__} has other shapes than the model's parameters",
                remedy="give a list of copies, each a module that is built and sharded like the model, or a list of "
                "tensors in the order of model.parameters()",
                code="attach.copy-of-other-shape",
            )
        yield from zip(tensors, sources, strict=True)
        for name, tensor in copy.named_buffers() if isinstance(copy, nn.Module) else ():
            if name in buffers and buffers[name].shape == tensor.shape and _is_dense(tensor):
                yield tensor, buffers[name]


def _found(module: nn.Module, home: Home) -> tuple[list[tuple[Tensor, Tensor]], bool]:
    """The tensors of this process that were copied from a fresh parameter; and whether another module stays behind.

    A copy of trained weights may be a teacher. A trainable one that was written as often as the model's, and at least
    once, may be of a second model from the same seed: copying writes it never, or once more.
    """
    given = Start(home)
    replaced: dict[torch.Size, list[Tensor]] = defaultdict(list)
    for name, parameter in weights.plain_names(dict(module.named_parameters())).items():
        start = given.get(name, parameter)
        comparable = _is_dense(parameter) and _is_dense(start) and start.shape == parameter.shape
        if comparable and not _equal(start, parameter):
            replaced[parameter.shape].append(parameter)
    return _search(module, given, replaced) if replaced else ([], False)


def _search(
    module: nn.Module, given: Mapping[str, Tensor], replaced: dict[torch.Size, list[Tensor]]
) -> tuple[list[tuple[Tensor, Tensor]], bool]:
    passed_over = {0, *map(_memory, module.parameters())}  # reading a tensor without memory may end the process
    pairs: list[tuple[Tensor, Tensor]] = []
    for tensor in objects.tensors():
        try:
            if type(tensor) in _PLAIN and tensor.shape in replaced and _memory(tensor) not in passed_over:
                pairs += [(tensor, each) for each in replaced.get(tensor.shape, ()) if _is_copy(tensor, each)]
        except torch.OutOfMemoryError:
            raise
        except (RuntimeError, IndexError):  # torch refuses to read it, as an outdated view, or a thread reshapes it
            continue
    if pairs and seem_trained(module, given):
        return [], any(isinstance(tensor, nn.Parameter) for tensor, _ in pairs)
    trainable = [pair for pair in pairs if pair[0].requires_grad and not any(map(torch.is_inference, pair))]
    alike = {one for one, other in trainable if one._version == other._version}
    twins = alike if any(each._version for each in alike) else set()
    return [pair for pair in pairs if pair[0] not in twins], bool(twins)


def _is_dense(tensor: Tensor) -> bool:
    return is_dense(tensor) and tensor.is_floating_point() and tensor.grad_fn is None and torch._C._has_storage(tensor)


def _memory(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr() if type(tensor) in _PLAIN and _is_dense(tensor) else 0


def _is_copy(tensor: Tensor, parameter: Tensor) -> bool:
    """Any tensor may be full of one number by chance, or be a single whole number."""
    if not _equal(tensor, parameter):
        return False
    numbers = tensor.float() if tensor.element_size() == 1 else tensor  # torch cannot compute with float8
    single = tensor.numel() == 1 and (isinstance(tensor, nn.Parameter) or bool(numbers.frac()))
    return single or bool(numbers.min() != numbers.max())


def _equal(tensor: Tensor, parameter: Tensor) -> bool:
    """After the parameter has moved to the tensor's device and dtype. One number rules out most tensors."""
    first = (slice(1),) * tensor.ndim
    return all(tensor.detach()[part].equal(parameter.detach()[part].to(tensor)) for part in (first, ...))
