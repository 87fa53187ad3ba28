"""Loads, checks and normalises the data of the built-in tasks.

The IDX files of MNIST and Fashion-MNIST may be damaged. So the memory that is used follows what a file really holds,
not what its header declares. Every defect raises a ConfigError that names the file and a remedy.
"""

import gzip
import io
import math
import struct
import zlib
from importlib.metadata import distribution
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from p2pnode.errors import ConfigError
from p2pnode.system.access import require_access
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.tasks.registry import TASKS

LABELS = 10
"""Every built-in data set has this many classes, numbered from 0 to 9."""

IDX_ITEMS_MAX = 1_000_000
"""An IDX file may hold at most this many items, sixteen times as many as MNIST. That bounds its pixels at 784 MB."""

_PIECE_BYTES = 1 << 20

# These are the mean and the standard deviation of the training pixels, scaled to [0, 1]. CIFAR-10 has one of each for
# red, green and blue.
_DIGITS_NORMALISATION = (0.3053, 0.3764)
_IDX_NORMALISATION = {"mnist": (0.1307, 0.3081), "fashion-mnist": (0.2860, 0.3530)}
_CIFAR_NORMALISATION = (0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616)

_CIFAR_SHAPE = (3, 32, 32)
_CIFAR_IMAGES = 10_000
"""Each file of CIFAR-10's binary version holds this many images."""


def load(task_name: str, data_dir: Path | None) -> tuple[Samples, Samples]:
    """Returns the training set and the test set of a built-in task, which are the same on every machine.

    The features are normalised float32, and the labels are int64.

    Args:
        task_name: The data set to load: `digits`, `mnist`, `fashion-mnist` or `cifar10`.
        data_dir: The folder with the four IDX files, or with the six files of CIFAR-10's binary version. An IDX file
            may be plain or end in `.gz`, which takes precedence. The task `digits` needs no folder.

    Raises:
        ConfigError: The folder or a file is missing or damaged.
    """
    if task_name == "digits":
        return _digits()
    remedy = TASKS[task_name].remedy
    if data_dir is None:
        raise ConfigError(
            f"data_dir: task {task_name} reads its images from files", remedy=remedy, code="data.folder-not-given"
        )
    if not data_dir.is_dir():
        raise ConfigError(
            f"data_dir: {data_dir} is not a folder with the files of {task_name}",
            remedy=remedy,
            code="data.files-missing",
        )
    if task_name == "cifar10":
        training = [f"data_batch_{number}.bin" for number in range(1, 6)]
        return _cifar_samples(data_dir, training), _cifar_samples(data_dir, ["test_batch.bin"])
    return _idx_samples(data_dir, "train", task_name), _idx_samples(data_dir, "t10k", task_name)


def _digits() -> tuple[Samples, Samples]:
    """Returns scikit-learn's 8x8 digits as a training set of 1,437 images and a test set of 360 images.

    Each image has (64,) normalised features. After sorting by label, every fifth sample goes to the test set.
    """
    # This reads the file as `sklearn.datasets.load_digits` does, because importing sklearn costs a node 80 MiB.
    file = distribution("scikit-learn").locate_file("sklearn/datasets/data/digits.csv.gz")
    samples = np.loadtxt(str(file), delimiter=",", encoding="utf-8")
    pixels, labels = samples[:, :-1], samples[:, -1]
    is_test = np.zeros(len(labels), dtype=bool)
    is_test[np.argsort(labels, kind="stable")[::5]] = True
    mean, deviation = _DIGITS_NORMALISATION
    # The pixel values range from 0 to 16.
    x = torch.from_numpy(((pixels / 16 - mean) / deviation).astype(np.float32))
    y = torch.from_numpy(labels.astype(np.int64))
    test = torch.from_numpy(is_test)
    return Samples((x[~test], y[~test])), Samples((x[test], y[test]))


def _cifar_samples(folder: Path, names: list[str]) -> Samples:
    """Reads the named binary files of CIFAR-10, and returns their normalised images with their labels.

    Each record in a file has one label and 3,072 pixel values, the red ones first.
    """
    # The published archive unpacks into this subfolder.
    inner = folder / "cifar-10-batches-bin"
    paths = [(inner if inner.is_dir() else folder) / name for name in names]
    size = 1 + math.prod(_CIFAR_SHAPE)
    images, labels = torch.empty(len(paths) * _CIFAR_IMAGES, *_CIFAR_SHAPE, device="cpu"), []
    for path, into in zip(paths, images.chunk(len(paths)), strict=True):
        if not path.is_file():
            raise ConfigError(
                f"data_dir: there is no {path}", remedy=TASKS["cifar10"].remedy, code="data.files-missing"
            )
        if path.stat().st_size != _CIFAR_IMAGES * size:
            raise _damaged(path, f"not {_CIFAR_IMAGES:,} records of {size:,} bytes")
        records = torch.from_numpy(np.fromfile(path, np.uint8)).view(-1, size)
        if int(records[:, 0].max()) >= LABELS:
            raise _damaged(path, f"label {int(records[:, 0].max())} is not 0 to {LABELS - 1}")
        labels.append(records[:, 0].long())
        into.copy_(records[:, 1:].view(-1, *_CIFAR_SHAPE))
    mean, deviation = (torch.tensor(values, device="cpu").view(3, 1, 1) for values in _CIFAR_NORMALISATION)
    return Samples((images.div_(255).sub_(mean).div_(deviation), torch.cat(labels)))


