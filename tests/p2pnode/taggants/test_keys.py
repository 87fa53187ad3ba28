from dataclasses import fields, replace

import blake3
import pytest
import torch
from safetensors.torch import load_file, save_file

from p2pnode.taggants import Keys, make_keys
from p2pnode.taggants import keys as module
from p2pnode.taggants.keys import commitment
from tests.raising import raises
from tests.randomness import seed_global_randomness

pytestmark = pytest.mark.long


IMAGES, LABELS = torch.rand(100, 3, 7, 7), torch.arange(100) % 10


def test_keys_survive_their_file_and_match_their_commitment(tmp_path):
    keys, path = make_keys(IMAGES, LABELS), tmp_path / "keys"
    published = keys.write(path)
    assert published == commitment(path) == blake3.blake3(path.read_bytes()).hexdigest()
    assert path.stat().st_mode & 0o077 == 0, "only the owner can read them"
    again = Keys.read(path)
    assert again.patterns.equal(keys.patterns)
    assert again.labels.equal(keys.labels)


def test_keys_are_secret():
    one = make_keys(IMAGES, LABELS)
    seed_global_randomness()
    other = make_keys(IMAGES, LABELS)
    assert not one.salt.equal(other.salt)
    assert not one.patterns.equal(other.patterns)
    assert not one.labels.equal(other.labels)


@pytest.mark.parametrize("name", [field.name for field in fields(Keys) if field.name != "method"])
def test_owner_cannot_choose_keys(name):
    """Somebody who could choose a pattern, its class or what the audit asks, could accuse any model."""
    keys = make_keys(IMAGES, LABELS, count=40, seed=0)
    changed = getattr(keys, name).clone()
    changed.view(-1)[0] += 1
    other = replace(keys, **{name: changed})
    assert (keys.patterns == other.patterns[:40]).double().mean() == pytest.approx(0.5, abs=0.1)
    assert (keys.labels == other.labels[:40]).double().mean() < 0.5


def test_keys_for_rows_too_large_to_ask_about_are_refused(tmp_path, monkeypatch):
    make_keys(IMAGES, LABELS).write(tmp_path / "keys")
    monkeypatch.setattr(module, "NUMBERS_MAX", 50 * 3 * 7 * 7)
    Keys.read(tmp_path / "keys")
    monkeypatch.setattr(module, "NUMBERS_MAX", 50 * 3 * 7 * 7 - 1)
    with raises("taggants.not-a-key-file"):
        Keys.read(tmp_path / "keys")


def test_patterns_are_signs_of_two_by_two_pixels():
    patterns = make_keys(IMAGES, LABELS, count=1000).patterns
    assert patterns.shape == (1000, 3, 7, 7)
    assert patterns.abs().eq(1).all()
    assert patterns[..., 0:6:2, 0:6:2].equal(patterns[..., 1:7:2, 1:7:2])
    assert patterns.double().mean() == pytest.approx(0, abs=0.03), "six standard deviations"


def test_labels_are_drawn_independently_and_uniformly():
    """A permutation, or labels as frequent as in the data, would make p wrong."""
    skewed = torch.tensor([0] * 97 + [1, 2, 3])
    counts = torch.stack([make_keys(IMAGES, skewed, 40, seed=seed).labels.bincount(minlength=4) for seed in range(100)])
    assert counts.sum(0).tolist() == pytest.approx([1000] * 4, abs=100)
    assert counts[:, 0].double().var() == pytest.approx(40 * 3 / 16, rel=0.5)


