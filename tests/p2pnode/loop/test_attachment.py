import asyncio
import copy
import gc
import json
import random
import runpy
import signal
import sys
import threading
import time
import traceback
import weakref
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from urllib.request import urlopen

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pnode
from p2pnode.config.changes import ChangeDocument
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError, DiskError, P2PNodeError, RunFailed
from p2pnode.loop import environment
from p2pnode.loop.background import node_thread
from p2pnode.loop.checks import repeats
from p2pnode.node.membership.joining import join
from p2pnode.node.membership.network_creation import create_home
from p2pnode.protocols.rounds.transfers.retention import RETAINED_ROUNDS
from p2pnode.storage.proposals import approve
from p2pnode.testbed.testnet.provider import free_ports
from tests.loopback import PATIENCE_S, SETTINGS, until
from tests.loops import EXACT, Loop, a_model, codes_of, homes_for, results, started, vector, warnings_of
from tests.raising import raises

pytestmark = pytest.mark.long


@pytest.fixture
def model():
    return a_model()


def saved(home):
    return load_file(home.checkpoint)["model"]


@pytest.mark.parametrize("recipe", [EXACT, {"name": "dsgd"}], ids=["consensus", "dsgd"])
def test_only_member_gets_the_weights_of_the_script_alone(tmp_path, recipe):
    first = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.3), nn.Linear(8, 1))
    [home] = homes_for(first, tmp_path, **recipe)

    def script(attach):
        torch.manual_seed(1)
        random.seed(1)
        model = copy.deepcopy(first)
        loader = DataLoader(TensorDataset(torch.randn(40, 4), torch.randn(40, 1)), 4, shuffle=True, num_workers=1)
        optimizer = torch.optim.AdamW(model.parameters(), 0.02)
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 12)
        with attach(model, optimizer):
            for _ in range(2):
                for number, (x, y) in enumerate(loader):
                    (model(x + random.random()) - y).square().mean().backward()
                    if number % 2:
                        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                        optimizer.step()
                        schedule.step()
                        optimizer.zero_grad()
        return vector(model)

    attached = script(lambda model, optimizer: p2pnode.attach(model, optimizer, home.path))
    torch.testing.assert_close(attached, script(lambda *_: nullcontext()), atol=1e-6, rtol=0)
    assert torch.equal(attached, saved(home))
    assert warnings_of(home) == []


def test_round_gives_each_loop_the_mean_of_their_models(tmp_path, model):
    homes = homes_for(model, tmp_path, 2, rounds=1, rule="mean", **EXACT)
    loops = [Loop(a_model(), seed) for seed in range(2)]
    results(started(loop.run, home) for loop, home in zip(loops, homes, strict=True))
    torch.testing.assert_close(loops[0].vector, sum(Loop(model, seed).train(4).vector for seed in range(2)) / 2)
    assert torch.equal(loops[0].vector, loops[1].vector)


def test_loops_that_end_earlier_or_later_all_leave_with_the_final_model(tmp_path, model, full_rounds):
    homes = homes_for(model, tmp_path, 4, 1, rounds=6, patience=PATIENCE_S)
    all_there = threading.Barrier(4)

    def site(index, steps):
        loop = Loop(model, index)
        with loop.attach(homes[index]):
            asyncio.run(until(lambda: homes[index].log.read_text().count('"connected"') >= 3))
            all_there.wait(PATIENCE_S)
            inside = loop.train(steps).vector
        return loop, inside

    ends = results(started(site, index, steps) for index, steps in enumerate([2, 24, 24, 40]))
    assert all(torch.equal(loop.vector, saved(homes[1])) for loop, _ in ends)
    assert torch.equal(ends[3][1], saved(homes[1]))
    assert ends[0][0].loss(500) < Loop(model).loss(500) / 2
    assert codes_of(homes[0])[-1] == "attach.loop-ended-early"
    assert codes_of(homes[3])[-1] == "attach.steps-undone"


def test_rounds_after_the_last_loop_has_ended_change_nothing_and_are_no_failure(tmp_path, model):
    [home] = homes_for(model, tmp_path, rounds=10, outer_momentum=0.9, outer_lr=1.0, codec="float32")
    loop = Loop(model)
    with loop.attach(home) as network:
        after_one_round = loop.train(4).vector
    assert torch.equal(loop.vector, after_one_round)
    assert (network.finished, network.round, network.result.failure) == (True, 10, None)


