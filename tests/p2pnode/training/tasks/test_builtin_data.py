import gzip
import struct
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
import torch

from p2pnode.errors import ConfigError
from p2pnode.training.tasks import builtin_data as data
from p2pnode.training.tasks.builtin_data import load
from tests.raising import raises

pytestmark = pytest.mark.long


TRAIN_IMAGES, TRAIN_LABELS = "train-images-idx3-ubyte", "train-labels-idx1-ubyte"
TEST_IMAGES, TEST_LABELS = "t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte"
REAL_MNIST = Path(__file__).parents[5] / "shared" / "data" / "mnist"


def image_file(pixels, magic=0x0803, count=None, shape=(28, 28)):
    return struct.pack(">4I", magic, len(pixels) if count is None else count, *shape) + pixels.tobytes()


def label_file(labels, magic=0x0801, count=None):
    return struct.pack(">2I", magic, len(labels) if count is None else count) + bytes(labels)


PIXELS = np.random.default_rng(0).integers(0, 256, (12, 28, 28), dtype=np.uint8)


@pytest.fixture
def folder(tmp_path):
    """A small valid set: 12 training images, compressed, and 5 test images, uncompressed."""
    (tmp_path / f"{TRAIN_IMAGES}.gz").write_bytes(gzip.compress(image_file(PIXELS)))
    (tmp_path / f"{TRAIN_LABELS}.gz").write_bytes(gzip.compress(label_file([*range(10), 0, 9])))
    (tmp_path / TEST_IMAGES).write_bytes(image_file(PIXELS[:5]))
    (tmp_path / TEST_LABELS).write_bytes(label_file([4, 3, 2, 1, 0]))
    return tmp_path


def assert_rejected(folder, *words):
    """Loading fails with a message that has all these words."""
    with pytest.raises(ConfigError) as caught:
        load("mnist", folder)
    message = str(caught.value)
    missing = [word for word in words if word not in message]
    assert not missing, f"{missing} not in: {message}"


def everything(samples):
    return samples.take(torch.arange(len(samples)))


def test_digits_are_always_split_by_label_and_standardised():
    (x, y), (test_x, test_y) = map(everything, load("digits", None))
    assert (x.shape, test_x.shape) == ((1437, 64), (360, 64))
    assert (x.dtype, y.dtype) == (torch.float32, torch.int64)
    every = torch.bincount(y) + torch.bincount(test_y)
    assert (torch.bincount(test_y) - every / 5).abs().max() < 1
    both = torch.cat([x, test_x])
    assert abs(float(both.mean())) < 1e-3
    assert abs(float(both.std()) - 1) < 1e-3


@pytest.mark.parametrize(("task", "mean", "deviation"), [("mnist", 0.1307, 0.3081), ("fashion-mnist", 0.2860, 0.3530)])
def test_idx_files_are_read_and_normalised(folder, task, mean, deviation):
    expected = (PIXELS[:, None] / 255 - mean) / deviation
    labels = [*range(10), 0, 9], [4, 3, 2, 1, 0]
    for samples, wanted in zip(load(task, folder), labels, strict=True):
        x, y = everything(samples)
        np.testing.assert_allclose(x.numpy(), expected[: len(wanted)], rtol=1e-5, atol=1e-6)
        assert y.tolist() == wanted
        assert (x.dtype, y.dtype) == (torch.float32, torch.int64)


def test_compressed_file_takes_precedence(folder):
    (folder / TRAIN_LABELS).write_bytes(b"not read")
    assert len(load("mnist", folder)[0]) == 12


@pytest.mark.skipif(not REAL_MNIST.is_dir(), reason=f"the published MNIST files are not at {REAL_MNIST}")
def test_published_mnist_files_are_read_completely():
    (x, y), (_, test_y) = map(everything, load("mnist", REAL_MNIST))
    assert x.shape == (60_000, 1, 28, 28)
    assert torch.bincount(y).tolist() == [5923, 6742, 5958, 6131, 5842, 5421, 5918, 6265, 5851, 5949]
    assert torch.bincount(test_y).tolist() == [980, 1135, 1032, 1010, 982, 892, 958, 1028, 974, 1009]
    assert abs(float(x.mean())) < 1e-3
    assert abs(float(x.std()) - 1) < 1e-3


def test_missing_data_is_rejected_with_a_remedy(folder):
    assert_rejected(None, "data_dir", "mnist", "name their folder by --data-dir")
    assert_rejected(folder / "absent", "data_dir", "absent", "not a folder")
    for name in (f"{TRAIN_IMAGES}.gz", f"{TRAIN_LABELS}.gz", TEST_IMAGES, TEST_LABELS):
        path = folder / name
        content = path.read_bytes()
        path.unlink()
        assert_rejected(folder, "holds neither", name.removesuffix(".gz"), "download them from https://")
        path.write_bytes(content)


def with_byte(content, at, change):
    content = bytearray(content)
    content[at] = change(content[at])
    return bytes(content)


