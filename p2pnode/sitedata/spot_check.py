"""Recognizes a site's data at a restart, so that a run never scores on rows which it has trained on.

A row of a table or of tensors is known by its mark, a hash of its values. An edited row has a new mark. So once a
training row is gone, any new test row may be that row. A table then scores only on its earlier test rows. A data
set that is read on demand gets only a spot check.
"""

import base64
from collections.abc import Iterator, Mapping
from typing import Annotated, Any

import blake3
import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import AfterValidator
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset

from p2pnode.config.settings import Settings
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import Format
from p2pnode.sitedata.site import Split
from p2pnode.storage.json_records import load_json, save_json
from p2pnode.system.user_text import quoted
from p2pnode.training.datasets.batches import tensors_in
from p2pnode.training.datasets.partition import Stream, seed_sequence
from p2pnode.training.datasets.randomness import seeded
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.datasets.shared_samples import indices_of

SPLIT = Format("split")
"""Of `split.json`."""

_MARKS_MAX = 2**23
"""The most marks of one start: 90 MB."""

_SAMPLES = 12


def _packed(marks: NDArray[np.uint64]) -> str:
    return base64.b64encode(np.unique(marks).astype("<u8").tobytes()).decode()


def _unpacked(text: str) -> NDArray[np.uint64]:
    return np.frombuffer(base64.b64decode(text, validate=True), "<u8")


def _require_packed(text: str) -> str:
    _unpacked(text)
    return text


class _RunRows(Settings):
    """The content of `split.json`. `samples` and `digest` are of the training data, and the marks are in base64."""

    network: str
    samples: int
    digest: str
    trained: Annotated[str, AfterValidator(_require_packed)] = ""
    tested: Annotated[str, AfterValidator(_require_packed)] = ""


def marks_of(train: Samples, rows: Tensor, test: Samples | None) -> Split | None:
    """Returns the marks of these training rows and of the test rows, or None unless the data are dense tensors."""

    def marks(samples: Samples) -> NDArray[np.uint64]:
        flat = (one.detach().cpu().contiguous().flatten() for one in tensors_in(samples.tensors))
        parts = [one.view(torch.uint8).numpy().reshape(len(samples), -1) for one in flat if one.numel()]
        digests = (blake3.blake3(b"".join(row)).digest(8) for row in zip(*parts, strict=True))
        return np.frombuffer(b"".join(digests), "<u8")

    trained, tested = marks(train), None if test is None else marks(test)
    return (trained[rows.numpy()], tested) if len(trained) and (tested is None or len(tested)) else None


def _before(home: Home, network: str) -> _RunRows | None:
    found = load_json(_RunRows, SPLIT, home.split, "delete it")
    return found if found is not None and found.network == network else None


def _unseen(before: _RunRows, trains: NDArray[np.uint64], tests: NDArray[np.uint64]) -> NDArray[np.bool_]:
    """Marks the test rows that cannot be a former training row. One that still trains is a test row on purpose."""
    none_is_gone = np.isin(_unpacked(before.trained), trains).all()
    return np.asarray(np.isin(tests, np.append(_unpacked(before.tested), trains)) | none_is_gone)


def scored_rows(home: Home, network: str, trains: NDArray[np.uint64], tests: NDArray[np.uint64]) -> NDArray[np.bool_]:
    """Marks the test rows on which a run may go on scoring.

    If it has lost most of its earlier ones, the result marks all rows, which `keep_split` refuses.
    """
    if (before := _before(home, network)) is None:
        return np.ones(len(tests), bool)
    unseen = _unseen(before, trains, tests)
    return unseen | bool(2 * unseen.sum() <= len(_unpacked(before.tested)))


def keep_split(
    home: Home,
    network: str,
    samples: int,
    digest: str,
    split: Split | None,
    *,
    has_trained: bool,
    is_part: bool = False,
) -> None:
    """Remembers the rows with which a run starts, unless it may have trained on its test rows. New rows may be added.

    Data without marks count as split anew if they differ, unless they are whole and their number has changed.

    Args:
        network: the hash with which the run began.
        samples, digest: of the training data.
        has_trained: whether the node has taken part in a step of this run.
        is_part: whether indices choose the training data. A random split of more samples chooses quite other ones.

    Raises:
        ConfigError: if training rows are gone, and other test rows have appeared or the test rows are unknown.
    """
    now = _RunRows(network=network, samples=samples, digest=digest)
    before = _before(home, network) if has_trained else None
    is_split_anew = before is not None and (is_part or before.samples == samples) and before.digest != digest
    if split is not None and sum(len(marks) for marks in split if marks is not None) <= _MARKS_MAX:
        trains, tests = split
        trained = _unpacked((before or now).trained)
        is_split_anew = not (np.isin(trained, trains) if tests is None else _unseen(before or now, trains, tests)).all()
        marks = {"trained": _packed(np.append(trained, trains)), "tested": "" if tests is None else _packed(tests)}
        now = now.model_copy(update=marks)
    if is_split_anew:
        raise ConfigError(
            "data: rows that this run has trained on are gone or changed, and may now be test rows",
            remedy="restore the data, and seed any random split; or begin the next run. If you are sure that the model "
            f"has seen no test row, delete {quoted(home.split)}",
            code="data.split-changed",
        )
    if now != before:
        save_json(home.split, SPLIT, now.model_dump())


def spot_check(samples: Samples, rows: Tensor | None = None, *, reads: bool = True) -> str:
    """A digest of the chosen indices and of some samples. Empty for tensors, which `digest_of` covers.

    Args:
        rows: those of the samples that a loader's sampler draws; None for all.
        reads: False if only a loader's workers may open the data set.
    """
    parts = [] if rows is None else [rows.sort().values.numpy().tobytes()]
    if samples.tensors is None:
        parts += _indices(samples.source)
        if reads and not samples.workers:
            first, again = (_read(samples) for _ in range(2))
            parts += [first] if first == again else []  # it may have a generator of its own
    return blake3.blake3(b"".join(parts)).hexdigest(8) if parts else ""


def is_subset(samples: Samples) -> bool:
    """Whether a `Subset` chooses these samples, or some of them."""
    return any(_indices(samples.source))


def _indices(data: object) -> Iterator[bytes]:
    if isinstance(data, Subset):
        yield np.sort(indices_of(data)).tobytes()
        yield from _indices(data.dataset)
    elif isinstance(data, ConcatDataset):
        for part in data.datasets:
            yield from _indices(part)


def _read(samples: Samples) -> bytes:
    """A `Subset` may hold the same samples in another order, so its lowest indices are read."""
    data: Any = samples.source
    order = np.argsort(indices_of(data)) if isinstance(data, Subset) else range(len(samples))
    digest = blake3.blake3()
    with seeded(seed_sequence(0, Stream.SAMPLES), torch.device("cpu")):
        try:
            for index in order[:: max(1, len(order) // _SAMPLES)][:_SAMPLES]:
                for part in _bytes(data[int(index)]):
                    digest.update(part)
        except Exception:  # training will report it, or reads whole batches
            return b""
    return digest.digest()


def _bytes(value: object) -> Iterator[bytes]:
    if isinstance(value, Tensor) and value.layout == torch.strided:
        flat = torch.empty(value.numel(), dtype=value.dtype, device="cpu").copy_(value.detach().flatten())
        yield flat.view(torch.uint8).numpy().tobytes()
    elif isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
        yield value.tobytes()
    elif isinstance(value, str | int | float):
        yield repr(value).encode()
    elif isinstance(value, Mapping | tuple | list):
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from _bytes(part)
