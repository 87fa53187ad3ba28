import asyncio
import json
import os
import signal
import subprocess
import sys
from concurrent import futures

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, default_collate

import p2pnode
from p2pnode.api import fit, fit_async
from p2pnode.cli.operate.doctor import examine
from p2pnode.config.changes import ChangeDocument
from p2pnode.config.genesis import Genesis
from p2pnode.errors import UserCodeError
from p2pnode.export.trained_model import export_from_home, load_from_home
from p2pnode.network.buffer_pool import BUFFERS, RECYCLED_BYTES_MIN
from p2pnode.storage.checkpoint import load_checkpoint
from p2pnode.storage.proposals import approve
from p2pnode.training.datasets.partition import batch
from tests.own_code import found_own, written
from tests.raising import raises

pytestmark = pytest.mark.long


LOSS = nn.CrossEntropyLoss()


@pytest.fixture(scope="module")
def code(tmp_path_factory):
    return written(tmp_path_factory.mktemp("code"), "code_to_fit")


def data(seed=0):
    x = torch.randn(200, 4, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, (x.sum(1) > 0).long())


def net(width=8, seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 2))


@pytest.fixture
def homes(tmp_path):
    """Creates the homes of a network for the model of `net()`."""
    (tmp_path / "code_of_net.py").write_text(
        "from torch import nn\n\ndef Net():\n    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))\n"
    )

    def found(nodes, name="Net", **settings):
        return found_own(tmp_path / "net", nodes, f"{tmp_path}/code_of_net.py:{name}", **settings)[1]

    return found


def test_neither_importing_p2pnode_nor_watching_a_testnet_imports_torch():
    done = subprocess.run(
        [
            sys.executable,
            "-c",
            "import sys, p2pnode, p2pnode.testbed.testnet.perturbed_testnet; p2pnode.goodhart([1], [1]); "
            "print(dir(p2pnode)); "
            "print('torch' in sys.modules)",
        ],
        capture_output=True,
        text=True,
        check=True,
        env={"PYTHONPATH": ":".join(sys.path)},
    )
    assert "'fit', 'fit_async', 'goodhart', 'predict', 'setting', 'shard', 'task'" in done.stdout
    assert done.stdout.endswith("False\n")
    assert p2pnode.fit is fit
    with pytest.raises(AttributeError, match="no attribute 'fitt'"):
        _ = p2pnode.fitt


def test_nodes_with_different_models_and_data_agree_on_one_model(homes):
    models, seen = [net(seed=seed) for seed in range(4)], []
    loaders = [DataLoader(data(seed), batch_size=16, shuffle=True) for seed in range(4)]
    folders = [home.path for home in homes(4)]
    assert len({model[0].weight[0, 0].item() for model in models}) == 4

    async def all_of_them():
        calls = zip(models, loaders, folders, strict=True)
        return await asyncio.gather(
            *(fit_async(*of, LOSS, where, test=data(9), on_step=seen.append) for *of, where in calls)
        )

    fitted = asyncio.run(all_of_them())
    assert [one.finished for one in fitted] == [True] * 4
    assert [one.model for one in fitted] == models
    assert min(one.accuracy for one in fitted) > 0.9
    vectors = [nn.utils.parameters_to_vector(model.parameters()) for model in models]
    assert all(torch.allclose(vector, vectors[0], atol=1e-5) for vector in vectors)
    for model, one in zip(models, fitted, strict=True):
        x, y = data(9).tensors
        assert model.training
        assert float((model(x).argmax(1) == y).double().mean()) == one.accuracy
        assert all(parameter.grad is None for parameter in model.parameters())
    assert sorted(step.step for step in seen) == sorted([*range(1, 13)] * 4)
    assert {step.of for step in seen} == {12}
    assert all(0 < step.loss < 2 for step in seen)


def test_personal_part_is_each_nodes_own(homes, tmp_path):
    with (tmp_path / "code_of_net.py").open("a") as file:
        file.write("\nimport p2pnode\ntask = p2pnode.task(Net, None, nn.CrossEntropyLoss(), personal='2')\n")
    folders = [home.path for home in homes(2, name="task")]
    models, (x, y) = [net(), net()], data().tensors

    async def both():
        calls = zip(models, [(x, y), (x, 1 - y)], folders, strict=True)
        return await asyncio.gather(*(fit_async(*of, LOSS, where, personal="2") for *of, where in calls))

    fitted = asyncio.run(both())
    assert min(one.accuracy for one in fitted) > 0.7, "of opposite labels"
    torch.testing.assert_close(models[0][0].weight, models[1][0].weight)
    assert Genesis.load(folders[0] / "genesis.json").training.model.parameters == 5 * 8


