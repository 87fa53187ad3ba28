import pytest

from p2pnode.protocols.committee import Committee
from p2pnode.testbed.planning.advice import recipes_for


@pytest.mark.parametrize(
    ("n", "f", "possible"),
    [(4, 1, ["consensus"]), (5, 1, ["consensus", "trimmed"]), (1000, 10, ["trimmed", "circles"])],
)
def test_only_recipes_that_tolerate_f_of_n_are_possible(n, f, possible):
    assert [one["recipe"] for one in recipes_for(Committee(n, f)) if one["possible"]] == possible
