"""Compares between the sites those tensors outside the `state_dict` that the model's `forward` reads.

A site may compute such a tensor from its rows, or draw it after a seed of its own. It would then train another function
than its peers. The values must not travel, so the initial weights state the tensor's shape and a mark of four bytes.
Nothing is stated of a tensor that the model merely holds.
"""

import dis
import inspect
import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from types import CodeType

import blake3
import numpy as np
import torch
from pydantic import TypeAdapter, ValidationError
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.private_tensors import outside_constants
from p2pnode.training.parameters.tensors import head, is_dense

_MARKED, _BYTES = 2**16, 4
"""A mark depends on so many leading numbers of a tensor, and has so many bytes."""

_TOLERANCE = 2**-10
"""Tensors may differ by about this share of their length, as processors round differently."""

_NO_VALUES = {"shape", "size", "device", "dtype"}


def marks(module: nn.Module, personal: str | None) -> dict[str, str]:
    """Returns the metadata by which a file of initial weights lets other sites compare the constants, if any."""
    constants = outside_constants(module, personal)
    read, written = used_in_forward(module) if constants else (set(), set())
    stated = {name: (each.shape, _mark(each)) for name, each in constants.items() if name in read - written}
    stated = {name: each for name, each in stated.items() if each[1]}
    return {weights.MARKS: json.dumps(stated)} if stated else {}


def require_same_constants(module: nn.Module, metadata: Mapping[str, str]) -> None:
    """Checks the model against the `marks` among these metadata. Another shape passes, since a cache may have grown.

    Raises:
        ConfigError: A tensor has other values than the founder's.
    """
    stated: dict[str, tuple[tuple[int, ...], list[int]]] = {}
    with suppress(ValidationError):
        stated = TypeAdapter(dict[str, tuple[tuple[int, ...], list[int]]]).validate_json(
            metadata.get(weights.MARKS, "")
        )
    for name, tensor in outside_constants(module, None).items() if stated else ():
        shape, mark = stated.get(name, (None, []))
        if shape == tensor.shape and any((a - b + 1) % 256 > 2 for a, b in zip(mark, _mark(tensor), strict=False)):
            raise ConfigError(
                f"model: {name} is not in the state_dict, and had other values where the network was created, so the "
                "sites would train different models",
                remedy="build it from the same numbers at all sites. To let each site keep its own, register it with "
                "persistent=False, name it in personal=, and create the network anew",
                code="model.other-outside-state",
            )


def _mark(tensor: Tensor) -> list[int]:
    """Returns the low bits of some fixed projections, or none for a tensor that is not dense and real.

    Unlike the bytes of a hash, each moves by at most 1, modulo 256, if the tensor moves within the tolerance.
    """
    if not is_dense(tensor) or tensor.is_complex():
        return []
    values = head(tensor.detach(), _MARKED).double().numpy()
    values = np.where(np.abs(values) < 2**100, values, -1.0)  # A mask may be infinite.
    length = np.linalg.norm(values) or 1.0
    directions = np.frombuffer(blake3.blake3(b"p2pnode/marks").digest(_BYTES * len(values)), np.int8) / 128
    places = directions.reshape(_BYTES, len(values)) @ values / length + np.log(length) * np.linspace(0.5, 1, _BYTES)
    step = max(_TOLERANCE, torch.finfo(tensor.dtype).eps if tensor.is_floating_point() else 0)
    return [round(each / step) % 256 for each in places.tolist()]


def used_in_forward(module: nn.Module) -> tuple[set[str], set[str]]:
    """Returns the plain names of the attributes whose values a `forward` reads, and of those that it writes.

    It follows `self.NAME` through the code of each layer, and of the layers' methods that this calls. So it needs no
    data, and misses `getattr`. What a method assigns before it reads it, does not count as read.
    """
    layers = {weights.plain_name(f"{path}.").lstrip("."): layer for path, layer in module.named_modules()}
    queue, read, written = [f"{path}forward" for path in layers], set(), set()
    while queue:
        if (name := queue.pop()) in read:
            continue
        read.add(name)
        own = name.rpartition(".")[2]
        path = name.removesuffix(own)
        for kind in type(layers.get(path)).__mro__:
            method = found.fget if isinstance(found := vars(kind).get(own), property) else found
            if inspect.isfunction(method) and inspect.isfunction(method := inspect.unwrap(method)):
                for used, writes in _uses(method.__code__):
                    written.add(path + used) if writes else queue.append(path + used)
    return read, written


@cache
def _uses(code: CodeType) -> list[tuple[str, bool]]:
    """Returns each dotted name after `self.` in a method's code, and whether the code writes it there."""

    def scan(code: CodeType, own: str) -> Iterator[tuple[str, bool]]:
        chain: list[str] | None = None
        assigned = set()
        for step in (each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"):
            if step.opname == "LOAD_ATTR" and chain is not None:
                chain.append(step.argval)
                continue
            if step.opname == "STORE_ATTR":
                yield (name := ".".join([*(chain or ()), step.argval])), True
                assigned |= set() if chain is None else {name}
            elif chain and chain[-1] not in _NO_VALUES:
                names = (".".join(chain[: end + 1]) for end in range(len(chain)))
                in_place = chain[-1].endswith("_") and hasattr(Tensor, chain[-1])
                yield from ((name, in_place) for name in names if name not in assigned)
            if isinstance(step.argval, CodeType):
                yield from scan(step.argval, own)
            last = step.argval[-1:] if isinstance(step.argval, tuple) else (step.argval,)
            chain = [] if ("LOAD_FAST" in step.opname or step.opname == "LOAD_DEREF") and last == (own,) else None

    return list(scan(code, code.co_varnames[0])) if code.co_argcount else []
