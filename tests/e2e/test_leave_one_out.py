"""Real processes take all runs of a set, by one command at each site."""

import asyncio
import json
import shutil
import sys
from contextlib import suppress
from itertools import islice

import pytest
import uvloop

from p2pnode.cli.inspect import report
from p2pnode.config.changes import ChangeDocument
from p2pnode.config.genesis import Genesis
from p2pnode.config.leave_one_out import without
from p2pnode.config.site.home import Home
from p2pnode.errors import CalledBack
from p2pnode.node import whereabouts
from p2pnode.node.events import OwnerApproves
from p2pnode.storage.homes.run_sets import RunSequence, RunSet, enter_due_run, enter_run, has_returned, is_due
from p2pnode.storage.homes.runs import Runs
from tests.loopback import found_network, free_ports
from tests.running_nodes import make, run_all, run_homes

pytestmark = pytest.mark.long


SCRIPT = """
import os, sys, torch, p2pnode

torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.Adam(model.parameters(), 0.1)
x = torch.randn(8, 2) + ord(os.environ["P2PNODE_HOME"][-1]) % 2
with p2pnode.attach(model, optimizer, steps=4) as network:
    for _ in range(4):
        (model(x) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
print("saves", model.bias.item())
"""


@pytest.fixture
def start(forks, tmp_path):
    with forks.within(tmp_path) as started:
        yield started


def models(home):
    """The certified models of a home's set, by the site that each leaves out. The main run must be the present one."""
    genesis = Genesis.load(home.genesis)
    found = RunSet.of(Runs(home), genesis)
    assert (genesis.left_out, found.main.present) == (None, True)
    runs = {name: run.files for name, run in {"": found.main, **found.begun}.items() if run.finished}
    assert all(json.loads(files.result.read_bytes())["certified"] for files in runs.values())
    return {name: files.model.read_bytes() for name, files in runs.items()}


def four_sites(folder, steps, recipe=(), **settings):
    options = {"recipe": {"name": "consensus", "local_steps": 1, **dict(recipe)}, "scoring": {"leave_one_out": True}}
    return found_network(folder, 4, 1, steps=steps, **options, **settings)[1]


def test_site_that_is_killed_in_the_third_run_comes_back_and_has_the_whole_set(tmp_path, start):
    homes = four_sites(tmp_path, 5, start_wait_s=100.0, shutdown_grace_s=0.0)
    *others, killed = (start("run", home.path) for home in homes)
    killed.wait_for(r"(?s)site=node1.*connected.*connected.*connected")
    killed.kill()
    for node in (start("run", homes[3].path), *others):
        node.ends()
    first, *rest = map(models, homes)
    assert (list(first), len(set(first.values()))) == (["", "node0", "node1", "node2", "node3"], 5)
    assert rest == [first] * 3


@pytest.mark.nightly
def test_site_learns_that_the_model_without_a_harmful_member_is_better(tmp_path, start, call):
    homes = four_sites(tmp_path, 4, {"rule": "mean", "local_steps": 10}, start_wait_s=100.0, shutdown_grace_s=0.0)
    attacker = start("run", homes[3].path, "--attack", "ipm=10")
    first, *others = (start("run", home.path) for home in homes[:3])
    first.wait_for("prefer the model without node3")
    for node in (first, *others):
        node.ends(1)  # The undefended main run has diverged.
    attacker.kill()
    key, found = next(iter(json.loads(homes[0].result.read_bytes()).items()))
    assert (key, found["without"], found["measure"], found["others"]) == ("preferred", "node3", "Brier score", "agree")
    assert found["accuracy"] == json.loads(Runs(homes[0]).numbered(5).files.result.read_bytes())["accuracy"]
    assert json.loads(call("report", homes[0].path, "--json")[1])["preferred"]["node0"]["run"] == 5
    page = homes[0].report.read_text(encoding="utf-8")
    assert (page.index("prefer the model without") < page.index("<main"), str(tmp_path) in page) == (True, False)


@pytest.mark.nightly
def test_site_that_was_away_for_a_whole_run_and_its_change_follows_its_peers(tmp_path, start, call):
    homes = four_sites(tmp_path, 1, {"patience": 1.0}, shutdown_grace_s=0.0)
    uvloop.run(run_homes(homes[:3]))
    assert [call("members", "propose", home.path, "--steps=2")[0] for home in homes[:3]] == [0] * 3
    nodes = [make(home) for home in homes[:3]]
    uvloop.run(run_all(*nodes))
    assert all(node.move_on() for node in nodes)
    uvloop.run(run_homes(homes[:3]))
    for home in homes:
        home.config.write_text(home.config.read_text().replace("start_wait_s = 0.0", "start_wait_s = 100.0"))
    *others, late = (start("run", home.path) for home in homes)
    for node in others:
        node.ends()
    late.wait_for("(?s)lacks the models of the runs that it missed.*site=node3.*node stops")
    late.ends(1)
    whole, own = models(homes[0]), models(homes[3])
    assert (len(whole), own) == (5, {name: model for name, model in whole.items() if name})


