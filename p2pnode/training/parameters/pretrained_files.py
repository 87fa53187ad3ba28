"""Finds the files from which transformers loaded a model, and the frozen weights that these files do not hold.

Weights are matched by their values, because loaders and adapters rename them, and because a model does not remember
its revision. Among all candidate folders, the ones that hold the most weights of the model are chosen.
"""

from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.system.user_files import RESULTS_BYTES_MAX, read_json
from p2pnode.training.parameters.pretrained_folders import Folder, candidate_folders
from p2pnode.training.parameters.sharded import is_sharded, pieces
from p2pnode.training.parameters.tensors import dtype_name, head

_SAMPLED = 16
"""A weight is recognised in a file by this many numbers at its start, and as many at its end."""

_ROUNDING = 2.0**-6
"""This is the relative tolerance for matching a weight with a stored one, since it may have been cast to bfloat16."""

_SMALL_BYTES = 2**26
"""Frozen weights that no pretrained file holds are sent to all sites if they have at most this many bytes in total.

Up to this size, no proof is needed that they are random or computed.
"""


@dataclass(frozen=True)
class Unmatched:
    """Holds the frozen parameters of pretrained models that were found in no pretrained file.

    Attributes:
        new: The parameters that the model's files lack, such as resized embeddings or a new pooler. They are random.
        unexplained: The parameters that may be either loaded or random. The files were not found, as after
            `cache_dir=`, or they are not safetensors, or they lack so much that the loader has probably converted the
            weights.
    """

    new: set[nn.Parameter]
    unexplained: set[nn.Parameter]


@dataclass(frozen=True)
class _Match:
    """Records which folders hold the weights of one pretrained model.

    Attributes:
        model: The pretrained model.
        folders: The candidate folders that match the model best. They all match equally well.
        found: The model's parameters that the first of these folders holds.
    """

    model: nn.Module
    folders: list[Folder]
    found: set[nn.Parameter]


def matching_folders(module: nn.Module) -> list[Folder]:
    """Returns the folders on this machine that hold the weights of the pretrained models in the module.

    It downloads nothing. Only a few numbers of each weight are compared, and revisions may differ in other numbers. So
    one model can match several folders, and callers must compare all bits.
    """
    return list(dict.fromkeys(folder for match in _matches(module) for folder in match.folders))


def unmatched(module: nn.Module) -> Unmatched:
    """Returns the frozen parameters of the module's pretrained models that the pretrained files do not hold.

    The result separates the parameters that are known to be random from the ones whose origin is unknown.
    """
    if not any(_frozen(model) for model in _pretrained_models(module)):
        return Unmatched(set(), set())
    matches = _matches(module)
    missing = {each for match in matches for each in _frozen(match.model)}
    missing.difference_update(*(match.found for match in matches))
    lacking: set[nn.Parameter] = set()
    embeddings: set[nn.Parameter] = set()
    for match in matches:
        own = missing & _frozen(match.model)
        if match.folders:
            lacking |= own
            tokens = {
                layer.num_embeddings for layer in nn.Module.modules(match.model) if isinstance(layer, nn.Embedding)
            }
        else:
            tokens = set(_new_vocabularies(match.model))
        embeddings |= {each for each in own if each.shape[0] in tokens}
    new = embeddings | lacking if are_small(lacking - embeddings) else embeddings
    return Unmatched(new, missing - new)


def pretrained_parameters(module: nn.Module) -> set[nn.Parameter]:
    """Returns the parameters that are part of a pretrained model in the module, whether or not its files hold them."""
    return {each for model in _pretrained_models(module) for each in nn.Module.parameters(model)}


def are_small(parameters: Iterable[Tensor]) -> bool:
    """Returns whether these parameters together are small enough (64 MiB) to send to every site as a precaution."""
    return sum(each.numel() * each.dtype.itemsize for each in parameters) <= _SMALL_BYTES


def is_plain(weight: Tensor) -> bool:
    """Returns whether the weight is an ordinary dense floating-point tensor, such as pretrained files hold.

    It may be whole or sharded, but must have at least one dimension and one element.
    """
    if type(weight).__name__ not in ("Tensor", "Parameter", "DTensor") or weight.is_meta or weight.is_nested:
        return False
    stored = weight.layout == torch.strided and weight.dtype.is_floating_point and dtype_name(weight.dtype)
    return bool(stored and weight.shape and weight.numel())


def _pretrained_models(module: nn.Module) -> list[nn.Module]:
    return [layer for layer in nn.Module.modules(module) if vars(layer).get("name_or_path")]


def _frozen(model: nn.Module) -> set[nn.Parameter]:
    return {each for each in nn.Module.parameters(model) if not each.requires_grad and is_plain(each)}


