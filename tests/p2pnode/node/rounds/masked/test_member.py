import numpy as np
import pytest

from p2pnode.node.membership.network_creation import MemberSpec, build_genesis
from p2pnode.node.rounds.masked.member import MaskingMember

TRAINING = {"task": "digits", "steps": 3, "local_batch": 8, "momentum": 0.0, "lr": 0.1}


@pytest.mark.parametrize(("n", "f"), [(3, 0), (5, 1)])
def test_no_seed_repeats_for_the_same_update_and_round_in_one_process_or_after_a_restart(n, f):
    """The other tests of masks bring their own generator, so they would pass if nodes masked with known bytes."""
    members = [MemberSpec(f"node{i}", f"127.0.0.1:{i + 1}", {}) for i in range(n)]
    values = {"f": f, "recipe": {"name": "consensus", "secure_aggregation": True}, "training": TRAINING}
    genesis, keys = build_genesis(members, values)
    first, restarted = (MaskingMember.of(genesis, 0, keys[0], 100) for _ in range(2))
    seeds = []
    for member in (first, first, restarted):
        for update in (np.ones(100, np.float32), np.zeros(100, np.float32)):
            seeds += member.parse(0, 0, member.masked(0, update, 0.0)).own_seeds(0, member.secret).values()
    assert len(set(seeds)) == len(seeds) == 6 * (n - 1)
