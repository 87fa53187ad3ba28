import json

import pytest
import torch

import p2pnode
from p2pnode.errors import ConfigError
from tests.loops import Loop, a_model, homes_for

FOLDS = torch.randn(2, 32, 4, generator=torch.Generator().manual_seed(0))


def fit(home, fold):
    data, loss = (FOLDS[fold], FOLDS[fold, :, :1]), torch.nn.MSELoss()
    p2pnode.fit(a_model(), data, loss, home.path, metric=lambda outputs, labels: -loss(outputs, labels))


def until_finished(home, fold):
    Loop(a_model(), fold).run(home)


@pytest.mark.parametrize("train", [fit, until_finished])
def test_second_fold_of_a_loop_is_refused_unless_it_has_its_own_home(tmp_path, train):
    homes = [homes_for(a_model(), tmp_path / str(fold))[0] for fold in range(3)]
    for fold in range(2):
        train(homes[fold], fold)
    done = []
    with pytest.raises(ConfigError, match=r"cross-validation.*Remedy: run the script once for each fold"):  # noqa: PT012
        for fold in range(2):
            train(homes[2], fold)
            done.append(json.loads(homes[2].result.read_text())["loss"])
    assert done == [json.loads(homes[2].result.read_text())["loss"]]
    assert homes[2].lock_owner_pid() is None


def test_loops_that_retry_go_on_or_only_read_are_not_refused(tmp_path):
    [home], loop = homes_for(a_model(), tmp_path), None
    for attempt in range(4):
        loop = loop if attempt > 1 else Loop(a_model())
        try:
            with loop.attach(home):
                loop.train(8)
                assert attempt, "a crash"
        except AssertionError:
            continue
    for reader in (Loop(a_model()), Loop(a_model())):
        with reader.attach(home):
            assert torch.equal(reader.vector, loop.vector)


def test_script_that_starts_again_is_refused_only_if_it_trains_and_the_model_knows_its_held_out_data(tmp_path):
    def script(steps, loss):
        loop = Loop(a_model())
        with loop.attach(home, evaluate=lambda _: {"loss": loss}) as network:
            loop.train(steps)
        return network.result.loss

    [home] = homes_for(a_model(), tmp_path)
    assert script(12, 1.0) == 1.0
    assert script(12, 0.9) == 1.0, "an evaluation may be random"
    assert script(0, 0.1) == 1.0
    with pytest.raises(ConfigError, match="probably trained on them"):
        script(12, 0.1)
    assert json.loads(home.result.read_text())["loss"] == 1.0
