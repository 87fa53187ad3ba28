"""Every view shows the last known state of a run that has stopped or died, and tells a removal as one."""

import asyncio
import json
import random
import re
import shutil
import threading
from contextlib import suppress

import aiohttp
import pytest
import torch
from torch import nn

from p2pnode.cli.operate.last_page import last_known_server
from p2pnode.config.changes import ChangeDocument
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.legacy.formats import NewerFormat
from p2pnode.node.endings import last_status
from p2pnode.node.endings.last_status import LastStatus
from p2pnode.node.runtime import event_loop
from p2pnode.outputs.status import StatusJson
from p2pnode.storage.proposals import approve
from tests.loopback import PATIENCE_S, found_network, until
from tests.loops import Loop, a_model, homes_for, results, started
from tests.outputs import mismatches

RECIPES = pytest.mark.parametrize("recipe", ["consensus", "trimmed"])


async def page_of(home):
    await (server := last_known_server(home)).start()
    try:
        async with aiohttp.ClientSession(f"http://{server.address}") as session:
            return [await (await session.get(path)).json() for path in ("/status?headlines", "/history")]
    finally:
        await server.stop()


@pytest.mark.long
@RECIPES
def test_views_show_a_stopped_run_and_a_killed_one_and_no_probe_passes(tmp_path, call, monkeypatch, recipe):
    monkeypatch.setattr(event_loop, "_LOG_PROGRESS_EVERY_S", 0.02)
    monkeypatch.setattr(last_status, "BYTES_PER_S_MAX", 10**9)
    [home], killed = homes_for(model := a_model(), tmp_path, rounds=50, name=recipe), Home(tmp_path / "killed")
    loop, is_saved = Loop(model), threading.Event()

    def save(last, *place, true=LastStatus.save):
        pause = true(last, *place)
        if last.status["step"] < 5:
            return pause
        is_saved.set()
        return 1e9

    monkeypatch.setattr(LastStatus, "save", save)
    with suppress(KeyboardInterrupt), loop.attach(home, evaluate=lambda _: {"loss": 0.25}):
        loop.train(4 * 6)
        assert is_saved.wait(PATIENCE_S)
        assert json.loads(call("status", home.path, "--json")[1]).keys().isdisjoint({"last_known", "error"})
        shutil.copytree(home.path, killed.path, ignore=shutil.ignore_patterns("*.new", "rounds", "outbox", "admin"))
        loop.train(4 * 6)
        raise KeyboardInterrupt
    for place, state, least in ((home, "stopped", 11), (killed, "died", 5)):
        code, out, _ = call("status", place.path, "--json")
        found = json.loads(out)
        assert (code, found["run_state"], found["step"] >= least) == (1, state, True)
        assert not mismatches(found, StatusJson)
        code, out, _ = call("status", place.path)
        assert code == call("status", place.path, "--probe", "live")[0] == 1
        unit = "round" if found["scores"] else "step"
        assert out.startswith(f"stopped       node0 does not run. It was last seen at {unit} {found['step']}")
        assert ("died without a word" in out) == (state == "died")
        assert found["loss"] is None or f"0.2500 after {unit}" in out
        assert call("report", place.path)[0] == 0
        assert f" {found['step']} of 50, " in place.report.read_text().partition("</header>")[0]
        status, history = asyncio.run(page_of(place))
        assert (status["headlines"][0]["kind"], history["members"]) == ("stopped", ["node0"])


@pytest.mark.long
@RECIPES
def test_removal_is_no_failure_and_stays_in_the_views(tmp_path, call, recipe):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 40), nn.Tanh(), nn.Linear(40, 1))
    homes = homes_for(model, tmp_path, 3, rounds=40, name=recipe)
    change = ChangeDocument(network=Genesis.load(homes[0].genesis).network.hex(), remove=("node2",))
    loops = [Loop(model, seed) for seed in range(3)]
    loops[2].optimizer.param_groups[0]["lr"] = 1e-5
    for home in homes:
        approve(home, change)
    settings = re.sub("shutdown_grace_s.*", "", homes[2].config.read_text())
    homes[2].config.write_text(f"shutdown_grace_s = 0.5\n{settings}")

    def train(loop, home):
        with loop.attach(home) as network:
            while not network.finished:
                if network.round == 10:  # The steps could all end before the vote does.
                    asyncio.run(until(lambda: "network changes" in home.log.read_text(), "the decision"))
                loop.train()

    results(started(train, loop, home) for loop, home in zip(loops, homes, strict=True))
    genesis = Genesis.load(homes[0].genesis)
    unit = "step" if genesis.resolved_recipe.consensus is None else "round"
    told = f"removed node2 after {unit} {genesis.first_step}. Until then, it stood out: its updates"
    for home, words in ((homes[0], told), (homes[2], "The members have removed")):
        assert call("report", home.path)[0] == 0
        for view in (call("status", home.path)[1], home.report.read_text().partition('id="data"')[0]):
            assert words in view
            assert not any(one in view for one in ("run failed", "failed   ", "not certified"))


def test_damaged_status_counts_as_missing_and_a_newer_one_is_refused(tmp_path):
    genesis, [home] = found_network(tmp_path, 1)
    saved, draw = LastStatus(1.5, {"step": 3, "loss": 0.1, "name": "ä"}, {"seen": [[1, 3]]}), random.Random(0)
    saved.save(home, genesis)
    data = home.last_status.read_bytes()
    assert LastStatus.load(home, genesis) == saved
    assert LastStatus.load(home, genesis.model_copy(update={"seed": genesis.seed + 1})) is None
    for _ in range(200):
        at = draw.randrange(data.index(b"run"), len(data))
        home.last_status.write_bytes(data[:at] + draw.randbytes(draw.randrange(2)) + data[at + draw.randrange(4) :])
        assert LastStatus.load(home, genesis) in (None, saved)
    home.last_status.write_bytes(data.replace(b'"version": 1', b'"version": 2'))
    with pytest.raises(NewerFormat):
        LastStatus.load(home, genesis)
