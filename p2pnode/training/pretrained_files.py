"""Finds the files from which transformers loaded a model, and the frozen weights that are not in them."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from importlib import import_module
from itertools import islice
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.training.tensors import dtype_name, head
from p2pnode.user_files import RESULTS_BYTES_MAX, read_json

_HEAD = 16
"""Numbers by which a weight is recognized."""

_ROUNDING = 2.0**-6
"""A weight may have been cast to bfloat16 since it was loaded."""

_OTHERS_BYTES_MAX = 2**26
"""If more than this is not found, beside embeddings, the loader has converted the weights, and will do so again."""


def stored_files(module: nn.Module) -> Iterator[tuple[Path, str | None]]:
    """Each safetensors file of the module's pretrained models, and its repository on the hub. Uses no network."""
    for folder, repository in _folders(module):
        yield from ((path, repository) for path in sorted(folder.glob("*.safetensors")))


def _folders(module: nn.Module) -> Iterator[tuple[Path, str | None]]:
    named = [layer for layer in module.modules() if vars(layer).get("name_or_path")]
    origins = {str(each.name_or_path): getattr(getattr(each, "config", None), "_commit_hash", None) for each in named}
    for origin, revision in origins.items():
        if Path(origin).is_dir():
            yield Path(origin).absolute(), None
            continue
        with suppress(ImportError, OSError, ValueError):
            config = import_module("huggingface_hub").try_to_load_from_cache(origin, "config.json", revision=revision)
            if isinstance(config, str):
                yield Path(config).parent, origin


def is_plain(weight: Tensor) -> bool:
    """Whether it is an array of floating-point numbers, whole or sharded, as pretrained files hold them."""
    if type(weight).__name__ not in ("Tensor", "Parameter", "DTensor") or weight.is_meta or weight.is_nested:
        return False
    stored = weight.layout == torch.strided and weight.dtype.is_floating_point and dtype_name(weight.dtype)
    return bool(stored and weight.shape and weight.numel())


def made_here(module: nn.Module) -> set[nn.Parameter]:
    """The frozen parameters of pretrained models that their files lack: resized embeddings, or a new pooler.

    They are random, so nobody can load them again. Without safetensors files, only embeddings are found.
    """
    models = [layer for layer in module.modules() if vars(layer).get("name_or_path")]
    frozen = dict.fromkeys(
        parameter
        for model in models
        for parameter in model.parameters()
        if not parameter.requires_grad and is_plain(parameter)
    )
    stored = _stored_heads(module, {tuple(each.shape) for each in frozen}) if frozen else {}
    new = {each for each in frozen if not _is_among(_head(each), stored.get(tuple(each.shape), []))}
    if len(new) == len(frozen):
        resized = set(_new_vocabularies(models)) if frozen else set()
        return {each for each in frozen if each.shape[0] in resized}
    tokens = {layer.num_embeddings for model in models for layer in model.modules() if isinstance(layer, nn.Embedding)}
    embeddings = {each for each in new if each.shape[0] in tokens}
    others = sum(each.numel() * each.dtype.itemsize for each in new - embeddings)
    return new if others <= _OTHERS_BYTES_MAX else embeddings


def _new_vocabularies(models: Iterable[nn.Module]) -> Iterator[int]:
    """The numbers of tokens that differ from those in the models' stored configurations."""
    for model in models:
        now = getattr(getattr(model, "config", None), "vocab_size", None)
        for folder, _ in islice(_folders(model), 1):
            with suppress(ConfigError, AttributeError):
                stored = read_json(folder / "config.json", RESULTS_BYTES_MAX, "make it readable")
                if isinstance(now, int) and stored.get("vocab_size", now) != now:
                    yield now


def _stored_heads(module: nn.Module, shapes: Collection[tuple[int, ...]]) -> dict[tuple[int, ...], list[Tensor]]:
    heads = defaultdict(list)
    for path, _ in stored_files(module):
        with suppress(OSError, SafetensorError, RuntimeError), safe_open(path, "pt") as opened:
            for stored in map(opened.get_slice, opened.keys()):
                if (shape := tuple(stored.get_shape())) in shapes:
                    heads[shape].append(_head(stored[: min(_HEAD, shape[0])]))
    return heads


def _head(weight: Tensor) -> Tensor:
    return head(weight, _HEAD).float()


def _is_among(first: Tensor, others: list[Tensor]) -> bool:
    return bool(others) and bool(torch.isclose(torch.stack(others), first, _ROUNDING, 1e-6).all(dim=1).any())
