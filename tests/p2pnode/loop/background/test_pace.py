import pytest
import torch

from p2pnode.loop.background.pace import StepsPerRound
from tests.loops import EXACT, Loop, a_model, codes_of, homes_for, results, started, warnings_of


@pytest.mark.parametrize(("steps", "rounds"), [(80, 32), (320, 8), (101, 7), (7, 7)])
def test_steps_are_spread_evenly_and_add_up(steps, rounds):
    pace, taken = StepsPerRound(steps, rounds), []
    for t in range(rounds):
        taken.append(pace.local_steps(t, sum(taken)))
    assert (sum(taken), max(taken) - min(taken) <= 1) == (steps, True)


def test_hurried_site_catches_up_and_a_restarted_one_does_not():
    hurried = StepsPerRound(100, 5)
    assert [hurried.local_steps(0, 0), hurried.local_steps(1, 12)] == [20, 22]
    assert StepsPerRound(100, 5).local_steps(3, 0) == 20


@pytest.mark.parametrize(("steps", "rounds", "first"), [(80, 32, 0), (80, 32, 5), (101, 7, 0), (101, 7, 3), (7, 7, 0)])
def test_script_that_restarts_in_any_round_takes_the_same_steps_in_the_later_ones(steps, rounds, first):
    def spread(start):
        pace, taken = StepsPerRound(steps, rounds, network_start=first), []
        for t in range(start, rounds):
            taken.append(pace.local_steps(t, sum(taken)))
        return taken

    whole = spread(first)
    assert sum(whole) == steps - steps * first // rounds
    assert all(spread(t) == whole[t - first :] for t in range(first, rounds))


def test_released_arguments_keep_their_places_and_names():
    assert StepsPerRound(100, 5).left(first_round=2) == 60
    assert StepsPerRound(100, 5, 40).local_steps(t=0, counted=0) == 12


def train(home, model, steps):
    """The rounds in which each step fell."""
    loop, rounds = Loop(model, steps), []
    with loop.attach(home, steps=steps) as network:
        for _ in range(steps):
            rounds.append(network.round)
            loop.train()
    return [rounds.count(t) for t in range(network.rounds)], loop.vector


@pytest.mark.long
def test_sites_of_unequal_size_all_take_their_steps(tmp_path):
    homes = homes_for(model := a_model(), tmp_path, 3, training={"loop_rounds": 3}, **EXACT)
    ends = results(started(train, home, model, steps) for home, steps in zip(homes, (11, 30, 4), strict=True))
    assert [counts for counts, _ in ends] == [[4, 4, 3], [10, 10, 10], [2, 1, 1]]
    assert torch.equal(ends[0][1], ends[1][1])
    assert [warnings_of(home) for home in homes] == [[], [], []]


@pytest.mark.long
def test_genesis_of_trimmed_can_spread_the_steps_too(tmp_path):
    [home] = homes_for(model := a_model(), tmp_path, training={"loop_rounds": 3}, name="trimmed")
    assert train(home, model, 30)[0] == [10, 10, 10]


@pytest.mark.long
@pytest.mark.parametrize("training", [{}, {"loop_rounds": 2}], ids=["chosen rounds", "more rounds"])
def test_other_networks_keep_their_local_steps(tmp_path, training):
    [home] = homes_for(model := a_model(), tmp_path, training=training, **EXACT)
    assert train(home, model, 30)[0] == [4, 4, 4]
    assert codes_of(home)[0] == "attach.too-few-rounds"
