import json

import pytest
import torch

from p2pnode.node.runtime.build import build_node
from p2pnode.node.runtime.process import run_node
from p2pnode.testbed.attacks.byzantine_node import byzantine
from p2pnode.testbed.attacks.label_flipping import attackers_task, flipped, poisoned
from p2pnode.testbed.attacks.registry import ATTACKS, ON_THE_PROTOCOL
from p2pnode.training.tasks.task import build
from tests.loopback import LogBook, found_network

pytestmark = pytest.mark.long


def test_only_training_labels_are_flipped():
    task = build("digits", None)
    before = task.train.labels.clone()
    result = flipped(task)
    assert torch.equal(result.train.labels, 9 - before)
    assert torch.equal(task.train.labels, before), "other nodes of the process share the task"
    assert torch.equal(result.train.take(torch.arange(9))[0], task.train.take(torch.arange(9))[0])
    assert result.test is task.test
    assert (result.name, result.loss, result.metric) == (task.name, task.loss, task.metric)


@pytest.mark.parametrize("attacks", [(), ("alie=2",), ("silent", "mimic")])
def test_other_attacks_keep_the_labels(attacks):
    task = build("digits", None)
    assert poisoned(task, attacks) is task
    assert poisoned(task, [*attacks, "Label_Flipping"]) is not task


def test_byzantine_node_trains_on_flipped_labels(tmp_path):
    _, (home,) = found_network(tmp_path, 1)
    batches = []
    for attacks in ((), ("label-flip",)):
        runtime = build_node(home, LogBook(), prepare=byzantine(home, attacks, ["node0"]).prepare)
        batches.append(runtime.worker.trainer.minibatch(0))
        runtime._signer.close()
    (features, labels), (same, other) = batches
    assert torch.equal(features, same)
    assert torch.equal(other, 9 - labels)


@pytest.mark.parametrize(
    ("attacks", "event"),
    [
        (["poison=0.1"], "this node's data are poisoned"),
        (["label-flip", "poison"], "this node's data are poisoned"),
        (["poison", "forge"], "this node is Byzantine"),
    ],
)
def test_poisoned_data_make_no_node_byzantine(tmp_path, attacks, event):
    _, (home,) = found_network(tmp_path, 1, steps=1, shutdown_grace_s=0.1)
    behaviour = byzantine(home, attacks, ["node0"])
    assert (behaviour.tamper is None) == (event != "this node is Byzantine")
    run_node(home, behaviour)
    first = json.loads(home.log.read_text().splitlines()[0])
    assert (first["event"], first["attacks"]) == (event, ",".join(attacks))


@pytest.mark.parametrize("attack", sorted(ATTACKS.keys() - {"false-statistics"}))  # privacy has no such statistics
def test_attacker_keeps_the_noise_only_if_its_updates_are_honest(attack):
    is_honest = attack in ON_THE_PROTOCOL
    assert attackers_task(build("digits", None), [attack, "withhold"]).adds_noise is is_honest


@pytest.mark.parametrize(
    ("attack", "liars", "noisy"),
    [("label-flip", [], False), ("poison=0", ["node0"], False), ("poison=0", [], True), ("stall", ["node0"], True)],
)
def test_real_attacker_adds_no_noise_and_claims_no_privacy_but_a_victim_of_poisons_does(tmp_path, attack, liars, noisy):
    _, (home,) = found_network(tmp_path, 1, training={"task": "digits", "privacy": 0.5, "clip_samples": 1.0})
    runtime = build_node(home, LogBook(), prepare=byzantine(home, [attack], liars).prepare)
    runtime._signer.close()
    length = float(runtime.worker.trainer._computed(0).norm())
    assert (length > 2, runtime.worker.privacy is not None) == (noisy, noisy)
