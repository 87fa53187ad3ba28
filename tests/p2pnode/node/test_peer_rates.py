import random

import pytest

from p2pnode.network.codec import RATE_MAX, RATE_UNIT, Rate, decode, encode
from p2pnode.node.peer_rates import PeerRates


def having_heard(f, shares, step=10):
    rates = PeerRates(f)
    for peer, share in enumerate(shares):
        rates.hear(peer, Rate(step, round(share * RATE_UNIT)))
    return rates


@pytest.mark.parametrize("f", [0, 1, 2, 3])
def test_liars_cannot_make_a_difference_larger_than_to_an_honest_peer(f):
    draw = random.Random(f)
    for _ in range(300):
        honest = [draw.choice((0.25, 0.5, 1)) for _ in range(draw.randint(0, 2 * f + 2))]
        own, lies = draw.choice((0.125, 0.5, 2)), [draw.choice((0, 1000))] * draw.randint(0, f)
        usual = having_heard(f, honest + lies).usual(10, own)
        assert (usual is None) == (len(honest + lies) < max(1, 2 * f))
        assert usual is None or min(own, *honest) <= usual <= max(own, *honest)


def test_statement_counts_from_its_step_until_it_is_stale():
    rates = having_heard(0, [0.5])
    rates.hear(0, Rate(12, RATE_UNIT // 4))
    assert [rates.usual(step, 1) for step in (9, 10, 11, 12, 43, 44)] == [None, 0.5, 0.5, 0.25, 0.25, None]


def test_site_states_only_changes_and_renewals():
    rates, sent = PeerRates(1), []
    for step, share in enumerate([1, 0.99, 0.9, *[0.9] * 20, 1e300]):
        rates.state(step, share)
        rates.send_news(sent.append)
    assert [each.step for each in sent] == [0, 2, 18, 23]
    assert decode(encode(sent[-1])).share == RATE_MAX
