"""With the default codec, a run ends as near to the optimum as with float32, however few rounds it has."""

import numpy as np
import pytest

from p2pnode.config.consensus import codec_for
from p2pnode.updates.feedback import ErrorFeedback
from p2pnode.updates.payload import Claim, UpdateFormat
from tests.p2pnode.defence.network import model_of

LENGTH = 5000


def squared_error(codec, rounds, sites, progress, noise):
    """In each round, each site covers this share of the way to the optimum, and errs by some noise."""
    random, model = np.random.default_rng(0), model_of([(LENGTH,)], codec, sites, rounds)
    optimum = random.standard_normal(LENGTH, np.float32)
    senders = [ErrorFeedback(model.format, rounds, np.zeros(LENGTH, np.float32)) for _ in range(sites)]
    for step in range(rounds):
        for sender in senders:
            sender.residual += progress * (optimum - model.vector) + noise * random.standard_normal(LENGTH)
        model.advance(step, {member: sender.take(step, Claim()) for member, sender in enumerate(senders)})
    return np.square(model.vector - optimum).mean()


@pytest.mark.parametrize("rounds", [1, 2, 3, 4, 9, 10, 11, 14, 25])
def test_run_keeps_no_rounding_error_that_further_rounds_would_mend(rounds):
    random = np.random.default_rng(rounds)
    for progress in (1, 1, *random.uniform(0.1, 1, 4)):
        run = rounds, int(random.choice([1, 2, 4])), progress, 10 ** random.uniform(-3.5, -1)
        assert squared_error(codec_for(rounds), *run) < 2 * squared_error("float32", *run), run


def test_only_shrunk_updates_and_the_last_one_take_more_than_two_bits():
    form, random, levels = UpdateFormat("int2", 2**17), np.random.default_rng(0), []
    sender, lengths = ErrorFeedback(form, 9, np.zeros(form.length, np.float32)), [1, 0.8, 1, 50, 1, 1, 1, 1, 1]
    for step, length in enumerate(lengths):
        sender.residual += length * random.standard_normal(form.length)
        levels.append(len(np.unique(form.decode(sender.take(step, Claim()))[:128])))
    assert [step for step, count in enumerate(levels) if count > 8] == [4, 5, 8]


@pytest.mark.parametrize("seed", range(10))
def test_tensor_is_sent_alike_in_each_round_whatever_the_others_do(seed):
    random = np.random.default_rng(seed)
    sizes = random.choice([0, 1, 100, 128, 300, 1000], 6)
    sizes[2] += 500
    form, own = UpdateFormat("int2", sizes.sum(), sizes[:, None].tolist()), slice(sizes[:2].sum(), sizes[:3].sum())
    senders = [ErrorFeedback(form, 8, np.zeros(form.length, np.float32)) for _ in range(2)]
    for step in range(8):
        updates = random.standard_normal((2, form.length)) * [[1], [100 * 0.1**step]]
        updates[:, own] = random.choice([0.2, 1]) * updates[0, own]
        for sender, update in zip(senders, updates, strict=True):
            sender.residual += update
        assert np.array_equal(*(form.decode(sender.take(step, Claim()))[own] for sender in senders))
