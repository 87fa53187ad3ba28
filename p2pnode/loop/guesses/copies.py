"""Lets copies of a model, such as a moving average or a target network, begin with the network's weights.

A script copies its model right after creating it. Entering the block of `attach` then replaces the model's random
weights, and the copies would keep random weights that nobody trains.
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
    """Surrounds the node's start, and afterwards gives the script's copies of the model the model's new weights.

    In a run that resumes, a named copy keeps any other weights that the script has given it.

    Args:
        named: These copies were given to `attach`. If it is None, the process is searched for tensors that surely are
            copies of the freshly initialised model.

    Raises:
        ConfigError: A named copy has other shapes than the model.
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
    """Yields each tensor of the copies that the script has named, together with the module's tensor that it copies.

    Raises:
        ConfigError: A copy has other shapes than the module's parameters.
    """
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
    """Searches the process for copies of the freshly initialised parameters that the network's weights will replace.

    A copy of trained weights is left alone, since it may be a teacher. So is a trainable tensor that was written as
    often as the model's parameter, and at least once. It may belong to a second model from the same seed, because
    copying writes a tensor either never or once more.

    Returns:
        The first item pairs each copy with its parameter. The second is True if a second model with the same weights
        was left alone.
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
    """Searches all tensors of the process for copies of the `replaced` parameters, which are grouped by shape.

    `given` holds the network's initial weights. The result pairs each sure copy with its parameter, and says whether a
    second model with the same weights was left alone.
    """
    # The model's own tensors are no copies, and reading a tensor without memory may end the process.
    passed_over = {0, *map(_memory, module.parameters())}
    pairs: list[tuple[Tensor, Tensor]] = []
    for tensor in objects.tensors():
        try:
            if type(tensor) in _PLAIN and tensor.shape in replaced and _memory(tensor) not in passed_over:
                pairs += [(tensor, each) for each in replaced.get(tensor.shape, ()) if _is_copy(tensor, each)]
        except torch.OutOfMemoryError:
            raise
        # Torch refuses to read some tensors, such as an outdated view, and another thread may reshape one.
        except (RuntimeError, IndexError):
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
    """Returns the address of a plain dense tensor's storage, or 0 for any other tensor."""
    return tensor.untyped_storage().data_ptr() if type(tensor) in _PLAIN and _is_dense(tensor) else 0


def _is_copy(tensor: Tensor, parameter: Tensor) -> bool:
    """Returns True if a tensor equals a parameter, and that is unlikely to be chance.

    Any tensor may by chance be filled with one number, or be a single whole number, so such a match does not count.
    """
    if not _equal(tensor, parameter):
        return False
    # Torch cannot compute with float8.
    numbers = tensor.float() if tensor.element_size() == 1 else tensor
    single = tensor.numel() == 1 and (isinstance(tensor, nn.Parameter) or bool(numbers.frac()))
    return single or bool(numbers.min() != numbers.max())


def _equal(tensor: Tensor, parameter: Tensor) -> bool:
    """Returns True if the tensor equals the parameter, once that is converted to the tensor's device and dtype.

    It compares the first number first, which rules out most tensors cheaply.
    """
    first = (slice(1),) * tensor.ndim
    return all(tensor.detach()[part].equal(parameter.detach()[part].to(tensor)) for part in (first, ...))
