"""Forecasts follow from the documented formulas and a given calibration."""

from dataclasses import replace

import pytest

from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.testbed.planning.cost_model import (
    CARRYING,
    HANDLING,
    ON_A_LINK,
    SETTLING,
    TAKING,
    Calibration,
    Workload,
    bits_per_second,
    memory,
    share,
    step_seconds_colocated,
    step_seconds_distributed,
    tally,
    tolerated,
)
from p2pnode.testbed.simulation.cost import of_step
from p2pnode.testbed.simulation.scenario import Scenario
from tests.raising import raises

FREE = Calibration(
    gradient=0.0,
    aggregating={("judged-trimmed-mean", 5): 0.0, ("mean", 5): 0.0},
    signing=0.0,
    checking=0.0,
    hashing=0.0,
    carrying=0.0,
    message=0.0,
    evaluation=0.0,
    cores=2.0,
)
"""A machine that needs no time."""


def network(name="trimmed", n=5, f=1, steps=100, evaluations=20, **chosen):
    committee = Committee(n, f)
    return Workload(committee, build_recipe(name, committee, **chosen), 1000, steps, evaluations)


def test_circles_cost_the_same_in_any_network():
    small, large = (network("circles", n=n, f=10) for n in (200, 1000))
    assert tally(small) == tally(large)
    assert (tally(large).messages, tally(large).vectors, tally(large).checked) == (4 * 64, 64 * 4 * 1000, 64)
    assert memory(small) == memory(large)
    [circles] = tolerated(large)
    assert (circles["tolerates"], circles["needs"]) == (
        55,
        "at most 11 of 65 in each circle, with probability 99.99%",
    )


def test_operations_match_the_documented_formulas():
    counts = tally(network())
    assert (counts.messages, counts.vectors, counts.signed) == (4 * 4, 4 * 4 * 1000, 3)
    assert counts.checked == 4 * (1 + 1)
    unsigned = of_step(Scenario(5, 0, 1, network().recipe, (), (), "", 100), 1000, 99).bytes // 5
    assert counts.bytes == unsigned + 4 * 4 * 3 * 32, "4 echoes and 3 in each certificate carry 3 names"
    plain = tally(network("dsgd", f=0))
    assert (plain.messages, plain.signed, plain.checked) == (4, 1, 4)
    many = tally(network("trimmed", n=16, f=3))
    assert (many.signed, many.checked) == (1 + 2 + 3, 15 * 3)
    one_by_one = tally(network("trimmed", n=300, f=60))
    assert (one_by_one.signed, one_by_one.checked) == (300, 299 * (1 + 239))
    unsigned = of_step(Scenario(300, 0, 60, network("trimmed", n=300, f=60).recipe, (), (), "", 100), 1000, 99)
    assert one_by_one.bytes == unsigned.bytes // 300


def test_half_precision_halves_traffic_but_not_memory():
    assert tally(network(wire="bfloat16")).vectors == 2 * 4 * 1000
    assert memory(network(wire="bfloat16")) == memory(network())


def test_slices_divide_traffic_and_the_memory_for_peers():
    committee = Committee(5, 1)
    recipe = build_recipe("trimmed", committee, slices=4)
    sliced = Workload(committee, recipe, recipe.vector_length(1000), 100, 20)
    assert tally(sliced).vectors == 4 * 1000
    assert memory(sliced) == (4 * 4000 + 5 * 1000, 4 * 4000 + 9 * 1000)


def test_memory_matches_the_documented_number_of_vectors():
    assert memory(network()) == (4000 * (5 + 4), 4000 * (2 * 5 + 3))
    assert memory(network(broadcast="reliable")) == memory(network())


