"""Other units show in the first BatchNorm layer's variances, and arbitrary bits raise nothing."""

import numpy as np
import pytest

from p2pnode.node.rounds.certified.input_sizes import unlike_inputs


@pytest.mark.parametrize(("mean", "size", "is_named"), [(1, 255, 1), (1, 1 / 18, 1), (1, 3, 0), (0, 255, 0)])
def test_only_a_trained_site_with_far_other_inputs_is_named(mean, size, is_named):
    rows = {"a": [1, 1, 1, 1e9], "b": [1, 1, 1.5, 1], "c": [mean, 1, size**2, 1]}
    found = unlike_inputs({name: np.array(row, np.float32) for name, row in rows.items()}, "bn", 1)
    assert [" at c," in text for text in found] == [True] * is_named


def test_arbitrary_bits_of_one_member_name_no_other():
    random, sound = np.random.default_rng(0), dict.fromkeys("abc", np.ones(4, np.float32))
    for _ in range(200):
        found = unlike_inputs(sound | {"d": np.frombuffer(random.bytes(16), np.float32)}, "bn", 2)
        assert all(" at d," in text for text in found)


@pytest.mark.parametrize("sizes", [(0.01, 0.01, 0.2), (1, 1, 255, 255), (1, 255), ()])
def test_neither_a_late_site_nor_half_of_the_members_is_named(sizes):
    assert not list(unlike_inputs({str(at): np.array([1, size**2]) for at, size in enumerate(sizes)}, "bn", 1))
