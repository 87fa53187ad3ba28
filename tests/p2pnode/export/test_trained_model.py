"""Models are loaded from a home or a file, exported and evaluated."""

import json

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn import functional
from torch.nn.utils import prune, weight_norm

import p2pnode
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import P2PNodeError
from p2pnode.export.trained_model import TrainedModel, export_from_home, load_from_file, load_from_home
from p2pnode.node.runtime.process import run_node
from p2pnode.node.runtime.task_setup import build_trainer
from p2pnode.training.tasks.task import build
from p2pnode.training.tasks.user_task import built_own
from tests.loopback import found_network
from tests.loops import Loop, a_model, homes_for
from tests.own_code import found_own, written
from tests.raising import raises

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def code(tmp_path_factory):
    return f"{written(tmp_path_factory.mktemp('code'), 'code_of_a_product')}:task"


@pytest.fixture(scope="module")
def home(code, tmp_path_factory):
    """The home of a finished single-node network."""
    _, (home,) = found_own(tmp_path_factory.mktemp("net") / "net", 1, code, shutdown_grace_s=0.1)
    assert run_node(home) == 0
    return home


def test_model_of_a_home_scores_as_its_node_reported(home):
    told, result = load_from_home(home).measured(), json.loads(home.result.read_text())
    assert told == {
        "model": str(home.path),
        "task": "net",
        "step": 12,
        "parameters": 74,
        "accuracy": result["accuracy"],
        "loss": pytest.approx(result["loss"]),
        "samples": 400,
        "metrics": {"accuracy": result["accuracy"]},
        "averaged": False,
    }
    assert result["accuracy"] > 0.8


def test_personal_part_is_loaded_from_the_home(tmp_path):
    file = written(tmp_path, "code_with_a_head")
    file.write_text(f"{file.read_text()}\ntask = p2pnode.task(Net, data, nn.CrossEntropyLoss(), personal='layers.3')\n")
    _, (home,) = found_own(tmp_path / "net", 1, f"{file}:task", shutdown_grace_s=0.1)
    assert run_node(home) == 0
    told, result = load_from_home(home).measured(), json.loads(home.result.read_text())
    assert (told["parameters"], told["accuracy"]) == (56, result["accuracy"])
    assert told["loss"] == pytest.approx(result["loss"])


def test_parameters_of_a_model_do_not_count_its_preconditioner(tmp_path):
    training = {"task": "regression", "local_batch": 1}
    _, (home, *_) = found_network(tmp_path, 6, steps=1, recipe={"name": "ipg"}, training=training)
    trainer = build_trainer(home, Genesis.load(home.genesis), NodeConfig.load(home.config), 0)
    assert TrainedModel(home.path, "regression", 0, None, trainer).measured()["parameters"] == 2


def test_exported_model_scores_the_same_in_plain_torch(home, code, tmp_path):
    product, out = load_from_home(home), tmp_path / "w.safetensors"
    genesis = Genesis.load(home.genesis)
    assert (
        export_from_home(home, out).items()
        >= {
            "weights": str(out),
            "task": "net",
            "step": 12,
            "network": genesis.network.hex(),
        }.items()
    )
    task = built_own(code, None)
    module = task.factory()
    module.load_state_dict(load_file(out), strict=True)
    module.eval()
    features, labels = task.test.take(torch.arange(400))
    loss = functional.cross_entropy(module(features), labels).item()
    of_it = load_from_file(out, code, None, "cpu")
    assert of_it.measured() == product.measured() | {"model": str(out), "loss": pytest.approx(loss)}
    assert (of_it.step, of_it.network) == (12, genesis.network.hex())


def test_file_without_running_statistics_is_evaluated_with_those_of_the_data(home, code, tmp_path):
    product = load_from_home(home)
    save_file({name: one.data.clone() for name, one in product.trainer.module.named_parameters()}, tmp_path / "w")
    evaluated = load_from_file(tmp_path / "w", code, None, "cpu").measured()
    assert evaluated["loss"] == pytest.approx(product.measured()["loss"], rel=0.05)


def test_built_in_task_is_found_by_the_name_in_the_file(tmp_path):
    _, (home,) = found_network(tmp_path, 1, steps=2, shutdown_grace_s=0.1)
    assert run_node(home) == 0
    export_from_home(home, tmp_path / "w")
    told = load_from_file(tmp_path / "w", None, None, "cpu").measured()
    assert (told["task"], told["samples"]) == ("digits", 360)


