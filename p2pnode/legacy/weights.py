"""States the version in a file of weights, so that a release that would misread the file refuses it.

1. The file holds every weight under each of its names, and states no version.
2. It holds tied weights once, and only a digest of the frozen base.
3. It stores some tensors in parts.
4. It leaves out the public weights.

A genesis or a certificate may hold the hash of such a file, so each file states the lowest version that fits it.
Versions 3 and 4 appear only on disk, where another key keeps the version that the file would have without them.
"""

from collections.abc import Mapping
from pathlib import Path

from p2pnode.legacy.formats import Format

_FORMAT = Format("weights", 4)
_KEY, _JOINED, _COMPLETE = "weights_version", "weights_version_when_joined", "weights_version_when_complete"

COMPACT = _KEY
"""In memory, only the metadata of a file that leaves out tied or frozen weights have this key."""


def as_compact(metadata: dict[str, str]) -> dict[str, str]:
    """Returns these metadata for a file that leaves out tied or frozen weights."""
    return metadata | {_KEY: "2"}


def to_disk(metadata: Mapping[str, str], *, has_parts: bool, lacks_public: bool) -> dict[str, str]:
    """Returns these metadata as a file stores them."""
    stored = dict(metadata)
    for applies, inner, version in ((has_parts, _JOINED, "3"), (lacks_public, _COMPLETE, "4")):
        if applies:
            stored = {inner if name == _KEY else name: value for name, value in stored.items()} | {_KEY: version}
    return stored


def from_disk(stored: dict[str, str], path: Path) -> tuple[dict[str, str], bool]:
    """Returns the metadata that `to_disk` received, and whether the file stores any tensor in parts.

    Raises:
        NewerFormat: if a later release wrote the file.
        ValueError: if the version is no number.
    """
    _FORMAT.refuse_newer(int(stored.get(_KEY, 1)), path)
    complete = _unwrapped(stored, _COMPLETE) if stored.get(_KEY) == "4" else stored
    return (_unwrapped(complete, _JOINED), True) if complete.get(_KEY) == "3" else (complete, False)


def _unwrapped(metadata: Mapping[str, str], inner: str) -> dict[str, str]:
    return {_KEY if name == inner else name: value for name, value in metadata.items() if name != _KEY}
