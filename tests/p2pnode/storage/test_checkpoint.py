"""Checkpoints and the outbox return what was written or nothing, whatever a crash or damage left."""

import json
import os
import struct
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load as load_tensors
from safetensors.numpy import save

from benchmarks.support import memory
from p2pnode.arrays.vectors import digest_of
from p2pnode.protocols.header import STEP_MAX, Slot
from p2pnode.storage.checkpoint import Checkpoint, Outbox, _checksum, load_checkpoint, save_checkpoint

NETWORK = b"n" * 32
STATE = Checkpoint(7, {"model": np.arange(6, dtype=np.float32).reshape(2, 3), "momentum": np.ones(3, np.float32)})


@pytest.fixture
def path(tmp_path):
    return tmp_path / "checkpoint"


def same(one, other):
    return one.step == other.step and {k: (v.shape, v.tobytes()) for k, v in one.tensors.items()} == {
        k: (v.shape, v.tobytes()) for k, v in other.tensors.items()
    }


@pytest.mark.parametrize("step", [0, 7, STEP_MAX])
@pytest.mark.parametrize(
    "tensors",
    [
        {},
        STATE.tensors,
        {"scalar": np.array(3.5, np.float32), "empty": np.zeros((2, 0), np.float32)},
        {"odd": np.array([np.nan, np.inf, -0.0, 1e-45], np.float32)},
        {"turned": np.arange(6, dtype=np.float32).reshape(2, 3).T, "strided": np.arange(9, dtype=np.float32)[::2]},
        {"näme\0": np.zeros(1, np.float32)},
    ],
)
def test_checkpoint_comes_back_bit_for_bit(path, step, tensors):
    save_checkpoint(path, NETWORK, Checkpoint(step, tensors))
    assert same(load_checkpoint(path, NETWORK), Checkpoint(step, tensors))


def test_missing_checkpoint_or_one_of_another_network_is_none(path):
    assert load_checkpoint(path, NETWORK) is None
    save_checkpoint(path, NETWORK, STATE)
    assert load_checkpoint(path, b"m" * 32) is None
    assert load_checkpoint(path.parent, NETWORK) is None


def test_damaged_or_truncated_checkpoint_is_none(path):
    """Its step included: the node would otherwise train on other batches."""
    save_checkpoint(path, NETWORK, STATE)
    whole = path.read_bytes()
    for position in range(len(whole)):
        path.write_bytes(whole[:position])
        assert load_checkpoint(path, NETWORK) is None
        path.write_bytes(whole[:position] + bytes([whole[position] ^ 1 << position % 8]) + whole[position + 1 :])
        assert load_checkpoint(path, NETWORK) is None
    path.write_bytes(whole.replace(b"[2,3]", b"[3,2]"))
    assert load_checkpoint(path, NETWORK) is None


def sealed(tensors, **metadata):
    metadata = {name: value for name, value in metadata.items() if value is not None}
    return save(tensors, {**metadata, "checksum": _checksum(tensors, metadata)})


@pytest.mark.parametrize("step", [None, "", "x", "-1", "+1", "1.0", "1e3", " 1", "1\n", "٣", "1_0", "9" * 5000])
def test_invalid_step_under_a_valid_checksum_is_none(path, step):
    path.write_bytes(sealed(STATE.tensors, network=NETWORK.hex(), step=step))
    assert load_checkpoint(path, NETWORK) is None
    path.write_bytes(sealed(STATE.tensors, network=NETWORK.hex(), step="7"))
    assert same(load_checkpoint(path, NETWORK), STATE)


def test_other_dtypes_and_missing_metadata_are_none(path):
    reasons = []
    path.write_bytes(sealed({"model": np.arange(4)}, network=NETWORK.hex(), step="7"))
    assert load_checkpoint(path, NETWORK, lambda path, why: reasons.append(why)) is None
    assert reasons == ["it holds other dtypes than float32 or uint8"]
    for content in (save(STATE.tensors), sealed(STATE.tensors), sealed(STATE.tensors, step="7"), save({})):
        path.write_bytes(content)
        assert load_checkpoint(path, NETWORK) is None


