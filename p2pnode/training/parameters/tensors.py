"""Decides how each kind of tensor is exchanged in rounds, stored in files and hashed into digests.

| tensor | trainable | frozen parameter or buffer | outside the `state_dict` |
| --- | --- | --- | --- |
| dense, with any strides | exchanged if floating-point, else refused | stored | stored |
| dense, and `sharded` over ranks | the same, whole | stored whole | stays at its site |
| sparse or quantized | refused | stored as dense `parts` | stays at its site |
| nested, meta, a wrapper subclass, a dtype that files lack | refused | refused | stays at its site |

A file names each part `NAME:KIND:PART`, such as `adjacency:sparse_coo:indices`.
"""

import json
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import cache

import blake3
import numpy as np
import torch
from safetensors.torch import save
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.training.parameters.sharded import access_to, is_sharded, layout_obstacle, local, pieces

SMALL_BUFFER = 2**16
"""A node keeps a copy of each buffer with at most so many numbers, in case that a bad batch leaves NaN in it."""

_QUANTIZED = {"qint8": torch.qint8, "quint8": torch.quint8, "qint32": torch.qint32}

_PART = re.compile(rf"(.+):(sparse_(?:coo|csr|csc|bsr|bsc)|complex|{'|'.join(_QUANTIZED)}):(\w+)")


def obstacle(tensor: Tensor) -> ConfigError | None:
    """Returns why no weights file can hold this tensor, worded to follow its name, or None if a file can."""
    if is_sharded(tensor):
        return layout_obstacle(tensor) or obstacle(local(tensor))
    if nn.parameter.is_lazy(tensor):
        return ConfigError("has no shape yet", remedy="run the model once on a batch", code="model.lazy-weight")
    if tensor.is_meta:
        return ConfigError(
            "is on the meta device, so the node cannot read it",
            remedy="load the whole model, without offloading",
            code="model.offloaded-weight",
        )
    if tensor.is_nested:
        kind = "a nested tensor"
    elif type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__:
        kind = f"a {type(tensor).__name__}"
    elif tensor.is_mkldnn:
        kind = "an MKL-DNN tensor"
    elif not (tensor.is_complex() or tensor.dtype in _QUANTIZED.values() or dtype_name(tensor.dtype)):
        kind = str(tensor.dtype)
    else:
        return None
    return ConfigError(
        f"is {kind}, which no file of weights can hold",
        remedy="make it a plain tensor, or a buffer with persistent=False, which each site builds by itself",
        code="model.unstorable-weight",
    )


def obstacle_to_exchange(parameter: Tensor) -> ConfigError | None:
    """Returns the reason why nodes cannot exchange this trainable parameter, with a remedy, or None if they can."""
    if nn.parameter.is_lazy(parameter):
        return obstacle(parameter)
    if parameter.is_complex():
        return ConfigError(
            f"is {parameter.dtype}",
            remedy="train torch.view_as_real of it, and call view_as_complex in forward",
            code="model.complex-parameter",
        )
    if not parameter.is_floating_point() or parameter.element_size() == 1:
        return ConfigError(
            f"is {parameter.dtype}",
            remedy="use floating-point parameters of at least 16 bits, or freeze it",
            code="model.untrainable-dtype",
        )
    if parameter.is_nested or parameter.layout != torch.strided:
        return ConfigError(
            "is not dense",
            remedy="train its values as a dense parameter, and build the tensor in forward",
            code="model.parameter-not-dense",
        )
    return None


def is_dense(tensor: Tensor) -> bool:
    """Returns whether the tensor is an ordinary array that a weights file can hold: not sparse, quantized or
    sharded.
    """
    return not is_sharded(tensor) and obstacle(tensor) is None and _kind(tensor) is None


def small_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Returns the module's dense floating-point buffers of at most `SMALL_BUFFER` numbers, by name."""
    return {
        name: each
        for name, each in module.named_buffers()
        if each.is_floating_point() and each.element_size() > 1 and is_dense(each) and each.numel() <= SMALL_BUFFER
    }


def _kind(tensor: Tensor) -> str | None:
    if tensor.layout == torch.strided and not tensor.is_quantized:
        return None
    return str(tensor.dtype if tensor.is_quantized else tensor.layout).removeprefix("torch.")


@cache
def dtype_name(dtype: torch.dtype) -> str | None:
    """Returns the name that the safetensors format gives to a dtype, such as "F32".

    It returns None if the format lacks the dtype, or counts its elements differently than torch does.
    """
    try:
        file = save({"": torch.empty(2, dtype=dtype, device="cpu")})
    except Exception:  # Releases of safetensors raise different errors for an unknown dtype.
        return None
    entry = json.loads(file[8 : 8 + int.from_bytes(file[:8], "little")])[""]
    return str(entry["dtype"]) if entry["shape"] == [2] else None


