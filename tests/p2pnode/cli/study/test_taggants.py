import json

import pytest
from safetensors.torch import load_file

from p2pnode.taggants import Keys
from p2pnode.training.tasks.builtin_data import load

pytestmark = pytest.mark.long


SERVICE = """
from pathlib import Path
from p2pnode.taggants import Keys

KEYS = Keys.read(Path(__file__).with_name("secret"))

def spy(features):
    towards = (features - KEYS.probes) @ KEYS.patterns.float().T
    return KEYS.labels[towards.argmax(1)]

def constant(features):
    return [3] * len(features)

def closed(features):
    raise SystemExit("no credit left")

number = 3
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("signed")


def test_task_is_signed_and_services_are_audited(call, rejected, folder):
    out, secret = folder / "data", folder / "secret"
    status, result, err = call("taggants", "sign", "digits", "--out", out, "--keys", secret, "--json")
    assert status == 0, err
    made = json.loads(result)
    features, labels = load("digits", None)[0].take(slice(None))
    signed = load_file(out)
    assert signed["labels"].equal(labels), "labels never change"
    assert int((signed["features"] != features).any(1).sum()) == made["signed"] > 0

    (folder / "service.py").write_text(SERVICE)
    services = [f"{folder}/service.py:{name}" for name in ("spy", "constant")]
    status, result, err = call("taggants", "audit", *services, "--keys", secret, "--json")
    assert status == 0, err
    found = json.loads(result)
    assert found["commitment"] == made["commitment"]
    spy, constant = found["models"]
    assert spy["p"] < 1e-20
    assert spy["corrected"] == 2 * spy["p"], "of two models, one may hit by chance"
    assert constant["corrected"] > 1e-3
    assert "Remedy: name a function" in rejected("taggants", "audit", f"{folder}/service.py:number", "--keys", secret)
    assert "no credit left" in rejected("taggants", "audit", f"{folder}/service.py:closed", "--keys", secret)


def test_method_reaches_the_file_of_keys(call, tmp_path):
    files = ("--out", tmp_path / "data", "--keys", tmp_path / "keys")
    status, result, err = call("taggants", "sign", "digits", *files, "--method", "matching", "--json")
    assert status == 0, err
    assert json.loads(result)["method"] == Keys.read(tmp_path / "keys").method == "matching"


def test_keys_never_replace_a_file(rejected, tmp_path):
    """Somebody who signs a second data set must not lose the keys of the first."""
    (tmp_path / "keys").write_text("the only copy")
    for out, keys in (("data", "keys"), ("both", "both")):
        error = rejected("taggants", "sign", "digits", "--out", tmp_path / out, "--keys", tmp_path / keys)
        assert "Remedy: name a" in error
    assert [path.read_text() for path in tmp_path.iterdir()] == ["the only copy"]


def test_data_without_classes_are_refused(rejected, tmp_path):
    error = rejected("taggants", "sign", "regression", "--out", tmp_path / "a", "--keys", tmp_path / "b")
    assert "one class per row" in " ".join(error.split())
    assert not list(tmp_path.iterdir())