@pytest.mark.parametrize(
    ("arguments", "code", "named"),
    [
        ((IMAGES, LABELS, 0), "taggants.keys-out-of-range", "1 to 1000"),
        ((IMAGES, LABELS, 5, 1.5), "taggants.keys-out-of-range", "budget = 1.5"),
        ((IMAGES, LABELS.float()), "taggants.unsupported-data", None),
        ((IMAGES.long(), LABELS), "taggants.unsupported-data", None),
        ((IMAGES, LABELS[:50]), "taggants.unsupported-data", None),
        ((IMAGES[:0], LABELS[:0]), "taggants.unsupported-data", None),
        ((IMAGES / 0, LABELS), "taggants.invalid-values", None),
        ((IMAGES, LABELS - 1), "taggants.invalid-values", None),
        ((IMAGES, 0 * LABELS), "taggants.class-count", " 2 to "),
        ((IMAGES, 10**9 * LABELS), "taggants.class-count", " 2 to "),
    ],
)
def test_unusable_data_and_numbers_are_refused(arguments, code, named):
    with raises(code, match=named):
        make_keys(*arguments)


def test_file_without_keys_is_refused(tmp_path):
    save_file({"features": IMAGES}, tmp_path / "other")
    with raises("taggants.not-a-key-file"):
        Keys.read(tmp_path / "other")


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("count", torch.tensor(10**12)),
        ("count", torch.ones(2, dtype=torch.int64)),
        ("classes", torch.tensor(0)),
        ("budget", torch.tensor(torch.nan)),
        ("budget", torch.tensor(2.0)),
        ("low", torch.zeros(7, 7)),
        ("low", torch.full((3, 7, 7), torch.nan)),
        ("high", torch.ones(3, 7, 7, dtype=torch.float64)),
        ("probes", torch.tensor(1.0)),
        ("probes", torch.rand(100, 7, 7)),
        ("probes", torch.rand(0, 3, 7, 7)),
        ("probes", torch.full((2, 3, 7, 7), torch.inf)),
        ("salt", torch.zeros(3, dtype=torch.uint8)),
    ],
)
def test_damaged_or_hostile_keys_are_refused(name, content, tmp_path):
    replace(make_keys(IMAGES, LABELS), **{name: content}).write(tmp_path / "keys")
    with raises("taggants.not-a-key-file"):
        Keys.read(tmp_path / "keys")


def test_keys_of_the_first_version_keep_their_bytes_and_their_meaning(tmp_path):
    published = make_keys(torch.arange(96.0).view(2, 3, 4, 4), torch.tensor([0, 9]), 6, seed=1).write(tmp_path / "keys")
    assert published == "e8699441ff827c4cb29ecdad8394c31d76618f9f3e44bf2a10f6b6fcded82c1f"
    keys = Keys.read(tmp_path / "keys")
    assert (keys.method, keys.labels.tolist()) == ("pattern", [2, 2, 7, 7, 7, 7])
    assert keys.patterns.sum((1, 2, 3)).tolist() == [16, -8, 8, -8, 8, -16]
    assert keys.questions(keys.patterns[0])[0].equal(keys.moved(keys.probes, keys.patterns[0], 4))


def test_file_states_the_method_by_its_version(tmp_path):
    keys, path = make_keys(IMAGES, LABELS, method="matching"), tmp_path / "keys"
    keys.write(path)
    assert Keys.read(path).patterns.equal(keys.patterns)
    assert not replace(keys, method="pattern").labels.equal(keys.labels)
    for version, code, named in (
        (3, "file.newer-format", "keys format 3"),
        (0, "taggants.not-a-key-file", None),
        (2.0, "taggants.not-a-key-file", None),
        ([2], "taggants.not-a-key-file", None),
    ):
        save_file(load_file(path) | {"version": torch.tensor(version)}, tmp_path / "other")
        with raises(code, match=named):
            Keys.read(tmp_path / "other")


def test_coarse_patterns_change_the_hue_of_large_cells():
    patterns = make_keys(torch.rand(100, 3, 32, 16), LABELS, method="matching").patterns
    assert patterns.equal(patterns[..., ::4, ::2].repeat_interleave(4, 2).repeat_interleave(2, 3))
    assert not patterns.sum(1).any()
    assert len(patterns.movedim(1, 3).reshape(-1, 3).unique(dim=0)) == 6
