"""The secret keys of a signed data set, and the file that holds them."""

from dataclasses import dataclass
from functools import cached_property
from itertools import permutations
from math import prod
from pathlib import Path
from typing import Any, Literal, get_args

import blake3
import numpy as np
import torch
from numpy.typing import NDArray
from safetensors.torch import save
from torch import Tensor

from p2pnode.errors import ConfigError
from p2pnode.legacy.records import is_for_matching
from p2pnode.system.files import replace_file, write_all
from p2pnode.system.overwriting import require_replaceable
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.tensors import is_dense

Method = Literal["pattern", "matching"]

KEYS, BUDGET = 50, 16 / 255

PROBES = 100
"""Images that the audit asks about with each pattern."""

_PROBE_BUDGETS = {"pattern": 4.0, "matching": 2.0}
"""How far the audit moves them, in budgets: further than the data moved, but still near images that models know."""

KEYS_MAX, CLASSES_MAX, NUMBERS_MAX = 1000, 1_000_000, 2**30
"""Limits of K, of C, and of the numbers in all patterns. A file of keys may come from somebody else."""

_SALT = 32

_DOMAIN = "p2pnode/taggants/v1"

_TENSORS = ("count", "classes", "budget", "low", "high", "probes", "salt")

_CELLS = 8
"""Cells along each side of a coarse pattern."""

_HUES = np.array(list(permutations((-1, 0, 1))), np.int8)


