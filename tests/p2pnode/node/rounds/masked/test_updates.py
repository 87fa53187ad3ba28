"""The bound follows the honest updates at once, and weights act before the rounding."""

from random import Random

import numpy as np
import pytest

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.masking.opening import Sum, summed
from p2pnode.masking.scheme import NoisyScheme, Scheme
from p2pnode.masking.votes import RISE
from p2pnode.node.rounds.first_model import first_model
from p2pnode.node.rounds.masked.member import MaskingMember
from p2pnode.node.rounds.masked.updates import MaskedUpdates, Opened, masked_updates
from p2pnode.protocols.committee import Committee
from p2pnode.updates.payload import Claim
from tests.masking import KEYS, NETWORK, SECRETS, opened

D = 200
UNIT = np.full(D, D**-0.5, np.float32)


class Sites:
    def __init__(self, n, f, average_samples=None, length=D):
        self.scheme, random = Scheme(n, f, 1, length), Random(0).randbytes
        members = (MaskingMember(self.scheme, NETWORK, me, SECRETS[me], KEYS[:n], random) for me in range(n))
        self.sites = [MaskedUpdates(member, average_samples) for member in members]
        self.recipe = build_recipe("consensus", Committee(n, f), secure_aggregation=True, outer_momentum=0.0)

    def move(self, updates, claims=None, start=0):
        """The model after a round in which all its weights begin at `start`."""
        payloads, training = {}, Training(steps=9, local_batch=1, momentum=0.0, lr=1.0)
        for site, update, claim in zip(self.sites, updates, claims or [Claim()] * len(updates), strict=True):
            data = site.take(7, left := update.astype(np.float32), claim)
            assert not left.any(), "nothing carries over into another sum"
            payloads[site.member.me] = site.member.parse(7, site.member.me, data)
        trained = summed(self.scheme, payloads)
        for site in self.sites:
            site.opened = Opened(tuple(trained), opened(self.scheme, trained)) if trained else None
            model = first_model(np.full(self.scheme.length, start, np.float32), self.recipe, training, self.scheme.f)
            assert list(site.advance(7, model)) == list(trained)
        return model.vector


@pytest.mark.long
@pytest.mark.parametrize(("n", "f"), [(3, 0), (5, 1)])
def test_first_round_warm_up_and_jumps_of_the_rate_lose_no_step(n, f):
    sites = Sites(n, f)
    for rate in (0.0, 1e-7, 2e-7, 1e-3, 0.0, 50.0, 5.0, 5.0):
        assert sites.move([rate * UNIT] * n) @ UNIT == pytest.approx(rate, rel=0.04)


def test_attacker_moves_the_model_no_further_than_an_honest_member():
    sites, sideways = Sites(5, 1), UNIT * np.resize([1, -1], D)
    for _ in range(3):
        assert sites.move([UNIT] * 4 + [1e30 * sideways]) @ sideways == pytest.approx(1 / 5, rel=0.04)


@pytest.mark.long
@pytest.mark.parametrize(("n", "f"), [(5, 1), (6, 1), (7, 2), (8, 2)])
@pytest.mark.parametrize("seed", range(6))
def test_accident_beside_attackers_moves_the_model_no_further_than_an_honest_update(n, f, seed):
    """The first member has the accident, the last f attack, and up to f others miss each round."""
    random, sites, room = np.random.default_rng([n, seed]), Sites(n, f), 1.03
    for step in range(6):
        lengths = random.uniform(0.5, 1, n)
        lengths[0] *= 10 ** random.uniform(1, 12) if step >= seed % 3 else 1
        lengths[-f:] = random.choice([1e-9, lengths[0], 1e20], f, p=[0.1, 0.3, 0.6])
        missing = random.integers(0, (f if step else min(f, n - 2 * f - 2)) + 1)
        room *= RISE if n - missing < 2 * f + 2 else 1
        claims = [Claim(0) if 0 < member <= missing else Claim() for member in range(n)]
        assert 0 < sites.move([length * UNIT for length in lengths], claims) @ UNIT <= room


def test_weights_by_samples_give_the_weighted_mean():
    sites, updates, samples = Sites(3, 0, average_samples=20), np.eye(3, D), (10, 15, 35)
    for _ in range(2):
        moved = sites.move(updates, [Claim(1, count) for count in samples])
    assert moved[:3] == pytest.approx([count / 60 for count in samples], rel=0.01)
    assert not moved[3:].any()


def test_round_with_too_few_updates_changes_nothing_and_one_abstainer_has_no_veto():
    sites, idle = Sites(5, 1), Claim(0)
    assert sites.move([UNIT] * 5, [Claim()] * 3 + [idle] * 2) @ UNIT == pytest.approx(1, rel=0.04)
    assert not sites.move([9 * UNIT] * 5, [Claim()] * 2 + [idle] * 3).any()
    assert sites.sites[0].bound[0] == 1


def test_with_shared_noise_the_model_takes_one_step_along_the_mean_gradient():
    """W·u/(L·|S|), at the rate of the round."""
    values = {"steps": 9, "local_batch": 8, "momentum": 0.0, "lr": 0.6, "lr_decay_every": 3, "privacy": 3.0}
    training = Training(**values, noise_multiplier=2.0, clip_samples=0.5, clip=0.25)
    scheme = NoisyScheme(5, 1, 1, 4, training.noise)
    site = masked_updates(MaskingMember(scheme, NETWORK, 0, SECRETS[0], KEYS[:5]), training)
    total = np.array([512, -1024, 0, 99_999], np.int32)
    site.opened = Opened((0, 1, 2, 4), Sum(scheme, 4, [], total))
    model = first_model(np.zeros(4, np.float32), Sites(5, 1).recipe, training, 1)
    assert list(site.advance(7, model)) == [0, 1, 2, 4]
    assert model.vector == pytest.approx(0.6 / 3 * total * (0.5 / 512) / (8 * 4))


@pytest.mark.parametrize("steps", [1, 0], ids=["trains", "abstains"])
def test_masked_update_keeps_no_byte_of_the_buffer_that_it_is_written_to(steps):
    def written_over(stale):
        site = Sites(5, 1).sites[0]
        return site.take(7, UNIT.copy(), Claim(steps), np.full(site.nbytes, stale, np.uint8))

    assert np.array_equal(written_over(0), written_over(255))
