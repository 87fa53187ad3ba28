"""Simulates a whole set: the main run, its changes, and the runs that each leave one site out. A seed determines all.

The liars are in all runs at once. They withhold any messages from any members, name any network, forge decisions,
and reveal a true one when they like. Proposals are open, and may lack only their approvals. In half of the seeds,
honest sites also crash or lose their links, mostly at the end of a run.
"""

from asyncio import sleep
from collections import Counter
from functools import lru_cache
from heapq import heappop, heappush
from itertools import count
from math import inf
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from unittest.mock import patch

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.node_config import START_WAIT_S
from p2pnode.network.codec import encode
from p2pnode.node.events import OwnerApproves
from p2pnode.storage.proposals import approve
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.rounds.consortium import Terms, first_genesis
from p2pnode.testbed.simulation.schedules import TIMELY_SCHEDULE
from p2pnode.testbed.simulation.sweep import Sweep
from tests.simulation.sets.lies import forged_decision, some_time
from tests.simulation.sets.run import Run
from tests.simulation.sets.sites import Site

STEPS = 2

DIAL_S = 20.0
"""Members without a link try to open one so often."""

QUIET_S = 10 * START_WAIT_S
"""The set has stalled if no site has entered a run for so long, and no fault lasts. Any one wait is shorter."""

ENTRIES_MAX = 60
"""A site that enters more runs goes round in circles. Two sets of seven have 16."""

FORGERIES = 200
"""A liar that forges decisions offers at most so many."""

ATTACKS = ((), (), (), ("stall",), ("equivocate",), ("censor",), ("just-in-time",), ("selective",), ("false-state",))

_REMEMBERED_HASH = property(lru_cache(4096)(Genesis.network.fget))
"""The homes of one set would compute the hashes of a few networks thousands of times."""


class Liar:
    """What a Byzantine member says to the sites that ask it, outside the links of the runs."""

    def __init__(self, whole, forging):
        self._whole = whole
        self._reveals_at = {name: whole.random.choice((inf, some_time(whole.random))) for name in whole.sites}
        self._names_networks = whole.random.random() < 0.5
        self._named = {}
        self._forging = forging
        self._forgeries_left = forging.choice((0, 0, FORGERIES))

    def _reveals(self, run, asker):
        return run.decision is not None and self._whole.now >= self._reveals_at[asker]

    def decision_after(self, network, asker):
        if (run := self._whole.runs.get(network)) is None:
            return None
        if self._reveals(run, asker):
            return encode(run.decision)
        if not self._forgeries_left or self._forging.random() < 0.5:
            return None
        self._forgeries_left -= 1
        self._whole.events["forged decisions"] += 1
        return forged_decision(self._forging, run)

    def last_vouch(self, _network):
        return None

    def network_for(self, site):
        """Returns the network that it names to this site, or None if it keeps to its link."""
        random = self._whole.random
        if self._reveals(site.main, site.name):
            return self._whole.after(site.main).network
        if self._names_networks and (site not in self._named or random.random() < 0.01):
            self._named[site] = random.choice([None, site.main.network, *site.main.later])
        if self._forgeries_left and self._forging.random() < 0.1:
            return self._forging.randbytes(len(site.main.network))
        return self._named.get(site)


