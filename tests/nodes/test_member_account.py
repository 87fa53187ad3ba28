"""Real nodes name a faulty site in every view, and no remedy advises against the defence."""

import json
import subprocess
import sys
from contextlib import suppress

import numpy as np
import pytest
import torch
from torch import nn
from typer.testing import CliRunner

from p2pnode.cli import app
from p2pnode.cli.inspect import report
from p2pnode.defence.stages.model_judge import ModelJudge
from p2pnode.errors import RunFailed
from p2pnode.monitoring.members import measures
from tests.loops import Loop, homes_for, results, started
from tests.member_updates import named
from tests.quotations import assert_quoted

pytestmark = pytest.mark.long


def train(homes, model, **fault):
    loops = [Loop(model, seed) for seed in range(len(homes))]
    loops[-1].optimizer.param_groups[0].update(fault)
    x = torch.randn(100, 4, generator=torch.Generator().manual_seed(9))

    def evaluate(model):
        return {"loss": nn.functional.mse_loss(model(x), x.sum(1, keepdim=True))}

    for job in [started(loop.run, home, evaluate=evaluate) for loop, home in zip(loops, homes, strict=True)]:
        with suppress(RunFailed):
            results([job])
    return [json.loads(home.result.read_text()) for home in homes]


@pytest.fixture
def model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 40), nn.Tanh(), nn.Linear(40, 1))


@pytest.mark.parametrize("recipe", ["consensus", "trimmed"])
def test_result_status_and_report_show_one_account_which_outlasts_a_restart(tmp_path, model, recipe):
    homes = homes_for(model, tmp_path, 3, rounds=12, name=recipe)
    ends = train(homes, model, lr=1e-5)
    assert all(named(end["account"]).keys() == {"node2"} for end in ends)
    seen = ends[0]["account"]["members"][2]
    assert "short" in seen["stands_out"]
    (finding,) = (one for one in ends[0]["findings"] if one["code"] == "account.stands-out")
    status = CliRunner().invoke(app, ["status", str(homes[0].path)]).stdout
    assert status.startswith("stands out    The model's scores have not fallen: at node0, it had loss")
    assert f"node2 stands out: {seen['observation']}" in status
    assert finding["remedy"] in status
    assert "--remove" not in status
    page = report.write(homes[0].path).read_text()
    assert "node2 stands out: its updates" in page.partition("</header>")[0]
    assert all(f"{seen['agreement']:+.2f}" in view for view in (status, page))
    assert train(homes, model)[0]["account"] == ends[0]["account"]


@pytest.mark.parametrize("recipe", ["consensus", "trimmed"])
def test_ruined_model_points_to_the_member_before_any_setting(tmp_path, model, recipe):
    end, *_ = train(homes_for(model, tmp_path, 3, rounds=10, name=recipe), model, lr=0.2, maximize=True)
    remedies = [one["remedy"] for one in end["findings"] if one["code"].startswith(("verdict.", "run.failed"))]
    assert remedies
    (finding,) = (one for one in end["findings"] if one["code"] == "account.stands-out")
    assert finding["text"].startswith("The model has suffered")
    assert "--remove node2" in finding["remedy"]
    assert all(one.startswith("first find out why the updates of node2 stand out") for one in remedies), remedies


def test_site_whose_updates_are_not_finite_is_not_called_late(tmp_path, model):
    peer, _, faulty = train(homes_for(model, tmp_path, 3, rounds=10), model, lr=1e30)
    assert "it has sent no update" in str(peer["findings"])
    assert "updates were discarded" in faulty["used_by_peers"]["warning"]
    assert "came in time" not in str(peer["findings"])


def test_summary_names_wrong_labels_as_the_manual_shows(tmp_path):
    words = f"-m p2pnode testnet --nodes 6 --steps 30 --attack label-flip --out {tmp_path}/run".split()
    printed = subprocess.run([sys.executable, *words], capture_output=True, text=True, check=True).stdout
    assert_quoted("docs/operate/monitor.md", "stands out", printed)
    assert "node5 stands out: " in report.write(tmp_path / "run").read_text().partition("</header>")[0]


@pytest.mark.parametrize("recipe", ["consensus", "trimmed"])
def test_other_units_behind_batch_norm_are_named_at_the_end(tmp_path, recipe):
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1))
    homes = homes_for(model, tmp_path, 3, name=recipe, scoring={"certify": recipe == "trimmed"})
    loops = [Loop(model, seed) for seed in range(3)]
    loops[1].model.register_forward_pre_hook(lambda _, inputs: 255 * inputs[0])
    peer, *_ = results(started(loop.run, home) for loop, home in zip(loops, homes, strict=True))
    (text,) = (one.text for one in peer.result.findings if one.code == "run.inputs-differ")
    assert "layer '0'" in text
    assert " at node1," in text


def test_nodes_of_trimmed_report_whom_they_have_left_out_also_after_a_restart(tmp_path, model, monkeypatch):
    monkeypatch.setattr(ModelJudge, "_by_drift", lambda self, own, drifts: np.linspace(4, 0.1, len(own)))
    blurs, agreement = set(), measures.agreement
    monkeypatch.setattr(measures, "agreement", lambda updates, blur: blurs.add(blur) or agreement(updates, blur))
    homes = homes_for(model, tmp_path, 5, 1, rounds=6, name="trimmed", rule="judged-trimmed-mean", local_steps=10)
    before = [end["lowered"] for end in train(homes, model)]
    assert blurs == {0.25}
    # In a step without node4's model, the last row is another member's.
    assert max((one for lowered in before for one in lowered), key=lambda one: one["rounds"])["member"] == "node4"
    for home in homes:
        home.result.unlink()
    assert [end["lowered"] for end in train(homes, model)] == before
