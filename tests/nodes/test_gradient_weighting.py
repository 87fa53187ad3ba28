"""Real nodes weigh their updates by gradient sizes. A row that only one site uses shows the effect."""

from functools import cache, partial

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.aggregation.gradient_sizes import CODE_OF_ONE
from p2pnode.config.genesis import Genesis
from p2pnode.config.site.disclosure import disclosures
from p2pnode.defence.stages.tensor_norm import TensorNorm
from tests.loops import results, started
from tests.raising import raises
from tests.ranks import ranks
from tests.word_sites import ADAM, SITES, WordLoop, progress, samples, word_homes, word_model

pytestmark = pytest.mark.long


SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.5)


def trained(homes, loops=None, **options):
    loops = loops or [WordLoop(site, **options) for site in range(len(homes))]
    return results([started(loop.run, home) for loop, home in zip(loops, homes, strict=True)])[0]


def assert_same(one, other, apart=0.0):
    for name, each in one.items():
        np.testing.assert_allclose(each, other[name], rtol=0, atol=apart)


@pytest.fixture(scope="module")
def usual(tmp_path_factory):
    return cache(lambda *, weighs: trained(word_homes(tmp_path_factory.mktemp("usual"), weighs=weighs)))


def test_words_of_a_single_site_are_learned_faster(usual):
    for site in range(SITES):
        assert progress(usual(weighs=True), site) > 1.7 * progress(usual(weighs=False), site)


def test_overlapping_sites_weigh_too(tmp_path, usual):
    assert progress(trained(word_homes(tmp_path, overlap=True)), 0) > 1.7 * progress(usual(weighs=False), 0)


@pytest.mark.parametrize(("nodes", "make"), [(1, ADAM), (3, SGD)], ids=["single site", "SGD"])
def test_single_site_and_sites_with_sgd_keep_their_bits(tmp_path, nodes, make):
    homes = (word_homes(tmp_path / str(weighs), nodes, weighs=weighs, codec="int2") for weighs in (True, False))
    assert_same(*(trained(each, make_optimizer=make) for each in homes))


def test_scale_of_a_sites_loss_changes_nothing(tmp_path, usual):
    loops = [WordLoop(site, scale=64.0 if site else 1.0) for site in range(SITES)]
    assert_same(trained(word_homes(tmp_path), loops), usual(weighs=True), 1e-3)


def test_site_with_sgd_is_not_weighed_among_sites_with_adam(tmp_path):
    def mixed(*, weighs):
        loops = [WordLoop(site, ADAM if site else SGD) for site in range(SITES)]
        return trained(word_homes(tmp_path / str(weighs), weighs=weighs), loops)

    weighed, plain = mixed(weighs=True), mixed(weighs=False)
    assert progress(weighed, 0) == pytest.approx(progress(plain, 0), rel=0.1)
    assert progress(weighed, 1) > 1.7 * progress(plain, 1)


def test_validation_of_the_common_model_changes_nothing(tmp_path, usual):
    def validate(loop, step):
        if step % 4 == 2:
            with loop.network.common_model(), torch.no_grad():
                loop.model(samples(0, 8)[0])

    assert_same(trained(word_homes(tmp_path), between=validate), usual(weighs=True))


@pytest.mark.parametrize("when", [8, 10, 19])
def test_weights_that_all_scripts_load_arrive_whole_although_the_factors_do_not_add_up(tmp_path, full_rounds, when):
    loaded = word_model()[2].weight.detach().roll(1)

    def load(loop, step):
        if step == when:
            loop.model[2].weight.data.copy_(loaded)
            loop.model[2].weight.requires_grad_(False)

    final = trained(word_homes(tmp_path, f=1), between=load)
    np.testing.assert_allclose(final["2.weight"], loaded, atol=1e-6)


