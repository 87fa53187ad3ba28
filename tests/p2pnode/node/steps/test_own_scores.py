"""A node of `trimmed` says that its final model is bad, as one of `consensus` does."""

import pytest
import uvloop

from p2pnode.node.runtime.event_loop import NodeRuntime
from p2pnode.training.trainer import Trainer
from tests.loopback import found_network
from tests.loops import Loop, a_model, homes_for
from tests.running_nodes import run_homes


@pytest.mark.parametrize(("last", "kinds"), [(1, []), (-1, ["no better"]), (0.05, ["worse than earlier"])])
def test_bad_final_model_gets_its_verdict_also_after_a_restart(tmp_path, monkeypatch, last, kinds):
    def step(trainer, t, honest=Trainer.step):
        model = honest(trainer, t)
        if t == 2 and last != 1:  # This scales the last layer, and favours one class.
            model[-650:] *= last
            model[-1] += 0.2
        return model

    monkeypatch.setattr(Trainer, "step", step)
    _, homes = found_network(tmp_path, 1, steps=3, recipe={"local_steps": 30}, evaluate_every=2, evaluate_samples=100)
    for _ in range(2):
        (result,) = uvloop.run(run_homes(homes))
        assert [one.kind for one in result.verdicts] == kinds
        assert not any("round" in one.text or "keep-best" in one.text for one in result.verdicts)


def script_at(folder, patience_max=60.0):
    [home] = homes_for(model := a_model(), folder, rounds=5, name="trimmed", patience_max=patience_max)
    return home, Loop(model)


@pytest.mark.parametrize(
    ("patience_max", "losses", "kinds"),
    [(60.0, {0: 9, 5: 1}, []), (60.0, {0: 9, 5: 10}, ["no better"]), (0.0, {5: 10}, [])],
)
def test_script_gets_the_verdicts_of_its_evaluation_and_keeps_them(tmp_path, patience_max, losses, kinds):
    (home, loop), scored = script_at(tmp_path, patience_max), []

    def evaluate(_):
        scored.append(network.round)
        return {"loss": losses[network.round]}

    with (network := loop.attach(home, evaluate=evaluate)):
        while not network.finished:
            network.report(loss=0.01)  # A report may be of the training data.
            loop.train()
    assert (scored, network.result.loss) == (list(losses), losses[5])
    assert [one.kind for one in network.result.verdicts] == kinds
    assert [one.kind for one in loop.run(home).result.verdicts] == kinds


def test_initial_model_is_scored_before_the_node_has_links(tmp_path, monkeypatch):
    (home, loop), events, run = script_at(tmp_path), [], NodeRuntime.run
    monkeypatch.setattr(NodeRuntime, "run", lambda *given, **named: events.append("run") or run(*given, **named))
    with loop.attach(home, evaluate=lambda _: events.append("score") or {"loss": 1.0}):
        loop.train(20)
    assert events == ["score", "run", "score"]


def test_report_inside_the_final_evaluation_joins_its_score(tmp_path):
    home, loop = script_at(tmp_path, 0.0)
    with loop.attach(home, evaluate=lambda _: network.report(auc=0.7) or {"loss": 2.0, "f1": 0.5}) as network:
        loop.train(20)
    assert (network.result.loss, network.result.metrics) == (2.0, {"auc": 0.7, "f1": 0.5})


def test_initial_score_counts_if_the_evaluation_works_only_inside_the_block(tmp_path):
    home, loop = script_at(tmp_path)
    with loop.attach(home, evaluate=lambda _: {"loss": 1 + network.round}) as network:
        loop.train(20)
    assert [one.kind for one in network.result.verdicts] == ["no better"]


def test_evaluation_that_works_only_at_the_end_loses_the_earlier_scores_and_not_the_run(tmp_path):
    home, loop = script_at(tmp_path)
    with loop.attach(home, evaluate=lambda _: {"loss": {5: 1.5}[network.round]}) as network:
        loop.train(20)
    assert network.result.loss == 1.5


def test_script_without_a_score_of_its_final_model_is_told_until_it_reports_one(tmp_path):
    home, loop = script_at(tmp_path)
    network = loop.run(home)
    assert [one.kind for one in network.result.verdicts] == ["not checked"]
    network.report(loss=1.0)
    assert network.result.verdicts == ()
