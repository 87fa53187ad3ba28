import copy
import random
from collections import OrderedDict
from dataclasses import asdict
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.config.genesis import Genesis, ModelFingerprint, Training
from p2pnode.config.site.home import Home
from p2pnode.export.trained_model import export_from_home
from p2pnode.node.final_weights.saving import file_content
from p2pnode.node.rounds.certified.certificate import NotCertified, verify_model
from p2pnode.node.rounds.certified.manifest import outline
from p2pnode.node.runtime.task_setup import load_start
from p2pnode.storage.start_file import write_parts
from p2pnode.training.parameters import weights
from p2pnode.training.parameters.flat_model import exchanged_parameters
from p2pnode.training.parameters.frozen_base import frozen_base
from p2pnode.training.parameters.personal import frees_outputs, personal_part
from p2pnode.training.parameters.start_weights import start_parts
from p2pnode.training.parameters.weights import fingerprint
from tests.loops import EXACT, Loop, homes_for, results, started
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
    layouts = [fingerprint(net(), part).layout for part in (by_weights, "1,2", "1.weight,1.bias")]
    assert layouts[0] == layouts[1] != layouts[2]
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


def drawn(seed, site):
    """A site's model, and its personal layers. All values are the site's own, and so are the sizes of these."""
    dice, sizes = random.Random(seed), random.Random(f"{seed} {site}")
    torch.manual_seed(1000 * site + seed)
    layers = {"base": nn.Linear(600, dice.choice([2, 600])).requires_grad_(False)}
    personal = dice.sample("abcd", dice.randint(1, 3))
    for name in "abcd":
        size = (sizes if name in personal else dice).randint(2, 9)
        kinds = nn.Linear(3, size), nn.BatchNorm1d(size), nn.BatchNorm1d(size, affine=False), nn.Embedding(size, 2)
        layers[name] = dice.choice(kinds).requires_grad_(dice.random() < 0.7)
        for buffer in layers[name].buffers():
            buffer += site
    return nn.Sequential(OrderedDict(layers, body=nn.Linear(2, 2))), personal_part(personal)


def network_of(model):
    return SimpleNamespace(training=Training.model_construct(model=ModelFingerprint(**model)))


@pytest.mark.parametrize("seed", range(40))
def test_network_knows_only_the_names_of_personal_weights(tmp_path, monkeypatch, seed):
    monkeypatch.setattr("p2pnode.training.parameters.frozen_base.are_small", lambda tensors: False)
    offers, models, home = [], [], Home(tmp_path)
    for site in range(2):
        model, personal = drawn(seed, site)
        own = {
            name: each.clone() for name, each in model.state_dict().items() if name.split(".")[0] in personal.split(",")
        }
        if site:
            pretrained = {name: each for name, each in weights.frozen(models[0]).items() if name not in own}
            model.load_state_dict(pretrained, strict=False)
            load_start(home, network_of(offers[0][0]), model, personal)
        base = frozen_base(model, personal=personal)
        start = b"".join(start_parts(model, base.metadata, base.names, personal)[0])
        write_parts(home.start, [start])
        forms = [file_content(model, {weights.PERSONAL: personal}, of, plain=True) for of in (None, home.start)]
        offers.append((asdict(fingerprint(model, personal)), start, [outline(*form) for form in forms]))
        models.append(model)
        for tensors, _ in forms:
            torch.testing.assert_close({name: tensors[name].detach() for name in own}, own, rtol=0, atol=0)
    assert offers[0] == offers[1]


def test_genesis_that_does_not_name_its_personal_layers_gives_all_sites_the_founders(tmp_path):
    founders, own = (nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1)) for _ in range(2))
    home = Home(tmp_path)
    for parameter in founders.parameters():
        nn.init.ones_(parameter)
    weights.write(home.start, founders, {})
    stored = {
        "parameters": 2,
        "layout": "9d965c316910e80baa5578ba6e9692b6d701120aa90460811d8de89cf3865a09",
        "start": "99199be8de886511ceea5179c16a59dc804f8f8a8e95f2ce268a669666db00d1",
    }
    torch.testing.assert_close(load_start(home, network_of(stored), own, "1").state_dict(), founders.state_dict())


class Head(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.fixed, self.out = nn.Linear(8, width).requires_grad_(False), nn.Linear(width, 1)
        self.register_buffer("order", torch.randperm(width))

    def forward(self, x):
        return self.out(self.fixed(x)[:, self.order])


def with_head(seed, width=6):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 8), Head(width))


def test_sites_with_heads_of_other_sizes_certify_one_model(tmp_path):
    homes = homes_for(with_head(0), tmp_path, 2, rounds=1, personal="1")
    loops = [Loop(with_head(seed, 3 + seed), seed) for seed in (1, 2)]
    results(started(loop.run, home, personal="1") for loop, home in zip(loops, homes, strict=True))
    assert torch.equal(loops[1].model[1].fixed.weight, with_head(2, 5)[1].fixed.weight)
    export_from_home(homes[1], file := tmp_path / "out")
    signed = Genesis.load(homes[0].genesis), homes[0].model_certificate
    assert verify_model(file, *signed).uncovered == sorted(Head(1).state_dict(prefix="1."))
    tensors, metadata = weights.read(file)
    weights.write_tensors(file, tensors, metadata | {weights.PERSONAL: "0,1"})
    with raises("certificate.other-model", NotCertified):
        verify_model(file, *signed)


@pytest.mark.parametrize("entry", ["attach", "fit"])
def test_restart_finds_the_random_constants_of_its_personal_layers_again(tmp_path, entry):
    [home] = homes_for(with_head(0), tmp_path, rounds=1, personal="1", name="trimmed")
    first, again = loops = [Loop(with_head(seed)) for seed in (1, 2)]
    for loop in loops:
        if entry == "attach":
            loop.run(home, personal="1")
        else:
            rows = torch.randn(64, 4), torch.randn(64, 1)
            p2pnode.fit(loop.model, rows, nn.functional.mse_loss, home.path, metric=lambda *_: 0.0, personal="1")
    torch.testing.assert_close(again.model.state_dict(), first.model.state_dict(), rtol=0, atol=0)


def test_name_that_fits_a_layer_inside_and_outside_of_peft_is_refused():
    inner = nn.ModuleDict({"model": nn.ModuleDict({"body": nn.Linear(1, 1), "head": nn.Linear(1, 1)})})
    with raises("personal.not-a-name", match="both head.* and base_model.model.head"):
        exchanged_parameters(nn.ModuleDict({"base_model": inner, "head": nn.Linear(1, 1)}), "head")