def test_final_model_keeps_a_bound_that_a_hook_enforces_inside_the_step(tmp_path, full_rounds):
    def bound(loop, step):
        if step == 16:
            loop.optimizer.register_step_post_hook(lambda *_: loop.model[2].weight.data.clamp_(-0.2, 0.2))

    final = trained(word_homes(tmp_path, f=1, outer_momentum=0.9), between=bound, make_optimizer=partial(ADAM, lr=0.03))
    assert 0.19 < abs(final["2.weight"]).max() <= 0.2 + 1e-7


def test_sharded_site_weighs_as_a_plain_one(tmp_path):
    plain, homes = trained(word_homes(tmp_path / "plain", 2)), word_homes(tmp_path / "sharded", 2)
    with ranks(2, tmp_path, WordLoop(0, sharded=True).run, homes[0]) as site:
        peer = WordLoop(1).run(homes[1])
        assert_same(site.results()[0], peer)
    assert_same(peer, plain, 1e-4)


def fitted(homes, stop_after=None):
    def fit(site, home):
        def on_step(progress):
            if site == 0 and progress.step == stop_after:
                raise InterruptedError

        model = word_model()
        train = partial(p2pnode.fit, model, samples(site, 64), cross_entropy, home.path, console="none")
        try:
            train(optimizer=lambda module: ADAM(module.parameters()), on_step=on_step)
        except InterruptedError:
            model.load_state_dict(word_model().state_dict())
            train(optimizer=lambda module: ADAM(module.parameters()))
        return {name: each.numpy() for name, each in model.state_dict().items()}

    return results([started(fit, site, home) for site, home in enumerate(homes)])[0]


def test_fit_weighs_and_a_restarted_site_repeats_its_factors(tmp_path):
    whole, plain = (fitted(word_homes(tmp_path / str(weighs), 3, weighs=weighs)) for weighs in (True, False))
    assert progress(whole, 0) > 1.7 * progress(plain, 0)
    assert_same(fitted(word_homes(tmp_path / "restarted", 3), stop_after=2), whole)


def test_consent_names_the_sizes_only_if_they_leave(tmp_path):
    for weighs in (True, False):
        genesis = Genesis.load(word_homes(tmp_path / str(weighs), weighs=weighs)[0].genesis)
        assert any("sizes of its gradients" in each.text for each in disclosures(genesis)) == weighs


def test_no_genesis_has_sizes_beside_masks_or_privacy(tmp_path):
    with raises("conflict.gradient-weighting.masks"):
        word_homes(tmp_path / "masks", secure_aggregation=True, codec=None)
    with raises("conflict.gradient-weighting.privacy"):
        word_homes(tmp_path / "privacy", training={"privacy": 3.0, "delta": 1e-5, "clip_samples": 1.0})
    with raises("conflict.tensor-sizes.privacy"):
        masked_homes(tmp_path / "tensors", training={"privacy": 3.0, "delta": 1e-5, "clip_samples": 1.0})


def masked_homes(folder, *, sizes=True, **options):
    return word_homes(folder, 3, weighs=False, secure_aggregation=True, codec=None, tensor_sizes=sizes, **options)


@pytest.mark.parametrize("train", [trained, partial(fitted, stop_after=2)], ids=["attach", "fit with a restart"])
def test_masked_sites_agree_on_the_sizes_of_their_tensors_and_learn_as_without_them(tmp_path, monkeypatch, train):
    plain, agree, stated = train(masked_homes(tmp_path / "plain", sizes=False)), TensorNorm.agree, []
    monkeypatch.setattr(TensorNorm, "agree", lambda *given: (agree(*given), stated.append(given[0].codes.tolist())))
    assert_same(train(homes := masked_homes(tmp_path / "sized")), plain, 0.01)
    assert len(stated) >= 15
    assert all(embedding < CODE_OF_ONE < head for embedding, head, _ in stated)
    assert any("for each tensor" in each.text for each in disclosures(Genesis.load(homes[0].genesis)))
