"""What members sign of a model: a digest of each weight, and of all else that its file holds."""

import json
from collections.abc import Mapping

import blake3
from torch import Tensor

from p2pnode.config.genesis import Digest
from p2pnode.config.settings import Settings
from p2pnode.training.parameters.personal import is_personal
from p2pnode.training.parameters.weights import PERSONAL, tensor_digest

_DOMAIN = b"p2pnode/manifest/v1\0"

Layout = dict[str, tuple[str, tuple[int, ...]]]


class Manifest(Settings):
    """A model, as far as it is the same at all sites.

    Args:
        outlines: the `outline` of each form of its file: whole, and without a frozen base or copies of tied weights.
        weights: the digest of each weight by name; None if sites have their own.
    """

    outlines: list[Digest]
    weights: dict[str, Digest | None]

    @property
    def digest(self) -> bytes:
        return _digest(self.model_dump())

    def difference(self, tensors: Mapping[str, Tensor], metadata: Mapping[str, str]) -> str | None:
        """How the content of a file differs from this model; None if it does not."""
        if outline(tensors, metadata) not in self.outlines:
            return "its metadata, or the names, shapes or dtypes of its weights, are not those that the members signed"
        for name, tensor in tensors.items():
            if self.weights.get(name, "") not in (None, tensor_digest(tensor)):
                return f"{name!r} has other values than the members signed"
        return None


def outline(tensors: Mapping[str, Tensor], metadata: Mapping[str, str]) -> str:
    """The digest of a file without the values of its weights. The metadata hold schema, statistics and frozen base."""
    return outline_of(layout(tensors), metadata)


def layout(tensors: Mapping[str, Tensor]) -> Layout:
    """Returns the dtype and the shape of each tensor."""
    return {name: (str(tensor.dtype), tuple(tensor.shape)) for name, tensor in tensors.items()}


def outline_of(forms: Layout, metadata: Mapping[str, str]) -> str:
    """Returns the `outline` of a file whose tensors have this layout. Of personal weights, it has only the names."""
    common = {name: None if is_personal(name, metadata.get(PERSONAL)) else form for name, form in forms.items()}
    return _digest([common, dict(metadata)]).hex()


def _digest(value: object) -> bytes:
    return blake3.blake3(_DOMAIN + json.dumps(value, sort_keys=True, separators=(",", ":")).encode()).digest()
