"""What a user sets up takes effect as in a plain loop, or the user is told."""

import signal
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SubsetRandomSampler, TensorDataset

import p2pnode
from p2pnode.training.datasets.samples import Samples
from p2pnode.training.notices import of_call, of_devices, seem_trained
from p2pnode.training.parameters.flat_model import copied
from p2pnode.training.rehearsal import rehearse
from p2pnode.training.tasks.user_task import same_task
from tests.loops import homes_for
from tests.own_code import found_own
from tests.raising import raises
from tests.slow_weights import SlowWeights
from tests.small_trainer import X, Y, a_trainer, advance, net

pytestmark = pytest.mark.long


DATA = TensorDataset(X, Y)


class Scaled(TensorDataset):
    def __getitem__(self, i):
        return X[i] / 255, Y[i]


@pytest.mark.parametrize(
    "loader",
    [
        DataLoader(Scaled(X, Y), 40),
        DataLoader(DATA, batch_sampler=BatchSampler(SubsetRandomSampler([3, 5, 8]), 40, False)),
        DataLoader(DATA, 40, sampler=RandomSampler(range(7))),
        DataLoader(DATA, 40, sampler=[9, 2]),
    ],
)
def test_samples_are_those_that_the_loader_gives(loader):
    samples, ((features, _),) = Samples(loader), loader
    assert sorted(samples.take(torch.arange(len(samples)))[0].tolist()) == sorted(features.tolist())


class Acting(nn.Linear):
    def __init__(self, act):
        super().__init__(4, 2)
        self.act = act

    def forward(self, x):
        self.act(self)
        return super().forward(x)


class Assigning(torch.optim.SGD):
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.data = parameter.data - 0.1 * parameter.grad


@pytest.mark.parametrize("optimiser", [None, lambda module: Assigning(module.parameters())])
@pytest.mark.parametrize(
    "act",
    [
        lambda layer: setattr(layer.weight, "data", layer.weight.data.renorm(2, 0, 0.3)),
        lambda layer: layer.weight.data.clamp_(-0.1, 0.1),
        nn.Module.zero_grad,
    ],
)
def test_code_that_writes_to_parameters_trains_as_in_a_plain_loop(act, optimiser):
    trainer = a_trainer(lambda: Acting(act), optimiser=optimiser)
    plain = trainer._task.model(3)
    rehearse(trainer)
    for t in range(5):
        plain.zero_grad()
        features, labels = trainer.minibatch(t)
        cross_entropy(plain(features), labels).backward()
        torch.optim.SGD(plain.parameters(), 0.1).step()
    advance(trainer, range(5)).evaluate()
    torch.testing.assert_close(trainer.vector, nn.utils.parameters_to_vector(plain.parameters()).detach())


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64])
def test_writes_to_parameters_of_other_dtypes_count_too(dtype):
    trainer = a_trainer(lambda: Acting(lambda layer: layer.bias.data.fill_(50)).to(dtype), data=(X.to(dtype), Y))
    assert advance(trainer, [0]).vector[-2:].tolist() == pytest.approx([50, 50], abs=0.1)


def test_parameter_outside_the_vector_is_refused():
    with raises("model.trainable-parameters-changed", match="model: weight "):
        rehearse(a_trainer(lambda: Acting(lambda layer: setattr(layer, "weight", nn.Parameter(layer.weight + 0)))))
    trainer = a_trainer(lambda: nn.Sequential(nn.Linear(4, 4).requires_grad_(False), net()))
    trainer.module.requires_grad_()
    with raises("model.trainable-parameters-changed", match=r"0\.weight"):
        trainer.step(0)


def test_copy_of_a_model_keeps_its_gradient_hooks():
    module = net()
    module[0].weight.register_hook(torch.zeros_like)
    trained = advance(a_trainer(lambda: copied(module)), [0]).module
    assert trained[0].weight.equal(module[0].weight)
    assert not trained[0].bias.equal(module[0].bias)


class Mixing(DataLoader):
    def __iter__(self):
        return ((x.flip(0), y) for x, y in super().__iter__())


class LightningModule(nn.Linear):
    """Stands for Lightning's, which is known by its name."""


class Lit(LightningModule):
    def training_step(self): ...
    def configure_optimizers(self): ...


@pytest.mark.parametrize(
    ("parts", "change", "texts"),
    [
        ({}, id, []),
        ({"optimiser": lambda module: torch.optim.AdamW(module.parameters())}, id, []),
        ({"optimiser": lambda module: torch.optim.ASGD(module.parameters())}, id, []),
        ({"data": Mixing(DATA)}, id, ["Mixing.__iter__"]),
        ({"factory": lambda: Lit(4, 2)}, id, ["not training_step", "optimizer=Lit.configure_optimizers"]),
        ({"factory": lambda: net().double(), "data": (X.double(), Y)}, id, ["float64"]),
        ({"factory": lambda: nn.Sequential(net().append(nn.Dropout()).eval())}, id, ["without dropout"]),
        ({}, lambda module: module[0].requires_grad_(False), ["0.weight was frozen"]),
        ({}, lambda module: module[1].eval(), ["1 was put in evaluation mode"]),
    ],
)
def test_what_has_no_effect_is_reported_once(parts, change, texts):
    trainer, told = advance(a_trainer(**parts), [0]), []
    trainer.notices.send_to(told.append)
    change(trainer.module)
    advance(trainer, [1, 2])
    assert all(text in notice for text, notice in zip(texts, told, strict=True))


