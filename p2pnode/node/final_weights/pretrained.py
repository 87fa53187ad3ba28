"""Writes a trained model as a folder that `from_pretrained` of transformers or peft can load.

A `Description` holds everything that the folder needs besides the weights. A node's home keeps it, so that an export
needs neither the user's code nor the base model of an adapter.
"""

import json
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import torch
from pydantic import BaseModel
from torch import Tensor, nn

from p2pnode.errors import ConfigError, disk_errors
from p2pnode.legacy.formats import Format
from p2pnode.node.final_weights.records import load_record
from p2pnode.system.files import is_file, replace_file, write_all
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.model_settings import label_names
from p2pnode.training.parameters.pretrained_files import are_small, matching_folders, pretrained_parameters, unmatched
from p2pnode.training.parameters.pretrained_folders import candidate_folders
from p2pnode.training.parameters.sharded import is_sharded, own_class

_FORMAT = Format("model description", 3)

_PEFT = "base_model.model."
"""All names in an adapter's file begin with this prefix of peft's wrapper."""


class Description(BaseModel, frozen=True):
    """The record of everything besides the weights that is needed to save a model as a Hugging Face folder.

    Attributes:
        configs: the content of each JSON file in the folder, by the file's name without its suffix.
        names: a map from each weight's name in the folder to its name in the trained module.
        prefix: the prefix of the model's weight names in the trained module, which may be a wrapper around the model.
        origin: the name or path from which the model was loaded. A path is absolute if its folder was found.
        misfits: the parameters that keep `from_pretrained` from restoring the model.
        tokenizer: the folder of the pretrained model, if it has a tokenizer and the model still has its vocabulary.
    """

    version: int = _FORMAT.version
    configs: dict[Literal["config", "generation_config", "adapter_config", "labels"], dict[str, Any]]
    names: dict[str, str]
    prefix: str
    origin: str = ""
    misfits: list[str] = []
    tokenizer: str = ""

    @property
    def is_adapter(self) -> bool:
        """Returns whether the folder holds only an adapter, so that its loader needs the base model."""
        return "adapter_config" in self.configs

    def name_in_folder(self, own: str) -> str | None:
        """Returns the folder's name for a tensor that `names` lacks, or None if it lies outside the folder's model."""
        if not (own := weights.plain_name(own)).startswith(prefix := weights.plain_name(self.prefix)):
            return None
        return _PEFT * self.is_adapter + own.removeprefix(prefix).removeprefix(_PEFT * self.is_adapter)

    def save(self, path: Path) -> None:
        _write_json(path, self.model_dump())

    @classmethod
    def load(cls, path: Path) -> Description:
        """Reads the description of a Hugging Face model from the JSON file that `save` wrote.

        Raises:
            ConfigError: if the file is unreadable or damaged, or a later release wrote it.
        """
        return load_record(cls, _FORMAT, path, "run your script again, or add --task")


def describe(module: nn.Module, start: Path, personal: str | None = None) -> Description | None:
    """Returns what is needed besides the weights to save the Hugging Face model in `module` as a folder.

    It describes the outermost model of transformers or peft that holds all trainable parameters. It returns None if the
    module has no such model, or if that model cannot be described.

    Args:
        module: the trained module, which may be the model itself or a wrapper around it.
        start: the path of the network's file of initial weights. The file need not exist.
        personal: the layers that this file leaves to each site.
    """
    trainable = {parameter for parameter in nn.Module.parameters(module) if parameter.requires_grad}
    for name, layer in module.named_modules():
        classes = {each.__name__ for each in type(layer).__mro__}
        if classes & {"PeftModel", "PreTrainedModel"} and trainable <= set(nn.Module.parameters(layer)):
            prefix = f"{name}." if name else ""
            # A model that cannot be described must not raise, because its weights must be saved all the same.
            with suppress(AttributeError, KeyError, TypeError, ValueError):
                if getattr(layer, "peft_config", None):
                    initial = {*(weights.Stored(start) if is_file(start) else ()), *weights.own_names(module, personal)}
                    found = _of_adapter(layer, prefix, set(map(weights.plain_name, initial)))
                    return found and _with_words(found, layer, module)
                return _with_words(_of_model(layer, prefix), layer, module)
            break
    return None


