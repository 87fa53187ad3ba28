"""Lets copies of a model, such as a moving average or a target network, begin with the network's weights.

A script copies its model right after creating it. Entering the block of `attach` then replaces the model's random
weights, and the copies would keep random weights that nobody trains.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import compress

import blake3
import torch
from torch import Tensor, nn

from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, with_remedy
from p2pnode.findings import Finding
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.entry_points import ATTACH, EntryPoint
from p2pnode.loop.guesses import objects
from p2pnode.loop.site import Backend
from p2pnode.system.files import exists
from p2pnode.training.devices import wait_for
from p2pnode.training.host_copies import each_on_host, on_host, overwrite
from p2pnode.training.notices import seem_trained
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.sharded import is_sharded, local
from p2pnode.training.parameters.start_weights import Start
from p2pnode.training.parameters.tensors import is_dense, raw
from p2pnode.training.parameters.transfers import chunks

type Copies = Sequence[nn.Module | Iterable[Tensor]] | None

type _Form = tuple[Tensor, torch.dtype]
"""A form is a tensor together with the dtype in which its values are compared."""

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
    [first_run] = ranks.numbers(not exists(home.checkpoint))
    pairs, stale = _found(module, home) if named is None else (list(_paired(module, named)), False)
    # A copy may be on a GPU that the model does not use.
    wait_for(devices := {tensor.device for tensor, _ in pairs})
    if named is not None and not first_run:
        pairs = list(compress(pairs, _are_equal(pairs)))
    yield
    with torch.inference_mode():
        _copy(pairs)
    wait_for(devices)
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
    own, buffers = list(nn.Module.parameters(module)), dict(module.named_buffers())
    for copy in [named] if isinstance(named, nn.Module) else named or ():
        parts = (
            nn.Module.parameters(copy) if isinstance(copy, nn.Module) else copy if isinstance(copy, Iterable) else ()
        )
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
    own = {
        name: parameter
        for name, parameter in weights.plain_names(dict(module.named_parameters())).items()
        if name in given and _is_dense(parameter) and _is_dense(start := given[name]) and start.shape == parameter.shape
    }
    kept = _are_equal((given[name], parameter) for name, parameter in own.items())
    replaced = [parameter for parameter, stays in zip(own.values(), kept, strict=True) if not stays]
    return _search(module, given, replaced) if replaced else ([], False)


def _search(
    module: nn.Module, given: Mapping[str, Tensor], replaced: Sequence[Tensor]
) -> tuple[list[tuple[Tensor, Tensor]], bool]:
    """Searches all tensors of the process for copies of the `replaced` parameters.

    `given` holds the network's initial weights. The result pairs each sure copy with its parameter, and says whether a
    second model with the same weights was left alone.
    """
    # The model's own tensors are no copies, and reading a tensor without memory may end the process.
    passed_over, shapes = {0, *map(_memory, nn.Module.parameters(module))}, {each.shape for each in replaced}
    candidates: dict[Tensor, Tensor] = {}
    for tensor in objects.instances(Tensor):
        # Torch refuses to read some tensors, such as an outdated view. Another thread may reshape one, but not this
        # alias of it.
        with suppress(RuntimeError, IndexError):
            if type(tensor) in _PLAIN and tensor.shape in shapes and _memory(tensor) not in passed_over:
                candidates[tensor] = tensor.detach()
    wait_for(each.device for each in candidates.values())
    pairs = _matched(candidates, replaced)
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


def _matched(candidates: Mapping[Tensor, Tensor], parameters: Sequence[Tensor]) -> list[tuple[Tensor, Tensor]]:
    """Pairs each candidate with the parameters that it equals in its own dtype, unless that is likely to be chance.

    Any tensor may by chance be filled with one number, or be a single whole number, so such a match does not count. The
    first numbers rule out most tensors, and digests decide among the rest. So no tensor is read once for each pair.

    Args:
        candidates: It maps each tensor to the alias through which it is read.
    """
    dtypes = defaultdict(set)
    for alias in candidates.values():
        dtypes[alias.shape].add(alias.dtype)
    views = {**candidates, **{each: each.detach() for each in parameters if each.shape in dtypes}}
    firsts = dict(zip(views, on_host((each[(0,) * each.ndim] for each in views.values()), copied=False), strict=True))
    ours = [(each, views[each].dtype) for each in candidates]
    theirs = [(each, dtype) for each in parameters for dtype in dtypes.get(each.shape, ())]
    keys: dict[_Form, object] = {
        (each, dtype): (views[each].shape, dtype, firsts[each].to(dtype).item()) for each, dtype in (*ours, *theirs)
    }
    shared = {keys[form] for form in ours} & {keys[form] for form in theirs}
    ours, theirs = ([form for form in side if keys[form] in shared] for side in (ours, theirs))
    digests = _digests([(views[each], dtype) for each, dtype in (*ours, *theirs)])
    originals = defaultdict(list)
    for form, (digest, _) in zip(theirs, digests[len(ours) :], strict=True):
        originals[keys[form], digest].append(form[0])
    return [
        (tensor, parameter)
        for (tensor, dtype), (digest, varies) in zip(ours, digests, strict=False)
        if varies or (tensor.numel() == 1 and (isinstance(tensor, nn.Parameter) or firsts[tensor].item() % 1))
        for parameter in originals[keys[tensor, dtype], digest]
    ]


def _digests(forms: Sequence[_Form]) -> list[tuple[bytes, bool]]:
    """Returns for each tensor the digest of its values in the given dtype, and whether these are not all the same."""
    digests, extremes = [blake3.blake3() for _ in forms], [set[float]() for _ in forms]
    pieces = [(index, rows) for index, (tensor, _) in enumerate(forms) for rows, _ in chunks([tensor])]
    for (index, _), rows in zip(pieces, each_on_host((rows for _, rows in pieces), copied=False), strict=True):
        rows = rows.to(forms[index][1])
        for data in raw(rows):
            digests[index].update(data)
        # Torch cannot compute with float8.
        extremes[index].update(map(float, (rows.float() if rows.element_size() == 1 else rows).aminmax()))
    return [(digest.digest(), len(found) > 1) for digest, found in zip(digests, extremes, strict=True)]


def _are_equal(pairs: Iterable[tuple[Tensor, Tensor]]) -> list[bool]:
    """Returns for each pair of one shape whether its first tensor equals the second, once that has the first's dtype.

    It compares them on the CPU in chunks, and stops reading a pair soon after a difference.
    """
    equal: list[bool] = []
    indices = deque[int]()

    def in_turns() -> Iterator[Tensor]:
        for index, (one, other) in enumerate(pairs):
            equal.append(True)
            for (left, _), (right, _) in zip(chunks([one]), chunks([other]), strict=True):
                if equal[index]:
                    indices.append(index)
                    yield from (left, right)

    values = each_on_host(in_turns(), copied=False)
    for left, right in zip(values, values, strict=True):
        index = indices.popleft()
        equal[index] = equal[index] and left.equal(right.to(left.dtype))
    return equal


def _copy(pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
    """Writes the second tensor of each pair into the first. If a tensor has several pairs, the last one counts."""
    apart = {}
    for tensor, parameter in dict(pairs).items():
        if tensor.device == parameter.device:
            tensor.copy_(parameter)
        else:
            apart[tensor] = parameter
    overwrite(zip(apart, each_on_host(apart.values(), copied=False), strict=True))