@pytest.mark.parametrize("recipe", [EXACT, {"name": "dsgd"}], ids=["consensus", "dsgd"])
@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (ZeroDivisionError, lambda: 1 / 0),
        (KeyboardInterrupt, lambda: signal.default_int_handler(signal.SIGINT, None)),
        (SystemExit, lambda: signal.getsignal(signal.SIGTERM)(signal.SIGTERM, None)),
        (SystemExit, lambda: signal.getsignal(signal.SIGHUP)(signal.SIGHUP, None)),
    ],
)
def test_interrupted_script_resumes_after_its_last_round(tmp_path, model, error, cause, recipe, request):
    for number in (signal.SIGTERM, signal.SIGHUP):
        request.addfinalizer(partial(signal.signal, number, signal.signal(number, signal.SIG_DFL)))
    [home] = homes_for(model, tmp_path, personal="2", **recipe)
    loop, again = Loop(model), Loop(a_model())
    with suppress(error), loop.attach(home, personal="2") as network:
        after_one_round = loop.train(4).vector
        loop.train(2)
        cause()
    assert not network.finished
    assert signal.getsignal(signal.SIGTERM) == signal.getsignal(signal.SIGHUP) == signal.SIG_DFL
    loop.train(5)  # the optimizer is the script's own again
    with again.attach(home, personal="2") as network:
        assert network.round == 1
        assert torch.equal(again.vector, after_one_round)
        again.train(8)
        assert network.finished
    assert codes_of(home)[-1] == "attach.optimizer-not-resumed"


def test_ctrl_c_ends_the_wait_for_absent_peers(tmp_path, model):
    home, _ = homes_for(model, tmp_path, 2)
    loop, main = Loop(model), threading.get_ident()

    def script_waits():
        calls = [frame.f_code.co_name for frame, _ in traceback.walk_stack(sys._current_frames()[main])]
        return calls[:3] == ["wait", "wait_for", "serve"]

    def press():
        asyncio.run(until(lambda: home.admin.exists() and script_waits()))
        signal.pthread_kill(main, signal.SIGINT)

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        started(press)
        with pytest.raises(KeyboardInterrupt):
            loop.run(home)
    finally:
        signal.signal(signal.SIGINT, before)
    assert home.lock_owner_pid() is None
    assert not home.admin.exists()


def test_script_of_a_finished_network_gets_the_final_model(tmp_path, model):
    [home] = homes_for(model, tmp_path)
    first, again = Loop(model), Loop(model)
    first.run(home)
    repeats.finals.clear()  # as in a new process
    with again.attach(home) as network:
        assert network.finished
        again.train(3)
    assert torch.equal(again.vector, first.vector)


def test_loops_go_on_through_a_change_of_members(tmp_path, model):
    homes = homes_for(model, tmp_path / "net", 2, rounds=100_000)
    address, late = f"127.0.0.1:{free_ports(1)[0]}", Home(tmp_path / "late")
    card = create_home(late, "late", address, SETTINGS, address)
    for file in (homes[0].genesis, homes[0].start):
        (late.path / file.name).write_bytes(file.read_bytes())
    seen, all_there = [{}, {}, {}], threading.Barrier(3)

    def site(index, home):
        loop = Loop(model, index)
        with suppress(InterruptedError), loop.attach(home) as network:
            while network.round < min(seen[2], default=network.round) + 3:
                seen[index].setdefault(network.round, loop.vector)
                loop.train()
                time.sleep(0.02)
            all_there.wait(PATIENCE_S)
            raise InterruptedError

    sites = [started(site, index, home) for index, home in enumerate(homes)]
    asyncio.run(until(lambda: len(seen[0]) > 2))
    for home in homes:
        approve(home, ChangeDocument(network=Genesis.load(late.genesis).network.hex(), add=(card,)))
    asyncio.run(asyncio.wait_for(join(late, lambda: b"", lambda: None), PATIENCE_S))
    results([*sites, started(site, 2, late)])
    assert min(seen[2]) >= 2
    assert all(torch.equal(joiner, seen[0][number]) for number, joiner in seen[2].items())


def test_failure_of_the_node_is_raised_in_the_loop_and_cannot_be_swallowed(tmp_path, model, monkeypatch):
    def full(*_):
        raise DiskError("no space")

    [home] = homes_for(model, tmp_path)
    monkeypatch.setattr("p2pnode.node.runtime.worker.save_checkpoint", full)
    loop = Loop(model)
    with raises("attach.node-not-running", P2PNodeError), loop.attach(home), pytest.raises(DiskError):
        loop.train(12)
    assert home.lock_owner_pid() is None


def test_loop_that_diverges_fails_and_keeps_a_finite_model(tmp_path, model):
    [home] = homes_for(model, tmp_path)
    loop = Loop(model)
    loop.optimizer.param_groups[0]["lr"] = 1e30
    with raises("run.failed", RunFailed, match="discarded 3 of 3"):
        loop.run(home)
    assert torch.equal(loop.vector, vector(model))


def test_site_that_missed_most_rounds_succeeds_with_the_certified_model(tmp_path, model):
    homes = homes_for(model, tmp_path, 4, 1, rounds=2 * RETAINED_ROUNDS + 4, patience=0.05, local_steps=1)
    late, reached = Loop(model), threading.Event()

    def site(home):
        loop = Loop(model)
        with loop.attach(home) as network:
            while not network.finished:
                if network.round == network.rounds - 1:
                    reached.set()
                    asyncio.run(until(lambda: not torch.equal(late.vector, vector(model))))
                loop.train()
        return loop.vector

    others = [started(site, home) for home in homes[:3]]
    assert reached.wait(PATIENCE_S)
    result = late.run(homes[3]).result
    assert (result.certified, result.failure, result.missed[0][0]) == (True, None, 1)
    assert result.skipped > result.steps
    assert torch.equal(results(others)[0], saved(homes[3]))