def write_folder(
    folder: Path, description: Description, tensors: Mapping[str, Tensor], about: Mapping[str, str] | None = None
) -> None:
    """Writes a model's configuration and weights into a folder that `from_pretrained` can load.

    Args:
        folder: the folder to write into. It is created if it is missing.
        description: the model's configuration, and the names that its weights have in the folder.
        tensors: the weights of the trained module, by name. If they lack frozen weights that the folder needs,
            transformers loads those from the pretrained model.
        about: further entries for the metadata of the weights' file.

    Raises:
        ConfigError: if the model has misfits, or its frozen weights cannot be loaded or differ from those in training.
    """
    if description.misfits:
        raise ConfigError(
            f"export: from_pretrained would not restore {description.misfits[0]}, because your code builds that part "
            "of the model otherwise than its configuration says",
            remedy="name a file, such as model.safetensors, and load it into the model that your code builds",
            code="export.folder-unsupported",
        )
    names = {weights.plain_name(name): weights.plain_name(own) for name, own in description.names.items()}
    tensors = weights.plain_names(tensors)
    if not set(names.values()) <= tensors.keys():
        if description.is_adapter:
            raise ConfigError(
                "export: the adapter needs frozen weights that its pretrained model lacks, such as resized embeddings, "
                "and this run did not keep them",
                remedy="add --task FILE.py:NAME, or call save_pretrained in your script",
                code="export.adapter-weights-not-kept",
            )
        from p2pnode.node.final_weights.pretrained_base import with_base  # A running node writes no folder.

        config, prefix = description.configs.get("config", {}), weights.plain_name(description.prefix)
        tensors = with_base(config, description.origin, prefix, tensors)
    with disk_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
    file = "adapter_model.safetensors" if description.is_adapter else "model.safetensors"
    renamed = {name: tensors[own] for name, own in names.items()}
    weights.write_tensors(folder / file, renamed, {"format": "pt", **(about or {})})
    for name, config in description.configs.items():
        _write_json(folder / f"{name}.json", config)
    if description.tokenizer and _has_tokenizer(Path(description.tokenizer)) and not _has_tokenizer(folder):
        from p2pnode.node.final_weights.pretrained_base import copy_tokenizer

        copy_tokenizer(description.tokenizer, folder)


def _with_words(description: Description, model: Any, module: nn.Module) -> Description:  # noqa: ANN401
    """Adds the names of the labels and the tokenizer's folder to the description of this model inside the module."""
    if not hasattr(model, "name_or_path"):  # peft also adapts models that are not those of transformers.
        return description
    configs, config = dict(description.configs), model.config.to_dict()
    names = label_names(config) or label_names(vars(model)) or label_names(vars(module))
    if names and len(names) == len(config.get("id2label") or ()):
        # Transformers would take a folder with a `config.json` for a whole model, so an adapter gets another file.
        file: Literal["labels", "config"] = "labels" if description.is_adapter else "config"
        numbers = {name: number for number, name in enumerate(names)}
        configs[file] = configs.get(file, {}) | {
            "id2label": {str(at): name for at, name in enumerate(names)},
            "label2id": numbers,
        }
    folders, tokenizer = candidate_folders(model.name_or_path) if model.name_or_path else [], ""
    if len(folders) > 1:
        folders = [folder for folder in matching_folders(model) if folder in folders] or folders
    for folder in folders[:1]:
        with suppress(OSError, ValueError):
            stated = json.loads((folder.path / "config.json").read_bytes())
            if stated.get("vocab_size") in (None, config.get("vocab_size")):
                tokenizer = next((str(path) for path in (folder.path, folder.root) if _has_tokenizer(path)), "")
    return description.model_copy(update={"configs": configs, "tokenizer": tokenizer})


def _has_tokenizer(folder: Path) -> bool:
    return any(is_file(folder / name) for name in ("tokenizer_config.json", "tokenizer.json"))


def _of_model(model: Any, prefix: str) -> Description:  # noqa: ANN401
    """Returns the configuration and the weight names with which a whole model of transformers is saved as a folder."""
    from p2pnode.node.final_weights.rebuilt_model import rebuilt  # Other models need none of this.

    config = json.loads(model.config.to_json_string())
    config |= {"architectures": [own_class(model).__name__], "dtype": str(model.dtype).removeprefix("torch.")}
    configs: dict[Any, Any] = {"config": config}
    if model.can_generate():
        configs["generation_config"] = json.loads(model.generation_config.to_json_string())
    first = {id(tensor): name for name, tensor in weights.untied(model).items()}
    (tied, misfits), copies = rebuilt(model), model.state_dict(keep_vars=True)
    names = {name: prefix + name for name in first.values()}
    # The folder needs each copy that the loader does not tie.
    names |= {name: prefix + first[id(each)] for name, each in copies.items() if id(each) in first and name not in tied}
    return Description(configs=configs, names=names, prefix=prefix, origin=_origin(model), misfits=misfits)


