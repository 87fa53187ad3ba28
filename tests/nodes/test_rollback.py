"""A network certifies an earlier model if most sites find the last one much worse, and only then."""

import itertools
import json

import numpy as np
import pytest
import uvloop

from p2pnode.config.genesis import Genesis
from p2pnode.legacy.keys import present_history
from p2pnode.node.rounds.certified.certificate import verify_model
from p2pnode.node.rounds.scores.claims import Claim, Score, decode, encode, is_ruined
from p2pnode.storage.homes.kept_models import model_file
from p2pnode.storage.homes.model_record import ModelRecord
from p2pnode.training.parameters import weights
from tests.p2pnode.node.rounds.scores import test_scoreboard
from tests.p2pnode.node.rounds.scores.test_scoreboard import homes_for, make, play, state, to_the_end

long = pytest.mark.long


@pytest.fixture(autouse=True)
def ascent(monkeypatch):
    """The loss rises from round 6 on. With a huge descent instead, a processor's rounding could get lucky."""
    monkeypatch.setattr(test_scoreboard, "EXPLOSION", -10)


def test_liars_with_one_honest_site_are_too_few_and_the_honest_sites_alone_are_enough():
    for members, f in itertools.product(range(1, 40), range(13)):
        if members > 3 * f:
            assert not is_ruined(f + 1, members, f)
            assert not is_ruined(members // 2, members, f)
            assert is_ruined(members - f, members, f) == (members > 1)


@pytest.mark.parametrize("much_worse", [False, True])
def test_vote_travels_with_the_score(much_worse):
    claim = Claim(Score(0.5, 10), 7, much_worse=much_worse)
    assert decode(encode(claim)) == claim


def exported(folder, attack=None, **settings):
    workers = [make(home).worker for home in homes_for(folder, **settings)]
    play(workers, attack=attack)
    [found] = {worker.scores.exported_round for worker in workers}
    return found


@long
@pytest.mark.parametrize("attack", [None, "scores-better", "scores-opposite"])
def test_liar_cannot_make_the_network_certify_a_ruin(tmp_path, attack):
    assert 0 < exported(tmp_path, attack, rollback=True) <= 6


@long
def test_network_without_the_setting_certifies_its_last_model(tmp_path):
    assert exported(tmp_path) == 9


@long
@pytest.mark.parametrize(("unusual", "rolls_back"), [(1, False), (2, True)])
def test_liar_needs_two_honest_sites_to_roll_back_a_sound_run(tmp_path, monkeypatch, unusual, rolls_back):
    monkeypatch.setattr(test_scoreboard, "EXPLOSION", 1)
    workers = [make(home).worker for home in homes_for(tmp_path, rollback=True)]
    for worker in workers[:unusual]:
        monkeypatch.setattr(worker.scores, "_is_much_worse_than_best", lambda _: True)
    play(workers, attack="scores-worse")
    assert [worker.scores.exported_round < 9 for worker in workers] == [rolls_back] * 4
    assert (workers[0].scores.summary["best"] is not None) == rolls_back


@long
def test_site_that_missed_the_best_round_scores_it_and_votes(tmp_path):
    workers = [make(home).worker for home in homes_for(tmp_path, rollback=True)]
    play(workers[1:], until=8)
    workers[0].adopt(workers[1].position, state(workers[1]))
    play(workers, attack="scores-better")
    assert [worker.scores.exported_round for worker in workers] == [6] * 4


@long
def test_script_still_votes_after_a_change_of_the_network(tmp_path):
    homes = homes_for(tmp_path, rollback=True)
    workers = [make(home).worker for home in homes]
    play(workers, until=8)
    for worker in workers:
        worker.save()
    workers = [make(home).worker for home in homes]
    for worker in workers:
        worker._examiner.has_begun = True  # That of a script outlives the worker.
    play(workers)
    assert [worker.scores.exported_round for worker in workers] == [6] * 4


@long
def test_site_that_evaluates_only_at_the_end_still_scores_for_the_rollback_and_keeps_only_the_last_model(tmp_path):
    for home in (homes := homes_for(tmp_path, rollback=True)):
        home.config.write_text(home.config.read_text().replace("evaluate_every", "# ") + "\nevaluate_every = 0\n")
    play(workers := [make(home).worker for home in homes])
    assert (workers[0].scores.exported_round, [*ModelRecord.load(homes[0]).scores]) == (6, [9])


@long
def test_run_that_never_learned_does_not_end_as_a_success_with_its_initial_model(tmp_path, monkeypatch):
    def rising(module, true=test_scoreboard.optimizer):
        sgd, schedule = true(module)
        sgd.param_groups[0]["maximize"] = True
        return sgd, schedule

    monkeypatch.setattr(test_scoreboard, "optimizer", rising)
    assert exported(tmp_path, steps=4, rollback=True) == 4


@long
@pytest.mark.parametrize("masks", [False, True])
def test_sites_certify_the_earlier_model_say_so_and_keep_the_last(tmp_path, call, masks):
    homes = homes_for(tmp_path / "net", 3, 0, recipe={"secure_aggregation": masks}, rollback=True)
    for home, result in zip(homes, uvloop.run(to_the_end(homes)), strict=True):
        best = result.scores["best"]["round"]
        assert (0 < best <= 6, result.accuracy > 0.7, result.certified, result.failure) == (True, True, True, None)
        assert [verdict.kind for verdict in result.verdicts] == ["rolled back"]
        verify_model(home.model, Genesis.load(home.genesis), home.model_certificate)
        assert ModelRecord.load(home).scores[9].loss > 2 * result.loss
    certified, earlier, last = (
        weights.read(file)[0]["0.weight"] for file in (home.model, model_file(home, best), model_file(home, 9))
    )
    assert (np.array_equal(certified, earlier), np.array_equal(certified, last)) == (True, False)

    code, out, err = call("export", home.path, tmp_path / "model.safetensors", "--json")
    assert (code, json.loads(out)["best_round"], json.loads(out)["contributions"]["rounds"]) == (0, best, best)
    assert "much worse" in " ".join(err.split())
    assert call("verify-model", tmp_path / "model.safetensors", "--genesis", home.genesis)[0] == 0
    assert call("export", home.path, tmp_path / "last.safetensors", "--kept", "9")[0] == 0
    assert np.array_equal(weights.read(tmp_path / "last.safetensors")[0]["0.weight"], last)


@long
@pytest.mark.parametrize("scoring", [{"rollback": True}, {"keep_best": True}])
def test_each_score_stands_at_the_round_of_its_model(tmp_path, call, scoring):
    home, _ = homes = homes_for(tmp_path / "net", 2, 0, **scoring)
    result, _ = uvloop.run(to_the_end(homes))
    best, history = result.scores["best"]["round"], json.loads(home.history.read_text())
    true = {one["round"]: one["own"]["loss"] for one in result.scores["rounds"]}
    curve = {one["step"]: one["loss"] for one in present_history(history)["measured"]}
    assert curve == pytest.approx({step: true[step] for step in (*curve, 9)}, rel=1e-3)
    status = json.loads(call("status", home.path, "--json")[1])
    assert (status["evaluated_step"], status["is_kept"], status["loss"]) == (best, True, result.loss)
    printed = call("status", home.path)[1]
    assert f"{result.loss:.4f} after round {best}" in printed
    assert printed.startswith("rolled back") == ("rollback" in scoring)
    history["measured"][-1]["loss"] = float(f"{result.loss:.4g}")  # as earlier releases wrote it
    assert 9 not in [one["step"] for one in present_history(history)["measured"]]
