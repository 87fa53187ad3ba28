"""Loads the frozen weights and the tokenizer that a folder needs, and that the home does not keep, by transformers."""

import re
from collections.abc import Iterator, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from torch import Tensor, nn

from p2pnode.errors import ConfigError, disk_errors
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.pretrained_folders import candidate_folders

_WEIGHTS_FILE = re.compile(r"(?:pytorch_)?model(?:\.(?:safetensors|bin)\.index)?(?:\.(.+))?\.(?:safetensors|bin|json)")
"""The pattern for the name of a pretrained model's single weights file, or of the index of several such files.

Its group captures the file's variant, such as `fp16`, which `from_pretrained` needs as `variant` to load that file.
"""


def with_base(config: Mapping[str, Any], origin: str, prefix: str, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns all weights of a partly trained model, by loading its pretrained model and copying `tensors` into it.

    It tries each copy of the pretrained model until one has the frozen weights of the training. `config`,
    `origin` and `prefix` are as in a `pretrained.Description`.

    Raises:
        ConfigError: if no copy both loads and has the right frozen weights.
    """
    own = {name.removeprefix(prefix): tensor for name, tensor in tensors.items()}
    failures = []
    for source, variant in _sources(origin):
        try:
            model = weights.load_weights(_loaded(config, origin, source, variant), own, origin)
        # This includes the error that the source's frozen weights have another digest than in training.
        except ConfigError as error:
            # The traceback is dropped, because its frames would keep the model in memory.
            failures.append(error.with_traceback(None))
        else:
            return {prefix + name: tensor for name, tensor in weights.untied(model).items()}
    raise failures[0]


def copy_tokenizer(source: str, folder: Path) -> None:
    """Saves the tokenizer of a pretrained model's folder in another folder, unless it needs missing or foreign code."""
    try:
        load = import_module("transformers").AutoTokenizer.from_pretrained
        tokenizer = load(source, local_files_only=True, trust_remote_code=False)
    except Exception:  # The library of tokenizers raises no narrower one. The weights are of use without a tokenizer.
        return
    with disk_errors(folder):
        tokenizer.save_pretrained(folder)


def _sources(origin: str) -> Iterator[tuple[str, str | None]]:
    """Yields each source from which the pretrained model `origin` may be loaded, as a folder or name and a variant.

    The folders on this machine come first, once for each variant of their weights, such as `fp16`. The last source is
    `origin` itself, which transformers may download from the Hub.
    """
    seen = set()
    for folder in candidate_folders(origin) if origin else []:
        for file in sorted(folder.path.glob("*model*"), key=lambda file: (len(file.name), file.name)):
            named = _WEIGHTS_FILE.fullmatch(file.name)
            if named and "-of-" not in file.name and (source := (str(folder.path), named[1])) not in seen:
                seen.add(source)
                yield source
    if (origin, None) not in seen:
        yield origin, None


def _loaded(config: Mapping[str, Any], origin: str, source: str, variant: str | None) -> nn.Module:
    """Returns a transformers model of the described class and configuration, with pretrained weights from `source`.

    Raises:
        ConfigError: if transformers is not installed, or cannot load the model.
    """
    try:
        library = import_module("transformers")
        kind = getattr(library, config["architectures"][0])
        options = {"config": kind.config_class.from_dict(config), "dtype": getattr(torch, config["dtype"])}
        model: nn.Module = kind.from_pretrained(source, variant=variant, ignore_mismatched_sizes=True, **options)
    except (ImportError, AttributeError, KeyError, OSError, RuntimeError, SafetensorError, ValueError) as error:
        raise ConfigError(
            f"export: the folder needs the frozen weights of {origin or 'the model'}, which do not load ({error})",
            remedy="if your script passes cache_dir, set HF_HUB_CACHE to that folder. Else add --task FILE.py:NAME, "
            "or call save_pretrained in your script",
            code="export.pretrained-model-does-not-load",
        ) from error
    return model