class WholeSet:
    """One seed. `events` counts what happened in it, so that a search can show what it has reached."""

    def __init__(self, seed):
        self.random = random = Random(f"set {seed}")
        n, f = random.choice(((4, 1), (4, 1), (4, 1), (4, 1), (5, 1), (5, 1), (7, 2)))
        genesis = first_genesis(Terms(n, f, 0, False, STEPS)).model_copy(update={"leave_one_out": True})
        if Random(f"stops {seed}").random() < 0.3:
            genesis = genesis.model_copy(update={"keep_best": True, "stop_after": 2})
        names = [member.name for member in genesis.members]
        self.liars = set(random.sample(names, f))
        self.scenario = Sweep(n, f, f, "consensus", (random.choice(ATTACKS),), (TIMELY_SCHEDULE,), STEPS).scenario(seed)
        self.train_s = random.choice((1.0, 10.0, 300.0))
        self.now, self.events = 0.0, Counter()
        self._heap, self._posted, self.runs, self._entries = [], count(), {}, 0
        self._quiet_from = self._moved_at = 0.0
        self._faults_left = random.choice((0, 0, 0, 2, 4, 8))
        self._is_timely = not self._faults_left
        self._cut_off, self.muted = Counter(), set()
        self.sites = {}
        self.first = self.run_of(genesis)
        self.sites = {name: Site(self, name, self.first) for name in names if name not in self.liars}
        self._talkers = {name: Liar(self, Random(f"forgeries {seed} {name}")) for name in sorted(self.liars)}
        self._propose(self.first)

    def _propose(self, run):
        """Opens a proposal: any change of the first network, or an early stop of a run that leaves a site out."""
        random, committee = self.random, run.genesis.committee
        changes = [{"lr": 0.5}, {"steps": STEPS + 2}]
        changes += [{"remove": (random.choice(run.names),)}] * (committee.n > 3 * committee.f + 1)
        change = random.choice(changes) if run is self.first else {"steps": STEPS - 1}
        run.proposal = ChangeDocument(network=run.network.hex(), **change)
        short, honest = committee.echo_quorum - committee.f, [name for name in run.names if name in self.sites]
        for name in random.sample(honest, random.choice((0, short, short, short, len(honest)))):
            self.at(self.now + random.choice((0.0, 0.0, 0.0, some_time(random))), self._approve, self.sites[name], run)
        late = self.now + random.choice((0.0, STEPS * self.train_s)) + some_time(random)
        for name in sorted(self.liars.intersection(run.names)):
            self.at(late, run.post, name, OwnerApproves(run.proposal.encoded))

    def _approve(self, site, run):
        approve(site.home, run.proposal)

    # What the runs and the sites use.

    def at(self, time, action, *arguments):
        heappush(self._heap, (time, next(self._posted), action, arguments))

    def run_of(self, genesis, before=None):
        if genesis.network not in self.runs:
            self.runs[genesis.network] = run = Run(self, genesis, before)
            for name in sorted(self.liars.intersection(run.names)):
                if before is not None:
                    before.save(name)
                self.at(self.now, run.start, name)
            if genesis.left_out is not None and genesis.may_stop_early and before is None:
                self._propose(run)
        return self.runs[genesis.network]

    def after(self, run):
        if run.following is None:
            genesis = next_genesis(run.genesis, run.proposal, run.decision.change.step, decided=True)
            run.following = self.run_of(genesis, run)
        return run.following

    def has_left(self, name, run):
        return name in self.liars or run in self.sites[name].left

    def load_s(self):
        return self.random.choice((0.1, 1.0, 30.0))

    def can_reach(self, one, other):
        return not (self._cut_off[one] or self._cut_off[other])

    def answering(self, name, asker):
        """Returns the node or liar that answers if the site `asker` dials this member, or None."""
        if not self.can_reach(name, asker):
            return None
        if name in self.liars:
            return self._talkers[name]
        return self.sites[name].node if asker in self.sites[name].run.names else None

    def progressed(self):
        self._moved_at = self.now
        self._quiet_from, self._entries = max(self._quiet_from, self.now), self._entries + 1
        if self._entries > ENTRIES_MAX * len(self.sites):
            raise Violation("liveness", f"the sites go round in circles: {self._places()}")

    # Faults of honest sites.

    def may_fail(self, site):
        """The site is about to sign the model of a run. It may fail now, and receive for a moment longer."""
        if self._faults_left and site.name not in self.muted and self.random.random() < 0.2:
            self._faults_left -= 1
            self.muted.add(site.name)
            self.at(self.now + 0.1, self._fail, site)

    def _fail(self, site):
        self.muted.discard(site.name)
        until = self.now + max(some_time(self.random), some_time(self.random))
        self._quiet_from = max(self._quiet_from, until)
        self.events["outages"] += 1
        if self.random.random() < 0.7:
            self._cut(site, 1)
            self.at(until, self._cut, site, -1)
        elif site.is_on:
            site.crash()
            self.at(until, site.start)

    def _cut(self, site, outages):
        self._cut_off[site.name] += outages
        site.run.relink(site.name)

    # The run.

    def _dial(self):
        for site in self.sites.values():
            for peer in self.sites.values():
                if site.node and site.run is not peer.run and self.answering(peer.name, site.name):
                    site.node.in_other_network(peer.name, peer.run.network)
            for name, liar in self._talkers.items():
                if site.node and self.can_reach(site.name, name) and (network := liar.network_for(site)):
                    site.node.in_other_network(name, network)
        self.at(self.now + DIAL_S, self._dial)

    def _run_until_quiet(self):
        while not all(site.has_ended for site in self.sites.values()) and self.now < self._quiet_from + QUIET_S:
            self.now, _, action, arguments = heappop(self._heap)
            action(*arguments)

    def run(self):
        """Raises `Violation` unless the honest sites end with one set.

        As in a single run, a decision may come to light only after some sites have ended. Their owners then repeat the
        command.
        """
        with (
            TemporaryDirectory() as folder,
            patch("p2pnode.system.files.flush", lambda *_, **__: None),  # No site crashes within a write to its home.
            patch.object(Genesis, "network", _REMEMBERED_HASH),
            patch("asyncio.sleep", self._pause),
        ):
            self._run_in(Path(folder))

    def _pause(self, seconds):
        """A node looks for its owner's files every second. Here it looks ever more rarely while no site moves."""
        return sleep(max(seconds, (self.now - self._moved_at) / 4))

    def _run_in(self, folder):
        for site in self.sites.values():
            site.make_home(folder)
            site.start()
            if self._faults_left and self.random.random() < 0.2:
                self._faults_left -= 1
                self.at(some_time(self.random), self._fail, site)
        self._dial()
        self._run_until_quiet()
        ended = [site for site in self.sites.values() if site.has_ended and not site.is_removed]
        if ended and len({site.main for site in self._members()}) > 1:
            self.events["commands repeated"] += 1
            for site in ended:
                site.start()
            self._run_until_quiet()
        self._check()

    def _members(self):
        """Returns the honest sites of the last main run that any of them has entered."""
        last = max((site.main for site in self.sites.values()), key=lambda run: run.before is not None)
        return [site for site in self.sites.values() if site.name in last.names]

    def _check(self):
        sites = self._members()
        if len(mains := {site.main for site in sites}) > 1:
            raise Violation("one history", f"the honest sites are split between two sets: {self._places()}")
        (main,) = mains
        runs = [main, *map(self.run_of, main.later.values())]
        self.events["changed main runs"] += main is not self.first
        self.events["late stops"] += sum(run.decision is not None for run in runs[1:])
        if not any(site.has_ended and site.run_of(runs[-1].genesis) in site.finished for site in sites):
            raise Violation("liveness", f"the set is never finished: {self._places()}")
        for run in runs:
            networks = [run] if run is main or run.following is None else [run, run.following]
            if len({model for one in networks for model in one.round_checks._certified.values()}) != 1:
                raise Violation("one model", f"the honest sites do not certify one model {self._name(run)}")
        self.events["late for the end"] += sum(not site.has_ended for site in sites)
        if self._is_timely:
            self._check_timely(sites, runs)

    def _check_timely(self, sites, runs):
        """No honest site has failed. So each has all models, and counts with all its local steps in each of them.

        A change is no start, so the rounds that follow one do not wait for a site.
        """
        for run in runs:
            finished = [site for site in sites if site.has_ended and site.run_of(run.genesis) in site.finished]
            if lacking := [site.name for site in sites if site not in finished]:
                raise Violation("inclusion", f"{lacking} do not finish {self._name(run)}")
            if run.before is not None:
                continue
            run.round_checks.included(run.scenario.honest, run._plan.first)
            if run.hurried:
                raise Violation("timing", f"{sorted(run.hurried)} cut their training short {self._name(run)}")
            # Liars may use the whole wait at the start, and then the patience of the round.
            if (seconds := run.first_decided_at - run.entered_at) > START_WAIT_S + 3 * self.train_s + 30:
                raise Violation("timing", f"the first round takes {seconds:.0f} s {self._name(run)}")

    def _name(self, run):
        genesis = run.genesis
        main = genesis.network.hex() if genesis.left_out is None else genesis.left_out.main
        which = "first" if main == self.first.network.hex() else "changed"
        return f"in the {which} main run" + (f" without {genesis.left_out_name}" if genesis.left_out else "")

    def _places(self):
        return "; ".join(f"{one.name} {'ended ' * one.has_ended}{self._name(one.run)}" for one in self.sites.values())
