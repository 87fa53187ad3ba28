"""Counts, totals and history go on after a stop, a kill and a change of members, and count no step twice."""

import asyncio
import json
import re
import resource
import shutil

import pytest
import uvloop

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import DiskError
from p2pnode.legacy.formats import NewerFormat
from p2pnode.monitoring.history import History
from p2pnode.node.runtime.build import build_node
from p2pnode.node.runtime.tally import RunCounts
from p2pnode.protocols.header import Slot
from tests.loopback import LogBook, found_network
from tests.running_nodes import make, run_all, run_homes

pytestmark = pytest.mark.long


STEPS = 8


def until_step(homes, last, then=lambda home: None):
    """Run until the first node has completed this step. Its worker calls `then` at that moment."""

    async def work():
        loop = asyncio.get_running_loop()

        def on_step(step):
            if step.step == last:
                then(homes[0])
                for node in nodes:
                    loop.call_soon_threadsafe(node.stop)

        nodes = [build_node(home, LogBook(), on_step=None if place else on_step) for place, home in enumerate(homes)]
        await run_all(*nodes)

    uvloop.run(work())


@pytest.mark.parametrize("recipe", [{"name": "consensus", "local_steps": 1}, {"name": "dsgd"}], ids=["rounds", "steps"])
@pytest.mark.parametrize("killed", [False, True], ids=["stopped", "killed"])
def test_restart_counts_each_step_once(tmp_path, recipe, killed):
    _, (home,) = found_network(tmp_path, 1, steps=STEPS, recipe=recipe, checkpoint_every=3, evaluate_every=2)
    image = Home(tmp_path / "killed")
    until_step([home], 5, lambda home: shutil.copytree(home.path, image.path, ignore=shutil.ignore_patterns("*.new")))
    if killed:
        home = image  # with the journal of the stop: the witness of its recent signatures is gone
        home.recent.unlink(missing_ok=True)
        shutil.copyfile(tmp_path / "node0" / "signed.journal", home.journal)
    (result,) = uvloop.run(run_homes([home]))
    assert result.aggregated == result.included == {"node0": result.steps}
    assert result.steps >= STEPS - (killed and recipe["name"] == "dsgd")
    if not killed:
        history = json.loads(home.history.read_text())
        shown = [step["step"] for step in history["steps"]]
        assert shown in (list(range(STEPS)), [0, 1, 2, 3, 5, 6, 7]), "the stop may come before its round is noted"
        assert [one["step"] for one in history["measured"]] == [2, 4, 6, 8]
        assert result.first_step_at == pytest.approx(history["steps"][0]["time"], abs=0.01)


def test_finished_run_keeps_its_result_when_it_starts_again(tmp_path):
    _, homes = found_network(tmp_path, 2, steps=STEPS, recipe={"name": "consensus", "local_steps": 1})
    until_step(homes, 4)
    ended = uvloop.run(run_homes(homes))[0]
    assert ended.aggregated == {"node0": STEPS, "node1": STEPS}
    assert ended.used_by_peers["counted"] == 1
    before = json.loads(homes[0].result.read_text()), json.loads(homes[0].history.read_text())["steps"]
    assert make(homes[0])._history.usage.report_for(1).steps == STEPS
    uvloop.run(run_homes(homes))
    assert (json.loads(homes[0].result.read_text()), json.loads(homes[0].history.read_text())["steps"]) == before


def test_stop_on_a_full_disk_keeps_the_earlier_history(tmp_path):
    _, (home,) = found_network(tmp_path, 1, steps=STEPS, recipe={"name": "consensus", "local_steps": 1})
    until_step([home], 4)
    before, limits = home.history.read_bytes(), resource.getrlimit(resource.RLIMIT_FSIZE)
    node = make(home)
    stop = node._admin.stop

    async def stop_and_fill_the_disk():
        await stop()
        resource.setrlimit(resource.RLIMIT_FSIZE, (10, limits[1]))

    node._admin.stop = stop_and_fill_the_disk
    try:
        with pytest.raises(DiskError):
            uvloop.run(run_all(node))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert home.history.read_bytes() == before


