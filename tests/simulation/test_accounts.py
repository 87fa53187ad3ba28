"""Simulated nodes that train, crash and fetch states hold the same accounts, while these lower an attacker's weight."""

from collections import Counter
from random import Random

import pytest

from p2pnode.defence.stages import accounts
from p2pnode.node.rounds.learning import LearningReplica
from p2pnode.protocols.rounds.effects import AdoptState
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.scenario import training_settings
from p2pnode.testbed.simulation.speeds import Speeds
from tests.scenarios import scenario

STEPS = 8
SCHEDULES = "crash", "power-cut", "isolate-one"


@pytest.fixture(autouse=True)
def recorded(monkeypatch):
    """These runs are too short for the judges to halve a weight, so the record takes smaller losses too."""
    monkeypatch.setattr(accounts, "_REPORTED_BELOW", 0.8)


class Forgetful(RoundNetwork):
    """Its nodes crash amid the rounds, and keep no round before their checkpoints. So a late node fetches a state."""

    def __init__(self, seed):
        train = training_settings("digits", "consensus", STEPS, local_batch=4, momentum=0.0, lr=0.03)
        chosen = {"nodes": 5, "steps": STEPS, "train": train, "options": (("local_steps", 2), ("outer_momentum", 0.9))}
        self.events = Counter()
        super().__init__(scenario("consensus", ("noise",), SCHEDULES[seed % len(SCHEDULES)], **chosen), seed)
        self.speeds, self.random_faults = Speeds(0.1, 0.1), Random(seed)

    def _has_dropped(self, process, slot):
        return slot.step < self._work[process.disk].replica.saved.step

    def _replica(self, member, disk):
        self.events["restarts"] += disk.checkpoint is not None and disk.checkpoint[0] > 0
        return super()._replica(member, disk)

    def _check_state(self, process, job, ready):
        super()._check_state(process, job, ready)
        replica = self._work[process.disk].replica
        self.events["fetched states"] += isinstance(job, AdoptState)
        self.events["lowered"] |= bool(replica.model.accounts.lowered())
        if ready.slot.step % 2 == 0:
            replica.save()
        if 0 < ready.slot.step < STEPS - 2 and self.random_faults.random() < 0.15:
            self.schedule_crash(process.member)
            self._at_time(self.now + self.random_faults.uniform(1, 30), self.restart, process.member)


def events_of(seeds):
    events = Counter()
    for network in map(Forgetful, seeds):
        network.run()
        events += network.events
    return events


@pytest.mark.long
def test_honest_nodes_hold_one_state():
    assert events_of([4, 5]).keys() == {"restarts", "fetched states", "lowered"}


def test_simulator_notices_a_restart_that_forgets_the_accounts(monkeypatch):
    restore = LearningReplica.restore

    def forgetting(self, checkpoint):
        restore(self, checkpoint)
        self.model.accounts.table.fill(0)

    monkeypatch.setattr(LearningReplica, "restore", forgetting)
    with pytest.raises(Violation, match="another state"):
        events_of([4, 5])
