import numpy as np
import pytest

from p2pnode.aggregation.influence import weights


@pytest.mark.parametrize("q", [1, 2, 3, 4, 9, 10])
def test_estimates_follow_their_definition_for_any_number_of_vectors(q):
    random = np.random.default_rng(q)
    sample, aggregate = random.integers(0, 5, (q, 30)).astype(float), random.normal(size=30)  # with ties
    expected = [1.0] * q
    for i in range(q if q > 1 else 0):
        centre = np.median(np.delete(sample, i, axis=0), axis=0)
        expected[i] = q * (aggregate - centre) @ (sample[i] - centre) / np.linalg.norm(sample[i] - centre) ** 2
    assert weights(sample, aggregate) == pytest.approx(expected)


@pytest.mark.parametrize("q", [3, 8, 20])
def test_estimate_is_the_weight_of_a_vector_that_alone_holds_a_coordinate(q):
    given = np.random.default_rng(q).dirichlet(np.ones(q))
    assert weights(np.eye(q), given) == pytest.approx(q * given)
