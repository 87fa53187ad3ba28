from itertools import combinations
from random import Random

import pytest

from p2pnode.aggregation.weight_cap import weight_cap


def is_safe(samples, cap, f):
    """Whether every group of f members has at most a third of the weight under this cap."""
    weights = [min(number, cap) for number in samples]
    return all(3 * sum(group) <= sum(weights) for group in combinations(weights, f))


@pytest.mark.parametrize("f", range(5))
def test_cap_is_the_highest_under_which_no_f_members_weigh_more_than_a_third(f):
    random = Random(f)
    for n in range(2 * f + 1, 3 * f + 4):
        for _ in range(3):
            samples = [random.randint(1, random.choice([5, 40])) for _ in range(n)]
            safe = [cap for cap in range(1, max(samples) + 1) if is_safe(samples, cap, f)]
            assert weight_cap(samples, f) == max(safe, default=min(samples))
