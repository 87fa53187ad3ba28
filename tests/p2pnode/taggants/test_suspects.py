import pytest
import torch

from p2pnode.taggants import make_keys
from p2pnode.taggants.suspects import audit_models
from p2pnode.training.parameters import weights
from p2pnode.training.tasks.task import build
from tests.raising import raises


@pytest.fixture
def model(tmp_path):
    """An exported model that nobody trained."""
    weights.write(tmp_path / "model", build("digits", None).model(seed=0), {"task": "digits"})
    return str(tmp_path / "model")


def test_exported_model_is_audited_by_its_answers(model, tmp_path):
    make_keys(torch.rand(50, 64), torch.arange(50) % 10, seed=0).write(tmp_path / "keys")
    (found,) = audit_models([model], tmp_path / "keys", None, None)["models"]
    assert found["keys"] == 50
    assert found["p"] == found["corrected"] > 1e-3


def test_keys_of_other_data_are_refused(model, tmp_path):
    make_keys(torch.rand(50, 3), torch.arange(50) % 10).write(tmp_path / "keys")
    with raises("taggants.suspect-failed"):
        audit_models([model], tmp_path / "keys", None, None)
