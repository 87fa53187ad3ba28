"""A site can go back to a model from before its run went bad, in both recipes, and without the model's code."""

import json
import shutil
from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file
from torch.nn.functional import mse_loss

import p2pnode
from p2pnode.cli.inspect.site_report import site_result
from p2pnode.cli.operate.doctor import examine
from p2pnode.config.scoring import default_interval, interval_of_script
from p2pnode.errors import RunFailed
from p2pnode.monitoring.log import read_log
from p2pnode.node.rounds.certified import final_model
from p2pnode.storage.homes.kept_models import file_digest, model_file
from p2pnode.storage.homes.model_record import KEPT_MAX, KeptScore, Model, ModelRecord
from tests.loops import Loop, a_model, homes_for
from tests.quotations import assert_quoted
from tests.raising import raises

X = torch.randn(64, 4, generator=torch.Generator().manual_seed(1))

long = pytest.mark.long


def loss_of(model):
    return (model(X) - X.sum(1, keepdim=True)).square().mean().item()


def evaluate(model):
    return {"loss": loss_of(model), "samples": len(X)}


def exported_loss(call, home, *options):
    code, out, err = call("export", home.path, home.path / "out.safetensors", *options)
    assert code == 0, err
    (model := a_model()).load_state_dict(load_file(home.path / "out.safetensors"))
    return loss_of(model), " ".join((out + err).split())


def going_bad(folder, recipe, *, stops=False, scored=True, rounds=40, certify=False, loop=None, **scoring):
    """Trains one site whose labels are all zero from round 30 on, and returns its home and its network."""
    scoring = {"score_every": 4, **scoring} if recipe == "consensus" else {"certify": True} if certify else None
    loop = loop or Loop(a_model())
    [home] = homes_for(loop.model, folder, rounds=rounds, name=recipe, scoring=scoring)
    home.config.write_text(home.config.read_text().replace("evaluate_every", "# ") + "\nevaluate_every = 2\n")
    with suppress(KeyboardInterrupt), loop.attach(home, evaluate=evaluate if scored else None) as network:
        while not network.finished:
            if stops and network.round == rounds - 2:
                raise KeyboardInterrupt
            if network.round == 30:
                loop.loss = lambda: loop.model(X).square().mean()
            loop.train()
    return home, network


@pytest.mark.parametrize("steps", [10**3, 10**5, 10**9])
def test_interval_of_the_scores_does_not_grow_with_the_run(steps):
    assert default_interval(steps) == 100
    assert interval_of_script(steps, 10, 100) == 100
    assert 100 <= interval_of_script(steps, 1, 100) <= 1000
    assert interval_of_script(steps, 1, 0) == 0


@long
@pytest.mark.parametrize("recipe", ["consensus", "trimmed"])
def test_verdict_names_the_command_that_exports_the_best_model(tmp_path, call, recipe):
    home, network = going_bad(tmp_path, recipe, rounds=36)
    [verdict], index = network.result.verdicts, ModelRecord.load(home)
    assert (f"p2pnode export {home.path} FILE --kept best" if recipe == "consensus" else "--kept 36") in verdict.text
    assert 20 <= index.best <= 30
    assert {file.stem for file in home.kept.glob("*.safetensors")} == set(map(str, index.scores))
    assert 3 <= len(index.scores) <= KEPT_MAX
    for step, score in index.scores.items():
        assert exported_loss(call, home, "--kept", str(step))[0] == pytest.approx(score.loss, rel=1e-4)
    (best, _), (default, told) = exported_loss(call, home, "--kept", "best"), exported_loss(call, home)
    if recipe == "consensus":
        assert (default > 2 * best, "--kept best" in told) == (True, True)
    else:
        assert (default, "--kept 36` writes the last" in told) == (best, True)
    [run] = json.loads(call("runs", home.path, "--json")[1])["runs"]
    assert [one["step"] for one in run["kept"] if one["best"]] == [index.best]
    for file in home.kept.glob("*.safetensors"):
        file.unlink()
    for step in (2, 3, 5):
        model_file(home, step).write_bytes(b"weights")
    digest = file_digest(model_file(home, 2))
    kept = {step: Model(digest=digest, score=KeptScore(loss=abs(step - 3), accuracy=1)) for step in (2, 3, 5)}
    ModelRecord(kept=kept).save(home)
    assert_quoted("docs/operate/recover.md", "run 1 has", call("runs", home.path)[1])
    model_file(home, 3).write_bytes(b"others")
    [run] = json.loads(call("runs", home.path, "--json")[1])["runs"]
    assert [one["step"] for one in run["kept"] if one["damaged"]] == [3]
    assert call("runs", home.path)[1].count("(damaged)") == 1