@pytest.mark.parametrize(
    ("dtype", "shape", "nbytes"),
    [
        ("BF16", [2], 4),
        ("F8_E4M3", [4], 4),
        ("F8_E8M0", [4], 4),
        ("F4", [8], 4),
        ("F32", [2**62, 0], 0),
        ("F32", [2**63, 0], 0),
        ("F32", [1] * 100, 4),
        ("F32", [2], 4),
        ("XYZ", [1], 4),
    ],
)
def test_dtypes_and_shapes_that_numpy_lacks_are_none(path, dtype, shape, nbytes):
    entry = {"dtype": dtype, "shape": shape, "data_offsets": [0, nbytes]}
    header = json.dumps({"__metadata__": {"network": NETWORK.hex(), "step": "1"}, "x": entry}).encode()
    path.write_bytes(struct.pack("<Q", len(header)) + header + bytes(nbytes))
    assert load_checkpoint(path, NETWORK) is None


def test_checkpoint_is_a_plain_safetensors_file_written_without_a_copy(path):
    tensors = {"b": np.arange(2**20, dtype=np.float32), "a": np.ones((2, 3), np.float32)}
    tracemalloc.start()
    save_checkpoint(path, NETWORK, Checkpoint(7, tensors))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 2**20
    loaded = load_tensors(path.read_bytes())
    assert {name: tensor.tobytes() for name, tensor in loaded.items()} == {k: v.tobytes() for k, v in tensors.items()}
    assert path.stat().st_size == len(sealed(tensors, network=NETWORK.hex(), step="7", version="2"))


# The outbox.


def vector(value):
    return np.full(5, value, np.float32)


def put(outbox, *slots, value=None):
    """Put vectors whose elements are their step, or `value`."""
    for slot in slots:
        each = vector(slot.step if value is None else value)
        outbox.put(slot, each, digest_of(each))


def steps(*numbers):
    return [Slot(step) for step in numbers]


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "outbox"


@pytest.fixture
def outbox(folder):
    return Outbox(folder, NETWORK)


@pytest.mark.parametrize("dtype", [np.uint16, np.float16])
def test_two_byte_vectors_are_kept_bit_for_bit(folder, outbox, dtype):
    every = np.arange(2**16, dtype=np.uint16).view(dtype)
    outbox.put(Slot(1), every, digest_of(every))
    kept = Outbox(folder, NETWORK).get(Slot(1))
    assert (kept.dtype, kept.tobytes()) == (every.dtype, every.tobytes())


@pytest.mark.parametrize("kept", [2, 4])
def test_outbox_keeps_as_many_steps_as_asked_in_few_files(folder, kept):
    outbox = Outbox(folder, NETWORK, steps=kept)
    for step in range(20):
        put(outbox, Slot(step))
        assert all(outbox.get(Slot(past))[0] == past for past in range(max(0, step - kept + 1), step + 1))
    assert list(outbox.kept()) == steps(18, 19)
    assert len(list(folder.iterdir())) == kept


def test_vector_of_an_earlier_step_removes_no_later_one(outbox):
    put(outbox, *steps(5, 6, 3, 4))
    assert list(outbox.kept()) == steps(5, 6)


def test_slots_are_ordered_and_other_files_ignored(folder, outbox):
    assert list(outbox.kept()) == []
    ordered = [Slot(9, 255, 65535), Slot(10), Slot(10, 0, 2), Slot(10, 0, 10), Slot(10, 2), Slot(10, 11)]
    put(outbox, *reversed(ordered))
    for other in ("notes", "10.safetensors", f"{10:020}-{0:03}-{2:05}.safetensors.new"):
        (folder / other).write_bytes(b"x")
    (folder / f"{10:020}-{0:03}-{3:05}.safetensors").write_bytes(b"x")
    assert list(outbox.kept()) == ordered
    put(outbox, Slot(STEP_MAX, 255, 65535))
    assert list(outbox.kept()) == [Slot(STEP_MAX, 255, 65535)]


