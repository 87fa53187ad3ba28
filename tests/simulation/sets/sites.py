"""An honest site of a simulated set. It stands in for the home, `RunSequence`, `ChangeDriver` and `SetDriver`.

The product's `Whereabouts` makes the decisions.
"""

from p2pnode.config import leave_one_out
from p2pnode.config.site.node_config import START_WAIT_S
from p2pnode.network.codec import Done
from p2pnode.node.events import ChangeReceived, GraceOver, OwnerApproves, TimerExpired, TransferMessage
from p2pnode.node.whereabouts import Whereabouts
from p2pnode.protocols.reconfiguration import Memory
from p2pnode.protocols.rounds.effects import PeerMoved, Removed

GRACE_S = 60.0
"""The default of `shutdown_grace_s`. It applies if a node starts in a run that it has finished."""

LOOK_AGAIN_S = 30.0


class Site:
    """One site with its command `p2pnode run`.

    Attributes:
        main: the last network of the main run that the site knows.
        run: the present run of its home.
        finished: the runs that have a result.
        left: the networks that it has left by a decision, each with the state that it took along.
        is_on: whether its command runs. The node may still be loading.
        has_ended: whether that command has ended by itself.
    """

    def __init__(self, whole, name, main):
        self.whole, self.name = whole, name
        self.main = self.run = main
        self.finished, self.left, self.is_removed = set(), {}, False
        self.is_on = self.has_ended = False
        self.approves = set()
        self._begun = set()
        self._whereabouts = None
        self._starts = 0

    @property
    def process(self):
        return self.run.process(self.name)

    @property
    def is_alive(self):
        return self.is_on and self.process.alive

    def _due(self):
        """As `RunSet.due`."""
        planned = list(self.main.later.values())
        begun = [place for place, network in enumerate(self.main.later) if network in self._begun]
        if self.is_removed or not (begun or self.main in self.finished):
            return None
        place = begun[-1] + (self.run_of(planned[begun[-1]]) in self.finished) if begun else 0
        return self.run_of(planned[place]) if place < len(planned) else None

    def run_of(self, genesis):
        """Returns the last network that this site knows of the run with this genesis."""
        run = self.whole.run_of(genesis)
        return run.following if run in self.left else run

    # The command.

    def start(self):
        if not self.is_on:
            self.is_on, self.has_ended = True, False
            self._enter(self._due() or self.main)

    def crash(self):
        self.run.stop(self.name)
        self.is_on, self._starts = False, self._starts + 1

    def end(self):
        self.crash()
        self.has_ended = True

    def _enter(self, run):
        self.run.stop(self.name)
        self.run, self._starts = run, self._starts + 1
        self._begun.add(run.network)
        self.whole.progressed()
        self.whole.at(self.whole.now + self.whole.load_s(), self._start_node, self._starts)

    def _start_node(self, starts):
        if starts != self._starts:
            return
        run, due = self.run, self._due()
        place = run.genesis.left_out_index
        firsts = [] if place is None else [self.main.genesis, *self.main.later.values()][: 1 + place]
        earlier = [self.run_of(genesis).genesis for genesis in firsts]
        has_returned = due is not None and due is not run and due.network in self._begun
        self._whereabouts = Whereabouts(run.genesis, earlier, START_WAIT_S, has_returned=has_returned)
        run.start(self.name, GRACE_S if run in self.finished else START_WAIT_S)
        self.tell_approval()

    def tell_approval(self):
        if self.run in self.approves:
            self.run.post(self.name, OwnerApproves(self.run.proposal.encoded))

    def leave(self):
        """The core asks to leave."""
        run, process = self.run, self.process
        if not self.is_removed and self._whereabouts.must_stay(process.core.done_peers):
            again = self.whole.now + LOOK_AGAIN_S
            run.at(again, run._expire, process, process.epoch, TimerExpired(GraceOver()))
        else:
            self._go_on()

    def _go_on(self):
        if (due := self._due()) is None:
            self.end()
        else:
            self._enter(due)

    # Changes of the main run, and early stops of the others.

    def decided(self):
        if self.process.rounds.finished:
            self.follow_change()
        elif self.name not in self.whole.after(self.run).names:
            self.is_removed = True
            self.run.post(self.name, Removed())

    def follow_change(self, *, is_proven=False):
        """Goes on in the next network if the node knows of one that has this site. Returns whether it does."""
        run, core = self.run, self.process.core
        if not is_proven and (core.changes is None or not core.changes.done):
            return False
        if leave_one_out.is_void(run.genesis, run.decision.change.step):
            return False
        if self.name not in (following := self.whole.after(run)).names:
            self.is_removed = True
            return False
        run.save(self.name)
        self.left[run], self.main = core.engine.held, following if run is self.main else self.main
        self._enter(following)
        return True

    def decision_after(self, run):
        """Returns the decision on this network that the node gives to a peer, if it has one."""
        changes = self.process.core.changes
        has_left = run in self.left and run.following in (self.run, self.main)
        return run.decision if has_left or (run is self.run and changes and changes.done) else None

    # Peers in other networks.

    def hear(self, name, network, peer):
        """A peer has refused a link, and named this network. `peer` answers the node's questions."""
        run, core, whereabouts = self.run, self.process.core, self._whereabouts
        if name not in run.names:
            return
        member = run.names.index(name)
        if (decision := peer.decision_after(run)) is not None:
            if core.engine.may_leave and self.follow_change(is_proven=True):
                return
            run.post(self.name, ChangeReceived(member, decision))
            if not leave_one_out.is_void(run.genesis, decision.change.step):
                run.post(self.name, PeerMoved(member, peer.left.get(run)))
        whereabouts.note(member, network, self.whole.now)
        for first in whereabouts.may_continue(member, network):
            if first in self.whole.runs and peer.decision_after(self.whole.runs[first]) is not None:
                whereabouts.continues(member, network, first)
        if whereabouts.is_ahead(member) and member not in core.done_peers:
            run.post(self.name, TransferMessage(member, Done()))
        if whereabouts.may_know_a_change(network) and (decision := peer.decision_after(self.main)) is not None:
            self.main.process(self.name).disk.change_memory = Memory(decision=decision)
            self.whole.events["returns with a change"] += 1
            self._enter(self.main)
        elif later := whereabouts.later_run(is_changed=core.changes is not None and core.changes.done):
            if run in self.finished:
                self._go_on()
            else:
                self.whole.events["gives a run up"] += 1
                self._enter(self.run_of(later))
        elif earlier := whereabouts.earlier_run(core.engine.position.step):
            self.whole.events["returns to stuck peers"] += 1
            self._enter(self.run_of(earlier))

    def linked(self, name):
        self._whereabouts.linked(self.run.names.index(name), self.whole.now)
