"""A release's `consensus` network resumes to the same model, and its certified model still predicts the same."""

import json

import pandas as pd
import pytest
import uvloop

from tests.releases.resuming import assert_one_certified_model, resume
from tests.running_nodes import run_homes

LOSS = 0.0712
"""When 8ecb17f resumes the network, and every round counts all four members."""

of_first_consensus = pytest.mark.parametrize("release", ["8ecb17f"])


@pytest.mark.long
@of_first_consensus
def test_network_resumes_to_one_certified_model(homes, frozen, call, full_rounds):
    assert call("export", homes[0].path, frozen / "halfway.safetensors")[0] == 0
    halfway = json.loads(call("evaluate", frozen / "halfway.safetensors", "--json")[1])
    assert (halfway["accuracy"], halfway["loss"]) == pytest.approx((0.9667, 0.1081), abs=1e-4)

    for result in uvloop.run(run_homes(homes)):
        assert (result.steps, result.certified, result.failure) == (40, True, None)
        assert (result.accuracy, result.loss) == pytest.approx((0.9778, LOSS), abs=1e-4)
    assert_one_certified_model(homes, frozen, call)


@pytest.mark.long
@pytest.mark.parametrize(("release", "network"), [("8788f7f", "plain")])
def test_network_with_outer_momentum_resumes_to_the_same_loss(homes, frozen, call):
    """With f = 0 every round counts all three members, so the loss does not depend on timing."""
    for result in resume(homes):
        assert result.certified
        assert result.loss == pytest.approx(0.07045, abs=1e-5)
    assert_one_certified_model(homes, frozen, call)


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


@pytest.mark.long
@pytest.mark.usefixtures("full_rounds")
@pytest.mark.parametrize(("release", "rounds", "loss"), [("ec9eb0ee", 60, 0.07947), ("d84338d4", 100, 0.08940)])
def test_network_whose_rule_keeps_accounts_resumes_to_the_same_loss(homes, frozen, call, rounds, loss):
    assert [result.loss for result in resume(homes, rounds)] == pytest.approx([loss] * 4, abs=1e-5)
    assert_one_certified_model(homes, frozen, call)


@pytest.mark.long
@pytest.mark.usefixtures("full_rounds")
@pytest.mark.parametrize("release", ["fab99b31"])
def test_network_that_clips_in_further_norms_resumes_to_one_certified_model(homes, frozen, call):
    """After so many steps of Adam, the loss differs between processors in the fourth decimal."""
    assert [result.loss for result in resume(homes, 150)] == pytest.approx([0.1] * 4, abs=0.002)
    assert_one_certified_model(homes, frozen, call)


@pytest.mark.parametrize(("release", "network"), [("ec9eb0ee", "study")])
def test_finished_study_gives_the_same_estimates(frozen, call):
    assert call("estimates", frozen / "node0", "--csv", frozen / "now.csv")[0] == 0
    then, now = (pd.read_csv(frozen / name) for name in ("estimates.csv", "now.csv"))
    pd.testing.assert_frame_equal(now[then.columns], then, rtol=1e-10, atol=0)