def test_vectors_of_another_network_are_removed(folder):
    """They may be of later steps than any of this one."""
    put(Outbox(folder, b"m" * 32), *steps(1, 500))
    outbox = Outbox(folder, NETWORK)
    assert list(folder.iterdir()) == []
    put(outbox, Slot(1), value=2)
    assert [each[0] for each in outbox.kept().values()] == [2]


def test_damaged_vector_is_missing_and_can_be_put_again(folder, outbox):
    put(outbox, Slot(1))
    [file] = folder.iterdir()
    whole = file.read_bytes()
    damaged = [whole[:position] for position in range(len(whole))]
    damaged += [whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :] for at in range(len(whole))]
    damaged += [save({"vector": vector(1)}), sealed({"vector": vector(1)})]
    for content in [*damaged, sealed({"other": vector(1)}, network=NETWORK.hex())]:
        file.write_bytes(content)
        assert outbox.get(Slot(1)) is None
    file.write_bytes(sealed({"vector": vector(1)}, network=NETWORK.hex()))
    assert outbox.get(Slot(1)).tobytes() == vector(1).tobytes()
    put(outbox, Slot(1), value=3)
    assert outbox.get(Slot(1))[0] == 3


def test_vector_is_durable_when_put_returns_unless_it_need_not_be(outbox, monkeypatch):
    calls = []
    for owner, name in ((os, "write"), (os, "fsync"), (Path, "replace"), (Path, "unlink")):
        call = getattr(owner, name)
        monkeypatch.setattr(
            owner, name, lambda *given, name=name, call=call, **_: (calls.append(name), call(*given))[1]
        )
    put(outbox, Slot(1))
    assert calls == ["write", "write", "fsync", "replace", "fsync"]
    calls.clear()
    outbox.put(Slot(9), vector(9), digest_of(vector(9)), durable=False)
    assert calls == ["write", "write", "replace", "unlink"]


# Crashes of the outbox.


def kept_and_damaged(folder):
    """After a restart: the slots with vectors, and the reported files."""
    damaged = []
    kept = Outbox(folder, NETWORK, lambda path, why: damaged.append(path)).kept()
    assert all(each[0] == slot.step for slot, each in kept.items())
    return list(kept), damaged


@pytest.mark.parametrize("cut", [0, 20, 200])
def test_only_damage_to_a_needed_vector_is_reported(folder, cut):
    put(Outbox(folder, NETWORK, steps=3), *steps(0, 1, 2))
    oldest, _, newest = sorted(folder.iterdir())
    oldest.write_bytes(oldest.read_bytes()[:cut])
    assert kept_and_damaged(folder) == (steps(1, 2), [])
    newest.write_bytes(newest.read_bytes()[:cut])
    assert kept_and_damaged(folder) == (steps(1), [newest])


def test_mapped_tensor_takes_no_memory_and_is_still_checked(path):
    tensors = {"a": np.ones(3, np.uint8), "model": np.arange(2**24, dtype=np.float32)}
    save_checkpoint(path, NETWORK, Checkpoint(7, tensors))
    if (before := memory.forget_peak()) is None:
        pytest.skip("needs Linux")
    loaded = load_checkpoint(path, NETWORK, mapped=["model"])
    assert memory.peak() - before < tensors["model"].nbytes / 3
    assert same(loaded, Checkpoint(7, tensors))
    with path.open("r+b") as file:
        file.seek(-1, os.SEEK_END)
        file.write(b"x")
    assert load_checkpoint(path, NETWORK, mapped=["model"]) is None
