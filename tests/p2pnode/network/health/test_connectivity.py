import random

from p2pnode.network.health.connectivity import Connectivity, unlinked_pairs

VIEW = Connectivity.of({1: {2, 3, 4}, 2: {1, 4}, 3: {4}})


def test_pair_is_apart_if_both_run_and_neither_reports_a_link():
    assert unlinked_pairs({0: VIEW}) == [(1, 2)]
    assert unlinked_pairs({0: VIEW, 1: Connectivity.of({0: (), 2: ()})}) == [(1, 3)]


def test_changed_answer_names_only_members_or_is_refused():
    data, draws = VIEW.model_dump_json().encode(), random.Random(0)
    assert Connectivity.parse(data, 5) == VIEW
    for _ in range(2000):
        changed = bytearray(data)
        changed[draws.randrange(len(data))] = draws.choice(b'0123456789-[],"\xff')
        if (view := Connectivity.parse(bytes(changed), 5)) is not None:
            assert set(view.linked).union(*view.apart) <= set(range(5))
