"""Binds the metadata of a folder's weights, such as the common statistics, to the manifest that members signed.

The members sign the `outline` of the model's file: one digest of its metadata and of its tensors' layout. A folder has
other tensors, so its header states that layout and these metadata, and a verifier computes the digest again. The
members need to sign nothing more for that, so any certificate fits, also one that an earlier release wrote.
"""

import json
from collections.abc import Mapping
from pathlib import Path

from pydantic import BaseModel
from torch import Tensor

from p2pnode.legacy.formats import Format
from p2pnode.node.rounds.certified.manifest import Layout, Manifest, layout, outline_of
from p2pnode.training.parameters import weights

_FORMAT = Format("signed outline", 1)

OUTLINE = "signed_outline"
"""The key of the entry that states the outline. The folders of earlier releases lack it."""


class _Outline(BaseModel, extra="forbid"):
    layout: Layout
    metadata: dict[str, str]


def for_folder(tensors: Mapping[str, Tensor], metadata: Mapping[str, str]) -> dict[str, str]:
    """Returns the metadata for the weights in a folder, given the content of the same model's file."""
    stored = {name: tensor for name, tensor in tensors.items() if name != weights.BASE}
    stated = {"version": _FORMAT.version, "layout": layout(stored), "metadata": dict(metadata)}
    return weights.as_whole(metadata) | {OUTLINE: json.dumps(stated, sort_keys=True, separators=(",", ":"))}


def are_signed(manifest: Manifest, metadata: Mapping[str, str], file: Path) -> bool:
    """Returns whether a folder's metadata, which must have the entry `OUTLINE`, are exactly the signed ones.

    Raises:
        NewerFormat: if a later release wrote that entry.
    """
    try:
        stated = _Outline.model_validate(_FORMAT.content(dict(json.loads(metadata[OUTLINE])), file))
    except ValueError, TypeError, RecursionError:
        return False
    entries = {name: value for name, value in metadata.items() if name != OUTLINE}
    is_known = outline_of(stated.layout, stated.metadata) in manifest.outlines
    return is_known and entries == weights.as_whole(stated.metadata)
