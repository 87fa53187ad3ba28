"""Real nodes of `consensus` begin to overlap once their link is slow. The tests decide when it is."""

import asyncio

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from p2pnode.api import fit, fit_async
from p2pnode.node.runtime import worker
from p2pnode.node.runtime.task_setup import describe_task
from p2pnode.protocols.rounds.transfers.pace import DownloadSpeeds
from p2pnode.protocols.steps.pace import Pace
from p2pnode.training.run_ahead import RunAhead
from p2pnode.training.trainer import Trainer
from tests.loopback import found_network
from tests.own_code import found_own
from tests.running_nodes import model, run_homes

pytestmark = pytest.mark.long

RECIPE = {"name": "consensus", "local_steps": 10, "codec": "int2", "patience": 60}

LOSS = nn.CrossEntropyLoss()

MEASURED = DownloadSpeeds.measured


@pytest.fixture
def allowed(monkeypatch):
    """Makes each measured transfer take a minute. It lists the steps that the trainers may take ahead."""
    steps, overlap = [], Trainer.overlap

    def noting(trainer, wanted):
        steps.extend([wanted.steps] if wanted else [])
        overlap(trainer, wanted)

    monkeypatch.setattr(Trainer, "overlap", noting)
    monkeypatch.setattr(DownloadSpeeds, "measured", lambda speeds, peer, nbytes, _: MEASURED(speeds, peer, nbytes, 60))
    return steps


def test_sites_take_a_third_of_their_steps_ahead_and_certify_one_model(tmp_path, monkeypatch, allowed):
    monkeypatch.setattr(worker, "is_local", lambda _: False)
    _, homes = found_network(tmp_path, 4, 1, steps=8, recipe=RECIPE)
    ends = asyncio.run(run_homes(homes))
    assert allowed == [3] * 4
    assert all(end.certified and end.accuracy > 0.7 for end in ends)
    assert len({model(home).tobytes() for home in homes}) == 1


@pytest.mark.parametrize("case", ["one machine", "privacy", "large model", "two local steps", "fast link", "set"])
def test_sites_wait_during_each_exchange_with(tmp_path, monkeypatch, allowed, case):
    options = {"recipe": RECIPE | {"local_steps": 2 if case == "two local steps" else 3}}
    if case != "one machine":
        monkeypatch.setattr(worker, "is_local", lambda _: False)
    if case == "privacy":
        options["training"] = {"task": "digits", "privacy": 8.0}
    if case == "large model":
        monkeypatch.setattr(worker, "_OVERLAPPED_PARAMETERS_MAX", 100)
    if case == "fast link":
        monkeypatch.setattr(DownloadSpeeds, "transfer_s", lambda *_: 0.04)
    if case == "set":  # The time at which the left-out site answers would decide how many steps run ahead.
        options["scoring"] = {"leave_one_out": True}
    _, homes = found_network(tmp_path, 2, steps=3, **options)
    assert [end.failure for end in asyncio.run(run_homes(homes))] == [None] * 2
    assert allowed == []


def test_latency_of_the_small_opening_round_does_not_make_a_link_slow(tmp_path, monkeypatch, allowed):
    """Each transfer takes 10 ms, whatever its size."""
    sizes = []

    def measured(speeds, peer, nbytes, _):
        sizes.append(nbytes)
        MEASURED(speeds, peer, nbytes, 0.01)

    monkeypatch.setattr(worker, "is_local", lambda _: False)
    monkeypatch.setattr(DownloadSpeeds, "measured", measured)
    (tmp_path / "wide.py").write_text("from torch import nn\n\ndef Net():\n    return nn.Linear(30_000, 2)\n")
    proposal = describe_task(f"{tmp_path}/wide.py:Net", None, 0, None)
    training = {"task": proposal.defaults.name, "model": proposal.model, "balance": True, "class_shares": "agreed"}
    recipe = RECIPE | {"codec": "float32"}
    _, homes = found_network(tmp_path / "net", 2, steps=3, recipe=recipe, training=training, start=proposal.start)
    features, labels = torch.randn(200, 30_000, generator=torch.Generator().manual_seed(0)), torch.arange(200) % 2
    parts = map(TensorDataset, features.split(140), labels.split(140))

    async def fit_all():
        sites = zip(parts, homes, strict=True)
        await asyncio.gather(*(fit_async(nn.Linear(30_000, 2), data, LOSS, home.path) for data, home in sites))

    asyncio.run(fit_all())
    assert 10 * sizes[0] < max(sizes)
    assert allowed == []


@pytest.mark.parametrize("recipe", ["consensus", "trimmed"])
def test_weights_that_a_callback_prunes_stay_zero_on_a_slow_link(tmp_path, monkeypatch, recipe):
    hand_over = RunAhead.hand_over

    def slow_exchange(ahead, *given):
        hand_over(ahead, *given)
        ahead._running.result()

    monkeypatch.setattr(worker, "is_local", lambda _: False)
    monkeypatch.setattr(DownloadSpeeds, "transfer_s", lambda *_: 60.0)
    monkeypatch.setattr(Pace, "is_slow", lambda *_: True)
    monkeypatch.setattr(RunAhead, "hand_over", slow_exchange)
    (tmp_path / "small.py").write_text("from torch import nn\n\ndef Net():\n    return nn.Linear(4, 2)\n")
    options = {"name": recipe, "local_steps": 6, "codec": "float32"}
    _, (home,) = found_own(tmp_path / "net", 1, f"{tmp_path}/small.py:Net", steps=4, recipe=options)
    data = TensorDataset(torch.randn(32, 4, generator=torch.Generator().manual_seed(0)), torch.arange(32) % 2)
    module, mask = nn.Linear(4, 2), torch.tensor([0.0, 0.0, 1.0, 1.0])

    def prune(done):
        if done.step == 2:
            module.weight.data.mul_(mask)
            module.weight.register_hook(mask.mul)

    fit(module, data, LOSS, home.path, optimizer=lambda one: torch.optim.SGD(one.parameters(), 0.1), on_step=prune)
    assert (module.weight != 0).tolist() == [[False, False, True, True]] * 2
