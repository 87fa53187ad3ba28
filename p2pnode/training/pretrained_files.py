"""Finds the files from which transformers loaded a model, and the frozen weights that are not in them."""

from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

_HEAD = 16
"""Numbers by which a weight is recognized."""

_ROUNDING = 2.0**-6
"""A weight may have been cast to bfloat16 since it was loaded."""

_OTHERS_BYTES_MAX = 2**26
"""If more than this is not found, beside embeddings, the loader has converted the weights, and will do so again."""


def stored_files(module: nn.Module) -> Iterator[tuple[Path, str | None]]:
    """Each safetensors file of the module's pretrained models, and its repository on the hub. Uses no network."""
    named = [layer for layer in module.modules() if vars(layer).get("name_or_path")]
    origins = {str(each.name_or_path): getattr(getattr(each, "config", None), "_commit_hash", None) for each in named}
    for origin, revision in origins.items():
        if Path(origin).is_dir():
            yield from ((path, None) for path in sorted(Path(origin).absolute().glob("*.safetensors")))
            continue
        with suppress(ImportError, OSError, ValueError):
            config = import_module("huggingface_hub").try_to_load_from_cache(origin, "config.json", revision=revision)
            paths = sorted(Path(config).parent.glob("*.safetensors")) if isinstance(config, str) else []
            yield from ((path, origin) for path in paths)


def made_here(module: nn.Module) -> set[nn.Parameter]:
    """The frozen parameters of pretrained models that their files lack: resized embeddings, or a new pooler.

    They are random, so nobody can load them again. Without readable files, the result is empty.
    """
    models = [layer for layer in module.modules() if vars(layer).get("name_or_path")]
    frozen = {
        parameter
        for model in models
        for parameter in model.parameters()
        if type(parameter) is nn.Parameter and not (parameter.requires_grad or parameter.is_meta)
        if parameter.is_floating_point() and parameter.ndim and parameter.numel()
    }
    stored = _stored_heads(module, {tuple(each.shape) for each in frozen}) if frozen else {}
    new = {each for each in frozen if not _is_among(_head(each), stored.get(tuple(each.shape), []))}
    if len(new) == len(frozen):
        return set()
    tokens = {layer.num_embeddings for model in models for layer in model.modules() if isinstance(layer, nn.Embedding)}
    embeddings = {each for each in new if len(each) in tokens}
    return new if sum(each.nbytes for each in new - embeddings) <= _OTHERS_BYTES_MAX else embeddings


def _stored_heads(module: nn.Module, shapes: Collection[tuple[int, ...]]) -> dict[tuple[int, ...], list[Tensor]]:
    heads = defaultdict(list)
    for path, _ in stored_files(module):
        with suppress(OSError, SafetensorError, RuntimeError), safe_open(path, "pt") as opened:
            for stored in map(opened.get_slice, opened.keys()):
                if (shape := tuple(stored.get_shape())) in shapes:
                    heads[shape].append(_head(stored[: min(_HEAD, shape[0])]))
    return heads


def _head(weight: Tensor) -> Tensor:
    return weight.detach()[:_HEAD].flatten()[:_HEAD].to("cpu", torch.float32, copy=True)


def _is_among(head: Tensor, others: list[Tensor]) -> bool:
    return bool(others) and bool(torch.isclose(torch.stack(others), head, _ROUNDING, 1e-6).all(dim=1).any())