def test_weights_file_cannot_run_code(home, tmp_path, code):
    export_from_home(home, tmp_path / "w")
    with raises("model.task-not-installed", match=r"w: .*'net'.* --task"):
        load_from_file(tmp_path / "w", None, None, "cpu")
    from p2pnode.training.parameters import weights

    weights.write(tmp_path / "trap", built_own(code, None).factory(), {"task": f"{tmp_path}/trap.py:task"})
    (tmp_path / "trap.py").write_text("raise SystemExit('it ran')\n")
    with raises("model.task-not-installed"):
        load_from_file(tmp_path / "trap", None, None, "cpu")
    weights.write(tmp_path / "mute", build("digits", None).model(0), {})
    with raises("model.task-not-named", match=r"mute: .* --task"):
        load_from_file(tmp_path / "mute", None, None, "cpu")
    assert load_from_file(tmp_path / "mute", "digits", None, "cpu").step is None


def test_home_without_a_usable_checkpoint_is_rejected(code, tmp_path):
    _, (home,) = found_own(tmp_path / "net", 1, code)
    with raises("home.no-checkpoint", P2PNodeError, match=r"checkpoint\.safetensors: .*not there"):
        load_from_home(home)
    home.checkpoint.write_bytes(b"damaged")
    with raises("home.no-checkpoint", P2PNodeError, match=r"checkpoint\.safetensors: .*damaged"):
        load_from_home(home)


def test_task_code_can_be_given_for_a_home_without_it(home, code, monkeypatch):
    config = NodeConfig.load(home.config).model_copy(update={"task": None})
    monkeypatch.setattr(NodeConfig, "load", lambda _: config)
    with raises("task.code-not-given"):
        load_from_home(home)
    assert torch.equal(load_from_home(home, code).trainer.vector, load_from_home(home, code).trainer.vector)


FEATURES = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))


class Net(nn.Sequential):
    def __init__(self, *more):
        super().__init__(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 4), *more, nn.Linear(4, 1))


def normed():
    return Net(nn.BatchNorm1d(4))


def as_if_unfinished(home):
    for file in home.model, home.model_record, home.result:
        file.unlink()


def fitted(folder, make, name, personal=None):
    """Returns a home that `fit` has trained, and the model."""
    training = {"task": name, "lr": 0.01}
    [home] = homes_for(model := make(), folder, training=training, personal=personal, name="trimmed")
    p2pnode.fit(
        model, (FEATURES, FEATURES[:, :1]), functional.mse_loss, home.path, metric=lambda *_: 0.0, personal=personal
    )
    return home, model


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(
    ("make", "name", "personal"), [(Net, "net", None), (normed, "normed", None), (Net, "net", "2")]
)
def test_model_alone_exports_the_trained_weights(call, tmp_path, make, name, personal):
    home, model = fitted(tmp_path / "net", make, name, personal)
    out = tmp_path / "out.safetensors"
    command = "export", home.path, out, "--task", f"{__name__}:{make.__name__}"
    code, _, error = call(*command)
    assert code == 0, error
    torch.testing.assert_close(load_file(out), dict(model.state_dict()), rtol=0, atol=0)
    assert "no data" in call(*command, "--format=onnx")[2]

    as_if_unfinished(home)
    out.unlink()
    code, _, error = call(*command)
    if make is Net and personal is None:
        assert code == 0, error
        torch.testing.assert_close(load_file(out), dict(model.state_dict()), rtol=0, atol=0)
        assert "another" in call(*command[:-1], f"{__name__}:normed")[2]
    else:
        assert (bool(code), "p2pnode.task(" in error, out.exists()) == (True, True, False)


@pytest.mark.parametrize("recipe", ["consensus", "trimmed"])
def test_model_alone_exports_the_checkpoint_of_a_script(call, tmp_path, recipe):
    [home], loop = homes_for(model := a_model(), tmp_path, name=recipe), Loop(model)
    loop.run(home)
    as_if_unfinished(home)
    code, _, error = call("export", home.path, out := tmp_path / "out.safetensors", "--task", "tests.loops:a_model")
    assert code == 0, error
    torch.testing.assert_close(load_file(out), dict(loop.model.state_dict()), rtol=0, atol=0)


@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")
@pytest.mark.parametrize("change", [lambda one: prune.l1_unstructured(one, "weight", 0.5), weight_norm])
def test_weight_that_torch_computes_from_saved_ones_is_not_missing(call, tmp_path, change):
    def make():
        change((model := Net())[1])
        return model

    home, _ = fitted(tmp_path / "net", make, "net")
    code, printed, _ = call("export", home.path, tmp_path / "out.safetensors")
    assert (code, "without  " in printed) == (0, False)
    assert "1.weight" not in home.log.read_text()