def tally_of(home, genesis, first_step, log=None):
    names = [member.name for member in genesis.members]
    history = History(names, 0, genesis.resolved_recipe, genesis.f, 10)
    tally = RunCounts(home, genesis, history, log or LogBook())
    tally.resume(first_step)
    return tally, history


def test_counts_follow_their_members_through_a_change(tmp_path):
    genesis, (home, *_) = found_network(tmp_path, 4, recipe={"name": "consensus"})
    tally, history = tally_of(home, genesis, 0)
    tally.count(Slot(0), [0, 1, 3], [1, 3])
    history.record_round(0, {0: (0.0, 1.0), 1: (1.0, 2.0), 3: (1.0, 4.0)}, 0.5)
    history.record_step(0, {}, lambda _: ())
    tally.save()
    home.history.write_text(json.dumps(history.snapshot()))
    after = next_genesis(genesis, ChangeDocument(network=genesis.network.hex(), remove=("node1",)), 1)
    tally, history = tally_of(home, after, 1)
    tally.count(Slot(0), [0, 1, 2], [])
    tally.count(Slot(1), [0, 2], [2])
    assert (tally.counts.aggregated, tally.counts.included) == (
        {"node0": 2, "node3": 2, "node1": 1},
        {"node3": 2, "node1": 1},
    )
    (view,) = history.snapshot()["steps"][0]["exchanges"]
    assert (view["distance"], view["absent"]) == ([1.0, None, 4.0], [1])
    assert [history.usage.report_for(peer).counted for peer in (1, 2)] == [0, 1]


def test_tally_names_the_rounds_that_it_counted_unless_an_earlier_release_began_it(tmp_path):
    genesis, (home,) = found_network(tmp_path, 1, recipe={"name": "consensus"})
    for steps in ((0, 1), (1, 2, 5)):
        tally, _ = tally_of(home, genesis, 0)
        for step in steps:
            tally.count(Slot(step), [0], [0])
        tally.save()
    assert (tally.counts.aggregated, tally.counts.seen) == ({"node0": 4}, ((1, 3), (6, 6)))
    home.tally.write_text(home.tally.read_text().replace('"seen"', '"other"'))
    assert tally_of(home, genesis, 0)[0].counts.seen is None


def test_damaged_files_cost_only_their_counts(tmp_path):
    genesis, (home,) = found_network(tmp_path, 1)
    tally, _ = tally_of(home, genesis, 0)
    for step in range(2):
        tally.count(Slot(step), [0], [0])
        tally.end_step() if step else tally.save()
    assert tally_of(home, genesis, 1)[0].counts.aggregated == {"node0": 2}
    home.recent_tally.write_bytes(home.recent_tally.read_bytes().replace(b":2", b":9"))
    assert tally_of(home, genesis, 1)[0].counts.aggregated == {"node0": 1}
    for content in (b"", b"[]", b'{"steps": 3, "network": 1}', b'{"steps": [3]}'):
        for file in (home.tally, home.recent_tally, home.history):
            file.write_bytes(content)
        assert tally_of(home, genesis, 1, log := LogBook())[0].counts.aggregated == {}
        assert len(log.of("file unusable")) == 2
    home.tally.write_text('{"version": 99}')
    with pytest.raises(NewerFormat):
        tally_of(home, genesis, 1)


@pytest.mark.parametrize("damage", ['"whole": 1000', '"steps": -1', '"variance": -1'])
def test_impossible_figure_of_a_member_counts_as_damage(tmp_path, damage):
    genesis, (home,) = found_network(tmp_path, 1)
    tally_of(home, genesis, 0)[0].save()
    home.tally.write_text(re.sub(damage.split()[0] + " ?[0-9.]+", damage, home.tally.read_text()))
    tally_of(home, genesis, 0, log := LogBook())
    assert len(log.of("file unusable")) == 1
