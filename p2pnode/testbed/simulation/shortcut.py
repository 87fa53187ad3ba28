"""Trains a scenario in the harness, where that gives the simulator's model in about half the time."""

from p2pnode.config.consensus import PATIENCE_S
from p2pnode.protocols.header import PeerId
from p2pnode.testbed.attacks.false_sizes import lie_among
from p2pnode.testbed.attacks.registry import INVALID_VECTORS, ON_SIZES, parse
from p2pnode.testbed.attacks.strategies import strategy_of
from p2pnode.testbed.harness.consensus import Consensus
from p2pnode.testbed.harness.lockstep import Colluders, run_in_lockstep
from p2pnode.testbed.harness.tasks import TaskSites
from p2pnode.testbed.simulation.learners import ComputeConfig, SharedMixer, SharedTraining
from p2pnode.testbed.simulation.outcome import Measurements, Outcome
from p2pnode.testbed.simulation.scenario import ADJACENT, SIMULATED_ATTACKS, Scenario
from p2pnode.testbed.simulation.schedules import RUSHING_SCHEDULE


def fits_harness(scenario: Scenario) -> bool:
    """Returns whether the scenario is an undisturbed `consensus` without masks, under one attack on vectors.

    In the asynchronous recipes, an attacker forecasts the honest vectors that the harness would show it.
    """
    consensus, train = scenario.recipe.consensus, scenario.train
    if consensus is None or train is None or consensus.collusion or scenario.recipe.overlap or scenario.keep_best:
        return False
    is_undisturbed = scenario.schedule in ("random", RUSHING_SCHEDULE) and scenario.placement == ADJACENT
    if not is_undisturbed or scenario.beyond_the_bound or train.clip_samples is not None:
        return False
    if scenario.recipe.patience_s < PATIENCE_S:  # A round may then end without the last updates.
        return False
    attacks = [one for one in scenario.attacks if one not in ON_SIZES]
    if len(attacks) != 1 or attacks[0] in SIMULATED_ATTACKS or attacks[0] in INVALID_VECTORS:
        return False
    strategy = strategy_of(parse(attacks[0]))
    return strategy is not None and (strategy.wants_peers or not strategy.wants_own)


def in_harness(scenario: Scenario, seed: int, machine: ComputeConfig) -> Outcome:
    """Returns the final scores of a scenario that `fits_harness`. Only the attackers' random numbers may differ.

    Raises:
        NonFinite: if a site diverges. A node would abstain from that round.
    """
    recipe, train, committee, steps = scenario.recipe, scenario.train, scenario.committee, scenario.steps
    assert train is not None
    shared = SharedTraining(scenario, seed, committee.f, SharedMixer(), machine)
    trainers = [shared.trainer(member, scenario.attacks_of(member)) for member in committee.members]
    sites = TaskSites(trainers, scenario.honest, reads_sizes=scenario.states_sizes)
    lie = lie_among(scenario.attacks)
    network = Consensus(sites, recipe, train, committee, lie, seed=seed, attackers_are_nodes=True)
    attackers_seed = seed * 1024 + len(scenario.honest)  # as the first Byzantine node's
    colluders = Colluders(
        scenario.attacks, scenario.byzantine, committee, recipe.exchanges[0].rule, steps, attackers_seed
    )
    for _ in run_in_lockstep(network, colluders, steps):
        pass
    return Measurements(shared.cohort.evaluate, 1, 0, None).outcome({PeerId(0): network.vector})
