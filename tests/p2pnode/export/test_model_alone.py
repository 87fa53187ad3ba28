"""`export --task` takes a model without data and loss, as `init` does, and names only what an export really lacks."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.utils import prune, weight_norm

import p2pnode
from tests.loops import Loop, a_model, homes_for

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")]

FEATURES = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))


class Net(nn.Sequential):
    def __init__(self, *more):
        super().__init__(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 4), *more, nn.Linear(4, 1))


def normed():
    return Net(nn.BatchNorm1d(4))


def fitted(folder, make, name, personal=None):
    """Returns a home that `fit` has trained, and the model."""
    training = {"task": name, "lr": 0.01}
    [home] = homes_for(model := make(), folder, training=training, personal=personal, name="trimmed")
    p2pnode.fit(model, (FEATURES, FEATURES[:, :1]), mse_loss, home.path, metric=lambda *_: 0.0, personal=personal)
    return home, model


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

    home.model.unlink()  # An unfinished run has only a checkpoint.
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
    home.model.unlink()
    code, _, error = call("export", home.path, out := tmp_path / "out.safetensors", "--task", "tests.loops:a_model")
    assert code == 0, error
    torch.testing.assert_close(load_file(out), dict(loop.model.state_dict()), rtol=0, atol=0)


@pytest.mark.parametrize("change", [lambda one: prune.l1_unstructured(one, "weight", 0.5), weight_norm])
def test_weight_that_torch_computes_from_saved_ones_is_not_missing(call, tmp_path, change):
    def make():
        change((model := Net())[1])
        model[1].scale = torch.ones(2)
        return model

    home, _ = fitted(tmp_path / "net", make, "net")
    assert "without  1.scale: " in call("export", home.path, tmp_path / "out.safetensors")[1]
    assert "1.weight" not in home.log.read_text()