def test_model_that_differs_from_the_genesis_is_rejected_unchanged(homes):
    (home,) = homes(1)
    model = net(width=9)
    before = [parameter.clone() for parameter in model.parameters()]
    with raises("model.other-layout", match="65 parameters.* 58"):
        fit(model, data(), LOSS, home.path)
    assert all(torch.equal(*pair) for pair in zip(before, model.parameters(), strict=True))
    assert not home.pid.exists()


def test_exceptions_of_user_code_end_the_fit_and_are_raised(homes):
    (home,) = homes(1)

    def unhappy(step):
        if step.step == 3:
            raise KeyError("enough")

    with pytest.raises(KeyError, match="enough"):
        fit(net(), data(), LOSS, home.path, on_step=unhappy)
    with pytest.raises(RuntimeError, match="mat1 and mat2"):
        fit(net(), (torch.ones(20, 5), torch.zeros(20).long()), LOSS, home.path)
    assert not home.pid.exists()
    assert fit(net(), data(), LOSS, home.path).finished


class Unusual(Exception):
    """Neither printable nor picklable."""

    def __init__(self, one, two):
        super().__init__(one)

    def __repr__(self):
        raise ValueError

    __str__ = __repr__


SIGNALS = (StopIteration, SystemExit, KeyboardInterrupt, GeneratorExit, asyncio.CancelledError, futures.CancelledError)


@pytest.mark.parametrize("error", SIGNALS, ids=lambda error: f"{error.__module__}.{error.__name__}")
def test_exception_that_python_takes_for_a_signal_ends_the_fit_with_its_line(homes, error):
    (home,) = homes(1)

    def unhappy(step):
        if step.step == 3:
            raise error("enough")

    with raises("user-code.raised", UserCodeError, match=rf"{error.__name__}: enough.*test_api.py, line \d+"):
        fit(net(), data(), LOSS, home.path, on_step=unhappy)
    assert load_checkpoint(home.checkpoint, Genesis.load(home.genesis).network, pytest.fail).step >= 3
    assert fit(net(), data(), LOSS, home.path).finished


@pytest.mark.parametrize("part", ["data", "loss"])
def test_stop_iteration_in_any_user_code_ends_the_fit(homes, part):
    (home,) = homes(1)
    steps = []

    def last(*_):
        if steps:
            raise StopIteration
        return torch.zeros((), requires_grad=True)

    class Short(TensorDataset):
        def __getitem__(self, index):
            last()
            return super().__getitem__(index)

    given = (
        DataLoader(Short(*data().tensors), collate_fn=lambda rows: default_collate(rows)) if part == "data" else data()
    )
    loss = last if part == "loss" else LOSS
    with raises("user-code.raised", UserCodeError, match="StopIteration.*test_api.py"):
        fit(net(), given, loss, home.path, metric=lambda *_: 0, test=data(), on_step=steps.append)
    assert home.checkpoint.exists()


@pytest.mark.parametrize("number", [float("nan"), float("inf")])
def test_metric_without_a_finite_value_leaves_valid_json(homes, number):
    (home,) = homes(1, evaluate_every=2)
    fitted = fit(net(), data(), LOSS, home.path, metric=lambda *_: torch.tensor(number))
    assert (fitted.finished, fitted.accuracy) == (True, None)
    for text in (home.result.read_text(), home.history.read_text(), *home.log.read_text().splitlines()):
        json.loads(text, parse_constant=pytest.fail)


@pytest.mark.parametrize("error", [StopIteration, SystemExit, ValueError])
def test_metric_that_fails_at_the_end_loses_nothing(homes, error):
    (home,) = homes(1)
    steps = []

    def metric(*_):
        if steps:
            raise error("enough")
        return 1

    fitted = fit(net(), data(), LOSS, home.path, metric=metric, on_step=steps.append)
    assert fitted.finished
    assert fitted.accuracy is None
    assert fitted.loss < 0.5
    assert load_checkpoint(home.checkpoint, Genesis.load(home.genesis).network, pytest.fail).step == len(steps)
    assert "metric: it fails: " in home.log.read_text()


def test_exception_that_cannot_be_printed_is_raised(homes):
    (home,) = homes(1)

    def unhappy(_):
        raise Unusual(1, 2)

    with pytest.raises(Unusual):
        fit(net(), data(), LOSS, home.path, on_step=unhappy)
    assert home.checkpoint.exists()


def test_fit_goes_on_in_the_network_that_follows_from_a_change(homes):
    """A single member decides alone."""
    (home,) = homes(1, steps=40, shutdown_grace_s=0.1)
    genesis = Genesis.load(home.genesis)
    approve(home, ChangeDocument(network=genesis.network.hex(), steps=50))
    fitted = fit(net(), data(), LOSS, home.path)
    assert (fitted.finished, fitted.result.steps) == (True, 50)
    assert Genesis.load(home.genesis).previous.network == genesis.network.hex()


