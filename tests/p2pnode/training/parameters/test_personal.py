import copy

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.training.parameters.flat_model import exchanged_parameters
from p2pnode.training.parameters.personal import frees_outputs, personal_part
from p2pnode.training.parameters.weights import fingerprint
from tests.loops import EXACT, homes_for, results, started
from tests.raising import raises


def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.BatchNorm1d(8, affine=False), nn.Linear(8, 1))


def site(home, model, offset, personal):
    """How far the end of the run moves the model's outputs on this site's data."""
    model, x = copy.deepcopy(model), torch.randn(64, 4, generator=torch.Generator().manual_seed(0)) + offset
    optimizer = torch.optim.SGD(model.parameters(), 1e-5)
    with p2pnode.attach(model, optimizer, home.path, personal=personal) as network:
        while not network.finished:
            (trained := model(x)).square().mean().backward()
            optimizer.step()
    assert network.result.failure is None
    return float((model.eval()(x) - trained).detach().abs().max()), "statistics differ" in home.log.read_text()


@pytest.mark.long
@pytest.mark.parametrize(
    ("offset", "personal", "harmed"), [(5, ["1", "2"], False), (5, None, True), (0, None, False)], ids=str
)
def test_unlike_sites_keep_their_batch_norm_or_are_warned(tmp_path, offset, personal, harmed):
    homes = homes_for(model := net(), tmp_path, 2, personal=personal_part(personal), local_steps=20, **EXACT)
    ends = results(started(site, home, model, offset * index, personal) for index, home in enumerate(homes))
    assert [(shift > 0.2, warned) for shift, warned in ends] == [(harmed, harmed)] * 2


def test_names_may_come_from_the_state_dict_in_any_order():
    by_weights = personal_part(name for name in reversed(net().state_dict()) if name[0] in "12")
    assert list(exchanged_parameters(net(), by_weights)) == ["0.weight", "0.bias", "3.weight", "3.bias"]
    assert fingerprint(net(), by_weights) == fingerprint(net(), "1,2") != fingerprint(net(), "1.weight,1.bias")
    assert personal_part([]) is None


@pytest.mark.parametrize(
    ("given", "code", "named"),
    [
        (["1", "bn"], "personal.none-or-all", "'bn': none"),
        ([nn.ReLU()], "personal.not-a-name", "ReLU"),
        (3, "personal.not-a-name", None),
        (["1.running_mean"], "personal.splits-statistics", None),
    ],
)
def test_mistakes_are_refused(given, code, named):
    with raises(code, match=named):
        exchanged_parameters(net(), personal_part(given))


def test_only_more_than_normalisation_lets_sites_have_other_classes():
    assert [frees_outputs(net(), part) for part in (None, "1,2", "1,3")] == [False, False, True]
