"""Networks whose learning rate explodes in the last third."""

import asyncio
from dataclasses import asdict

import numpy as np
import pytest
import torch
import uvloop
from torch import nn

from p2pnode.cli.scores import lines
from p2pnode.config.changes import ChangeDocument
from p2pnode.config.genesis import Genesis
from p2pnode.node.rounds.certified.certificate import verify_model
from p2pnode.node.runtime.build import build_node
from p2pnode.storage.proposals import approve
from p2pnode.testbed.attacks.false_scores import with_false_scores
from p2pnode.training.parameters import weights
from p2pnode.training.tasks.user_task import make_task
from tests.loopback import LogBook, found_network
from tests.quotations import assert_quoted
from tests.running_nodes import RUN_S

pytestmark = pytest.mark.long


X = torch.randn(600, 4, generator=torch.Generator().manual_seed(0))
EXPLOSION = 10**4


def a_model():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))


def optimizer(module):
    sgd = torch.optim.SGD(module.parameters(), 0.1)

    def ascend_if_negative(stepping, *_):
        for group in stepping.param_groups:
            group["maximize"] = EXPLOSION < 0 and group["lr"] > 0.5

    sgd.register_step_pre_hook(ascend_if_negative)
    return sgd, torch.optim.lr_scheduler.LambdaLR(sgd, lambda step: 1 if step < 6 * 3 else abs(EXPLOSION))


def make(home):
    train, test = ((x, (x.sum(1) > 0).long()) for x in (X, -X))
    task = make_task("halves", a_model, train, nn.functional.cross_entropy, test=test, optimiser=optimizer)
    return build_node(home, LogBook(), task=task)


def homes_for(folder, nodes=4, f=1, steps=9, recipe=None, **scoring):
    training = {"task": "halves", "model": asdict(weights.fingerprint(model := a_model(), None))}
    settings = {"training": training, "start": weights.to_safetensors(model, {})}
    recipe, scoring = {"name": "consensus", "local_steps": 3, **(recipe or {})}, {"score_every": 1, **scoring}
    return found_network(folder, nodes, f, steps=steps, recipe=recipe, scoring=scoring, **settings)[1]


def play(workers, until=None, attack=None):
    """Take rounds without a network. The last worker lies."""
    while (slot := workers[0].position) != workers[0].plan.final and slot.step != until:
        payloads = {member: worker.propose(slot, lambda: False) for member, worker in enumerate(workers)}
        payloads[len(workers) - 1] = with_false_scores(workers[-1], slot, payloads[len(workers) - 1], [attack])
        for worker in workers:
            worker.apply(slot, payloads)


def state(worker):
    return np.concatenate([part.reshape(-1).view(np.uint8) for part in worker.state()])


@pytest.mark.parametrize(
    ("f", "attack", "best"),
    [(1, "scores-worse", 6), (1, "scores-opposite", 6), (0, "scores-worse", None)],
)
def test_liar_chooses_the_exported_round_only_without_the_defence(tmp_path, f, attack, best):
    workers = [make(home).worker for home in homes_for(tmp_path, f=f, keep_best=True)]
    play(workers, attack=attack)
    [exported] = {worker.scores.exported_round for worker in workers}
    assert exported == best if f else exported < 3


def test_best_round_survives_a_restart_and_a_transfer_and_the_newcomer_scores_it_anew(tmp_path):
    homes = homes_for(tmp_path, keep_best=True)
    workers = [make(home).worker for home in homes]
    play(workers[:3], until=8)
    workers[1].save()
    workers[1] = make(homes[1]).worker
    workers[3].adopt(workers[0].position, state(workers[0]))
    assert len({state(worker).tobytes() for worker in workers}) == 1
    play(workers)
    assert workers[3].scores.record.at_best[0] == 6
    assert len({worker.model_digest() for worker in workers}) == 1
    assert [worker.scores.exported_round for worker in workers] == [6] * 4
    assert np.array_equal(workers[3].trainer.vector, workers[0].scores.best.vector)


def test_without_keep_best_the_result_says_that_the_model_diverged(tmp_path):
    [result] = uvloop.run(to_the_end(homes_for(tmp_path, 1, 0)))
    [verdict] = result.verdicts
    assert "much worse than round" in verdict.text
    assert result.scores["final"]["all"]["loss"] == result.loss


def test_masked_network_stops_early_with_its_best_model(tmp_path, monkeypatch):
    monkeypatch.setitem(globals(), "EXPLOSION", -10)  # masks round at random, and a huge descent may then get lucky
    homes = homes_for(tmp_path, 3, 0, steps=12, recipe={"secure_aggregation": True}, stop_after=2)
    for result in uvloop.run(to_the_end(homes)):
        assert result.scores["best"]["round"] + 2 == result.scores["stopped_after"] < 11
        assert (result.accuracy > 0.7, result.certified, result.failure) == (True, True, None)


async def to_the_end(homes):
    async def follow(home):
        while True:
            result = await (node := make(home)).run()
            if not node.move_on():
                return result

    return await asyncio.wait_for(asyncio.gather(*map(follow, homes)), RUN_S)


def test_network_stops_early_with_its_best_model_certified_and_can_go_on(tmp_path, full_rounds):
    homes = homes_for(tmp_path, steps=200, stop_after=2)
    results = uvloop.run(to_the_end(homes))
    genesis, [best] = Genesis.load(homes[0].genesis), {result.scores["best"]["round"] for result in results}
    assert best + 2 == results[0].scores["stopped_after"] < genesis.training.steps < 100
    assert all(result.accuracy > 0.7 and result.certified and not result.failure for result in results)
    assert len({home.model.read_bytes() for home in homes}) == 1
    verify_model(homes[0].model, genesis, homes[0].model_certificate)

    for home in homes:
        approve(home, ChangeDocument(network=genesis.network.hex(), steps=genesis.training.steps + 1))
    again = uvloop.run(to_the_end(homes))
    assert {(result.scores["best"]["round"], result.loss) for result in again} == {(best, results[0].loss)}
    shown = "\n".join(map(" ".join, lines(results[0].scores).items()))
    assert_quoted("docs/train/use-the-model.md", "best round", shown, "(?m)^accuracy.*")
    assert {result.scores["stopped_after"] for result in again} == {None}
