"""The searches of rounds run the real drivers, and notice a driver that lets a power cut lose a promise."""

from collections import Counter

import pytest

from p2pnode.node.rounds.round_driver import ConsensusDriver, RoundDriver
from p2pnode.node.runtime.driver import Drivers
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.sweep import Sweep

ATTACKS = (("equivocate",), ("stall",), ("selective",))


class Aimed(RoundNetwork):
    """Beside the faults of its schedule, a node may lose its power while it writes or sends a batch signature."""

    def __init__(self, scenario, seed):
        self.restarts = Counter()
        """How often honest nodes restarted, and in which states. It shows what a search has reached."""
        super().__init__(scenario, seed)

    def _restore(self, process):
        if process.member in self._honest:
            disk = process.disk
            self.restarts["all"] += 1
            self.restarts["lost records"] += disk.log.dirty
            self.restarts["lost a batch signature"] += disk.has_unflushed_batch
            self.restarts["in a round with a batch signature"] += process.rounds.position.step in disk.batched.values()
        super()._restore(process)

    def _run_batch(self, process, actions):
        if fails := process.disk.has_unflushed_batch and process.member in self._honest and self.random.random() < 0.25:
            process.crash_after = self.random.choice((0, 0, 1, 2))
        super()._run_batch(process, actions)
        if fails:
            self._stop(process)
            self._at_time(self.now + self.speeds.message_s, self.restart, process.member)

    def _timely(self):
        """The faults last to the end, so no round needs to be in time."""
        return set(), self._plan.final


def search(seeds, nodes=4, **chosen):
    """Raises the first violation, or counts what the runs have reached. Large models make nodes forget rounds early."""
    sweep = Sweep(nodes, 1, 1, "consensus", ATTACKS, ("power-cut", "crash"), 4, parameters=(0, 10**9), **chosen)
    reached = Counter()
    for seed in seeds:
        network = Aimed(sweep.scenario(seed), seed)
        network.run()
        reached += network.restarts
        reached["fetched a state"] += network.round_checks.adoptions
        reached["forgot rounds"] += any(log.forgotten for log in network.round_checks.logs.values())
    return +reached


def test_guarantees_hold_although_power_cuts_meet_batch_signatures_and_unflushed_records():
    reached = search(range(12))
    assert reached.keys() >= {"lost records", "lost a batch signature", "fetched a state", "forgot rounds"}, reached
    assert reached["in a round with a batch signature"] >= 5


def test_guarantees_of_masks_hold_over_power_cuts():
    assert search(range(2), nodes=5, options=(("secure_aggregation", True),))["all"]


def decides_on_the_flush_before_it_adds_the_votes(patch):
    keep = RoundDriver.keep

    def early(self, actions):
        was_dirty = self._work.log.dirty
        keep(self, actions)
        self._must_flush &= was_dirty

    patch.setattr(RoundDriver, "keep", early)


def never_flushes_the_journal(patch):
    patch.setattr(Drivers, "_flush", lambda self: self.all[0].flush())


def flushes_the_journal_first(patch):
    patch.setattr(Drivers, "_flush", lambda self: (self._signer.flush(), self.all[0].flush()))


def deletes_votes_before_it_raises_the_floor(patch):
    forget = ConsensusDriver._forget
    patch.setattr(ConsensusDriver, "_forget", lambda self, step: (self._work.log.forget(step), forget(self, step)))


@pytest.mark.parametrize(
    ("mutate", "found"),
    [
        (decides_on_the_flush_before_it_adds_the_votes, "acts on votes that a power cut would lose"),
        (never_flushes_the_journal, "sends before its signatures are on its disk"),
        (flushes_the_journal_first, "reaches the disk before the records"),
        (deletes_votes_before_it_raises_the_floor, "in which it may still sign"),
    ],
)
def test_search_notices_the_mutant(monkeypatch, mutate, found):
    mutate(monkeypatch)
    with pytest.raises(Violation, match=found):
        search(range(12))