def test_unfreezing_that_the_genesis_does_not_plan_is_refused(tmp_path, model):
    model[0].requires_grad_(False)
    [home] = homes_for(model, tmp_path)
    loop = Loop(model)
    network = loop.attach(home).__enter__()
    loop.model.requires_grad_(True)
    with raises("model.new-trainable-parameter", match=r"0\.weight .*unfreeze=True"):
        loop.train(4)
    with raises("attach.node-not-running", P2PNodeError):
        assert not network.finished, "a loop that skips failed batches would never end"
    network.__exit__(P2PNodeError)  # else it would go on watching the optimizers of later tests


def test_only_reports_on_the_final_model_reach_the_result(tmp_path, model, monkeypatch):
    [home] = homes_for(model, tmp_path)
    monkeypatch.setenv(environment.HOME, str(home.path))
    loop = Loop(model)
    with p2pnode.attach(loop.model, loop.optimizer) as network:
        while not network.finished:
            network.report(accuracy=0.25)
            loop.train()
    assert '"accuracy": 0.25' in home.log.read_text().replace('":0', '": 0')
    network.report(loss=torch.tensor(0.5, requires_grad=True), f1=0.75)
    result = json.loads(home.result.read_text())
    assert (result["accuracy"], result["loss"], result["metrics"]) == (None, 0.5, {"f1": 0.75})


@pytest.mark.parametrize(
    ("options", "code", "named"),
    [
        ({"training": {"privacy": 8.0}}, "conflict.privacy.loop", "--privacy 8: "),
        ({"training": {"clip": 1.0}}, "conflict.clip.loop", "--clip 1: "),
        ({"training": {"task": "digits", "model": None}}, "attach.built-in-task", None),
        ({"name": "resam", "local_steps": None}, "conflict.recipe.loop", "--recipe resam"),
        ({"personal": "2"}, "model.other-layout", None),
    ],
)
def test_network_that_the_loop_cannot_serve_is_refused(tmp_path, model, options, code, named):
    [home] = homes_for(model, tmp_path, **options)
    with raises(code, match=named):
        Loop(model).run(home)
    assert home.lock_owner_pid() is None


def test_wrong_arguments_are_refused(tmp_path, model):
    loop = Loop(model)
    for arguments, code, named in [
        ((loop.model, loop.optimizer), "attach.no-home", "P2PNODE_HOME"),
        ((model, loop.optimizer, tmp_path), "optimizer.parameters-outside-model", "4 of its 4"),
        ((loop.model, [loop.optimizer], tmp_path), "optimizer.not-an-optimizer", None),
        ((loop.optimizer, loop.model, tmp_path), "model.not-a-module", "model: .*SGD"),
    ]:
        with raises(code, match=named):
            p2pnode.attach(*arguments)


def test_ended_node_frees_its_vectors_though_its_status_was_read(tmp_path, model, monkeypatch):
    workers, build = weakref.WeakSet(), node_thread.build_node

    def watched(*arguments, **options):
        node = build(*arguments, **options)
        workers.add(node.worker)
        return node

    monkeypatch.setattr(node_thread, "build_node", watched)
    [home] = homes_for(model, tmp_path)
    loop = Loop(model)
    with loop.attach(home), urlopen(f"http://{home.admin.read_text().strip()}/status"):
        assert len(workers) == 1
        loop.train(12)
        gc.collect()
        assert not workers


def test_buffers_of_updates_end_with_a_node_that_fails(tmp_path, model, monkeypatch):
    [home] = homes_for(model, tmp_path)
    monkeypatch.setattr(node_thread, "build_node", lambda *_, **__: 1 / 0)
    node_thread.BUFFERS.take(2**20)
    with pytest.raises(ZeroDivisionError), Loop(model).attach(home):
        pass
    assert not any(node_thread.BUFFERS._free.values())


def test_example_learns(tmp_path, monkeypatch):
    [home] = homes_for(nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)), tmp_path, local_steps=40)
    monkeypatch.setenv(environment.HOME, str(home.path))
    assert runpy.run_path(str(Path(__file__).parents[3] / "examples/own_loop.py"))["network"].result.accuracy > 0.85


def test_network_can_be_read_after_entering_has_failed(tmp_path):
    network = p2pnode.attach(a_model(), None, tmp_path)
    with pytest.raises(ConfigError), network:
        pass
    assert (network.round, network.common, network.result) == (0, False, None)


def test_script_that_repeats_its_loop_after_a_restart_is_not_advised_more_rounds(tmp_path, model):
    [home] = homes_for(model, tmp_path)
    loop, again = Loop(model), Loop(model)
    with suppress(KeyboardInterrupt), loop.attach(home):
        loop.train(6)
        raise KeyboardInterrupt
    with again.attach(home):
        again.train(12)
    assert codes_of(home)[-1] == "attach.steps-undone"
    assert "more --steps" not in home.log.read_text()