def _matches(module: nn.Module) -> list[_Match]:
    """Returns the best-matching folders for each pretrained model in the module.

    Each model is matched by itself, because two may come from different revisions or subfolders of one repository.
    """
    models = _pretrained_models(module)
    folders = {name: candidate_folders(name) for name in {str(model.name_or_path) for model in models}}
    with_files = [model for model in models if any(folder.files for folder in folders[str(model.name_or_path)])]
    parameters = dict.fromkeys(each for model in with_files for each in nn.Module.parameters(model) if is_plain(each))
    samples = {each: _sample(each) for each in parameters}
    held = {folder: _held(folder, samples) for candidates in folders.values() for folder in candidates}
    # A new layer may be full of one number, as a stored one is. Such a weight identifies no folder.
    distinctive = {each for each, sample in samples.items() if sample.min() != sample.max()}
    matches = []
    for model in models:
        own = distinctive.intersection(nn.Module.parameters(model))
        # Frozen weights decide if there are any, because training changes the others.
        decisive = own & _frozen(model) or own
        scores = {each: len(held[each] & decisive) for each in folders[str(model.name_or_path)] if held[each] & own}
        best = [folder for folder, score in scores.items() if score == max(scores.values())]
        found = held[best[0]].intersection(nn.Module.parameters(model)) if best else set()
        matches.append(_Match(model, _without_duplicates(best), found))
    return matches


def _without_duplicates(folders: Iterable[Folder]) -> list[Folder]:
    """Returns the folders, but only the first of any that link to the same weights files.

    Snapshots in the hub's cache share their weights files if they differ only in other files, such as a README.
    """
    first: dict[frozenset[Path], Folder] = {}
    for folder in folders:
        first.setdefault(frozenset(file.resolve() for file in folder.files), folder)
    return list(first.values())


def _new_vocabularies(model: nn.Module) -> Iterator[int]:
    """Yields the model's vocabulary size if it was resized after loading, and otherwise yields nothing.

    It is meant for a model that matches no folder. The vocabulary counts as resized if at least one candidate folder
    states a size in its `config.json`, and none states the model's size.
    """
    now, stored = getattr(getattr(model, "config", None), "vocab_size", None), []
    for folder in candidate_folders(str(model.name_or_path)):
        with suppress(ConfigError, KeyError, TypeError):
            stored.append(read_json(folder.path / "config.json", RESULTS_BYTES_MAX, "make it readable")["vocab_size"])
    if isinstance(now, int) and stored and now not in stored:
        yield now


def _held(folder: Folder, samples: dict[nn.Parameter, Tensor]) -> set[nn.Parameter]:
    """Returns the parameters that the folder's files hold, judged by their shapes and by a few of their numbers.

    Args:
        samples: The first and last numbers of each parameter to look for.
    """
    stored = _stored_samples(folder, {tuple(each.shape) for each in samples})
    return {each for each, sample in samples.items() if _is_among(sample, stored.get(tuple(each.shape), []))}


def _stored_samples(folder: Folder, shapes: Collection[tuple[int, ...]]) -> dict[tuple[int, ...], list[Tensor]]:
    samples = defaultdict(list)
    for path in folder.files:
        with suppress(OSError, SafetensorError, RuntimeError), safe_open(path, "pt") as opened:
            for stored in map(opened.get_slice, opened.keys()):
                if (shape := tuple(stored.get_shape())) in shapes:
                    first, last = stored[: min(_SAMPLED, shape[0])], stored[max(0, shape[0] - _SAMPLED) :]
                    samples[shape].append(torch.cat([head(first, _SAMPLED), _tail([last])]).float())
    return samples


def _sample(weight: Tensor) -> Tensor:
    """Returns a weight's first and last numbers as one float32 vector, by which it is recognised in pretrained files.

    The last numbers are needed because only they distinguish two extensions of one vocabulary.
    """
    rows = pieces(weight) if is_sharded(weight) else [weight.detach()[-_SAMPLED:]]
    return torch.cat([head(weight, _SAMPLED), _tail(rows)]).float()


def _tail(parts: Iterable[Tensor]) -> Tensor:
    """Returns the last `_SAMPLED` numbers of a weight that is given in consecutive pieces, as a flat copy on the
    CPU.
    """
    ends = deque((part.flatten()[-_SAMPLED:].to("cpu", copy=True) for part in parts if part.numel()), _SAMPLED)
    return torch.cat(list(ends))[-_SAMPLED:]


def _is_among(sample: Tensor, others: list[Tensor]) -> bool:
    return bool(others) and bool(torch.isclose(torch.stack(others), sample, _ROUNDING, 1e-6).all(dim=1).any())
