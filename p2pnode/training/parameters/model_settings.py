"""Collects and compares the settings that decide what a model's weights and outputs mean, such as its label order.

Models of equal shapes may differ in these settings, and their average is then nonsense. Libraries add settings and fill
them in over time, so a setting is compared only if both the genesis and the site state it.
"""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from numbers import Integral
from typing import Any

import blake3
from torch import nn

from p2pnode.config.genesis import MEANING_LENGTH_MAX, MEANINGS_MAX
from p2pnode.errors import ConfigError

_OF_THE_BODY = re.compile(
    r"model_type|(pad|decoder_start)_token_id|is_decoder|position_embedding_type|sliding_window|rope_\w+|"
    r"activation(_function)?|\w+_act|\w+_eps(ilon)?|\w*_heads?|(classifier_)?pooling\w*|"
    r"peft_type|lora_alpha|alpha_pattern|use_rslora"
)
"""This pattern matches the settings of transformers and peft that must be equal at all sites.

Sites may differ in the other settings, such as dropout and the cache.
"""

_CONFIGS = {"PretrainedConfig", "PreTrainedConfig", "PeftConfigMixin"}
"""These are the names of the configuration classes of transformers and peft. Only their settings are compared.

A script's own configuration object may hold a site's choices under the same setting names.
"""

_LABELS = ("id2label", "label2id", "class_to_idx", "class_names", "classes")
"""A configuration or a module keeps the names of its output classes in an attribute with one of these names."""

_VOCABULARY = ("vocabulary", "vocab", "stoi", "itos", "word2idx", "idx2word", "word_to_ix", "token_to_id")
"""A module keeps the vocabulary of its inputs in an attribute with one of these names."""

_SHOWN = 80
"""A setting's value is shown with at most this many characters. A longer value is cut, and its digest is added."""


def meaning(module: nn.Module, *, outputs: bool = True, exchanged: Collection[nn.Parameter] = ()) -> tuple[str, ...]:
    """Returns the model's settings that must be equal at all sites, as lines of the form `name = value`.

    They include the names of its labels, a digest of its vocabulary, and settings of transformers and peft. Lines that
    exceed the limits of the genesis on length or number are dropped.

    Args:
        outputs: True if all sites must have the same outputs. False leaves out labels, vocabulary and problem type.
        exchanged: An embedding with one of these parameters states its `padding_idx`, which shapes the rotated basis.
    """
    settings = (*_settings(module, outputs=outputs), *_padding_indices(module, set(exchanged)))
    lines = (f"{json.dumps(name)[1:-1]} = {_shown(value)}" for name, value in settings)
    return tuple(line for line in dict.fromkeys(lines) if len(line) <= MEANING_LENGTH_MAX)[:MEANINGS_MAX]


def require_same_meaning(own: Sequence[str], agreed: Sequence[str]) -> None:
    """Checks that this site's model has the same settings, such as the order of labels, as the genesis states.

    Both arguments are lines `name = value`, as `meaning` returns them. A setting that only one side has is ignored.

    Raises:
        ConfigError: A setting differs. The message names the first such setting.
    """
    theirs = dict(line.partition(" = ")[::2] for line in agreed)
    for name, value in (line.partition(" = ")[::2] for line in own):
        if theirs.get(name, value) != value:
            remedy = "give the model the value of the genesis"
            if name.rpartition(".")[2] == "labels":
                remedy = "number the labels by one list for all sites, in the model and in the data"
            elif name.rpartition(".")[2] == "vocabulary":
                remedy = "give all sites one file with the vocabulary, instead of building it from each site's texts"
            raise ConfigError(
                f"model: its outputs would mean something else than at the other sites: {name} is {value} here, and "
                f"{theirs[name]} in the genesis",
                remedy=remedy,
                code="model.other-settings",
            )


def same_outputs(one: Sequence[str], other: Sequence[str]) -> bool:
    """Returns whether two networks state the same settings, apart from `padding_idx`, which earlier releases omit."""
    return all(line.partition(" = ")[0].endswith("padding_idx") for line in {*one} ^ {*other})