@pytest.mark.parametrize(
    ("piece", "each"),
    [
        ({"gradient": 1.0}, 1.0),
        ({"aggregating": {("judged-trimmed-mean", 5): 1.0}}, 1.0),
        ({"signing": 1.0}, 3.0),
        ({"checking": 1.0}, 8.0),
        ({"hashing": 1.0}, 5 * 4000.0),
        ({"carrying": 1.0}, CARRYING * 4 * 4000.0),
        ({"message": 1.0}, HANDLING * 16 + TAKING * 4 + SETTLING),
        ({"evaluation": 1.0}, 20 / 100),
    ],
)
def test_colocated_nodes_share_the_cores(piece, each):
    assert step_seconds_colocated(network(), replace(FREE, **piece)) == pytest.approx(5 * each / 2)


@pytest.mark.parametrize(("gpus", "seconds"), [(1, 5.0), (2, 3.0), (5, 1.0)])
def test_nodes_of_one_gpu_take_turns_however_many_cores_there_are(gpus, seconds):
    assert step_seconds_colocated(network(), replace(FREE, gradient=1.0, cores=64.0, gpus=gpus)) == seconds


def test_a_step_takes_at_least_the_time_of_one_node():
    assert step_seconds_colocated(network(), replace(FREE, gradient=1.0, cores=64.0)) == pytest.approx(1.0)


def test_distributed_steps_wait_for_the_slower_of_link_and_processor():
    transfer = ON_A_LINK * 8 * tally(network()).bytes
    machine = replace(FREE, gradient=1.0, signing=0.5)
    assert step_seconds_distributed(network(), machine, transfer / 10) == pytest.approx(1.0 + 10.0)
    assert step_seconds_distributed(network(), machine, transfer / 0.1) == pytest.approx(1.0 + 3 * 0.5)
    stale = network(staleness=1)
    assert step_seconds_distributed(stale, machine, transfer / 10) == pytest.approx(10.0)


def test_each_exchange_has_a_theorem():
    (one,) = tolerated(network(n=9))
    assert (one["needs"], one["tolerates"]) == ("n ≥ 4f+1", 2)
    assert "2008.00742" in one["source"]
    (none,) = tolerated(network("dsgd", f=0))
    assert (none["needs"], none["tolerates"]) == ("f = 0", 0)
    assert len(tolerated(network("guanyu", n=9))) == 3


def test_bandwidths_are_parsed():
    assert bits_per_second("1Gbit") == 1e9
    assert bits_per_second("2.5Mbit") == 2.5e6
    for wrong in ("1", "0Mbit", "1GB", "-1Mbit"):
        with raises("plan.invalid-bandwidth", match="100Mbit.*1Gbit"):
            bits_per_second(wrong)


def test_consensus_carries_and_holds_encoded_updates_of_all_members():
    rounds, steps = (replace(network(name), length=10**6) for name in ("consensus", "trimmed"))
    assert 0.125 * tally(steps).bytes < tally(rounds).vectors < tally(rounds).bytes < 0.14 * tally(steps).bytes
    assert memory(rounds)[0] == 3 * 4 * 10**6 + 5 * tally(rounds).vectors // 4
    assert [count for _, count in rounds.aggregations] == [5]


def test_round_of_a_large_model_writes_its_updates_and_a_share_of_a_checkpoint():
    rounds = replace(network("consensus"), length=10**9)
    machine = replace(FREE, aggregating=dict.fromkeys(rounds.aggregations, 0.0), writing=1.0)
    assert share(rounds, machine).journal == pytest.approx(5 * rounds.held_bytes + 8e9 / 6)
    assert memory(rounds, in_place=False)[0] - memory(rounds)[0] == 4e9


@pytest.mark.parametrize(
    ("chosen", "vectors"),
    [
        ({}, [5]),
        ({"patience": 0.0}, [4]),
        ({"rounds": 2}, [5, 4]),
        ({"rounds": 2, "patience": 9.0}, [5, 5]),
        ({"name": "monna", "n": 6}, [5]),
    ],
)
def test_node_aggregates_all_vectors_in_the_sub_rounds_in_which_it_waits(chosen, vectors):
    planned = network(**chosen)
    machine = replace(FREE, aggregating={(rule, count): count for rule, count in planned.aggregations})
    assert share(planned, machine).aggregating == sum(vectors)
