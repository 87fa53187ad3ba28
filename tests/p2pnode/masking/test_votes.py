from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.masking.scheme import VOTES
from p2pnode.masking.votes import RISE, length_of, median, step_of, usual_length

STEPS = st.integers(0, 6) | st.integers(0, VOTES - 1)


def histogram(votes):
    counts = [0] * VOTES
    for step, sign in votes:
        counts[step] += sign
    return counts


def test_each_step_is_its_own_nearest_and_the_ends_take_the_rest():
    assert [step_of(length_of(step)) for step in range(VOTES)] == list(range(VOTES))
    assert [step_of(length) for length in (0, 1e-45, 1, 1e40)] == [0, 1, 640, VOTES - 1]
    assert length_of(648) == 2**0.5


def test_median_of_honest_votes():
    assert median(histogram((step, 1) for step in (1, 2, 3, 4, 5)), 5, 1) == length_of(3)
    assert median(histogram((step, 1) for step in (1, 2, 3, 4)), 4, 1) == length_of(3)


@pytest.mark.long
@pytest.mark.hypothesis
@given(st.lists(STEPS, min_size=1, max_size=6), st.lists(st.tuples(STEPS, st.sampled_from([-1, 1])), max_size=3))
def test_false_votes_keep_the_median_among_the_honest_ones(honest, false):
    for f in range(len(false), 4):
        found = median(histogram([*((step, 1) for step in honest), *false]), len(honest) + len(false), f)
        assert found <= length_of(max(honest))
        assert len(honest) <= f or found >= length_of(min(honest))


@pytest.mark.parametrize("f", range(1, 5))
def test_false_votes_and_one_accident_neither_raise_nor_hold_down_the_usual_length(f):
    random = Random(f)
    for _ in range(400):
        honest = sorted(random.randrange(1, VOTES) for _ in range(random.randint(f + 1, 2 * f + 4)))
        steps = 0, *honest, VOTES - 1
        false = [(random.choice(steps), random.choice((1, 1, -1))) for _ in range(random.randint(0, f))]
        voters, bound = len(honest) + len(false), length_of(random.choice(steps[1:]))
        votes = histogram([*((step, 1) for step in honest), *false])
        found, shortest, second = usual_length(votes, voters, f, bound), length_of(honest[0]), length_of(honest[-2])
        if voters >= 2 * f + 2:
            assert shortest <= found == usual_length(votes, voters, f, 0.0) <= second
        else:
            assert min(shortest, RISE * bound) <= found <= max(second, RISE * bound)
            assert shortest <= usual_length(votes, voters, f, 0.0)
