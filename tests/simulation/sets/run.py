"""One network of a simulated set. It has the real cores of all members, and shares its clock with the other networks.

An honest member's process is alive only while its site is in this network. A liar is in all networks at once.
"""

from asyncio import sleep
from dataclasses import replace
from functools import cache, partial
from math import inf

from p2pnode.config.changes import applies, can_change, succession
from p2pnode.config.identity.keys import SignatureVerifier
from p2pnode.config.leave_one_out import later_runs
from p2pnode.config.site.node_config import START_WAIT_S
from p2pnode.node.events import Compute, GiveUp, Leave
from p2pnode.protocols.ballots import Votes
from p2pnode.protocols.header import Slot
from p2pnode.protocols.reconfiguration import Decided, Reconfiguration, Remember, SendChange
from p2pnode.protocols.rounds.effects import Hurry, Keep, SendRound
from p2pnode.protocols.rounds.messages import RoundMessage, Seal
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.protocols.steps.effects import Connected, Finish
from p2pnode.protocols.votes import verify_decision
from p2pnode.testbed.attacks.rounds.changes import ChangeAttacker, Lies
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.links import SteadyDelays
from p2pnode.testbed.simulation.rounds.consortium import key_of
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.rounds.runtime import SimulatedMesh
from p2pnode.testbed.simulation.speeds import Speeds
from tests.simulation.sets.lies import Withholding

MESSAGE_S = 0.01


class Mesh(SimulatedMesh):
    """The links of one node, over which it also asks the members that are in other networks."""

    def __init__(self, run, process):
        super().__init__(partial(run._broadcast, process))
        self._run, self.me = run, process.member

    async def ask_for_decision(self, peer, network=None):
        asked = await self._dial(peer)
        return asked and asked.decision_after(network or self._run.network, self._run.names[self.me])

    async def ask_for_vouch(self, peer):
        asked = await self._dial(peer)
        return asked and asked.last_vouch(self._run.network)

    async def _dial(self, peer):
        await sleep(2 * MESSAGE_S)
        return self._run.whole.answering(self._run.names[peer], self._run.names[self.me])


