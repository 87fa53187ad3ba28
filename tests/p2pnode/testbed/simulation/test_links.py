"""Tests the delays, losses and duplicates of simulated links."""

from itertools import product
from random import Random
from statistics import mean

import pytest

from p2pnode.testbed.simulation.links import DUPLICATES, LOSS, RETRANSMIT_S, MessageDelays


def draws(seed, count):
    delays = MessageDelays(Random(f"{seed}"))
    return [delays.draw(0, 1, 0.0) for _ in range(count)]


def test_some_runs_duplicate_messages_and_some_keep_their_order():
    kinds = set()
    for seed in range(60):
        copies = draws(seed, 300)
        firsts = [delays[0] for delays in copies]
        kinds.add((firsts == sorted(firsts), any(len(delays) == 2 for delays in copies)))
    assert kinds == set(product((True, False), repeat=2))


@pytest.mark.long
def test_mean_message_delay_is_one_second():
    for seed in range(40):
        firsts = [delays[0] for delays in draws(seed, 3000)]
        assert min(firsts) >= 0
        if firsts != sorted(firsts):
            assert 0.8 < mean(firsts) < 1.25 + RETRANSMIT_S * LOSS / (1 - LOSS)


def test_lost_message_is_retransmitted():
    delays = MessageDelays(Random(0))
    delays._last, delays._duplicates, delays._loss, delays._draw = None, 0.0, LOSS, lambda: 1.0
    lost = [round((first - 1.0) / RETRANSMIT_S) for (first,) in (delays.draw(0, 1, 0.0) for _ in range(3000))]
    assert abs(mean(count > 0 for count in lost) - LOSS) < 0.03
    assert max(lost) >= 2


def test_some_runs_duplicate_one_message_in_ten():
    counts = [mean(map(len, draws(seed, 2000))) for seed in range(12)]
    assert all(count == 1 or abs(count - 1 - DUPLICATES) < 0.03 for count in counts)
    assert min(counts) == 1 < max(counts)
