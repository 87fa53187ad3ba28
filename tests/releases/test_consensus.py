"""A release's models of `consensus` still export, verify and predict the same."""

import json

import pandas as pd
import pytest

of_first_consensus = pytest.mark.parametrize("release", ["8ecb17f"])


@pytest.mark.long
@of_first_consensus
def test_unfinished_run_exports_its_model(homes, frozen, call):
    assert call("export", homes[0].path, frozen / "halfway.safetensors")[0] == 0
    halfway = json.loads(call("evaluate", frozen / "halfway.safetensors", "--json")[1])
    assert (halfway["accuracy"], halfway["loss"]) == pytest.approx((0.9667, 0.1081), abs=1e-4)


@pytest.mark.long
@of_first_consensus
def test_certified_model_is_accepted_and_predicts_the_same(frozen, call, monkeypatch):
    monkeypatch.chdir(frozen / "finished")
    assert call("verify-model", "model.safetensors", "--genesis", "genesis.json")[0] == 0
    assert call("verify-model", "model.safetensors", "--genesis", frozen / "genesis.json")[0] != 0
    assert call("predict", "model.safetensors", "new.csv", "--out", frozen / "now.csv")[0] == 0
    assert (frozen / "now.csv").read_bytes() == (frozen / "finished" / "predictions.csv").read_bytes()


@pytest.mark.parametrize("release", ["5cfcf9a7"])
def test_certified_cox_model_is_accepted_and_predicts_the_same(frozen, call, monkeypatch):
    monkeypatch.chdir(folder := frozen.with_name("cox"))
    assert call("verify-model", "model.safetensors", "--genesis", "genesis.json")[0] == 0
    assert call("predict", "model.safetensors", "new.csv")[:2] == (
        0,
        (folder / "predictions.csv").read_bytes().decode(),
    )


@pytest.mark.parametrize(("release", "network"), [("ec9eb0ee", "study")])
def test_finished_study_gives_the_same_estimates(frozen, call):
    assert call("estimates", frozen / "node0", "--csv", frozen / "now.csv")[0] == 0
    then, now = (pd.read_csv(frozen / name) for name in ("estimates.csv", "now.csv"))
    pd.testing.assert_frame_equal(now[then.columns], then, rtol=1e-10, atol=0)
