"""An honest site of a simulated set. It has a real home, `RunSequence`, `ChangeDriver` and `SetDriver`.

`Site` connects these as `p2pnode run` does, and `Node` as `NodeRuntime` does. Neither decides where the site goes.
"""

import asyncio
from types import SimpleNamespace

from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import START_WAIT_S
from p2pnode.errors import CalledBack, PeersLeft
from p2pnode.network.codec import encode
from p2pnode.node.events import GraceOver, ResultReady, TimerExpired
from p2pnode.node.membership.change_driver import ChangeDriver
from p2pnode.node.membership.decisions import enter, load_decision, load_memory, load_vouch
from p2pnode.node.membership.set_driver import SetDriver
from p2pnode.storage.homes.run_changes import take_up
from p2pnode.storage.homes.run_sets import RunSequence, main_run

GRACE_S = 60.0
"""The default of `shutdown_grace_s`. It applies if a node starts in a run that it has finished."""

LOOK_AGAIN_S = 30.0


class Site:
    """One site with its command `p2pnode run`.

    Attributes:
        main: the last network of the main run that the site has entered.
        run: the present run of its home.
        node: its running node, if any.
        finished: the runs that it has finished.
        left: the networks that it has left by a decision.
        is_on: whether its command runs. The node may still be loading.
        has_ended: whether that command has ended by itself.
    """

    def __init__(self, whole, name, main):
        self.whole, self.name = whole, name
        self.main = self.run = main
        self.home = self.node = self._sequence = None
        self.finished, self.left, self.is_removed = set(), set(), False
        self.is_on = self.has_ended = False
        self._starts = 0

    def make_home(self, folder):
        self.home = Home(folder / self.name)
        self.home.path.mkdir()
        self.home.config.write_text(f'name = "{self.name}"\nlisten = "127.0.0.1:7000"\n')
        self.home.genesis.write_text(self.main.genesis.text)
        take_up(self.home, self.main.genesis)

    def run_of(self, genesis):
        """Returns the last network that this site knows of the run with this genesis."""
        run = self.whole.run_of(genesis)
        return run.following if run in self.left else run

    def stored_votes(self):
        signer = SimpleNamespace(slot_keys=self.run.process(self.name).disk._durable)
        return load_memory(self.home, self.run.network, signer)

    def start(self):
        if not self.is_on:
            self.is_on, self.has_ended = True, False
            self._sequence = iter(RunSequence(self.home, locked=True))
            self._go_on()

    def crash(self):
        self._drop_node()
        self.is_on = False

    def _drop_node(self):
        self.is_removed |= self.node is not None and self.node.changes.removed_from_set.is_set()
        self.run.stop(self.name)
        self.node, self._starts = None, self._starts + 1

    def _go_on(self):
        if (genesis := next(self._sequence, None)) is None:
            self.is_on, self.has_ended = False, True
        else:
            self._load(self.whole.run_of(genesis))

    def _load(self, run):
        self.run = run
        self.whole.progressed()
        self.whole.at(self.whole.now + self.whole.load_s(), self._start_node, self._starts)

    def _start_node(self, starts):
        if starts == self._starts:
            self.home.history.touch()  # A home forgets a run that has left no file.
            self.run.process(self.name).disk.change_memory = votes = self.stored_votes()
            if votes.decision is not None:
                self.run.decided(votes.decision)
            self.run.start(self.name, GRACE_S if self.home.result.exists() else START_WAIT_S)
            self.node = Node(self)

    def shut_down(self, node):
        """Ends a node that has stopped by itself, and starts the one that follows, if any."""
        if node is not self.node:
            return
        run = self.run
        self._drop_node()
        node.drivers.save_last_state(finished=run in self.finished)
        try:
            node.set.move()
        except CalledBack as error:
            self.whole.events["returns with a change" if "anew" in error.text else "returns to stuck peers"] += 1
        except PeersLeft:
            self.whole.events["gives a run up"] += 1
        if (decision := node.changes.decision) is None:
            self._go_on()
            return
        run.decided(decision)
        enter(self.home, run.genesis, decision)
        self.left.add(run)
        self.main = self.whole.after(run) if run is self.main else self.main
        self._load(self.whole.after(run))


class Node:
    """Adds the drivers of changes and of sets to a process that has just started, and passes its events to them."""

    def __init__(self, site):
        home, run = site.home, site.run
        runtime = run.runtimes[run.process(site.name)]
        self._site, self._loop, self._context = site, runtime.loop, runtime.context
        self._stopped = asyncio.Event()
        self.changes = ChangeDriver(home, run.genesis, self._stopped, self._context)
        self.set = SetDriver(home, run.genesis, START_WAIT_S, self.stop, self._context)
        self.drivers = runtime.drivers
        self.drivers.all.append(self.changes)
        self._ended_in = [home] if (main := main_run(home, run.genesis)) is None else [home, main.files]
        self._spawn(self.changes.serve_owner(run.process(site.name).disk.evidence))
        self._spawn(self._run())

    def _spawn(self, work):
        self._loop.run(self._context.threads.spawn, work)

    async def _run(self):
        await self._stopped.wait()
        self._site.whole.at(self._loop.time(), self._site.shut_down, self)

    def stop(self):
        self.changes.decision = None
        self._stopped.set()

    def leave(self):
        """The core asks to leave."""
        if self.set.must_stay and not self.changes.removed_from_set.is_set():
            self._loop.call_later(LOOK_AGAIN_S, self._context.post, TimerExpired(GraceOver()))
        else:
            self._stopped.set()

    def conclude(self):
        """The node has evaluated its final model."""
        self._site.home.result.write_text("{}")
        self._site.finished.add(self._site.run)
        self._spawn(self._report_done())

    async def _report_done(self):
        await self.changes.wait_for_more_steps()
        self._context.post(ResultReady())

    # What the links bring.

    def connected(self, peer):
        self._loop.run(self.set.connected, peer)

    def in_other_network(self, name, network):
        """A peer has refused a link, and named this network."""
        if name in (names := self._site.run.names):
            self._loop.run(self.changes.in_other_network, names.index(name))
            if not self._stopped.is_set():
                self._loop.run(self.set.in_other_network, names.index(name), network)

    def decision_after(self, network, _asker):
        changes = self._context.core.changes
        if network == self._site.run.network and changes is not None and changes.decision is not None:
            return encode(changes.decision)
        return next(filter(None, (load_decision(files, network) for files in self._ended_in)), None)

    def last_vouch(self, network):
        return next(filter(None, (load_vouch(files, network) for files in self._ended_in)), None)
