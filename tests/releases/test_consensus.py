"""A release's `consensus` network resumes to the same model, and its certified model still predicts the same."""

import json

import pytest
import uvloop

from tests.running_nodes import run_homes

LOSS = 0.0712
"""When that release resumes the network, and every round counts all four members."""

pytestmark = pytest.mark.parametrize("release", ["8ecb17f"])


def test_network_resumes_to_one_certified_model(homes, frozen, call):
    assert call("export", homes[0].path, frozen / "halfway.safetensors")[0] == 0
    halfway = json.loads(call("evaluate", frozen / "halfway.safetensors", "--json")[1])
    assert (halfway["accuracy"], halfway["loss"]) == pytest.approx((0.9667, 0.1081), abs=1e-4)

    for result in uvloop.run(run_homes(homes)):
        assert (result.steps, result.certified, result.failure) == (40, True, None)
        assert (result.accuracy, result.loss) == pytest.approx((0.9778, LOSS), abs=1e-4)
    exported = [frozen / f"{home.path.name}.safetensors" for home in homes]
    for home, file in zip(homes, exported, strict=True):
        assert call("export", home.path, file)[0] == 0
        assert call("verify-model", file, "--genesis", frozen / "genesis.json")[0] == 0
    assert len({file.read_bytes() for file in exported}) == 1


def test_certified_model_is_accepted_and_predicts_the_same(frozen, call, monkeypatch):
    monkeypatch.chdir(frozen / "finished")
    assert call("verify-model", "model.safetensors", "--genesis", "genesis.json")[0] == 0
    assert call("verify-model", "model.safetensors", "--genesis", frozen / "genesis.json")[0] != 0
    assert call("predict", "model.safetensors", "new.csv", "--out", frozen / "now.csv")[0] == 0
    assert (frozen / "now.csv").read_bytes() == (frozen / "finished" / "predictions.csv").read_bytes()
