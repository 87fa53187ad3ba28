import json

import pytest
import torch

from p2pnode.config.home import Home
from p2pnode.errors import ConfigError
from p2pnode.loop import environment, unfreezing
from tests.loops import Loop, a_model, homes_for, results, started, warnings_of


def test_layer_that_is_unfrozen_later_stays_until_then_and_ends_common(tmp_path):
    homes = homes_for(model := a_model(), tmp_path, 2)

    def site(index):
        loop = Loop(model, index)
        loop.model[0].requires_grad_(False)
        with loop.attach(homes[index]):
            assert torch.equal(loop.train(4).model[0].weight, model[0].weight)
            loop.model.requires_grad_(True)
            return loop.train(8).model[0].weight

    one, other = results(started(site, index) for index in range(2))
    assert torch.equal(one, other)
    assert not torch.equal(one, model[0].weight)
    assert warnings_of(homes[0]) == []


@pytest.mark.parametrize(
    ("unfreeze", "source", "parameters"),
    [
        (None, "p.requires_grad = False; m.requires_grad_(False); ones(1, requires_grad=True)", 9),
        (None, "p.requires_grad = epoch > 2", 49),
        (None, "m.requires_grad_()", 49),
        (False, "m.requires_grad_()", 9),
        (True, "", 49),
        (["0.bias"], "", 17),
    ],
)
def test_new_network_exchanges_what_the_script_may_unfreeze(tmp_path, monkeypatch, unfreeze, source, parameters):
    monkeypatch.setenv(environment.HOME, str(tmp_path))
    monkeypatch.setenv(environment.PROBE, "0")
    monkeypatch.setattr(unfreezing, "_own_sources", lambda _: [source])
    (loop := Loop(a_model())).model[0].requires_grad_(False)
    with pytest.raises(SystemExit):
        loop.run(Home(tmp_path), unfreeze=unfreeze)
    assert json.loads((tmp_path / "description.json").read_text())["model"]["parameters"] == parameters
    assert not loop.model[0].bias.requires_grad


def test_sources_are_the_users_files():
    sources = "".join(unfreezing._own_sources(a_model()))
    assert "def test_sources_are" in sources
    assert "class " + "Linear(" not in sources


def test_unknown_layer_is_refused():
    with pytest.raises(ConfigError, match="no layer 'backbone'"):
        unfreezing.candidates(a_model(), "backbone")
