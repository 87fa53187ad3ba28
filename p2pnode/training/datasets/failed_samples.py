"""Reads samples from a user's data set, and names in a note of any error the sample that has caused it.

The node chooses the indices, so only the node knows them. The error keeps its type and its traceback.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from typing import Any

from torch.utils.data import ConcatDataset, Subset

NOTE_START = "p2pnode was reading "
"""Each note of this module begins with these words."""

_NAMED_MAX = 64
"""A note names at most this many samples of a batch."""


class _SampleNote(str):
    """This note of an error names samples. Unlike the user's own notes, it never quotes a record."""

    __slots__ = ()


def read_batch(data: Any, indices: Sequence[Any], collate: Callable[[Any], Any], what: str) -> Any:  # noqa: ANN401
    """Returns the samples with these indices as one batch, as a `DataLoader` reads them.

    Args:
        what: the name of the data in the note of an error.
    """
    if type(data) is Subset:
        return read_batch(data.dataset, [data.indices[index] for index in indices], collate, what)
    read_all, suspects = getattr(data, "__getitems__", None), indices
    try:
        if read_all is not None:
            return collate(read_all(indices))
        samples = []
        for index in indices:
            suspects = [index]
            samples.append(data[index])
        suspects = indices
        return collate(samples)
    except Exception as error:  # The user's code may raise anything.
        if read_all is not None and len(indices) > 1:
            suspects = next(([each] for each in indices if _fails_alone(read_all, each, error)), indices)
        error.add_note(_SampleNote(f"{NOTE_START}{_named(data, suspects)} ({what}; counted from 0)"))
        raise


def sample_notes(error: BaseException) -> list[str]:
    """Returns those notes of an error that `read_batch` has added."""
    return [note for note in getattr(error, "__notes__", ()) if isinstance(note, _SampleNote)]


def _fails_alone(read_all: Callable[[list[Any]], object], index: object, error: Exception) -> bool:
    try:
        read_all([index])
    except Exception as again:
        return type(again) is type(error)
    return False


def _named(data: object, indices: Sequence[Any]) -> str:
    """Returns words such as "sample 417 of Scans". Several samples are in the order of their batch."""
    places = [_place(data, index) for index in indices[:_NAMED_MAX]]
    holders, more = {holder for _, holder in places}, ", …" if len(indices) > _NAMED_MAX else ""
    if len(holders) != 1:
        return f"the samples {', '.join(f'{index} of {holder}' for index, holder in places)}{more}"
    numbers = ", ".join(index for index, _ in places)
    return f"{'the samples' if places[1:] else 'sample'} {numbers}{more} of {holders.pop()}"


def _place(data: Any, index: Any) -> tuple[str, str]:  # noqa: ANN401
    """Returns a sample's index in the data set that holds it, behind any `Subset` or `ConcatDataset`, and its name."""
    index = index.tolist() if hasattr(index, "tolist") else index
    if _reads_like(data, Subset) and isinstance(index, int) and index < len(data.indices):
        return _place(data.dataset, data.indices[index])
    if _reads_like(data, ConcatDataset) and isinstance(index, int) and 0 <= index < len(data):
        part = bisect_right(data.cumulative_sizes, index)
        inner, holder = _place(data.datasets[part], index - (data.cumulative_sizes[part - 1] if part else 0))
        return inner, f"{holder} in part {part} of a ConcatDataset"
    return str(index), type(data).__name__


def _reads_like(data: object, kind: type[Any]) -> bool:
    """Returns whether the data set is of this class, and has not replaced the way in which it finds a sample."""
    return isinstance(data, kind) and type(data).__getitem__ is kind.__getitem__
