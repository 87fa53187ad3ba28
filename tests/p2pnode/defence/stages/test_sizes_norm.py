"""The norm of the sizes, on honest updates that are spread over all weights, of which a few are far more sensitive."""

import numpy as np
import pytest

from p2pnode.aggregation.gradient_sizes import CODE_OF_ONE, SIZES, Statements, WeightSizes
from p2pnode.aggregation.huber import floored_huber_weights
from p2pnode.defence.stages.members import capped_weights
from p2pnode.defence.stages.sizes_norm import LEFT_MIN, clipped_by_sizes
from p2pnode.defence.stages.support import FIRST_ROUNDS
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.updates.codecs import CODECS
from p2pnode.updates.kernels import SPAN, padded
from p2pnode.updates.payload import Claim, UpdateFormat
from p2pnode.updates.products import CODE_BITS, FLOAT_BITS
from tests.p2pnode.aggregation.test_gradient_sizes import whole
from tests.p2pnode.defence.network import LENGTH, SIGNAL, Network, pulling, spread, unit
from tests.p2pnode.defence.test_common_model import common

IS_SENSITIVE = np.arange(LENGTH) < LENGTH // 32
CODES = np.where(IS_SENSITIVE, CODE_OF_ONE + 32, CODE_OF_ONE - 8).astype(np.uint8)
HARM = unit(IS_SENSITIVE * 1.0)


def sized(n=5, f=1, rule=None, lie=None, **options):
    """The run starts after its first rounds, which have a limit of their own."""
    network = Network(n, f, rule, **options)
    codes = [CODES if lie is None or member >= f else np.full_like(CODES, lie) for member in range(n)]
    network.stated, network.step = Statements(SizeFormat([(LENGTH,)]).parts, dict(enumerate(codes))), FIRST_ROUNDS
    return network


def without_sizes(*size, **options):
    network = sized(*size, judged=False, **options)
    network.stated = None
    return network


def climbing(rows, network):
    """The attackers pull at the sensitive weights, and the honest sites pull them back."""
    spread(rows, network)
    rows -= 0.02 * network.model.vector * IS_SENSITIVE
    pulling(HARM)(rows, network)


@pytest.mark.parametrize("lie", [0, 1, 255])
@pytest.mark.parametrize(("n", "f"), [(4, 1), (5, 1), (7, 2), (13, 4)])
def test_pull_at_the_sensitive_weights_is_cut_at_once(n, f, lie):
    new, plain = (one.run(1, climbing).model.vector @ HARM for one in (sized(n, f, lie=lie), without_sizes(n, f)))
    assert new < 0.55 * plain


@pytest.mark.parametrize(("n", "f"), [(5, 1), (7, 2)])
def test_attackers_that_keep_pulling_at_the_sensitive_weights_lose_most_of_their_effect(n, f):
    new, plain = (make(n, f).run(20, climbing).model.vector @ HARM for make in (sized, without_sizes))
    assert new < 0.5 * plain


@pytest.mark.parametrize(
    ("unusual", "capped"),
    [
        (lambda row: row, 0),
        (lambda row: 0.1 * row, 0),
        (lambda row: 3 * row, 0.15),
        (lambda row: 0.9 * SIGNAL + 0.3 * row, 0),
    ],
    ids=["alike", "slow", "higher rate", "large batches"],
)
def test_honest_sites_get_the_model_of_the_huber_mean(unusual, capped):
    """Only an update that is far longer than the others is capped, which changes the model by this share."""

    def change(rows, network):
        spread(rows, network)
        rows[0] = unusual(rows[0])

    networks = sized(judged=False), sized(judged=False), sized(rule="huber-mean")
    networks[1].model.cap = None
    new, uncapped, plain = (one.run(20, change).model.vector for one in networks)
    assert np.array_equal(uncapped, plain)
    assert np.linalg.norm(new - plain) <= capped * np.linalg.norm(plain)


def test_huber_mean_ignores_sizes():
    assert np.array_equal(*(make(rule="huber-mean").run(5, climbing).model.vector for make in (without_sizes, sized)))


def test_norm_that_cuts_the_heavy_points_raises_the_other_weights_only_within_a_bound():
    weights, prior = np.array([0.005, 0.005, 0.99]), np.full(3, 1 / 3)
    assert clipped_by_sizes(weights, np.diag([1e-6, 1e-6, 1e6]), 1, prior)[0] == pytest.approx(0.005 / LEFT_MIN)


def test_site_that_alone_has_a_feature_of_a_small_model_is_not_clipped_for_it():
    rows = np.random.default_rng(0).normal(size=(5, 100)).astype(np.float32)
    rows[0, 0], rows[1:, 0] = 10, 0
    models = [common(100, rule=rule) for rule in (None, "huber-mean")]
    for model in models:
        model.advance(FIRST_ROUNDS, {member: model.format.encode(row, Claim()) for member, row in enumerate(rows)})
    assert np.array_equal(*(model.vector for model in models))


def test_network_that_tolerates_no_attacker_takes_the_plain_mean():
    assert np.array_equal(*(sized(4, 0, rule, liars=1).run(1, climbing).model.vector for rule in (None, "mean")))


@pytest.mark.long
@pytest.mark.parametrize("codec", CODECS)
def test_sized_products_are_those_of_the_decoded_updates(codec):
    random, layout = np.random.default_rng(0), SizeFormat([(7,), (SPAN // 1000 + 9, 1000), (3, 5)])
    form, codes = UpdateFormat(codec, layout.parts[-1].weights.stop), random.integers(150, 200, layout.nbytes, np.uint8)
    *rows, momentum = random.standard_normal((4, padded(form.length)), np.float32)
    payloads = [form.encode(row[: form.length], Claim()) for row in rows]
    scaled = ([*map(form.decode, payloads), momentum[: form.length]] * whole(layout.parts, codes)).astype(float)
    np.testing.assert_allclose(
        form.products(payloads, momentum, WeightSizes(layout.parts, codes).read),
        scaled @ scaled.T,
        atol=2.0 ** -(FLOAT_BITS if codec == "float32" else CODE_BITS) * (scaled**2).sum(1).max(),
    )


@pytest.mark.long
def test_no_points_and_no_sizes_take_the_mean_far_from_the_honest_points():
    """The further clipping may cut honest weights. That must not give the attackers the mean in the Euclidean norm."""
    random = np.random.default_rng(0)
    for _ in range(400):
        f = int(random.integers(1, 4))
        q = int(random.integers(2 * f + 1, 3 * f + 3))
        points = random.normal(size=(q, 6)) * 10 ** random.uniform(-1, 1, (q, 1))
        points[:f] = points[-1]
        points[:f, 0] += 10 ** random.uniform(-1, 9, random.choice([1, f]))
        scaled = points * random.choice(SIZES, 6) ** 2 * [0, 1, 1, 1, 1, 1]
        prior = capped_weights(random.choice([1, 1, 30], q).tolist(), f)
        weights = clipped_by_sizes(floored_huber_weights(points @ points.T, f, prior), scaled @ scaled.T, f, prior)
        centre = points[f:].mean(axis=0)
        assert np.linalg.norm(weights @ points - centre) < 20 * np.linalg.norm(points[f:] - centre, axis=1).max()
