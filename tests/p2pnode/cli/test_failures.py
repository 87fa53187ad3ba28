"""No command shows a failed run as a success, or as a mere stop."""

import json

import pytest

from p2pnode.cli.failures import failure_near, failure_of
from p2pnode.defence.common_model import CommonModel
from p2pnode.node.rounds import disputes
from p2pnode.node.runtime.process import run_node
from p2pnode.storage.homes.run_changes import take_up
from p2pnode.training.trainer import Trainer
from tests.loopback import PATIENCE_S, found_network
from tests.loops import Loop, a_model, homes_for, started

STEPS = 5


def test_failure_is_that_of_the_models_own_run_also_if_another_has_followed(tmp_path):
    genesis, [home] = found_network(tmp_path, 1)
    take_up(home, genesis)
    network = genesis.network.hex()
    assert failure_near(network, home.genesis) is None
    home.result.write_text(json.dumps({"name": "node0", "failure": "the cause"}))
    (later := genesis.model_copy(update={"seed": genesis.seed + 1})).save(home.genesis)
    take_up(home, later)
    home.result.write_text(json.dumps({"name": "node0", "failure": None}))
    for file in (home.genesis, home.runs / "1" / "genesis.json", tmp_path / "genesis.json"):
        assert failure_near(network, file) == "node0: the cause"
        assert failure_near(later.network.hex(), file) is None


def silent_commands(call, home, cause):
    """Returns the commands that do not state the cause, with their output."""
    out = home.path.parent / "out" / "model.safetensors"
    out.parent.mkdir(exist_ok=True)
    commands = [["status"], ["top", "--once", "--every", 0.1], ["runs"], ["doctor", "--patience", 0.1], ["report"]]
    commands = [[name, home.path, *more] for name, *more in (*commands, ["export", out], ["evaluate"], ["estimates"])]
    if home.model_certificate.exists():
        signed = "--genesis", home.genesis, "--certificate", home.model_certificate
        commands += [["verify-model", home.model, *signed], ["evaluate", home.model]]
    silent = []
    for words in commands:
        for option in ([], ["--json"]):
            code, answer, remarks = call(*words, *option)
            # A program reads only standard output. After an error, the exit code has told it enough.
            text = answer if option and code == 0 else answer + remarks
            if words[0] == "doctor" and home.result.exists():
                text = text.replace("it has failed", cause)
            if cause not in " ".join(text.replace("│", " ").split()):
                silent.append((words[0], option, text))
    return silent


@pytest.mark.long
@pytest.mark.parametrize("recipe", ["trimmed", "consensus"])
def test_commands_state_an_error_of_the_users_code_until_the_run_goes_on(tmp_path, monkeypatch, call, recipe):
    def unreadable(trainer, t, *, true=Trainer._new_step, left=iter(range(3)), **options):  # noqa: B008
        if next(left, None) is None:
            raise KeyError("no such image")
        return true(trainer, t, **options)

    _, [home] = found_network(tmp_path, 1, steps=STEPS, recipe={"name": recipe, "local_steps": 1})
    with monkeypatch.context() as broken:
        broken.setattr(Trainer, "_new_step", unreadable)
        assert run_node(home) == 1
    assert silent_commands(call, home, "no such image") == []
    assert json.loads(call("runs", home.path, "--json")[1])["runs"][0]["state"] == "failed"
    assert "no such image" in call("report", tmp_path)[2]
    assert run_node(home) == 0
    assert failure_of(home) is None


@pytest.mark.long
@pytest.mark.parametrize("recipe", ["trimmed", "consensus"])
def test_commands_state_a_divergence(tmp_path, call, recipe):
    training = {"task": "digits", "lr": 1e3}
    _, [home] = found_network(tmp_path, 1, steps=STEPS, recipe={"name": recipe, "local_steps": 2}, training=training)
    assert run_node(home) == 1
    assert silent_commands(call, home, "training diverged") == []


@pytest.mark.long
def test_commands_state_a_tie(tmp_path, monkeypatch, call):
    def move(common, step, *arguments, true=CommonModel.move, flips=iter([1])):  # noqa: B008
        true(common, step, *arguments)
        common.vector[0] += next(flips, 0) if step == 1 else 0

    monkeypatch.setattr(disputes, "STAY_S", 0.2)
    monkeypatch.setattr(CommonModel, "move", move)
    homes = homes_for(model := a_model(), tmp_path, 2)
    for run in [started(Loop(model, seed).run, home) for seed, home in enumerate(homes)]:
        assert run.exception(PATIENCE_S).code == "run.states-differ"
    assert silent_commands(call, homes[0], "differ after round 2") == []