@long
@pytest.mark.parametrize("certify", [False, True])
def test_script_of_trimmed_ends_with_its_best_model_in_place_of_a_ruined_one(tmp_path, call, certify):
    home, network = going_bad(tmp_path, "trimmed", rounds=36, certify=certify, loop=(loop := Loop(a_model())))
    index, result = ModelRecord.load(home), network.result
    assert (result.kept_step, [one.kind for one in result.verdicts]) == (index.best, ["rolled back"])
    assert (bool(result.certified), result.failure) == (False, None)
    assert json.loads(call("status", home.path, "--json")[1])["evaluated_step"] == index.best
    assert json.loads(home.history.read_text())["measured"][-1]["loss"] > 2 * result.loss
    losses = [result.loss, loss_of(loop.model), exported_loss(call, home)[0]]
    assert losses == pytest.approx([index.scores[index.best].loss] * 3)
    assert exported_loss(call, home, "--kept", "36")[0] > 2 * result.loss


@long
def test_statistics_that_do_not_fit_the_site_are_no_reason_to_give_the_certificate_up(tmp_path, monkeypatch):
    monkeypatch.setattr(final_model, "pooled_statistics", lambda statistics, _: statistics[0] + 3)
    loop = Loop(torch.nn.Sequential(torch.nn.BatchNorm1d(4), a_model()))
    home, network = going_bad(tmp_path, "trimmed", rounds=12, certify=True, loop=loop)
    assert (network.result.certified, network.result.kept_step) == (True, None)
    assert loss_of(loop.model.eval()) == pytest.approx(network.result.loss)
    assert network.result.loss > 2 * ModelRecord.load(home).scores[10].loss


@long
def test_fit_returns_its_best_model_with_the_personal_layer_of_that_step_after_a_divergence(tmp_path, call):
    [home] = homes_for(model := a_model(), tmp_path, rounds=30, name="trimmed", personal="2")
    rows = X, X.sum(1, keepdim=True)

    def optimizer(module):
        sgd = torch.optim.SGD(module.parameters(), lr=0.05)
        return sgd, torch.optim.lr_scheduler.LambdaLR(sgd, lambda step: 1 if step < 104 else 100)

    fitted = p2pnode.fit(
        model, rows, mse_loss, home.path, test=rows, metric=lambda *_: 0.0, optimizer=optimizer, personal="2"
    )
    best = ModelRecord.load(home).scores[fitted.result.kept_step].loss
    assert [fitted.loss, loss_of(model), exported_loss(call, home)[0]] == pytest.approx([best] * 3, rel=1e-4)


@long
@pytest.mark.parametrize(("recipe", "keep_best"), [("consensus", True), ("consensus", False), ("trimmed", False)])
def test_stopped_script_exports_without_its_code(tmp_path, call, recipe, keep_best):
    home, _ = going_bad(tmp_path, recipe, stops=True, keep_best=keep_best)
    index, (loss, told) = ModelRecord.load(home), exported_loss(call, home)
    assert loss == pytest.approx(index.scores[index.best if keep_best else index.latest].loss, rel=1e-4)
    assert ("is the best" if keep_best else "add --kept best") in told


