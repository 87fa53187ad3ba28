"""Reads samples from a user's data set, and names in a note of any error the sample that has caused it.

The node chooses the indices, so only the node knows them. The error keeps its type and its traceback.
"""

from collections.abc import Callable, Sequence
from typing import Any

from torch.utils.data import Subset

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
        what: the name of the data in the note of an error. That note has the indices behind any plain `Subset`.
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
        named = ", ".join(f"{index}" for index in suspects[:_NAMED_MAX])
        named = f"the samples {named}{', …' * (len(suspects) > _NAMED_MAX)}" if suspects[1:] else f"sample {named}"
        error.add_note(_SampleNote(f"{NOTE_START}{named} of {type(data).__name__} ({what}; counted from 0)"))
        raise


def sample_notes(error: BaseException) -> list[str]:
    """Returns those notes of an error that `read_batch` has added."""
    return [note for note in getattr(error, "__notes__", ()) if isinstance(note, _SampleNote)]