def _padding_indices(module: nn.Module, exchanged: set[nn.Parameter]) -> Iterator[tuple[str, object]]:
    for path, layer in module.named_modules():
        if hasattr(layer, "padding_idx") and exchanged.intersection(nn.Module.parameters(layer, recurse=False)):
            yield f"{path}.padding_idx".replace("_orig_mod.", "").lstrip("."), layer.padding_idx


def _settings(module: nn.Module, *, outputs: bool) -> Iterator[tuple[str, object]]:
    seen: set[int] = set()
    for path, layer in module.named_modules():
        prefix, own = f"{path}.".replace("_orig_mod.", "").lstrip("."), vars(layer)
        adapters = own.get("peft_config", own.get("_peft_config"))
        configs = {f"{name}.": each for name, each in adapters.items()} if isinstance(adapters, Mapping) else {}
        configs = {"": own.get("config"), **configs}
        if outputs and (labels := label_names(own)):
            yield f"{prefix}labels", labels
        if outputs and (words := _words(own)):
            # Only a digest leaves the site, because the words may be private.
            digest = blake3.blake3(json.dumps(words).encode()).hexdigest(8)
            yield f"{prefix}vocabulary", f"{len(words)} words ({digest})"
        for name, config in configs.items():
            if _CONFIGS & {kind.__name__ for kind in type(config).__mro__} and id(config) not in seen:
                seen.add(id(config))
                for key, value in _of_config(config.to_dict(), outputs=outputs):
                    yield prefix + name + key, value


def _of_config(values: Mapping[str, Any], *, outputs: bool) -> Iterator[tuple[str, object]]:
    if outputs and (labels := label_names(values)):
        yield "labels", labels
    for key in sorted(filter(lambda key: isinstance(key, str), values)):
        if values[key] is not None and (_OF_THE_BODY.fullmatch(key) or (outputs and key == "problem_type")):
            yield key, values[key]


def _words(values: Mapping[str, Any]) -> list[tuple[int, str]]:
    """Returns the vocabulary among these attributes of a module as sorted (number, word) pairs, or an empty list.

    It ignores a `defaultdict`, which grows with lookups, and a `Counter`, whose numbers are counts.
    """
    for found in (values.get(key) for key in _VOCABULARY):
        pairs: list[tuple[Any, Any]] = []
        if isinstance(found, list | tuple):
            pairs = list(enumerate(found))
        elif isinstance(found, Mapping) and not isinstance(found, defaultdict | Counter):
            pairs = [pair if isinstance(pair[1], str) else pair[::-1] for pair in found.items()]
        if pairs and all(isinstance(number, Integral) and isinstance(word, str) for number, word in pairs):
            return sorted((int(number), word) for number, word in pairs)
    return []


def label_names(values: Mapping[str, Any]) -> list[str]:
    """Returns the class names that these attributes or settings hold, in the order of the model's outputs.

    The list is empty if there are no names, or only the placeholders of transformers, such as `LABEL_0`.
    """
    for found in (values.get(key) for key in _LABELS):
        if isinstance(found, Mapping):
            pairs = [pair if isinstance(pair[1], str) else pair[::-1] for pair in found.items()]
            numbered = {int(number): name for number, name in pairs if str(number).isdecimal()}
            found = [numbered[number] for number in sorted(numbered)]
        named = isinstance(found, list | tuple) and all(isinstance(name, str) for name in found)
        if named and any(name != f"LABEL_{number}" for number, name in enumerate(found or ())):
            return list(found or ())
    return []


def _shown(value: object) -> str:
    plain = json.loads(json.dumps(value, skipkeys=True, default=lambda _: None), parse_float=_number)
    text = json.dumps(plain, sort_keys=True)
    return text if len(text) <= _SHOWN else f"{text[:_SHOWN]}... ({blake3.blake3(text.encode()).hexdigest(8)})"


def _number(text: str) -> float:
    """Parses a JSON number, and returns an int if it is whole, so that 16.0 and 16 count as the same setting."""
    return int(number) if (number := float(text)).is_integer() else number