@long
@pytest.mark.parametrize("recipe", ["consensus", "trimmed"])
def test_final_model_of_a_sound_run_is_its_best(tmp_path, recipe):
    assert ModelRecord.load(going_bad(tmp_path, recipe, rounds=6)[0]).best == 6


@long
def test_score_that_a_script_hands_in_belongs_to_its_kept_model(tmp_path, call):
    [home] = homes_for(model := a_model(), tmp_path, rounds=6, scoring={"score_every": 2})
    with (loop := Loop(model)).attach(home) as network:
        while not network.finished:
            if network.score_due:
                network.score(**evaluate(loop.model))
            loop.train()
    assert exported_loss(call, home, "--kept", "best")[0] == pytest.approx(ModelRecord.load(home).scores[4].loss)


@long
def test_site_without_scores_seldom_writes_a_model(tmp_path):
    [home] = homes_for(model := a_model(), tmp_path, rounds=210, local_steps=1, scoring={"score_every": 5})
    Loop(model).run(home)
    assert [*ModelRecord.load(home).scores] == [100, 200]


@long
def test_full_disk_costs_the_kept_models_and_not_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=100))
    home, network = going_bad(tmp_path, "consensus", rounds=12)
    assert (network.result.certified, ModelRecord.load(home).scores) == (True, {})
    assert [line["event"] for line in map(json.loads, read_log(home.log))].count("model not kept") == 1


@long
def test_damaged_record_loses_no_model(tmp_path, call):
    home, _ = going_bad(tmp_path, "consensus", stops=True, rounds=11)
    home.model_record.write_text("{")
    code, _, err = call("export", home.path, tmp_path / "out", "--kept", "4")
    assert (code, "The models then stay" in " ".join(err.split())) == (2, True)
    Loop(a_model()).run(home, evaluate=evaluate)
    assert ModelRecord.load(home).scores[4].loss is not None


@long
def test_last_model_of_a_site_that_went_back_needs_no_kept_file(tmp_path, call):
    home, network = going_bad(tmp_path, "trimmed", rounds=36)
    record = ModelRecord.load(home)
    record.model_copy(update={"kept": {step: one for step, one in record.kept.items() if step != 36}}).save(home)
    (home.kept / "36.safetensors").unlink()
    (code := tmp_path / "code.py").write_text("from tests.loops import a_model")
    assert exported_loss(call, home, "--kept", "36", "--task", f"{code}:a_model")[0] > 2 * network.result.loss


@long
def test_script_goes_back_to_the_running_statistics_of_its_kept_file_too(tmp_path):
    loop = Loop(torch.nn.Sequential(torch.nn.BatchNorm1d(4), a_model()))
    home, network = going_bad(tmp_path, "trimmed", rounds=36, loop=loop)
    kept = load_file(home.kept / f"{network.result.kept_step}.safetensors")
    torch.testing.assert_close(loop.model.state_dict(), kept, atol=0, rtol=0)


def attached_again(home, **options):
    with (loop := Loop(a_model())).attach(home, **options) as network:
        pass
    return loss_of(loop.model), network.result


def evaluate_on_zeros(model):
    return {"loss": model(X[:40]).square().mean().item(), "samples": 40}


@long
@pytest.mark.parametrize("certify", [False, True])
def test_finished_run_keeps_its_model_and_its_score_when_a_later_script_has_other_test_data(tmp_path, call, certify):
    home, network = going_bad(tmp_path, "trimmed", rounds=36, certify=certify)
    first = network.result
    for options in {}, {"evaluate": evaluate_on_zeros}:
        loss, result = attached_again(home, **options)
        [run] = json.loads(call("runs", home.path, "--json")[1])["runs"]
        assert [loss, result.loss, run["loss"], exported_loss(call, home)[0]] == pytest.approx([first.loss] * 4)
        assert (result.kept_step, result.verdicts) == (first.kept_step, first.verdicts)