def _idx_samples(folder: Path, prefix: str, task_name: str) -> Samples:
    mean, deviation = _IDX_NORMALISATION[task_name]
    remedy = TASKS[task_name].remedy
    images_path = _existing_file(folder, f"{prefix}-images-idx3-ubyte", remedy)
    labels_path = _existing_file(folder, f"{prefix}-labels-idx1-ubyte", remedy)
    images, labels = _read_idx(images_path, (28, 28)), _read_idx(labels_path, ())
    if len(labels) != len(images):
        raise ConfigError(
            f"{labels_path}: holds {len(labels)} labels for the {len(images)} images of {images_path}; "
            "take both files from one set",
            code="data.files-mismatched",
        )
    wrong = (labels >= LABELS).nonzero()
    if len(wrong):
        first = int(wrong[0])
        raise _damaged(labels_path, f"label {first} is {int(labels[first])}, not 0 to {LABELS - 1}")
    # The images get a dimension for their single channel.
    return Samples((images.unsqueeze(1).float().div_(255).sub_(mean).div_(deviation), labels.long()))


def _existing_file(folder: Path, name: str, remedy: str) -> Path:
    for path in (folder / f"{name}.gz", folder / name):
        if path.is_file():
            return path
    raise ConfigError(
        f"data_dir: {folder} holds neither {name}.gz nor {name}", remedy=remedy, code="data.files-missing"
    )


def _read_idx(path: Path, item_shape: tuple[int, ...]) -> Tensor:
    """Reads one IDX file, plain or gzipped, and returns its items as a (count, *item_shape) uint8 tensor."""
    try:
        with gzip.open(path, "rb") if path.suffix == ".gz" else path.open("rb") as stream:
            count = _read_header(stream, path, item_shape)
            declared = count * int(np.prod(item_shape, dtype=np.int64))
            # One more byte shows a file that is too long, and makes gzip verify its checksum.
            items = _read_at_most(stream, declared + 1)
    except (OSError, EOFError, zlib.error) as error:
        require_access(path, code="file.unreadable")
        raise _damaged(path, f"unreadable or damaged ({error})") from error
    if len(items) != declared:
        held = "more" if len(items) > declared else f"only {len(items)}"
        raise _damaged(path, f"its header declares {declared} bytes of items, it holds {held}")
    return torch.frombuffer(items, dtype=torch.uint8).view(count, *item_shape)


def _read_header(stream: io.BufferedIOBase, path: Path, item_shape: tuple[int, ...]) -> int:
    """Reads and checks the header of an IDX file, and returns the number of items that it declares."""
    layout = struct.Struct(f">{2 + len(item_shape)}I")
    header = stream.read(layout.size)
    if len(header) < layout.size:
        raise _damaged(path, f"ends within its {layout.size}-byte header")
    found_magic, count, *shape = layout.unpack(header)
    # The magic number states the type, 0x08 for unsigned bytes, and then the number of dimensions.
    magic = 0x0801 + len(item_shape)
    if found_magic != magic:
        raise _damaged(path, f"begins with magic {found_magic:#010x}, not {magic:#010x}: another format")
    if tuple(shape) != item_shape:
        raise _damaged(path, f"holds items of shape {tuple(shape)}, not {item_shape}")
    if not 1 <= count <= IDX_ITEMS_MAX:
        raise _damaged(path, f"declares {count} items, not 1 to {IDX_ITEMS_MAX}")
    return int(count)


def _read_at_most(stream: io.BufferedIOBase, limit: int) -> bytearray:
    """Returns at most `limit` bytes from the stream.

    It reads in pieces, so that memory grows with the real content and not with the size that a header declares.
    """
    content = bytearray()
    while len(content) < limit and (piece := stream.read(min(_PIECE_BYTES, limit - len(content)))):
        content += piece
    return content


def _damaged(path: Path, defect: str) -> ConfigError:
    """Returns the error for a data file with the given defect. Its text advises the user to get the file again."""
    return ConfigError(f"{path}: {defect}; copy or download the file again", code="data.damaged-file")
