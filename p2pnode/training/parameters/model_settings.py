"""The settings that give a model's weights and outputs their meaning, such as the order of its labels.

Models with equal shapes may differ in them, and their average is then nonsense. Libraries add and fill settings as they
go, so only those count that both the genesis and a site state.
"""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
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
"""Settings of transformers and peft. Sites may differ in the others, such as dropout and the cache."""

_CONFIGS = {"PretrainedConfig", "PreTrainedConfig", "PeftConfigMixin"}
"""Their classes. A script's own configuration may hold a site's choices under the same names."""

_LABELS = ("id2label", "label2id", "class_to_idx", "class_names", "classes")
"""Where a configuration or a module keeps the names of its outputs."""

_VOCABULARY = ("vocabulary", "vocab", "stoi", "itos", "word2idx", "idx2word", "word_to_ix", "token_to_id")
"""Where a module keeps the words of its inputs."""

_SHOWN = 80
"""Characters of a value. A digest stands for the rest."""


def meaning(module: nn.Module, *, outputs: bool = True) -> tuple[str, ...]:
    """Lines `name = value`.

    Args:
        outputs: whether all sites must have the same outputs.
    """
    lines = (f"{json.dumps(name)[1:-1]} = {_shown(value)}" for name, value in _settings(module, outputs=outputs))
    return tuple(line for line in dict.fromkeys(lines) if len(line) <= MEANING_LENGTH_MAX)[:MEANINGS_MAX]


def require_same_meaning(own: Sequence[str], agreed: Sequence[str]) -> None:
    """Compare a site's `meaning` with that of the genesis.

    Raises:
        ConfigError: with the first setting that differs.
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


def _settings(module: nn.Module, *, outputs: bool) -> Iterator[tuple[str, object]]:
    seen: set[int] = set()
    for path, layer in module.named_modules():
        prefix, own = f"{path}.".replace("_orig_mod.", "").lstrip("."), vars(layer)
        adapters = own.get("peft_config", own.get("_peft_config"))
        configs = {f"{name}.": each for name, each in adapters.items()} if isinstance(adapters, Mapping) else {}
        configs = {"": own.get("config"), **configs}
        if outputs and (labels := _labels(own)):
            yield f"{prefix}labels", labels
        if outputs and (words := _words(own)):
            digest = blake3.blake3(json.dumps(words).encode()).hexdigest(8)  # the words may be private
            yield f"{prefix}vocabulary", f"{len(words)} words ({digest})"
        for name, config in configs.items():
            if _CONFIGS & {kind.__name__ for kind in type(config).__mro__} and id(config) not in seen:
                seen.add(id(config))
                for key, value in _of_config(config.to_dict(), outputs=outputs):
                    yield prefix + name + key, value


def _of_config(values: Mapping[str, Any], *, outputs: bool) -> Iterator[tuple[str, object]]:
    if outputs and (labels := _labels(values)):
        yield "labels", labels
    for key in sorted(filter(lambda key: isinstance(key, str), values)):
        if values[key] is not None and (_OF_THE_BODY.fullmatch(key) or (outputs and key == "problem_type")):
            yield key, values[key]


def _words(values: Mapping[str, Any]) -> list[tuple[int, str]]:
    """The numbered words of a vocabulary, sorted. A `defaultdict` grows with lookups, and a `Counter` has counts."""
    for found in (values.get(key) for key in _VOCABULARY):
        pairs: list[tuple[Any, Any]] = []
        if isinstance(found, list | tuple):
            pairs = list(enumerate(found))
        elif isinstance(found, Mapping) and not isinstance(found, defaultdict | Counter):
            pairs = [pair if isinstance(pair[1], str) else pair[::-1] for pair in found.items()]
        if pairs and all(isinstance(number, Integral) and isinstance(word, str) for number, word in pairs):
            return sorted((int(number), word) for number, word in pairs)
    return []


def _labels(values: Mapping[str, Any]) -> list[str]:
    """The names of the outputs, in order; none if there are only transformers' placeholders."""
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
    """16.0 means the same as 16."""
    return int(number) if (number := float(text)).is_integer() else number