@long
def test_finished_run_takes_no_other_model_in_place_of_a_damaged_one_unless_its_owner_says_so(tmp_path, call):
    home, network = going_bad(tmp_path, "trimmed", rounds=36)
    step = network.result.kept_step
    sound = (file := home.kept / f"{step}.safetensors").read_bytes()
    file.write_bytes(sound[:-1] + bytes([sound[-1] ^ 64]))
    for _ in range(2):
        with raises("home.model-damaged"):
            attached_again(home, evaluate=evaluate)
    assert call("export", home.path, tmp_path / "out.safetensors")[0] == 2
    file.write_bytes(sound)
    assert attached_again(home, evaluate=evaluate)[0] == pytest.approx(network.result.loss)
    file.unlink()
    home.model_record.unlink()
    loss, result = attached_again(home, evaluate=evaluate)
    assert (result.kept_step != step, result.loss) == (True, pytest.approx(loss))


@long
def test_record_has_the_figures_that_a_script_reports_after_its_training(tmp_path, call):
    home, network = going_bad(tmp_path, "trimmed", rounds=3, scored=False)
    network.report(loss=0.25, accuracy=0.75)
    assert ModelRecord.load(home).ending.score == KeptScore(loss=0.25, accuracy=0.75)
    status = json.loads(call("status", home.path, "--json")[1])
    assert (status["loss"], status["accuracy"], status["evaluated_step"], status["is_kept"]) == (0.25, 0.75, 3, False)


@long
def test_views_take_the_round_and_the_score_from_the_record(tmp_path, call):
    home, network = going_bad(tmp_path, "trimmed", rounds=36)
    loss, step = network.result.loss, network.result.kept_step
    home.result.write_text(json.dumps(json.loads(home.result.read_text()) | {"loss": 77.0}))
    assert f"{loss:.4f} after step {step}" in call("status", home.path)[1]
    top = call("top", home.path, "--once")[1]
    assert (f"{loss:.4f}" in top, f"scores of the kept model of step {step}" in top) == (True, True)
    assert site_result(home, None)["loss"] == loss


@long
def test_doctor_names_each_damaged_model_and_fails_for_the_one_that_the_run_has_ended_with(tmp_path):
    home, network = going_bad(tmp_path, "trimmed", rounds=36)

    def found():
        return {one.text.partition(":")[0]: one.verdict for one in examine(home, 0.1) if one.code == "models"}

    assert found() == {}
    chosen, last = (home.kept / f"{step}.safetensors" for step in (network.result.kept_step, 36))
    last.replace(chosen)
    assert found() == {str(chosen): "bad", str(last): "note"}
    home.model_record.write_text("{")
    assert [*found()] == [str(home.model_record)]


@long
@pytest.mark.parametrize("again", [{}, {"evaluate": lambda _: {"loss": 0.01, "samples": 64}}], ids=["plain", "scores"])
def test_diverged_run_still_exports_its_best_model_after_a_later_script_without_its_test_data(tmp_path, call, again):
    [home] = homes_for(model := a_model(), tmp_path, rounds=16, scoring={"score_every": 2})
    loop = Loop(model)

    def train():
        with loop.attach(home, evaluate=evaluate) as network:
            while not network.finished:
                if network.round == 10:
                    loop.loss, loop.optimizer.param_groups[0]["lr"] = lambda: loop.model[2].weight.sum(), 1e5
                loop.train()

    with pytest.raises(RunFailed):
        train()
    best, ending = exported_loss(call, home)[0], ModelRecord.load(home).ending
    assert (ending.is_ruined, best) == (True, pytest.approx(ModelRecord.load(home).scores[ending.kept].loss))
    with pytest.raises(RunFailed):
        attached_again(home, **again)
    assert exported_loss(call, home)[0] == best