def test_optimizer_that_keeps_a_copy_of_the_weights_is_refused():
    with raises("optimizer.keeps-weights"):
        a_trainer(optimiser=lambda module: SlowWeights(module.parameters()))


def test_wrappers_and_autocast_around_fit_are_reported():
    with torch.autocast("cpu"):
        wrapper, autocast = of_call(nn.DataParallel(module := net()), module)
    assert "DataParallel" in wrapper
    assert "autocast = true" in autocast


def test_trained_weights_are_told_from_fresh_ones():
    torch.manual_seed(0)
    start = nn.Linear(40, 40).state_dict()
    assert not any(seem_trained(nn.Linear(40, 40), start) for _ in range(100))
    for values in (start["weight"] * 0.99, torch.randn(40, 40) * start["weight"].std(), torch.zeros(40, 40)):
        (module := nn.Linear(40, 40)).weight.data = values
        assert seem_trained(module, start)


def test_fit_says_that_it_replaces_loaded_weights_and_names_its_metrics(tmp_path, caplog):
    (home,) = found_own(tmp_path, 1, "tests.small_trainer:net", steps=2)[1]
    (module := net()).load_state_dict(net().state_dict())
    made = []
    options = {"optimizer": lambda m: made.append(m) or Assigning(m.parameters()), "metric": {"one": lambda *_: 1}}
    assert p2pnode.fit(module, DATA, cross_entropy, home.path, **options).result.metrics == {"one": 1}
    assert made == [module]
    assert "--start FILE" in caplog.text
    assert "--start FILE" in home.log.read_text()
    with raises("optimizer.both-spellings"):
        p2pnode.fit(module, DATA, cross_entropy, home.path, optimizer=id, optimiser=id)


def test_loaded_backbone_under_a_new_head_seems_trained():
    (module := net())[0].load_state_dict(net()[0].state_dict())
    assert seem_trained(module, net().state_dict())


@pytest.mark.parametrize("draw", [nn.init.xavier_uniform_, nn.init.kaiming_uniform_, nn.init.orthogonal_])
def test_scripts_own_initialisation_does_not_seem_trained(draw):
    one, other = nn.Linear(40, 40), nn.Linear(40, 40)
    draw(one.weight), draw(other.weight)
    assert not seem_trained(one, other.state_dict())


def test_only_a_move_from_an_accelerator_is_reported():
    cpu, first, second = ({torch.device(name)} for name in ("cpu", "cuda:0", "cuda:1"))
    [text] = [*of_devices(cpu, first), *of_devices(first, first), *of_devices(second, first)]
    assert "on cuda:0, not on cuda:1" in text


def test_fit_prints_what_it_overrides_and_gives_the_threads_back(tmp_path, caplog, request):
    request.addfinalizer(partial(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, print)))
    request.addfinalizer(partial(torch.set_num_threads, torch.get_num_threads()))
    (module := net()).register_buffer("balance", torch.ones(2))
    [home] = homes_for(module, tmp_path)
    module.balance += 1
    torch.set_num_threads(2)
    p2pnode.fit(module, DataLoader(DATA, 7), cross_entropy, home.path)
    assert torch.get_num_threads() == 2
    for text in ("DataLoader's 7", "SIGTERM stops the node", "this site's in balance"):
        assert text in caplog.text
    assert "finished already" not in caplog.text
    p2pnode.fit(module, DATA, cross_entropy, home.path)
    assert "finished already" in caplog.text


def test_node_signs_the_common_model_though_on_step_writes_to_its_own(tmp_path, caplog):
    [home] = homes_for(module := net(), tmp_path)
    p2pnode.fit(module, DATA, cross_entropy, home.path, on_step=lambda _: module[0].weight.data.clamp_(-0.01, 0.01))
    assert nn.utils.parameters_to_vector(module.parameters()).equal(load_file(home.checkpoint)["model"])
    assert "on_step changed the weights" in caplog.text


def test_task_is_named_after_its_file_and_asks_for_its_data_folder():
    def model():
        return net()

    task = p2pnode.task(model, lambda folder: Path(folder, "train.csv"), cross_entropy)
    assert task.defaults.name == "test-notices.model"
    assert same_task(task.defaults.name, "model"), "as older geneses name it"
    assert not same_task("one.net", "other.net")
    with raises("data.folder-not-given"):
        task.build(None)
