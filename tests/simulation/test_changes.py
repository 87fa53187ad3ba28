"""The simulator finds what a weaker rule for changes breaks, and what a restored backup beyond f breaks."""

from dataclasses import replace

import pytest

from p2pnode.config import changes
from p2pnode.protocols.reconfiguration import Reconfiguration
from p2pnode.testbed.simulation.rounds.backups import Backups
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.rounds.proposals import possible_changes
from p2pnode.testbed.simulation.scenario import RESTORED, TWINS
from p2pnode.testbed.simulation.sweep import (
    NOISE_ATTACKS_IN_TURN,
    NOISE_PARAMETERS_IN_TURN,
    PARAMETERS_IN_TURN,
    PLACEMENTS_IN_TURN,
    ROUND_ATTACKS_IN_TURN,
    ROUND_SCHEDULES_IN_TURN,
    Sweep,
    run_one,
)
from p2pnode.training.differential_privacy.ledger import Ledger

pytestmark = pytest.mark.long


SEEDS = 200
"""To search for a violation. A test's first seed has it, until the protocol's messages change."""


def sweep_of(nodes, attacks, f=1, parameters=PARAMETERS_IN_TURN, **choices):
    """Returns a sweep with f Byzantine members, and the defaults of `p2pnode simulate --recipe consensus`."""
    drawn = {"placements": PLACEMENTS_IN_TURN, "parameters": parameters}
    return Sweep(nodes, f, f, "consensus", tuple(attacks), ROUND_SCHEDULES_IN_TURN, 2, **drawn, **choices).checked()


def without_twins(attacks):
    return tuple(one for one in attacks if TWINS not in one)


def any_change():
    return sweep_of(4, without_twins(ROUND_ATTACKS_IN_TURN), changes=possible_changes(4, 1, 1))


def lower_f_under_shared_noise():
    options = (("secure_aggregation", True), ("shared_noise", True))
    attacks = without_twins(NOISE_ATTACKS_IN_TURN)
    return sweep_of(5, attacks, 1, NOISE_PARAMETERS_IN_TURN, options=options, changes=("lower-f",))


def broken(sweep, seed):
    """Returns the guarantee that a run breaks, if it breaks one."""
    return next((one.found.partition(":")[0] for one in run_one(sweep, seed).broken), None)


def seed_that_breaks(guarantee, sweep, first):
    seed = next((seed for seed in range(first, first + SEEDS) if broken(sweep, seed) == guarantee), None)
    assert seed is not None, f"no run breaks {guarantee}"
    return seed


def accepts_stops_that_lie_far_apart(patch):
    patch.setattr(Reconfiguration, "_spread", property(lambda _: 160))


def plans_the_next_network_as_a_new_run(patch):
    patch.setattr(Ledger, "_continued", lambda *_: None)


def lowers_f_without_a_proof(patch):
    require_same_trust = changes._require_same_trust

    def as_if_all_had_lied(genesis, changed, _):
        require_same_trust(genesis, changed, [member.name for member in genesis.members])

    patch.setattr(changes, "_require_same_trust", as_if_all_had_lied)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("mutate", "make_sweep", "guarantee", "first"),
    [
        (accepts_stops_that_lie_far_apart, any_change, "late change", 8),
        (plans_the_next_network_as_a_new_run, any_change, "no refusal", 30),
        (lowers_f_without_a_proof, lower_f_under_shared_noise, "bound", 428),
        (lowers_f_without_a_proof, lower_f_under_shared_noise, "one coin", 144),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_weaker_rule_breaks_a_guarantee_that_the_real_one_keeps(monkeypatch, mutate, make_sweep, guarantee, first):
    sweep = make_sweep()
    with monkeypatch.context() as patch:
        mutate(patch)
        seed = seed_that_breaks(guarantee, sweep, first)
    tally = run_one(sweep, seed)
    assert (tally.broken, tally.excused) == ([], 0)


@pytest.mark.parametrize("attacks", [("split", "equivocate"), (TWINS,)], ids=",".join)
def test_restored_backup_beside_a_liar_is_tolerated_within_f(attacks):
    sweep = sweep_of(7, [(RESTORED, *attacks)], f=2)
    restores = 0
    for seed in range(5):
        network = RoundNetwork(sweep.scenario(seed), seed)
        network.run()
        restores += sum(backups.restores for backups in network.backups.values())
    assert restores >= 5


def test_restored_backup_and_a_liar_beyond_f_get_two_updates_of_one_member_certified(monkeypatch):
    sweep = replace(sweep_of(4, [(RESTORED, TWINS)]), byzantine=2, beyond_the_bound=True).checked()
    seed = seed_that_breaks("consistency", sweep, 248)
    monkeypatch.setattr(Backups, "due", lambda _: None)
    assert broken(sweep, seed) != "consistency"