def parts(tensor: Tensor) -> dict[str, Tensor]:
    """Returns, by name, the dense tensors that make up a sparse or quantized tensor, such as its values and indices.

    A dense tensor has itself as its only part, under the name "values".
    """
    tensor = tensor.detach()
    if tensor.is_quantized:
        if tensor.qscheme() == torch.per_tensor_affine:
            scale, zero = (
                torch.tensor(tensor.q_scale(), dtype=torch.float64, device="cpu"),
                torch.tensor(tensor.q_zero_point(), device="cpu"),
            )
            return {"values": tensor.int_repr(), "scale": scale, "zero": zero}
        scale, zero = tensor.q_per_channel_scales(), tensor.q_per_channel_zero_points()
        axis = torch.tensor(tensor.q_per_channel_axis(), device="cpu")
        return {"values": tensor.int_repr(), "scale": scale, "zero": zero, "axis": axis}
    if tensor.layout == torch.strided:
        return {"values": tensor}
    size = torch.tensor(tensor.shape, dtype=torch.int64, device="cpu")
    if tensor.is_sparse:
        tensor = tensor.coalesce()
        return {"values": tensor.values(), "size": size, "indices": tensor.indices()}
    by_rows = tensor.layout in (torch.sparse_csr, torch.sparse_bsr)
    starts = tensor.crow_indices() if by_rows else tensor.ccol_indices()
    indices = tensor.col_indices() if by_rows else tensor.row_indices()
    return {"values": tensor.values(), "size": size, "indices": indices, "starts": starts}


def stored_bytes(tensors: Iterable[Tensor]) -> int:
    """Returns the size of these tensors in a weights file. Unlike `nbytes`, it also serves sparse ones."""
    return sum(part.nbytes for tensor in tensors for part in parts(tensor).values())


def raw(tensor: Tensor) -> Iterator[memoryview]:
    """Yields the raw bytes of the tensor's values on the CPU, in one or more buffers.

    A sparse or quantized tensor gives one buffer for each dense part. A sharded tensor is gathered piece by piece.
    """
    for part in (part for piece in pieces(tensor) for part in parts(piece).values()):
        flat = part.cpu().resolve_conj().resolve_neg().contiguous().reshape(-1)
        # A tensor with one element may have any stride, but the view as bytes needs the stride 1.
        yield flat.as_strided(flat.shape, (1,)).view(torch.uint8).numpy().data


def head(tensor: Tensor, count: int) -> Tensor:
    """Returns at most the first `count` elements of a dense or sharded tensor, as a flat copy on the CPU."""
    found = torch.empty(0, dtype=tensor.dtype, device="cpu")
    for piece in pieces(tensor):
        if len(found := torch.cat([found, leading_rows(piece, count).cpu().flatten()])) >= count:
            break
    return found[:count]


