"""A node runs only its owner's code, and only with the network's model."""

import json
import sys
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.runtime.task_setup import build_trainer, describe_task, load_start, resolve_task
from p2pnode.storage.start_file import write_parts
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.start_weights import start_parts
from p2pnode.training.tasks.task import build
from p2pnode.training.tasks.user_task import built_own, make_task
from tests.loopback import found_network
from tests.loops import homes_for
from tests.own_code import found_own, modules_as_before, written  # noqa: F401  one is a fixture
from tests.raising import raises

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("modules_as_before")]


@pytest.fixture
def code(tmp_path):
    return f"{written(tmp_path)}:task"


@pytest.fixture
def of_code(code, tmp_path):
    genesis, (home, *_) = found_own(tmp_path / "net", 2, code)
    return genesis, home, NodeConfig.load(home.config)


def rewritten(genesis, **training):
    values = genesis.model_dump()
    return Genesis.checked({**values, "training": {**values["training"], **training}}, "test")


def test_owners_code_starts_with_the_networks_weights(of_code, code):
    genesis, home, config = of_code
    assert (genesis.training.task, genesis.training.model.parameters) == ("net", 74)
    assert config.task == code
    task = resolve_task(home, genesis, config)
    assert weights.fingerprint(task.model(genesis.seed)).start == genesis.training.model.start
    assert build_trainer(home, genesis, config, 1).evaluate().samples == 400


def test_weights_in_the_home_replace_those_of_the_code(of_code, code):
    genesis, home, config = of_code
    other = replace(built_own(code, None), factory=lambda: zeroed(built_own(code, None).factory()))
    assert resolve_task(home, genesis, config, other).model(0).layers[0].weight.any()
    home.start.unlink()
    assert resolve_task(home, genesis, config).model(0).layers[0].weight.any(), "the seed draws the same again"
    with raises("model.other-initial-weights", match=rf"start\.safetensors .*{home.start}"):
        resolve_task(home, genesis, config, other)


def zeroed(module):
    with torch.no_grad():
        module.layers[0].weight.zero_()
    return module


def test_changed_initial_weights_are_rejected(of_code):
    genesis, home, config = of_code
    tensors, about = weights.read(home.start)
    tensors["layers.0.bias"] += 1e-3
    module = resolve_task(home, genesis, config).model(0)
    weights.write(home.start, weights.load_weights(module, tensors, "test"), about)
    with raises("model.other-initial-weights"):
        resolve_task(home, genesis, config)


@pytest.mark.parametrize(
    ("change", "refusal", "named"),
    [
        (lambda module: module.layers.append(nn.Linear(2, 2)), "model.other-layout", "80 parameters .*genesis.json 74"),
        (lambda module: module.layers[0].bias.requires_grad_(False), "model.other-layout", "66 parameters"),
        (lambda module: setattr(module, "more", module.layers[0]), "model.other-layout", "names, shapes or dtypes"),
        (lambda module: module.bfloat16(), "model.other-dtype", "torch.bfloat16 here.* torch.float32"),
    ],
)
def test_different_model_is_rejected_with_the_difference(of_code, code, change, refusal, named):
    genesis, home, config = of_code

    def other():
        module = built_own(code, None).factory()
        change(module)
        return module

    with raises(refusal, match=named):
        resolve_task(home, genesis, config, replace(built_own(code, None), factory=other))


def test_node_settings_reach_the_trainer(of_code):
    genesis, home, config = of_code
    plain = build_trainer(home, genesis, config, 0).step(0)
    halved = 1e-1  # BatchNorm sees half the batch
    for change, close in (({"autocast": True}, 1e-2), ({"micro_batches": 2}, halved), ({"device": "cpu,cpu"}, halved)):
        step = build_trainer(home, genesis, config.model_copy(update=change), 0).step(0)
        assert not torch.equal(step, plain)
        assert torch.allclose(step, plain, atol=close)


def test_node_with_few_samples_can_have_a_smaller_batch(of_code, code):
    genesis, home, config = of_code
    few = make_task("net", built_own(code, None).factory, (torch.randn(9, 4), torch.arange(9) % 2), cross_entropy)
    with raises("data.fewer-samples-than-batch", match=r"local_batch: .* 9\..* 9 or fewer; local_batch "):
        build_trainer(home, genesis, config, 0, few)
    trainer = build_trainer(home, genesis, config.model_copy(update={"local_batch": 9}), 0, few)
    assert sorted(trainer.minibatch(0)[1].tolist()) == [0] * 5 + [1] * 4


