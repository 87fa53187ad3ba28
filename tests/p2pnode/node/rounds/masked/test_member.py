from dataclasses import replace
from random import Random

import numpy as np
import pytest

from p2pnode.node.membership.network_creation import MemberSpec, build_genesis
from p2pnode.node.rounds.masked.member import MaskingMember
from tests.masking import KEYS, NETWORK, SECRETS
from tests.noisy_masking import noisy, plain_parts

TRAINING = {"task": "digits", "steps": 3, "local_batch": 8, "momentum": 0.0, "lr": 0.1}


@pytest.mark.long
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


def test_noise_of_a_real_member_is_fresh_and_has_the_deviation_s_also_with_a_zero_update():
    members = [MemberSpec(f"node{i}", f"127.0.0.1:{i + 1}", {}) for i in range(5)]
    recipe = {"name": "consensus", "secure_aggregation": True, "shared_noise": True}
    training = TRAINING | {"privacy": 3.0, "noise_multiplier": 4.0, "clip": 0.5}
    genesis, keys = build_genesis(members, {"f": 1, "recipe": recipe, "training": training})
    first, restarted = (MaskingMember.of(genesis, 0, keys[0], 10_000) for _ in range(2))
    shares = np.array(
        [
            member.integers(np.full(10_000, entry, np.float32), 0.0)[member.scheme.noise]
            for member, entry in ((first, 0), (first, 0), (first, 1), (restarted, 0))
        ]
    ) / (4.0 * 257 * 100 / np.sqrt(2))
    # These bytes are the system's. Each tolerance is seven deviations or more.
    assert shares.std(1) == pytest.approx(1, abs=0.05)
    assert shares.mean(1) == pytest.approx(0, abs=0.07)
    assert (abs(shares) < 1).mean() == pytest.approx(0.6827, abs=0.02)
    assert np.corrcoef(shares) == pytest.approx(np.eye(4), abs=0.07)


def seeded_member(length):
    return MaskingMember(noisy((5, 1, 1), length), NETWORK, 0, SECRETS[0], KEYS[:5], Random(0).randbytes)


def test_payload_holds_noise_from_bytes_of_its_own():
    member, drawn = seeded_member(400), []
    member = replace(member, random=lambda count, random=member.random: drawn.append(random(count)) or drawn[-1])
    gradient, noise = plain_parts(member.parse(0, 0, member.masked(0, np.zeros(400, np.float32), 0.0)))
    assert not any(gradient[:400])
    assert np.std(noise[:400]) == pytest.approx(member.scheme.shares.deviation, rel=0.1)
    assert [len(each) for each in drawn] == [32, 32]


def test_noise_beyond_its_bounds_is_drawn_again(monkeypatch):
    member = seeded_member(400)
    draws = iter([12.1 * np.eye(400)[0], np.full(400, 1.51), np.full(400, -1.4)])
    monkeypatch.setattr("p2pnode.node.rounds.masked.member.normals", lambda *_: next(draws))
    noise = member.integers(np.zeros(400, np.float32), 0.0)[member.scheme.noise]
    assert set(noise.tolist()) == {round(-1.4 * member.scheme.shares.deviation)}