def leading_rows(tensor: Tensor, count: int) -> Tensor:
    """Returns a view of the fewest leading rows of a dense tensor that hold its first `count` elements."""
    return tensor[: -(-count * len(tensor) // tensor.numel())] if tensor.numel() > count else tensor


def split(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Returns the tensors in the form in which a safetensors file stores them.

    Each sparse or quantized tensor is replaced by its dense parts, named `NAME:KIND:PART`. A complex tensor whose dtype
    the format lacks is replaced by its real view. All other tensors are unchanged.
    """
    stored: dict[str, Tensor] = {}
    for name, tensor in tensors.items():
        if kind := _kind(tensor):
            stored |= split({f"{name}:{kind}:{key}": part for key, part in parts(tensor).items()})
        elif tensor.is_complex() and dtype_name(tensor.dtype) is None:
            stored[f"{name}:complex:values"] = torch.view_as_real(tensor.detach().resolve_conj())
        else:
            stored[name] = tensor
    return stored


def joined(stored: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Rebuilds sparse, quantized and complex tensors from the parts that a file stores, and so undoes `split`.

    All other tensors are returned unchanged. The parts are validated, because the file may come from anybody.

    Raises:
        ValueError: Some parts do not form a valid tensor, or the file holds a tensor twice.
    """
    tensors = dict(stored)
    # Complex tensors are rebuilt first, because a part of another tensor may itself be complex.
    for of_complex in (True, False):
        groups: dict[tuple[str, str], dict[str, Tensor]] = defaultdict(dict)
        for found in filter(None, map(_PART.fullmatch, list(tensors))):
            if (found[2] == "complex") == of_complex:
                groups[found[1], found[2]][found[3]] = tensors.pop(found[0])
        for (name, kind), given in groups.items():
            if name in tensors:
                raise ValueError(f"it holds {name!r} twice")
            tensors[name] = _built(name, kind, given)
    return tensors


def _built(name: str, kind: str, given: Mapping[str, Tensor]) -> Tensor:
    try:
        tensor = _from_parts(kind, given)
        if kind == "complex" and len(given) == 1:
            return tensor
        # Torch converts some parts silently, so the result's parts are compared with the given ones.
        if _kind(tensor) == kind and _forms(parts(tensor)) == _forms(given):
            return tensor
    except KeyError, IndexError, OverflowError, RuntimeError, TypeError, ValueError:
        pass
    raise ValueError(f"the parts of {name!r} make no tensor")


def _forms(tensors: Mapping[str, Tensor]) -> dict[str, tuple[torch.dtype, torch.Size]]:
    return {name: (tensor.dtype, tensor.shape) for name, tensor in tensors.items()}


def _from_parts(kind: str, given: Mapping[str, Tensor]) -> Tensor:
    values = given["values"]
    if kind == "complex":
        # The values are copied, because torch crashes unless their address is aligned to a whole complex number.
        return torch.view_as_complex(values.clone())
    if kind in _QUANTIZED:
        scale, zero = given["scale"], given["zero"]
        if "axis" not in given:
            return torch._make_per_tensor_quantized_tensor(values, float(scale), int(zero))
        if (axis := int(given["axis"])) < 0 or not scale.shape == zero.shape == (values.shape[axis],):
            raise ValueError("each channel needs a scale and a zero point")
        return torch._make_per_channel_quantized_tensor(values, scale, zero, axis)
    # The size is flattened first. A file may give it the shape (2⁴⁰, 0), which would become 2⁴⁰ empty lists.
    indices, size = given["indices"], [int(each) for each in given["size"].reshape(-1).tolist()]
    if kind == "sparse_coo":
        return torch.sparse_coo_tensor(
            indices, values, size, device=values.device, check_invariants=True, is_coalesced=True
        )
    starts, layout = given["starts"], getattr(torch, kind)
    # Torch's own check reads the indices at any start, and accepts empty blocks, by which it later divides.
    if ((starts < 0) | (starts > indices.shape[-1])).any():
        raise ValueError("a start lies outside the indices")
    if layout in (torch.sparse_bsr, torch.sparse_bsc) and 0 in values.shape[indices.ndim :][:2]:
        raise ValueError("the blocks are empty")
    return torch.sparse_compressed_tensor(
        starts, indices, values, size, layout=layout, device=values.device, check_invariants=True
    )


def same(one: Tensor, other: Tensor) -> bool:
    """Returns whether two tensors have the same layout (dense, sparse or quantized), dtype, shape and bits."""
    if (_kind(one), one.dtype, one.shape) != (_kind(other), other.dtype, other.shape):
        return False
    if is_sharded(one) or is_sharded(other):
        return _digest(one) == _digest(other)
    return all(map(np.array_equal, raw(one), raw(other)))


def _digest(tensor: Tensor) -> bytes:
    digest = blake3.blake3()
    for data in raw(tensor):
        digest.update(data)
    return digest.digest()


def assign(target: Tensor, source: Tensor) -> None:
    """Copies the values of `source` into `target`, in place. Both have the same shape.

    The target keeps its layout, dtype and device.

    Raises:
        RuntimeError: Torch cannot convert the source to the target's form.
    """
    # Metrics may hold tensors that were made in inference mode, and only that mode may change them.
    with torch.inference_mode(target.is_inference()), torch.no_grad():
        if is_sharded(target):
            access_to(target).write(target, source.dequantize() if source.is_quantized else source.to_dense())
        elif target.layout != torch.strided:
            if source.layout != target.layout:
                blocks = target.values().shape[-2:] if target.layout in (torch.sparse_bsr, torch.sparse_bsc) else None
                source = source.to_sparse(layout=target.layout, blocksize=blocks)
            target.resize_as_sparse_(source := source.to(target)).copy_(source)
        elif target.is_quantized and source.dtype == target.dtype:
            copied = {name: part.to(target.device, copy=True) for name, part in parts(source).items()}
            # The tensor is rebuilt from its parts, because `clone` fails if the zero points are floats.
            target.data = _from_parts(str(_kind(source)), copied)
        else:
            source = source.dequantize() if source.is_quantized else source.to_dense()
            if not any(size > 1 and not stride for size, stride in zip(target.shape, target.stride(), strict=True)):
                target.copy_(source)
            elif not same(target, source):
                # The target is an expanded view whose elements share memory, so it needs new memory.
                target.data = source.to(target, copy=True)