class Run(RoundNetwork):
    """The network of `genesis` in the simulation `whole`. It follows the network `before` by a change, if any.

    Attributes:
        later: the first genesis of each run of this main run's set, by its hash.
        following: the network after this one's change, once a member needs it.
        proposal: the change that some owners approve, if any.
        decision: the change that ends this network, once any member knows it.
        hurried: the honest members that had to cut their training short.
        entered_at, first_decided_at: when the last honest member came, and when the first round was decided.
    """

    _troubles, _further_rounds = ("",), ()

    def __init__(self, whole, genesis, before=None):
        self.whole, self.genesis, self.before = whole, genesis, before
        self.network, self.following, self.proposal = genesis.network, None, None
        self.later = {one.network: one for one in later_runs(genesis)} if genesis.left_out is None else {}
        self.names = [member.name for member in genesis.members]
        self.decision, self.hurried = None, set()
        self.entered_at, self.first_decided_at = 0.0, None
        self._first_step = genesis.first_step
        self._applies = cache(partial(applies, genesis))
        liars = tuple(member for member, name in enumerate(self.names) if name in whole.liars)
        sizes = {"nodes": len(self.names), "byzantine": len(liars), "steps": genesis.training.steps}
        scenario = replace(whole.scenario, placed=liars, **sizes)
        super().__init__(scenario, whole.random.randrange(2**32))
        self.speeds = Speeds(MESSAGE_S, MESSAGE_S, dict.fromkeys(self._members, whole.train_s), timely=True)
        self._delays = SteadyDelays(self._stream("links"), 0.5)
        self._withholding = Withholding(self._stream("lies"), scenario.honest, self.now)
        for step in range(genesis.first_step):
            self.checks.completed(step)
        for process in self._processes:
            process.stop()

    @property
    def now(self):
        return self.whole.now

    @now.setter
    def now(self, _):
        """Only the whole simulation moves the clock."""

    def at(self, time, action, *arguments):
        self.whole.at(time, action, *arguments)

    _at_time = at

    # What the sites do with their nodes.

    def process(self, name):
        return self._of[self.names.index(name)][0]

    def start(self, name, grace_s=inf):
        self.grace_s = grace_s
        self._revive(self.process(name))
        if name not in self.whole.liars and self.first_decided_at is None:
            self.entered_at = self.now

    def stop(self, name):
        if (process := self.process(name)).alive:
            self._stop(process)

    def save(self, name):
        self._work[self.process(name).disk].replica.save()

    def post(self, name, event):
        self._enqueue(self.process(name), event)

    def connect(self, one, other):
        if self.whole.can_reach(self.names[one], self.names[other]):
            super().connect(one, other)

    def relink(self, name):
        """Opens or closes a member's links, after its site was cut off or has come back."""
        me = self.names.index(name)
        for peer in self.others(me):
            (self.connect if self.whole.can_reach(name, self.names[peer]) else self.sever)(me, peer)

    # The nodes.

    def _identities(self):
        """The drivers check a decision by the genesis, so the members sign with its real keys."""
        keys = [key_of(name) for name in self.names]
        verify = cache(SignatureVerifier([key.public_key for key in keys]))
        return self.network, {member: key.sign for member, key in enumerate(keys)}, verify

    def _mesh(self, process):
        return Mesh(self, process)

    def _nominal_plan(self, member, plan):
        return replace(plan, first_wait_s=START_WAIT_S)

    def _replica(self, member, disk):
        if self.before is None:
            return super()._replica(member, disk)
        brought = self.before.process(self.names[member]).disk.checkpoint
        if disk.checkpoint is None and brought is not None and self.whole.has_left(self.names[member], self.before):
            step, (_, state) = brought
            disk.checkpoint = step, (self._plan.at(step), state)
        return self._hash_replica(member, disk, Slot(0, TRAINING), None)

    def _changes(self, engine, disk):
        party = engine.rounds.party
        arguments = party, self.scenario.steps, lambda: engine.present_step, self._applies, disk.change_memory
        if not can_change(self.genesis):
            return None
        if party.me in self._honest:
            return Reconfiguration(*arguments)
        return ChangeAttacker(*arguments, disk.sign_anything, Lies(frozenset(), 0, b""))

    def _succession(self, change):
        return succession(self.genesis, change)

    def _site(self, process):
        return self.whole.sites.get(self.names[process.member])

    def _perform(self, process, action):
        site = self._site(process)
        self._watch_action(process, action, site)
        match action:
            case SendChange(message, to) if site is None:
                self._broadcast(process, message, None if to is None else (to,))
            case Remember() | Decided() | Leave() | GiveUp() if site is None:
                pass  # A liar has no home, and stays for ever.
            case SendChange() | Remember() | Decided():
                self.runtimes[process].perform(action)
            case Leave():
                site.node.leave()
            case GiveUp():
                site.node.stop()
            case Compute(Finish()) if site is not None and site.node.changes.go_on():
                pass
            case _:
                super()._perform(process, action)

    def _finish_job(self, process, epoch, action):
        if (site := self._site(process)) is None:
            super()._finish_job(process, epoch, action)
        elif process.epoch == epoch:
            site.node.conclude()

    def decided(self, decision):
        """Checks a decision on which a member acts."""
        if not verify_decision(decision, self.network, self.genesis.committee, self._verify):
            raise Violation("one history", "a member acts on a change that no quorum has decided")
        self.decision = self.decision or decision
        if decision.change != self.decision.change:
            raise Violation("one history", "two changes of one network are decided")

    def _watch_action(self, process, action, site):
        match action:
            case Decided(decision):
                self.decided(decision)
            case _ if site is None:
                pass
            case Remember() if site.stored_votes() != process.core.changes.memory:
                raise Violation("durability", f"{site.name} acts on votes on a change that a power cut would lose")
            case Hurry() if process.rounds.training:
                self.hurried.add(site.name)
            case SendRound(RoundMessage(_, Seal())):
                self.whole.may_fail(site)
            case Keep(_, Votes(decision=decision)) if decision is not None and self.first_decided_at is None:
                self.first_decided_at = self.now

    def _handle(self, process, epoch):
        if process.epoch == epoch and (site := self._site(process)):
            for event in process.inbox:
                if isinstance(event, Connected):
                    site.node.connected(event.peer)
        super()._handle(process, epoch)

    def _send(self, process, to, message, event):
        if self.names[process.member] in self.whole.muted:
            return
        if process.member in self._honest:
            super()._send(process, to, message, event)
            return
        for peer in to:
            if (until := self._withholding.until(message, peer)) <= self.now:
                super()._send(process, (peer,), message, event)
            elif until < inf:
                self.at(until, super()._send, process, (peer,), message, event)
