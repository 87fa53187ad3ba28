"""Sites export the same bytes, and the certificate covers all that they have in common."""

import asyncio
import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import RunFailed
from p2pnode.export.trained_model import export_from_home, load_from_home
from p2pnode.node.rounds.certified.certificate import NotCertified, beside, verify_model
from p2pnode.node.rounds.certified.final_model import FinalModel
from p2pnode.node.runtime.task_setup import describe_task
from p2pnode.protocols.header import DIGEST_BYTES
from p2pnode.training.parameters import weights
from tests.loopback import found_network
from tests.loops import Loop, a_model, homes_for, results, started
from tests.own_code import modules_as_before  # noqa: F401
from tests.raising import raises
from tests.running_nodes import make, run_all, run_homes

CODE = """
import torch
from torch import nn
import p2pnode

def model():
    net = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 2))
    net.base = nn.Parameter(torch.ones(2**18), requires_grad=False)
    return net

x = torch.randn(400, 4, generator=torch.Generator().manual_seed(0))
data = x, (x.sum(1) > 0).long()
task = p2pnode.task(model, data, nn.functional.cross_entropy, test=data, name="halves")
"""


def one_export(homes, genesis=None, **options):
    """Export at every site. Each file is equal to the first, and fits the first site's certificate."""
    files = [home.path / "out.safetensors" for home in homes]
    for home, file in zip(homes, files, strict=True):
        assert export_from_home(home, file, **options).get("certificate") == str(beside(file))
        assert not verify_model(file, genesis or Genesis.load(home.genesis), beside(files[0])).uncovered
    assert len({file.read_bytes() for file in files}) == 1
    return files[0]


def normed():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))


@pytest.mark.long
@pytest.mark.usefixtures("modules_as_before")
def test_every_form_of_export_has_the_common_statistics_also_after_a_restart(tmp_path):
    (code := tmp_path / "halves.py").write_text(CODE)
    spec = describe_task(f"{code}:task", None, 0, None)
    training, recipe = {"task": "halves", "model": spec.model}, {"name": "consensus", "local_steps": 2}
    _, homes = found_network(tmp_path, 2, steps=2, recipe=recipe, training=training, start=spec.start, task=spec.source)
    ended = asyncio.run(run_homes(homes))
    whole = one_export(homes).read_bytes()
    assert one_export(homes, source=spec.source).read_bytes() == whole
    assert weights.read(one_export(homes, compact=True))[0]["1.running_mean"].any()
    assert load_from_home(homes[0]).measured()["loss"] == ended[0].loss == ended[1].loss
    homes[0].model_certificate.unlink()
    assert "uncertified" in export_from_home(homes[0], out := homes[0].path / "out.safetensors")
    assert not beside(out).exists()
    asyncio.run(run_homes(homes))
    assert one_export(homes).read_bytes() == whole


@pytest.mark.long
def test_end_of_a_run_writes_one_checkpoint_and_one_model(tmp_path, monkeypatch):
    loop, written, rename = Loop(a_model()), [], os.replace
    [home] = homes_for(loop.model, tmp_path)
    monkeypatch.setattr(os, "replace", lambda old, new: written.append(Path(new).name) or rename(old, new))
    assert loop.run(home, evaluate=lambda _: {"loss": 1.0}).result.certified
    assert [written.count(path.name) for path in (home.checkpoint, home.model)] == [1, 1]


@pytest.mark.long
def test_crash_in_the_closing_rounds_keeps_the_personal_layers_of_the_last_round(tmp_path):
    loop, again, crashed = Loop(a_model()), Loop(a_model()), Home(tmp_path / "crashed")
    [home] = homes_for(loop.model, tmp_path / "net", personal="2")

    def evaluate(_):
        if network.rounds and network.round == network.rounds and network.common and not crashed.path.exists():
            shutil.copytree(home.path, crashed.path)
        return {"loss": 1.0}

    with (network := loop.attach(home, personal="2", evaluate=evaluate)):
        while not network.finished:
            loop.train()
    assert not crashed.model.exists()
    again.run(crashed, personal="2", evaluate=lambda _: {"loss": 1.0})
    assert torch.equal(again.vector, loop.vector)


@pytest.mark.long
def test_loops_certify_the_frozen_base_that_their_files_leave_out(tmp_path):
    model = normed()
    model.base = nn.Parameter(torch.ones(2**18), requires_grad=False)
    homes = homes_for(model, tmp_path, 2)
    results(started(Loop(model, seed).run, home) for seed, home in enumerate(homes))
    tensors, metadata = weights.read(file := one_export(homes), as_stored=True)
    assert "base" not in tensors
    weights.write_tensors(file, tensors, metadata | {weights.BASE: "00" * 32})
    with raises("certificate.other-model", NotCertified, match="metadata"):
        verify_model(file, Genesis.load(homes[0].genesis))