def _origin(model: Any) -> str:  # noqa: ANN401
    """Returns where a model was loaded from: its name on the Hub, or a path that works from any directory."""
    name = str(model.name_or_path)
    candidates = candidate_folders(name) if name else []
    if all(folder.repository for folder in candidates):
        return name
    if len({folder.root for folder in candidates}) > 1:
        candidates = [folder for folder in matching_folders(model) if folder in candidates] or candidates
    return candidates[0].repository or str(candidates[0].root)


def _of_adapter(model: Any, prefix: str, initial: set[str]) -> Description | None:  # noqa: ANN401
    """Returns the configuration and the weight names with which a model's peft adapter is saved as a folder.

    It returns None if the model has several adapters, or if weights outside the adapter were trained. It also returns
    None if peft computes the tensors that it saves, as it does for prompt tuning.
    """
    if len(model.peft_config) != 1:
        return None
    ((adapter, config),) = model.peft_config.items()
    peft = sys.modules["peft"]
    saved = _adapter_weights(model, adapter)
    own = {id(tensor): prefix + name for name, tensor in weights.untied(model).items()}
    trainable = {id(parameter) for parameter in nn.Module.parameters(model) if parameter.requires_grad}
    if not trainable <= set(map(id, saved.values())) <= own.keys():
        return None
    # After transformers' `add_adapter` the model has no peft wrapper, but peft's file expects the wrapper's prefix.
    wrapper = "" if isinstance(model, peft.PeftModel) else _PEFT
    settings = json.loads(json.dumps(config.to_dict(), default=_as_json)) | {"inference_mode": True}
    base = own_class(model if wrapper else model.get_base_model())
    # `AutoPeftModel` needs either a task type or this mapping to find the class of the base model.
    if config.task_type is None:
        settings["auto_mapping"] = {"base_model_class": base.__name__, "parent_library": base.__module__}
    for folder in matching_folders(model):
        if folder.repository and folder.repository == settings.get("base_model_name_or_path"):
            # Without a revision, `AutoPeftModel` would load the branch `main`.
            settings["revision"] = settings.get("revision") or folder.revision
    names = {wrapper + name: own[id(tensor)] for name, tensor in saved.items()}
    # No pretrained file has resized embeddings or a new pooler, so the adapter's file must include them.
    random = set(map(id, _possibly_random(model, own, initial))) - set(map(id, saved.values()))
    for name, tensor in weights.untied(model).items():
        if id(tensor) in random and ".original_module." not in name:
            names[wrapper + name] = own[id(tensor)]
    return Description(configs={"adapter_config": settings}, names=names, prefix=prefix)


def _possibly_random(model: nn.Module, names: Mapping[int, str], initial: set[str]) -> list[Tensor]:
    """Returns the tensors of an adapter's base that may be random or trained, and that its loader may thus lack.

    These are the frozen parameters that the pretrained files lack. As far as each group is small, the result also has
    the buffers, and the frozen parameters that the network's initial weights carry although no file is known for them.

    Args:
        model: the model that has the adapter.
        names: the name of each weight in the trained module, by the `id` of its tensor.
        initial: the plain names of the network's initial weights, and of the personal ones.
    """
    missing, loaded = unmatched(model), pretrained_parameters(model)
    unknown = missing.unexplained | {each for each in nn.Module.parameters(model) if not each.requires_grad} - loaded
    travelled = [each for each in unknown if weights.plain_name(names.get(id(each), "")) in initial]
    buffers = [each for each in nn.Module.buffers(model) if id(each) in names]
    return [*missing.new, *(each for group in (travelled, buffers) if are_small(group) for each in group)]


def _adapter_weights(model: Any, adapter: str) -> dict[str, Tensor]:  # noqa: ANN401
    """Returns the model's tensors that peft saves for this adapter, by their names in peft's file.

    peft gets placeholders for sharded tensors, because it would otherwise gather them from all ranks. The result has
    the real tensors.
    """
    state = model.state_dict(keep_vars=True)
    sharded = {name: each for name, each in state.items() if is_sharded(each)}
    state |= {
        name: torch.zeros((), dtype=each.dtype, device="cpu").expand(each.shape) for name, each in sharded.items()
    }
    real = {id(state[name]): each for name, each in sharded.items()}
    saved = sys.modules["peft"].get_peft_model_state_dict(model, dict(state), adapter, save_embedding_layers=False)
    return {name: real.get(id(each), each) for name, each in saved.items()}


def _as_json(value: object) -> object:
    return sorted(value) if isinstance(value, set) else str(value)


def _write_json(path: Path, content: object) -> None:
    replace_file(path, lambda fd: write_all(fd, f"{json.dumps(content, indent=2, sort_keys=True)}\n".encode()))
