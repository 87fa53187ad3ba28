"""Keeps a site's records out of the models that leave it.

Only the `state_dict` travels. A tensor outside it may hold a site's data, so each site's code builds its own. This
module refuses a `state_dict` that holds records, and finds the tensors outside it that must not be random.
`read_constants` compares them between the sites.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.training.datasets.batches import tensors_in
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.personal import is_personal
from p2pnode.training.parameters.tensors import is_dense

_READ_MAX = 256
"""So many records are compared of a data set that reads them on demand."""

_NUMBERS_MAX = 2**24
"""Of data in memory, the first records with so many numbers are compared."""

_DTYPES = (torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.int64, torch.int32, torch.uint8)

_DISTINCT_MIN = 3
"""A record with fewer distinct numbers, such as a one-hot row, may be in a model by chance."""


def outside_digests(module: nn.Module, personal: str | None) -> dict[str, str]:
    """Returns the digests of the `outside_constants`, which two builds must repeat. They never leave the site."""
    return {name: weights.tensor_digest(each) for name, each in outside_constants(module, personal).items()}


def outside_constants(module: nn.Module, personal: str | None) -> dict[str, Tensor]:
    """Returns the tensors outside the `state_dict` that should be the same at all sites, by their plain names.

    Layers of transformers are not asked, since `from_pretrained` builds theirs anew anyway. The states of torchmetrics
    and Lightning's example input are no part of a model.
    """
    saved, layers, constants = weights.content(module, {}, None)[0], dict(module.named_modules()), {}
    for path, attribute, tensor in weights.outside(module):
        name = f"{path}.{attribute}".lstrip(".")
        is_known = type(layers[path]).__module__.startswith("transformers.") or name.endswith("example_input_array")
        is_known |= any(kind.__module__ == "torchmetrics.metric" for kind in type(layers[path]).__mro__)
        if not (is_known or tensor.requires_grad or is_personal(name, personal) or weights.is_computed(name, saved)):
            constants[weights.plain_name(name)] = tensor
    return constants


def require_no_records(tensors: Mapping[str, Tensor], data: Samples, kept: Collection[str] = ()) -> None:
    """Checks that none of the tensors, apart from those that the site has `kept`, has a record as a row or a column.

    It finds exact copies, such as `x[:50]`, and nothing that is computed from records.

    Raises:
        ConfigError: One has.
    """
    sent = {name: each for name, each in tensors.items() if name not in kept and is_dense(each)}
    for kind, records in _records(data, {_kind(rows) for each in sent.values() for rows in _as_rows(each)}):
        for name, tensor in sent.items():
            if any(_kind(rows) == kind and not records.isdisjoint(_bytes_of(rows)) for rows in _as_rows(tensor)):
                raise ConfigError(
                    f"model: {name} holds records of this site's data, which would leave the site with the model",
                    remedy="keep the data outside the model. Begin prototypes or inducing points with random values",
                    code="model.holds-records",
                )


def _records(data: Samples, kinds: Collection[tuple[bool, int]]) -> Iterator[tuple[tuple[bool, int], set[bytes]]]:
    """Yields the records in each tensor of the data whose rows are of one of these kinds."""

    def parts(count: int) -> list[Tensor]:
        batch = data.take(torch.arange(min(count, len(data)), device="cpu")) if data.draws else data.tensors
        rows = (each.flatten(1) for each in tensors_in(batch) if each.dim() > 1 and each.numel())
        return [each[: _NUMBERS_MAX // each.shape[1] + 1] for each in rows if _kind(each) in kinds]

    found = []
    with suppress(Exception):  # The node names a sample that cannot be read. Such data are not in the model either.
        found = parts(1) and parts(_READ_MAX)
    for rows in found:
        distinct = 1 + rows.float().sort().values.diff().ne(0).sum(1)
        yield _kind(rows), set(_bytes_of(rows[distinct >= _DISTINCT_MIN]))


def _as_rows(tensor: Tensor) -> list[Tensor]:
    """Returns each matrix whose rows may be records in this tensor. The last axes of a record may have any shape."""
    if not tensor.numel() or tensor.dtype not in _DTYPES:
        return []
    matrices = [tensor.detach().reshape(-1, tensor.shape[axis:].numel()) for axis in range(tensor.dim())]
    return [*matrices, matrices[1].T] if tensor.dim() == 2 else matrices


def _kind(rows: Tensor) -> tuple[bool, int]:
    return rows.is_floating_point(), rows.shape[1]


def _bytes_of(rows: Tensor) -> Iterator[bytes]:
    return (row.tobytes() for row in rows.cpu().float().numpy())