@dataclass(frozen=True, eq=False)
class Keys:
    """K patterns with a class each. One row of the features has the shape S.

    Patterns and classes are random numbers that follow from a digest of the fields. So no owner can choose patterns
    that all models answer, such as the mean image of a class: with any other field, all keys are others.

    Args:
        count: () int64, K.
        classes: () int64, C.
        budget: () float32 in (0, 1], the most that signing changes a feature, as a part of its range.
        low, high: (*S,) float32, the range of each feature.
        probes: (M, *S) float32, each the mean of two images. Models hesitate there, so that little changes the answer.
        salt: (32,) uint8, which makes the keys secret.
        method: how `sign` hides them.
    """

    count: Tensor
    classes: Tensor
    budget: Tensor
    low: Tensor
    high: Tensor
    probes: Tensor
    salt: Tensor
    method: Method = "pattern"

    @cached_property
    def patterns(self) -> Tensor:
        """(K, *S) int8, from −1 to 1."""
        return self._coarse() if self.method == "matching" and self.low.dim() == 3 else self._fine()

    def _coarse(self) -> Tensor:
        """A grid of large cells, which pooling keeps. In colour they change the hue alone: photographs vary less in it
        than in brightness, so that a faint pattern stands out."""
        channels, *image = self.low.shape
        drawn = self._drawn("patterns", "<u2", int(self.count), channels, *(min(_CELLS, side) for side in image))
        cells = (
            np.moveaxis(_HUES[drawn[:, 0] % len(_HUES)], 3, 1) if channels == 3 else 2 * (drawn & 1).astype("i1") - 1
        )
        for axis, side in enumerate(image, 2):
            cells = cells.take(np.arange(side) * cells.shape[axis] // side, axis)
        return torch.from_numpy(cells)

    def _fine(self) -> Tensor:
        """1 or −1, the same for 2x2 pixels of a channel."""
        columns, *image = self.low.shape
        drawn = self._drawn("patterns", "i1", int(self.count), columns, *(-(-side // 2) for side in image))
        signs = 2 * (drawn & 1) - 1
        for axis, side in enumerate(image, 2):
            signs = signs.repeat(2, axis).take(range(side), axis)
        return torch.from_numpy(signs)

    @cached_property
    def labels(self) -> Tensor:
        """(K,) int64, the patterns' classes, independent and uniform."""
        drawn = self._drawn("classes", "<u8", int(self.count)) % int(self.classes)
        return torch.from_numpy(drawn.astype(np.int64))

    def _drawn(self, purpose: str, dtype: str, *shape: int) -> NDArray[Any]:
        """Random integers that follow from the fields."""
        digest = blake3.blake3(f"{_DOMAIN} {purpose}\n".encode())
        for name, tensor in self._tensors().items():
            digest.update(f"{name} {tuple(tensor.shape)}\n".encode())
            digest.update(tensor.numpy().tobytes())
        content = digest.digest(length=prod(shape) * np.dtype(dtype).itemsize)
        return np.frombuffer(content, dtype).reshape(shape)

    def _tensors(self) -> dict[str, Tensor]:
        version = {"version": torch.tensor(2, device="cpu")} if self.method == "matching" else {}
        return {name: getattr(self, name).contiguous() for name in _TENSORS} | version

    def signature(self, label: int) -> Tensor:
        """(*S,), the signs of the sum of a class's patterns. Models learn all keys at once better than one an image."""
        return self.patterns[self.labels == label].sum(0).sign()

    def moved(self, features: Tensor, pattern: Tensor, budgets: float = 1.0) -> Tensor:
        """The features with the pattern added, within the valid range."""
        return (features + pattern * (self.high - self.low) * (self.budget * budgets)).clamp(self.low, self.high)

    def questions(self, pattern: Tensor) -> tuple[Tensor, Tensor]:
        """The probes with the pattern, and with its opposite."""
        budgets = _PROBE_BUDGETS[self.method]
        return self.moved(self.probes, pattern, budgets), self.moved(self.probes, pattern, -budgets)

    def write(self, path: Path) -> str:
        """Write them to a safetensors file that only its owner can read, and return its `commitment`."""
        require_replaceable(path, self.read)
        content = save(self._tensors())
        replace_file(path, lambda fd: write_all(fd, content))
        return blake3.blake3(content).hexdigest()

    @classmethod
    def read(cls, path: Path) -> Keys:
        """Read them from a file, which may come from somebody else.

        Raises:
            ConfigError: if it is missing, damaged, of a later release, or holds something else.
        """
        tensors = {name: each for name, each in weights.read(path)[0].items() if is_dense(each)}
        method: Method = "pattern"
        if "version" in tensors and is_for_matching(tensors["version"].tolist(), path):
            method = "matching"
            del tensors["version"]
        if tensors.keys() != set(_TENSORS) or not _is_valid(keys := cls(**tensors, method=method)):
            raise ConfigError(
                f"{path}: no keys",
                remedy="name the file that `p2pnode taggants sign --keys` wrote",
                code="taggants.not-a-key-file",
            )
        return keys


def _is_valid(keys: Keys) -> bool:
    """Whether all fields have the form and the range that `Keys` says."""
    tensors = keys.count, keys.classes, keys.budget, keys.salt, keys.low, keys.high
    forms = [(one.dtype, one.shape) for one in tensors] + [(keys.probes.dtype, keys.probes.shape[1:])]
    whole, number, row = (torch.int64, ()), (torch.float32, ()), (torch.float32, keys.low.shape)
    return (
        forms == [whole, whole, number, (torch.uint8, (_SALT,)), row, row, row]
        and 1 <= int(keys.count) <= KEYS_MAX
        and 2 <= int(keys.classes) <= CLASSES_MAX
        and 0 < float(keys.budget) <= 1
        and keys.low.dim() in (1, 3)
        and 0 < keys.low.numel() <= NUMBERS_MAX // int(keys.count)
        and keys.probes.numel() > 0
        and all(bool(one.isfinite().all()) for one in (keys.high - keys.low, keys.probes))
    )


def commitment(path: Path) -> str:
    """The BLAKE3 digest of a file of keys, in hexadecimal, as `b3sum` prints it. It tells nothing about the keys."""
    return blake3.blake3(path.read_bytes()).hexdigest()


def method_for(features: object) -> Method:
    """The method that suits the data: `matching` for colour images."""
    return "matching" if isinstance(features, Tensor) and features.dim() == 4 and features.shape[1] == 3 else "pattern"


def make_keys(
    features: Tensor,
    labels: Tensor,
    count: int = KEYS,
    budget: float = BUDGET,
    seed: int | None = None,
    method: Method = "pattern",
) -> Keys:
    """Draw keys for a data set.

    Args:
        features: (N, columns), or images as (N, channels, height, width).
        labels: (N,) integers, the classes 0 to C − 1.
        count: K. More keys give more hits, each of them fainter.
        budget: the most that signing changes a feature, as a part of the range of its column or channel.
        seed: makes the same keys again, for experiments. None: secret ones.
        method: `pattern` is fast, and suits MLPs. `matching` suits convolutional networks; see `sign`.

    Raises:
        ConfigError: if a number is out of range, or the data are of another form.
    """
    if method not in get_args(Method):
        raise ConfigError(
            f"method = {method!r}: no such method", remedy="choose pattern or matching", code="taggants.unknown-method"
        )
    if not 1 <= count <= KEYS_MAX or not 0 < budget <= 1:
        raise ConfigError(
            f"keys = {count}, budget = {budget}: out of range",
            remedy=f"choose 1 to {KEYS_MAX} keys, and a budget in (0, 1]",
            code="taggants.keys-out-of-range",
        )
    classes = int(class_labels(features, labels).max()) + 1
    if not 2 <= classes <= CLASSES_MAX:
        raise ConfigError(
            f"data: labels from 0 to {classes - 1}",
            remedy=f"number the classes from 0, and have 2 to {CLASSES_MAX:,}",
            code="taggants.class-count",
        )
    random = np.random.default_rng(seed)
    others = [dimension for dimension in range(features.dim()) if dimension != 1]
    edges = (features.amin(others, keepdim=True), features.amax(others, keepdim=True))
    low, high = (edge[0].float().expand(features.shape[1:]) for edge in edges)
    pairs = torch.from_numpy(random.integers(len(features), size=(2, PROBES)))
    return Keys(
        count=torch.tensor(count, device="cpu"),
        classes=torch.tensor(classes, device="cpu"),
        budget=torch.tensor(budget, dtype=torch.float32, device="cpu"),
        low=low,
        high=high,
        probes=features[pairs].float().mean(0),
        salt=torch.from_numpy(random.integers(256, size=_SALT, dtype=np.uint8)),
        method=method,
    )


def class_labels(features: object, labels: object) -> Tensor:
    """The labels of data that can be signed, as int64.

    Raises:
        ConfigError: if the data are no rows of finite numbers with a class each.
    """
    if not (
        isinstance(features, Tensor)
        and isinstance(labels, Tensor)
        and features.is_floating_point()
        and not labels.is_floating_point()
        and features.dim() in (2, 4)
        and labels.shape == features.shape[:1] != (0,)
    ):
        raise ConfigError(
            "data: taggants need features (N, columns) or (N, channels, height, width) as floating-point numbers, "
            "and one class per row",
            remedy="give such tensors",
            code="taggants.unsupported-data",
        )
    classes = labels.long()
    if not features.isfinite().all() or int(classes.min()) < 0:
        raise ConfigError(
            "data: some features are no finite numbers, or labels are negative",
            remedy="leave these out",
            code="taggants.invalid-values",
        )
    return classes
