"""No structure of a node, and no work of a round, grows with the number of rounds. These tests count both."""

import asyncio
import gc
import sys
import weakref
from collections import Counter, deque
from functools import lru_cache
from pathlib import Path
from statistics import median
from types import FunctionType, ModuleType

import pytest
import torch
import uvloop
from torch.nn.functional import mse_loss

import p2pnode
from p2pnode.arrays.series import Series
from p2pnode.config.changes import ChangeDocument
from p2pnode.config.genesis import Genesis
from p2pnode.monitoring.history import History
from p2pnode.node.runtime import process
from p2pnode.node.runtime.build import build_node
from p2pnode.storage.proposals import approve
from p2pnode.storage.signer import DurableSigner
from tests.loopback import LogBook, found_network
from tests.loops import Loop, a_model, homes_for

pytestmark = pytest.mark.long

WINDOW, EARLY, LATE = 16, 80, 144
"""Both counts end a window of rounds. A node prunes its files once in 16 rounds, so they are at the same phase."""

SMALL_BOUNDS = {
    "p2pnode.monitoring.history.RECENT_MAX": 4,
    "p2pnode.monitoring.usage.WINDOW_STEPS": 16,
    "p2pnode.monitoring.usage_reports.WINDOW_STEPS": 16,
    "p2pnode.node.delays.ENTERED_MAX": 16,
    "p2pnode.node.rounds.scores.record.ROUNDS_MAX": 6,
    "p2pnode.node.rounds.scores.record._SPREAD": 2,
    "p2pnode.node.rounds.scores.record._LATEST": 2,
    "p2pnode.node.runtime.build._CACHED_SIGNATURES_MAX": 128,
}
"""With these, all records are full in the early count. A new record needs a bound, and perhaps an entry here."""

PACKAGE = str(Path(p2pnode.__file__).parent)

SHARED = (type, ModuleType, FunctionType, asyncio.AbstractEventLoop, asyncio.Future, LogBook)
"""These lead out of the node."""

NOT_COUNTED = (*SHARED, type(lru_cache(len)), DurableSigner, Series)
"""A signer forgets by the clock, and a series thins itself whenever it is read. Each has its own tests."""


def items_in(node):
    """Returns how many items the node's containers hold, by attribute. It leaves out those with a built-in bound."""
    items, seen, waiting = Counter(), set(), [(node, "")]
    while waiting:
        one, owner = waiting.pop()
        kind = type(one)
        if id(one) in seen or issubclass(kind, NOT_COUNTED) or (kind is deque and one.maxlen is not None):
            continue
        seen.add(id(one))
        if issubclass(kind, list | tuple | dict | set | deque):
            items[owner] += len(one)
        elif str(kind.__module__).startswith("p2pnode") and hasattr(one, "__dict__"):
            waiting += [(part, f"{kind.__name__}.{name}") for name, part in vars(one).copy().items()]
            continue
        waiting += [(part, owner) for part in gc.get_referents(one)]
    return items


@pytest.fixture
def iterations():
    """Yields a counter of loop iterations by function, and a switch for it. It covers all threads."""
    monitoring, counted = sys.monitoring, Counter()
    tool = next(tool for tool in range(6) if monitoring.get_tool(tool) is None)

    def count(code, _source, _target):
        if not code.co_filename.startswith(PACKAGE) or code.co_filename.endswith(("signer.py", "journal.py")):
            return monitoring.DISABLE
        counted[code.co_qualname] += 1
        return None

    monitoring.use_tool_id(tool, "bounds")
    monitoring.register_callback(tool, monitoring.events.JUMP, count)
    yield counted, lambda on: monitoring.set_events(tool, monitoring.events.JUMP if on else 0)
    monitoring.free_tool_id(tool)


@pytest.mark.parametrize(("recipe", "nodes"), [("consensus", 4), ("trimmed", 5)])
def test_containers_and_loops_do_not_grow_with_the_rounds(tmp_path, monkeypatch, iterations, recipe, nodes):
    for name, bound in SMALL_BOUNDS.items():
        monkeypatch.setattr(name, bound)
    _, homes = found_network(tmp_path, nodes, 1, steps=LATE + 4, recipe={"name": recipe, "local_steps": 1})
    (counted, switch), items, windows = iterations, [], ([], [])

    def count(step):
        """A node of `trimmed` may skip a step, so a window ends at its last step or later."""
        if len(items) == 2 or step.step < (end := (EARLY, LATE)[len(items)]) - WINDOW:
            return
        switch(step.step < end)
        windows[len(items)].append(counted.copy())
        counted.clear()
        if step.step >= end:
            items.append(items_in(running[0]))

    async def run():
        await asyncio.wait_for(asyncio.gather(*(node.run() for node in running)), 900)

    running = [build_node(home, LogBook(), on_step=count if home is homes[0] else None) for home in homes]
    uvloop.run(run())
    # The median leaves out work that follows the clock. A loop over all rounds so far is almost twice as long later.
    early, late = (
        Counter({name: median(one[name] for one in each) for name in sum(each, Counter())}) for each in windows
    )
    assert min(items[0].total(), early.total()) > 500
    rounds = LATE - EARLY
    grown = [(owner, more) for owner, more in (items[1] - items[0]).items() if more > 0.9 * rounds]
    grown += [(name, more) for name, more in (late - early).items() if 2 * more > max(rounds * nodes, early[name])]
    assert not grown, str(grown)


@pytest.mark.parametrize("way", ["attach", "fit", "run"])
def test_changes_of_the_network_leave_no_ended_node_in_memory(tmp_path, monkeypatch, way):
    loop, histories, build = Loop(a_model()), [], History.__init__
    if way == "run":
        _, (home,) = found_network(tmp_path, 1, steps=1000, recipe={"name": "consensus", "local_steps": 1})
    else:
        (home,) = homes_for(loop.model, tmp_path, rounds=1000, local_steps=1)
    alive = []

    def begin_network(history, *arguments, **options):
        """Each node has one history. The first two nodes approve another length, and the third an early end."""
        alive.append(sum(one() is not None for one in histories))
        histories.append(weakref.ref(history))
        build(history, *arguments, **options)
        genesis = Genesis.load(home.genesis)
        if len(alive) <= 3:
            steps = genesis.first_step + 40 if len(alive) == 3 else 1000 + len(alive)
            approve(home, ChangeDocument(network=genesis.network.hex(), steps=steps))

    monkeypatch.setattr(History, "__init__", begin_network)
    gc.disable()  # In a long run, Python hardly ever collects old objects by itself.
    try:
        if way == "attach":
            loop.run(home)
        elif way == "fit":
            features = torch.randn(64, 4)
            p2pnode.fit(loop.model, (features, features[:, :1]), mse_loss, home.path, metric=mse_loss)
        else:
            process.run_node(home)
    finally:
        gc.unfreeze()
        gc.enable()
    assert alive == [0, 0, 0, 0]
