from random import Random

import numpy as np
import pytest

from p2pnode.masking.coin import Turn, share, toss
from p2pnode.masking.scheme import Place
from tests.masking import NETWORK, all_seeds, masked
from tests.noisy_masking import noisy, noisy_integers, plain_turn

PLACE = Place(NETWORK, 7, 1)


@pytest.mark.parametrize("length", [1, 8, 9, 300])
def test_fold_adds_the_gradient_and_the_plainly_turned_noise(length):
    scheme = noisy((5, 1, 1), length)
    words = np.random.default_rng(0).integers(0, 2**32, scheme.entries, np.uint32)
    words[scheme.noise.start] = 2**31
    turned = plain_turn(b"c" * 32, PLACE, words[scheme.noise].tolist())
    plain = [(g + z) % 2**32 for g, z in zip(words[:length].tolist(), turned, strict=True)]
    assert Turn(scheme, b"c" * 32, PLACE).fold(words).tolist() == plain


def test_aimed_noise_loses_its_direction_and_a_spike_its_position():
    scheme, random = noisy((5, 1, 1), 16), Random(0)
    aimed, spike = np.zeros((2, scheme.entries), np.int32)
    aimed[scheme.noise], spike[scheme.noise.start] = 1, 1
    turns = [Turn(scheme, random.randbytes(32), PLACE) for _ in range(1000)]
    along = np.array([turn.fold(aimed).view(np.int32).sum() / 4 for turn in turns])
    assert (along.mean(), along.std()) == pytest.approx((0, 1), abs=0.1)
    hits = sum(abs(turn.fold(spike).view(np.int32)) for turn in turns)
    assert 35 < hits.min() <= hits.max() < 90


def test_each_origin_and_round_has_its_own_turn():
    scheme, places = noisy((5, 1, 1), 64), (PLACE, PLACE._replace(origin=2), PLACE._replace(round=8))
    assert len({Turn(scheme, b"c" * 32, place).signs.tobytes() for place in places}) == 3


def test_coin_depends_on_every_seed_and_every_update():
    scheme = noisy((3, 0, 1), 4)
    payloads = {j: masked(scheme, j, noisy_integers(scheme, j)) for j in range(3)}
    seeds, updates = {j: all_seeds(each) for j, each in payloads.items()}, [b"a" * 32, b"b" * 32, b"c" * 32]

    def coin(seeds, updates):
        return toss([share(payloads, seeds, index) for index in range(3)], updates)

    coins = [coin(seeds | {j: seeds[j] | {index: bytes(32)}}, updates) for j, index in np.ndindex(3, 3)]
    coins += [coin(seeds, [*updates[:j], bytes(32), *updates[j + 1 :]]) for j in range(3)]
    assert len({coin(seeds, updates), *coins}) == 13