def test_genesis_cannot_run_code(of_code, tmp_path):
    genesis, home, config = of_code
    bare = config.model_copy(update={"task": None})
    trap = written(tmp_path, "a_trap_of_others")
    trap.write_text("raise SystemExit('it ran')\n")
    values = genesis.model_dump()
    for name in (f"{trap}:task", "a_trap_of_others:task", f"{trap}"):
        values["training"]["task"] = name
        if ":" in name:
            with raises("settings.invalid", match=r"training\.task"):
                Genesis.checked(values, "test")
        for model in (None, genesis.training.model):
            training = genesis.training.model_copy(update={"task": name, "model": model})
            with raises("task.unknown" if model is None else "task.code-not-given"):
                resolve_task(home, genesis.model_copy(update={"training": training}), bare)
    assert "a_trap_of_others" not in sys.modules


def test_unknown_task_asks_the_owner_for_its_code(of_code):
    genesis, home, config = of_code
    with raises("task.code-not-given", match=r"task = 'net': .* --task FILE\.py:NAME.* task = "):
        resolve_task(home, genesis, config.model_copy(update={"task": None}))


def test_network_of_a_script_asks_first_for_the_script(of_code):
    genesis, home, config = of_code
    of_script = genesis.model_copy(update={"training": genesis.training.model_copy(update={"task": "train.py"})})
    with raises("task.code-not-given", match=r"Remedy: start the node by `p2pnode run \S+ -- python SCRIPT`"):
        resolve_task(home, of_script, config.model_copy(update={"task": None}))


def test_code_of_a_different_task_is_rejected(of_code):
    genesis, home, config = of_code
    with raises("task.other-than-genesis", match=r"task = 'net': .*genesis\.json .*'digits'"):
        resolve_task(home, rewritten(genesis, task="digits"), config)
    with raises("task.other-than-genesis", match=r"task = 'digits': .*genesis\.json .*'net'"):
        resolve_task(home, genesis, config, build("digits", None))


def test_network_can_start_with_given_weights(code, tmp_path):
    module = built_own(code, None).model(7)
    weights.write(tmp_path / "w", module, {})
    proposal = describe_task(code, None, 0, tmp_path / "w")
    assert (
        proposal.model["start"]
        == weights.fingerprint(module).start
        != describe_task(code, None, 0, None).model["start"]
    )
    digits = describe_task("digits", None, 0, None)
    assert (digits.source, digits.model["parameters"]) == (None, 4810)
    with raises("weights.do-not-fit", match=r"missing 0.weight"):
        describe_task("digits", None, 0, tmp_path / "w")


def test_genesis_without_a_model_keeps_its_network_id(tmp_path):
    genesis, (home,) = found_network(tmp_path, 1)
    told = json.loads(home.genesis.read_text())
    del told["training"]["model"]
    assert Genesis.checked(told, "test").network == genesis.network
    pinned = rewritten(genesis, model={"parameters": 4810, "layout": "0" * 64, "start": "0" * 64})
    assert pinned.network != genesis.network


def heads(names, shape=(2, 3)):
    layers = {name: nn.Sequential(nn.Linear(*shape, bias=False), nn.BatchNorm1d(2)) for name in names}
    return nn.ModuleDict(layers.items())


def test_refusal_names_the_first_layer_out_of_order_only_if_nothing_else_differs(tmp_path):
    [home] = homes_for(founders := heads("cadb"), tmp_path)
    genesis = Genesis.load(home.genesis)
    write_parts(home.start, start_parts(founders, {}, None)[0])
    load_start(home, genesis, heads("cadb"))
    with raises("model.other-layout", match="another order: b.0.weight comes before a.0.weight here"):
        load_start(home, genesis, heads("cbad"))
    for other in (heads("cbae"), heads("cbad", (3, 2))):
        with raises("model.other-layout", match="names, shapes or dtypes"):
            load_start(home, genesis, other)


@pytest.mark.parametrize("about", [{}, {weights.ORDER: "[0]"}, {weights.ORDER: "{"}])
def test_initial_weights_without_a_usable_order_load_and_leave_the_difference_open(tmp_path, about):
    [home] = homes_for(founders := heads("ba"), tmp_path)
    genesis = Genesis.load(home.genesis)
    weights.write(home.start, founders, about)
    load_start(home, genesis, heads("ba"))
    with raises("model.other-layout", match="or their order"):
        load_start(home, genesis, heads("ab"))
