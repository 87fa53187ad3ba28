"""Changes or removes each file, tensor and metadata entry of an export, one at a time, and asks what notices it."""

import io
import json
import random
import warnings
from collections.abc import Callable
from contextlib import redirect_stdout
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors import safe_open
from safetensors.torch import load, save

from p2pnode.cli.inspect.model import verify_model
from p2pnode.errors import P2PNodeError

FAILS, NAMED, HARMLESS, UNNOTICED = "fails the check", "is named", "alters no answer", "UNNOTICED"

_NAMING = ("uncovered", "unsigned_files", "unsigned_metadata", "absent")


@dataclass(frozen=True)
class Edit:
    """One file's new content, or None if it is removed. A check must name `part` unless it fails."""

    file: Path
    what: str
    part: str
    content: bytes | None


@dataclass(frozen=True)
class Export:
    """An export that lies alone in its folder.

    Args:
        answer: returns what its user would get, as JSON, without checking anything.
        predict: calls `p2pnode.predict` with the genesis, if the export has a set.
    """

    model: Path
    genesis: Path
    answer: Callable[[], object]
    predict: Callable[[], object] | None = None


def edits(export, seed):
    chance = random.Random(seed)
    for file in sorted(path for path in export.model.parent.rglob("*") if path.is_file()):
        content = file.read_bytes()
        at = chance.randrange(len(content))
        yield Edit(file, "removed", file.name, None)
        if file.suffix == ".safetensors":
            yield from _of_weights(file, chance)
        elif file.suffix == ".onnx":
            yield from _of_graph(file)
        else:
            yield Edit(file, "one bit", file.name, content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :])
            for key, entries in _of_entries(json.loads(content), chance):
                yield Edit(file, key, file.name, json.dumps(entries).encode())


def _of_weights(file, chance):
    tensors = {name: tensor.clone() for name, tensor in load(file.read_bytes()).items()}
    with safe_open(file, "pt") as opened:
        metadata = dict(sorted(opened.metadata().items()))
    tensors = dict(sorted(tensors.items()))
    for name, tensor in tensors.items():
        noise = torch.rand(tensor.shape, generator=torch.Generator().manual_seed(chance.randrange(2**32)))
        yield Edit(file, f"{name} changed", name, save(tensors | {name: (tensor + 1 + noise).to(tensor)}, metadata))
        yield Edit(file, f"{name} removed", name, save(_without(tensors, name), metadata))
    for key, value in metadata.items():
        yield Edit(file, f"{key} removed", key, save(tensors, _without(metadata, key)))
        if not value.startswith("{"):
            yield Edit(file, f"{key} changed", key, save(tensors, metadata | {key: _changed(value, chance)}))
            continue
        for inner, entries in _of_entries(json.loads(value), chance):
            yield Edit(file, f"{key}: {inner}", key, save(tensors, metadata | {key: json.dumps(entries)}))
    if "task" not in metadata:
        yield Edit(file, "task added", "task", save(tensors, metadata | {"task": "digits"}))


def _of_graph(file):
    import onnx

    model = onnx.load(file)
    for field, parts in (("initializer", model.graph.initializer), ("metadata", model.metadata_props)):
        for at in range(len(parts)):
            for action in ("removed", "changed"):
                edited = onnx.load(file)
                entries = edited.graph.initializer if field == "initializer" else edited.metadata_props
                if action == "removed":
                    del entries[at]
                elif field == "metadata":
                    entries[at].value += "0"
                elif (values := onnx.numpy_helper.to_array(entries[at])).dtype.kind == "f":
                    entries[at].CopyFrom(onnx.numpy_helper.from_array(values + 1, entries[at].name))
                else:
                    continue
                yield Edit(file, f"{field} {at} {action}", file.name, edited.SerializeToString())


def _of_entries(entries, chance):
    for key, value in entries.items():
        yield f"{key} removed", _without(entries, key)
        yield f"{key} changed", entries | {key: _changed(value, chance)}


def _without(entries, key):
    return {name: value for name, value in entries.items() if name != key}


def _changed(value, chance):
    """Returns a JSON value of the same form, with one other leaf."""
    match value:
        case dict() if value:
            key = chance.choice(sorted(value))
            return value | {key: _changed(value[key], chance)}
        case list() if value:
            at = chance.randrange(len(value))
            return [*value[:at], _changed(value[at], chance), *value[at + 1 :]]
        case bool():
            return not value
        case int() | float():
            return 2 * value + 1
        case str():
            return value[:-1] + ("0" if value.endswith("1") else "1")
    return 1


def verdicts(export, chosen):
    """Yields, for each edit, whether it alters an answer, and its verdict. An export that does not load alters none."""
    true = export.answer()
    assert _checked(export) is not None or export.model.suffix == ".onnx", "the export itself must verify"
    for edit in chosen:
        kept = edit.file.read_bytes()
        edit.file.unlink()
        if edit.content is not None:
            edit.file.write_bytes(edit.content)
        try:
            alters = _alters(export, true)
            yield edit, alters, _verdict(export, edit, alters=alters)
        finally:
            edit.file.unlink(missing_ok=True)
            edit.file.write_bytes(kept)


def _alters(export, true):
    try:
        with warnings.catch_warnings(action="ignore"):
            return export.answer() != true
    except Exception:
        return False


def _verdict(export, edit, *, alters):
    checked = _checked(export)
    if not alters:
        return FAILS if checked is None else HARMLESS
    warned = None if export.predict is None else _warned(export)
    if checked is None:
        return FAILS if warned is None else UNNOTICED
    # A folder has the names of the signed model without its wrapper's prefix.
    models = [checked, *checked.get("set", {}).get("valid", {}).values()]
    own = next((one for one in reversed(models) if edit.file.is_relative_to(one["model"])), checked)
    is_named = any(name.endswith(edit.part) for key in _NAMING for name in own[key])
    if edit.content is None and not is_named:  # Only the text can name a file that nothing shows to be missing.
        is_named = edit.part in _checked(export, as_json=False)
    return NAMED if is_named and (warned is None or edit.part in warned) else UNNOTICED


def _checked(export, *, as_json=True):
    """Returns the result of `verify-model`, or None if it fails."""
    try:
        with redirect_stdout(printed := io.StringIO()):
            verify_model(export.model, export.genesis, as_json=as_json)
    except P2PNodeError:
        return None
    return json.loads(printed.getvalue()) if as_json else printed.getvalue()


def _warned(export):
    """Returns the warnings of `predict` with the genesis, or None if it refuses."""
    try:
        with warnings.catch_warnings(record=True, action="always") as caught:
            export.predict()
    except P2PNodeError:
        return None
    return " ".join(str(each.message) for each in caught)