IMAGES = PIXELS[:5]
DAMAGE = [
    *((f"{TRAIN_IMAGES}.gz", lambda old, end=end: old[:end], ["again"]) for end in (5, 30, 400, -9, -1)),
    (f"{TRAIN_IMAGES}.gz", lambda old: image_file(PIXELS), ["unreadable or damaged", "again"]),
    # The reserved block type of deflate, then a wrong checksum.
    (f"{TRAIN_IMAGES}.gz", lambda old: with_byte(old, 10, lambda byte: byte | 0b110), ["unreadable or damaged"]),
    (f"{TRAIN_LABELS}.gz", lambda old: with_byte(old, -8, lambda byte: byte ^ 1), ["CRC"]),
    *((TEST_IMAGES, lambda old, end=end: old[:end], ["ends within its 16-byte header"]) for end in (0, 3, 15)),
    (TEST_LABELS, lambda old: image_file(IMAGES), ["0x00000803", "not 0x00000801"]),
    (TEST_IMAGES, lambda old: image_file(IMAGES, magic=0x0D03), ["0x00000d03", "another format"]),
    (TEST_IMAGES, lambda old: image_file(IMAGES, shape=(28, 14)), ["(28, 14)", "(28, 28)"]),
    *(
        (TEST_IMAGES, lambda old, count=count: image_file(IMAGES, count=count), [f"declares {count} items", "1000000"])
        for count in (0, 1_000_001, 2**32 - 1)
    ),
    (TEST_LABELS, lambda old: old + b"\0", ["holds more"]),
    (TEST_LABELS, lambda old: label_file([4, 3, 2, 1]), ["4 labels for the 5 images", TEST_IMAGES, "one set"]),
    (TEST_LABELS, lambda old: label_file([4, 3, 10, 1, 255]), ["label 2 is 10", "0 to 9"]),
]


@pytest.mark.parametrize(("name", "damage", "words"), DAMAGE)
def test_damaged_file_is_rejected_by_name(folder, name, damage, words):
    path = folder / name
    path.write_bytes(damage(path.read_bytes()))
    assert_rejected(folder, name, *words)


@pytest.mark.parametrize("compressed", [False, True])
def test_declared_but_missing_items_take_no_memory(folder, compressed):
    content = image_file(IMAGES, count=1_000_000)
    (folder / TEST_IMAGES).unlink()
    path = folder / (f"{TEST_IMAGES}.gz" if compressed else TEST_IMAGES)
    path.write_bytes(gzip.compress(content) if compressed else content)
    tracemalloc.start()
    try:
        assert_rejected(folder, str(path), "784000000", "only 3920")
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 8 << 20


def test_gzip_bomb_is_read_one_byte_past_the_declared_end(folder, monkeypatch):
    read = []
    original = data._read_at_most
    monkeypatch.setattr(data, "_read_at_most", lambda stream, limit: read.append(original(stream, limit)) or read[-1])
    (folder / f"{TRAIN_IMAGES}.gz").write_bytes(gzip.compress(image_file(PIXELS) + bytes(50_000_000)))
    assert_rejected(folder, f"{TRAIN_IMAGES}.gz", f"declares {12 * 784} bytes", "holds more")
    assert len(read[0]) == 12 * 784 + 1


@pytest.fixture
def colours(tmp_path, monkeypatch):
    """CIFAR-10's binary version, with two images a file: the i-th file has the labels i and 9."""
    monkeypatch.setattr(data, "_CIFAR_IMAGES", 2)
    folder = tmp_path / "cifar-10-batches-bin"
    folder.mkdir()
    for label, name in enumerate([f"data_batch_{i}.bin" for i in range(1, 6)] + ["test_batch.bin"]):
        pixels = bytes([255] * 1024 + [0] * 1024 + [51] * 1024)  # red, green, blue
        (folder / name).write_bytes(bytes([label]) + pixels + bytes([9]) + bytes(3072))
    return tmp_path


def test_cifar_files_are_read_and_normalised(colours):
    for folder in (colours, colours / "cifar-10-batches-bin"):
        (x, y), (_, test_y) = map(everything, load("cifar10", folder))
        assert (x.shape, y.tolist(), test_y.tolist()) == ((10, 3, 32, 32), [0, 9, 1, 9, 2, 9, 3, 9, 4, 9], [5, 9])
        wanted = [(1 - 0.4914) / 0.2470, -0.4822 / 0.2435, (0.2 - 0.4465) / 0.2616]
        np.testing.assert_allclose(x[2, :, 31, 0], wanted, rtol=1e-5)


@pytest.mark.parametrize(
    ("content", "code", "named"),
    [
        (
            None,
            "data.files-missing",
            "batch_3.bin.* https://www.cs.toronto.edu/~kriz/cifar-10-binary",
        ),
        (bytes(3073), "data.damaged-file", "batch_3.bin: .* 2 .* 3,073 bytes"),
        (bytes([10]) + bytes(2 * 3073 - 1), "data.damaged-file", "label 10 .* 0 to 9"),
    ],
)
def test_missing_or_damaged_cifar_file_is_rejected(colours, content, code, named):
    file = colours / "cifar-10-batches-bin" / "data_batch_3.bin"
    file.unlink() if content is None else file.write_bytes(content)
    with raises(code, match=named):
        load("cifar10", colours)
