"""What a script does to its model takes effect, or its owner is told."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset

from p2pnode.loop.background.learner import LoopLearner
from tests.loops import Loop, a_model, codes_of, homes_for, results, started, warnings_of
from tests.raising import raises

pytestmark = pytest.mark.long


def normalised():
    return a_model().insert(1, nn.BatchNorm1d(8))


def alone(model, folder):
    return Loop(model), homes_for(model, folder)[0]


def assert_final(loop, home):
    torch.testing.assert_close(dict(loop.model.state_dict()), load_file(home.model), atol=0, rtol=0)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_sites_end_with_common_statistics_in_any_default_dtype(tmp_path, dtype):
    torch.set_default_dtype(dtype)
    try:
        homes = homes_for(model := normalised(), tmp_path, 2)
        loops = [Loop(model, seed) for seed in range(2)]
        results(started(loop.run, home) for loop, home in zip(loops, homes, strict=True))
    finally:
        torch.set_default_dtype(torch.float32)
    assert_final(loops[1], homes[0])
    assert loops[1].model[1].running_mean.any()
    assert codes_of(homes[0]) == ["attach.rounded-to-float32"] * (dtype == torch.float64)


def test_statistics_that_begin_to_change_inside_the_block_are_refused(tmp_path):
    (model := normalised())[1].eval()
    loop, home = alone(model, tmp_path)

    def train():
        loop.model.train()
        loop.train(4)

    with raises("model.hidden-state", match=r"model.train\(\) before attach"), loop.attach(home):
        train()


def test_replaced_class_weights_of_a_site_are_reported(tmp_path):
    (model := a_model()).register_buffer("balance", torch.ones(3))
    model.graph = torch.eye(2).to_sparse()  # no file holds it
    loop, home = alone(model, tmp_path)
    loop.model.balance[1] = 5
    loop.run(home)
    [text] = warnings_of(home)
    assert codes_of(home) == ["attach.constants-differ"]
    assert "replace this site's in balance." in text


@pytest.mark.parametrize(
    "change",
    [
        nn.Module.bfloat16,
        lambda model: prune.l1_unstructured(model[0], "weight", 0.5),
        lambda model: model.register_buffer("new", torch.ones(1)),
    ],
)
def test_layout_that_the_peers_would_not_sign_is_refused(tmp_path, change):
    loop, home = alone(a_model(), tmp_path)
    with raises("model.layout-changed"), loop.attach(home):
        change(loop.model)


def test_resized_weight_is_refused_also_after_a_look_at_the_common_model(tmp_path):
    loop, home = alone(a_model(), tmp_path)

    def resize(network):
        loop.train().model[2].bias.data = torch.zeros(3)
        with network.common_model():
            pass

    with raises("model.layout-changed"), loop.attach(home) as network:
        resize(network)


@pytest.mark.parametrize("steps", [8, 12])
def test_weights_that_the_end_of_the_block_replaces_are_reported(tmp_path, steps):
    loop, home = alone(best := a_model(), tmp_path)
    with loop.attach(home):
        loop.train(steps).model.load_state_dict(best.state_dict())
    assert codes_of(home) == ["attach.late-changes-replaced"]
    assert_final(loop, home)


def test_loop_may_complete_its_epoch_but_undone_fine_tuning_is_reported(tmp_path):
    loop, home = alone(a_model(), tmp_path)
    with loop.attach(home) as network:
        while not network.finished:
            loop.train(5)
        assert warnings_of(home) == []
        loop.train(2)
    assert codes_of(home) == ["attach.steps-undone"]


def test_loop_over_an_endless_stream_is_told_that_the_network_has_finished(tmp_path, monkeypatch):
    loop, home = alone(a_model(), tmp_path)
    with loop.attach(home) as network:
        assert not network.finished
        loop.train(20)
        assert warnings_of(home) == []
        monkeypatch.setattr("p2pnode.loop.exchange.UNDONE_S", 0)
        loop.train()
    [text] = warnings_of(home)
    assert "break out of the loop" in text


def test_metrics_of_another_checkpoint_are_not_the_result(tmp_path):
    loop, home = alone(best := a_model(), tmp_path)
    network = loop.run(home)
    network.report(loss=2)
    loop.model.load_state_dict(best.state_dict())
    network.report(loss=1)
    assert network.result.loss == 2
    assert codes_of(home)[0] == "attach.metrics-not-of-final-model"


def test_schedule_that_short_rounds_cut_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(LoopLearner, "_must_wait", lambda _: True)
    loop, home = alone(a_model(), tmp_path)
    loop.run(home, steps=12)
    assert codes_of(home)[0] == "attach.schedule-cut-short"
    assert "after 3 of the script's 12" in warnings_of(home)[0]


@pytest.mark.parametrize(("model", "saved"), [(a_model, False), (normalised, True)])
def test_slow_round_gets_a_checkpoint_only_if_a_restart_would_lose_something(tmp_path, monkeypatch, model, saved):
    monkeypatch.setattr("p2pnode.storage.checkpoint_timer._SLOW_STEP_S", 0)
    loop, home = alone(model(), tmp_path)
    with loop.attach(home):
        loop.train(8)  # The node saves the first round during the second one's steps.
        assert home.checkpoint.exists() is saved
        loop.train(4)
    assert home.checkpoint.exists()


def test_held_out_samples_of_a_loader_do_not_count(tmp_path):
    loop, home = alone(a_model(), tmp_path)
    (x := torch.randn(9, 4))[0] = torch.nan
    loader = DataLoader(TensorDataset(x, x), sampler=SubsetRandomSampler([1, 4, 5]))
    assert loop.run(home, data=loader).result.samples.trains_on == 3


@pytest.mark.parametrize("weighs", [False, True])
def test_layout_that_changes_in_a_round_is_refused_at_its_end(tmp_path, weighs):
    [home] = homes_for(model := a_model(), tmp_path, gradient_weighting=weighs)
    loop = Loop(model)

    def extend():
        loop.train(3).model.register_buffer("new", torch.ones(1))
        loop.train()
        pytest.fail("the round has ended")

    with raises("model.layout-changed"), loop.attach(home):
        extend()