def test_home_of_a_finished_fit_works_without_options(homes, tmp_path):
    (home,) = homes(1)
    assert {finding.check: finding.verdict for finding in examine(home, 1)}["task"] == "note"
    fitted = fit(model := net(), data(), LOSS, home.path)
    assert export_from_home(home, tmp_path / "w")["step"] == 12
    assert all(torch.equal(load_file(tmp_path / "w")[name], one) for name, one in model.state_dict().items())
    with raises("task.code-not-given", match=r"--task FILE.py:NAME.*p2pnode.task\(model, data, loss\)"):
        load_from_home(home)
    assert fitted.finished


def test_ctrl_c_stops_cleanly_and_the_same_call_continues(homes):
    (home,) = homes(1, shutdown_grace_s=0.1)
    model, steps = net(), []

    def interrupt(step):
        steps.append(step.step)
        if step.step == 4:
            os.kill(os.getpid(), signal.SIGINT)

    before = signal.getsignal(signal.SIGINT)
    fitted = fit(model, data(), LOSS, home.path, on_step=interrupt)
    assert (fitted.finished, fitted.accuracy, fitted.result) == (False, None, None)
    assert home.checkpoint.exists()
    assert signal.getsignal(signal.SIGINT) is before
    stopped = len(steps)
    assert 4 <= stopped <= 12
    again = fit(net(seed=5), data(), LOSS, home.path, on_step=lambda step: steps.append(step.step))
    assert again.finished
    assert steps[stopped:] == list(range(stopped + 1, 13))
    assert steps[-1] == 12


def test_own_optimiser_trains_as_in_a_plain_loop_also_after_a_stop(homes):
    (home,) = homes(1, shutdown_grace_s=0.1)

    def adamw(module):
        return torch.optim.AdamW(module.parameters(), lr=0.05)

    def stop(step):
        if step.step == 4:
            os.kill(os.getpid(), signal.SIGINT)

    plain, model = net(), net(seed=5)
    plain.load_state_dict(load_file(home.start))
    assert not fit(model, data(), LOSS, home.path, optimiser=adamw, on_step=stop).finished
    assert fit(model, data(), LOSS, home.path, optimiser=adamw).finished

    optimiser, (x, y) = adamw(plain), data().tensors
    for t in range(12):
        rows = batch(len(x), Genesis.load(home.genesis).training.local_batch, 0, 0, t)
        optimiser.zero_grad()
        LOSS(plain(x[rows]), y[rows]).backward()
        optimiser.step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def stopping_after(steps, seen):
    """Stops early, and records the steps in which it is called."""

    def on_step(taken):
        seen.append(taken.step)
        if taken.step >= steps:
            taken.stop()

    return on_step


def test_one_member_that_stops_early_does_not_stop_the_others(homes):
    folders, seen = [home.path for home in homes(3)], []

    async def all_of_them():
        callbacks = (stopping_after(4, seen), None, None)
        return await asyncio.gather(
            *(
                fit_async(net(), data(), LOSS, where, on_step=each)
                for where, each in zip(folders, callbacks, strict=True)
            )
        )

    _, *others = asyncio.run(all_of_them())
    assert all(one.finished for one in others)
    assert seen == [1, 2, 3, 4]


def test_members_that_all_stop_early_leave_at_once_and_can_continue(homes):
    folders = [home.path for home in homes(2, steps=500)]

    async def all_of_them(first, steps):
        seen = [[], []]
        async with asyncio.timeout(30):  # half the time that a node waits for its peers
            fitted = await asyncio.gather(
                *(
                    fit_async(net(), data(), LOSS, where, on_step=stopping_after(steps, each))
                    for where, each in zip(folders, seen, strict=True)
                )
            )
        assert [one.finished for one in fitted] == [False, False]
        assert all(each[0] >= first and each[-1] == steps for each in seen)

    asyncio.run(all_of_them(1, 4))
    asyncio.run(all_of_them(4, 20))


def test_cancelling_stops_the_node_cleanly(homes):
    (home, _) = homes(2)

    async def cancelled():
        with raises("fit.event-loop-running", match="p2pnode.fit_async"):
            fit(net(), data(), LOSS, home.path)
        running = asyncio.create_task(fit_async(net(), data(), LOSS, home.path))
        while not home.admin.exists():
            await asyncio.sleep(0.01)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running

    asyncio.run(cancelled())
    assert home.checkpoint.exists()
    assert not home.pid.exists()


def test_different_batch_size_of_the_loader_is_logged(homes):
    (home,) = homes(1, shutdown_grace_s=0.1)
    fit(net(), DataLoader(data(), batch_size=50), LOSS, home.path)
    assert '"of_the_loader":50' in home.log.read_text().replace(": ", ":")


def test_buffers_of_updates_end_with_the_run(homes):
    [home] = homes(1)
    BUFFERS.take(RECYCLED_BYTES_MIN)
    fit(net(), data(), LOSS, home.path)
    assert not any(BUFFERS._free.values())