@pytest.mark.long
def test_personal_layers_and_buffers_that_a_loop_changes_are_named_as_uncovered(tmp_path):
    model = normed()
    model.register_buffer("seen", torch.tensor(0))
    model.register_buffer("constant", torch.ones(()))
    model.register_forward_pre_hook(lambda net, inputs: (net.seen.add_((inputs[0] > 0).sum()), inputs)[1])
    homes = homes_for(model, tmp_path, 2, personal="1")
    one, other = loops = [Loop(model, seed) for seed in range(2)]
    results(started(loop.run, home, personal="1") for loop, home in zip(loops, homes, strict=True))
    own = sorted(["seen", *model[1].state_dict(prefix="1.")])
    assert [export_from_home(home, tmp_path / "out")["uncovered"] for home in homes] == [own, own]
    assert not torch.equal(one.model[1].running_mean, other.model[1].running_mean)
    assert torch.equal(one.model[3].running_mean, other.model[3].running_mean)
    assert "sites differ" in homes[0].log.read_text()


@pytest.mark.long
def test_site_whose_buffer_was_outvoted_does_not_call_its_model_certified(tmp_path):
    model = nn.Linear(4, 1)
    model.register_buffer("seen", torch.tensor(0))
    homes, loops = homes_for(model, tmp_path, 4, 1, rounds=1), [Loop(model, seed) for seed in range(4)]
    loops[0].model.register_forward_pre_hook(lambda net, inputs: (net.seen.add_(1), inputs)[1])
    outvoted, *others = [started(loop.run, home) for loop, home in zip(loops, homes, strict=True)]
    results(others)
    with raises("run.failed", RunFailed, match=r"'seen' .*other values"):
        results([outvoted])
    assert [json.loads(home.result.read_text())["certified"] for home in homes] == [False, True, True, True]


@pytest.mark.long
def test_counter_is_not_signed_although_most_sites_agree_on_it(tmp_path):
    model = nn.Linear(4, 1)
    model.register_buffer("steps", torch.tensor(0))
    model.register_buffer("constant", torch.ones(()))
    homes = homes_for(model, tmp_path, 4, 1, rounds=1, local_steps=1)
    loops = [Loop(model, seed) for seed in range(4)]
    for loop, by in zip(loops, (1, 2, 2, 2), strict=True):
        loop.model.register_forward_pre_hook(lambda net, inputs, by=by: (net.steps.fill_(by), inputs)[1])
    results(started(loop.run, home) for loop, home in zip(loops, homes, strict=True))
    assert [export_from_home(home, tmp_path / "out")["uncovered"] for home in homes] == [["steps"]] * 4


def with_a_buffer(tmp_path):
    """A model, and its part in the closing round at one of four sites."""
    model = nn.Linear(4, 1)
    model.register_buffer("steps", torch.zeros(()))
    home = homes_for(model, tmp_path, 4, 1)[0]
    learner = SimpleNamespace(module=model, personal=None, norm_layers=[], exchanged=list(model.parameters()))
    learner.statistics = lambda: torch.empty(0)
    return model, FinalModel(home, Genesis.load(home.genesis), learner, None)


def test_restarted_site_and_a_liar_cannot_leave_a_constant_unsigned(tmp_path):
    _, final = with_a_buffer(tmp_path)
    restarted = final.propose()
    final.trained = True
    honest = final.propose()
    for lie in (bytes(final.length), b"\1" * final.length, restarted):
        assert final.combine([restarted, lie, honest, honest], 1) == honest


def test_untrained_site_and_a_liar_cannot_sign_the_initial_value_of_a_counter(tmp_path):
    model, final = with_a_buffer(tmp_path)
    joiner = final.propose()
    final.trained = True
    liar = final.propose()
    model.steps += 1
    for lie in (joiner, liar):
        assert not any(final.combine([joiner, lie, final.propose()], 1)[:DIGEST_BYTES])


@pytest.mark.long
@pytest.mark.parametrize(("f", "certified"), [(0, [False, False]), (1, [False, True, True, True])])
def test_site_that_signs_another_model_fails_and_nobody_waits_for_ever(tmp_path, f, certified):
    _, homes = found_network(tmp_path, len(certified), f, steps=1, recipe={"name": "consensus", "local_steps": 1})

    async def work():
        nodes = [make(home) for home in homes]
        final = nodes[0].worker.final
        final._content = lambda whole, true=final._content: (true(whole=whole)[0], {"of": "another release"})
        return await run_all(*nodes)

    ended = asyncio.run(work())
    assert [one.certified for one in ended] == [one.failure is None for one in ended] == certified
