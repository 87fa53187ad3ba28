"""A node that lags while its peers finish gets their last model, or gives up. It never waits forever."""

import pytest

from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from tests.scenarios import scenario
from tests.simulation.lagging import LAGGARD, Impatient, Lagging

pytestmark = pytest.mark.long


def all_finish(network):
    network.run()
    return network.finished == set(network.scenario.honest)


@pytest.mark.parametrize("seed", [7, 10, 20, 21, 27])
def test_slow_node_skips_to_the_end_before_its_peers_leave(seed):
    assert all_finish(Lagging("slow", seed))


@pytest.mark.parametrize("seed", [51, 501])
def test_node_that_lags_while_all_restart_does_not_postpone_its_skip_past_their_end(seed):
    assert all_finish(Lagging("restarts", seed))


@pytest.mark.parametrize(("recipe", "nodes"), [("trimmed", 5), ("monna", 6)])
@pytest.mark.parametrize("fault", ["slow", "restarts"])
def test_every_honest_node_finishes_under_each_attack(fault, recipe, nodes):
    assert all(all_finish(Lagging(fault, seed, recipe, nodes=nodes)) for seed in range(0, 10, 2))


@pytest.mark.parametrize("seed", [8, 14])
def test_nodes_give_up_if_the_last_vector_comes_after_their_peers_have_left(seed):
    network = Lagging("too slow", seed)
    network.run()
    assert network.gave_up


class WithoutBytes(Impatient, RoundNetwork):
    """The laggard gets every message, but no update and no state."""

    _troubles = ("",)

    def _vector_arrives(self, process, *more):
        if process.member != LAGGARD:
            super()._vector_arrives(process, *more)


def test_member_of_consensus_gives_up_if_its_peers_leave_before_it_has_their_state():
    network = WithoutBytes(scenario("consensus", nodes=4, steps=2), seed=0)
    network.run()
    assert network.gave_up == {LAGGARD}