@pytest.mark.nightly
def test_site_that_has_begun_the_set_returns_for_a_late_change_and_counts_in_the_new_set(tmp_path, start, call):
    homes = four_sites(tmp_path, 1, shutdown_grace_s=0.5)
    uvloop.run(run_homes(homes))
    assert enter_due_run(homes[0]).left_out_name == "node0"
    assert [call("members", "propose", home.path, "--steps=2")[0] for home in homes[1:]] == [0] * 3
    nodes = [make(home) for home in homes[1:]]
    uvloop.run(run_all(*nodes))
    assert all(node.move_on() for node in nodes)
    for home in homes:
        home.config.write_text(home.config.read_text().replace("start_wait_s = 0.0", "start_wait_s = 100.0"))
    early, *others = (start("run", home.path) for home in homes[:3])
    early.wait_for("changed the main run after this node had left it")
    for node in (early, start("run", homes[3].path), *others):
        node.ends()
    first, *rest = map(models, homes)
    assert (len(first), rest) == (5, [first] * 3)


def test_site_returns_to_peers_that_cannot_finish_the_main_run_without_it(tmp_path, monkeypatch):
    """The fourth site is gone, and two others have lost the last moments of the run."""
    monkeypatch.setattr(whereabouts, "STUCK_MARGIN_S", 0.0)
    ahead, *behind, _ = homes = four_sites(tmp_path, 1, {"patience": 0.2}, shutdown_grace_s=0.0)
    uvloop.run(run_homes(homes[:3]))
    for home in behind:
        shutil.rmtree(home.rounds)
        home.result.unlink()
    runs, taken = RunSequence(ahead), []

    async def take_two_runs():
        stuck = asyncio.create_task(run_homes(behind))
        for genesis in islice(runs, 2):
            taken.append((genesis.left_out_name, has_returned(ahead, genesis)))
            with suppress(CalledBack):
                await run_homes([ahead])
        return await stuck

    assert [result.certified for result in uvloop.run(take_two_runs())] == [True, True]
    assert taken == [("node0", False), (None, True)]
    assert (runs.enter(), Genesis.load(ahead.genesis).left_out_name) == (True, "node0")


def test_stop_that_is_decided_for_the_last_step_of_a_run_without_a_site_changes_nothing(tmp_path):
    scoring = {"leave_one_out": True, "keep_best": True, "stop_after": 2}
    main, homes = found_network(
        tmp_path, 4, 1, steps=2, recipe={"name": "consensus", "local_steps": 1}, scoring=scoring
    )
    run = without(main, "node0")
    for home in homes:
        enter_run(home, run)
    nodes = [make(home) for home in homes]
    for node in nodes:
        node._post(OwnerApproves(ChangeDocument(network=run.network.hex(), steps=1).encoded))
    assert [result.certified for result in uvloop.run(run_all(*nodes))] == [True] * 4
    assert [(node.core.changes.done, node.move_on()) for node in nodes] == [(True, False)] * 4


@pytest.mark.parametrize("steps", [1, 10_000], ids=["after the last step", "earlier"])
def test_removed_site_ends_after_its_usual_grace_and_begins_no_further_run(tmp_path, call, steps):
    homes = four_sites(tmp_path, steps, start_wait_s=3600.0, shutdown_grace_s=0.5)
    if steps == 1:
        uvloop.run(run_homes(homes))
    change = "--remove=node3", "--f=0", "--steps=+1"
    assert [call("members", "propose", home.path, *change)[0] for home in homes] == [0] * 4
    *others, removed = nodes = [make(home) for home in homes]
    assert uvloop.run(run_all(*nodes))[-1] is not None
    assert [node.move_on() for node in others] == [True] * 3
    assert (removed.move_on(), is_due(removed.home)) == (False, False)


@pytest.mark.nightly
@pytest.mark.usefixtures("warm")
def test_finished_script_gets_its_set_by_one_approval_and_keeps_its_own_results(tmp_path, start):
    (tmp_path / "train.py").write_text(SCRIPT)
    script, homes = ("--", sys.executable, "train.py"), [Home(tmp_path / "net" / name) for name in "ab"]
    addresses = (f"--address={name}=127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True))
    start("init", "net", *addresses, "--local-steps=2", *script).ends()
    assert "a script starts its node itself" in start("run", "net/a", "--json", *script).ends(2).err
    assert all(node.ends().out.count("saves") == 1 for node in [start("run", home.path, *script) for home in homes])
    main = homes[0].model.read_bytes()

    proposing = start("next", "propose", "net/a", "--leave-one-out")
    assert "about 2 times the time" in " ".join(start("next", "approve", "net/b", "--yes").ends().err.split())
    assert "p2pnode run net/a" in proposing.ends().out
    unset = ("--", "env", "-u", "P2PNODE_LEFT_OUT", *script[1:])
    assert "start the script by `p2pnode run" in start("run", "net/a", *unset).wait_for("(?s)ConfigError.*SCRIPT")[0]

    assert not any("saves" in node.ends().out for node in [start("run", home.path, *script) for home in homes])
    first, second = map(models, homes)
    assert (first == second, list(first), first[""], len(set(first.values()))) == (True, ["", "a", "b"], main, 3)
    assert ">further runs</th>" in report.write(homes[0].path, run=1).read_text(encoding="utf-8")
    assert "has begun the runs" in start("next", "propose", "net/a", "--leave-one-out").ends(2).err
