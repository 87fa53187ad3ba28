import json

import pytest

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.genesis import RecipeSettings
from p2pnode.config.identity.keys import NodeKey
from p2pnode.config.site.home import Home
from p2pnode.node.membership.network_creation import MemberSpec, build_genesis
from p2pnode.node.runtime.private_run import private_sums
from p2pnode.system.network_name import network_name
from tests.raising import raises

pytestmark = pytest.mark.long


KEY, OTHER_KEY = NodeKey.of_seed(b"k" * 32), NodeKey.of_seed(b"l" * 32)
TRAINING = {"task": "digits", "steps": 20, "local_batch": 50, "momentum": 0.9, "lr": 0.05, "privacy": 4.0}


def a_genesis(seed=0, **training):
    members = [MemberSpec(f"node{i}", f"127.0.0.1:{i + 1}", {}) for i in range(4)]
    return build_genesis(members, {"seed": seed, "f": 0, "training": TRAINING | training})[0]


def open_run(folder, genesis, used=None, samples=200, local_batch=50, key=KEY):
    return private_sums(Home(folder), genesis, key, used or {}, local_batch, samples)


def test_restart_continues_with_the_same_draws_and_spends_nothing_twice(tmp_path):
    genesis = a_genesis()
    first = open_run(tmp_path, genesis)
    assert first.spent == 0
    assert open_run(tmp_path, genesis).sample(7, 200).equal(first.sample(7, 200))
    again = open_run(tmp_path, genesis, {genesis.network: 8})
    assert again.budget == first.budget
    assert again.sample(8, 200).equal(first.sample(8, 200))
    assert not len(again.sample(7, 200)), "the saved vector is sent, and the data stay untouched"
    assert again.spent == first.budget.spent(8)
    assert open_run(tmp_path, genesis, {genesis.network: 20}).spent <= 4.0


def test_last_pass_of_slices_spends_nothing(tmp_path):
    genesis = a_genesis()
    sliced = genesis.model_copy(update={"recipe": RecipeSettings(slices=5)})
    assert open_run(tmp_path, sliced).budget.each.sums == 15
    again = open_run(tmp_path, sliced, {sliced.network: 20})
    assert again.spent == again.budget.spent(15)


def test_secret_differs_by_member_and_network(tmp_path):
    genesis, other = a_genesis(), tmp_path / "other"
    other.mkdir()
    samples = [
        open_run(tmp_path, genesis),
        open_run(tmp_path, a_genesis(seed=1)),
        open_run(other, genesis, key=OTHER_KEY),
    ]
    assert len({tuple(one.sample(0, 200).tolist()) for one in samples}) == 3


def test_next_run_of_a_home_gets_what_is_left_of_the_budget(tmp_path):
    first, second = a_genesis(), a_genesis(seed=1)
    noise = open_run(tmp_path, first).budget.each.noise_multiplier
    left = open_run(tmp_path, second, {first.network: 3})
    assert left.spent > 0
    assert left.budget.each.noise_multiplier > 1.05 * noise
    assert left.budget.spent(20) <= 4.0
    both = {first.network: 3, second.network: 20}
    with raises("privacy.spent", match="privacy = 4: earlier runs"):
        open_run(tmp_path, a_genesis(seed=2), both)
    open_run(tmp_path, a_genesis(seed=2, privacy=8.0), both)


def follows(genesis, step, **values):
    return next_genesis(genesis, ChangeDocument(network=genesis.network.hex(), **values), step)


def test_change_of_the_network_renews_no_budget(tmp_path):
    first = a_genesis()
    noise = open_run(tmp_path, first).budget.each.noise_multiplier
    after = follows(first, 8, lr=0.01)
    spent = open_run(tmp_path, first, {first.network: 8}).spent
    left = open_run(tmp_path, after, {first.network: 8})
    assert left.budget.each.sums == 12, "of the steps from 8 to 20"
    assert left.budget.each.noise_multiplier == noise
    assert left.spent == pytest.approx(spent, rel=0.02)
    assert len(left.sample(8, 200)), "the first step of the new network"
    again = open_run(tmp_path, after, {first.network: 8, after.network: 14})
    assert again.spent == again.budget.spent(6)
    assert not len(again.sample(13, 200))
    assert again.budget.spent(12) <= 4.0


def test_change_after_any_step_leaves_a_budget_for_the_others(tmp_path):
    """Else all members would refuse the network that they have decided."""
    first = a_genesis()
    open_run(tmp_path, first)
    for step in (1, 19, 20):
        left = open_run(tmp_path, follows(first, step, lr=0.01), {first.network: step})
        assert left.budget.each.sums == 20 - step
    for more in ({"steps": 21}, {"local_batch": 51}):
        with raises("change.exceeds-privacy-budget"):
            follows(first, 8, **more)


def test_step_that_the_earlier_network_began_is_not_paid_again(tmp_path):
    first = a_genesis()
    open_run(tmp_path, first)
    left = open_run(tmp_path, follows(first, 8, lr=0.01), {first.network: 9})
    assert (len(left.sample(8, 200)), len(left.sample(9, 200)) > 0, left.budget.each.sums) == (0, True, 11)


def test_return_to_an_earlier_network_is_refused_if_its_end_would_exceed_the_budget(tmp_path):
    first, second = a_genesis(), a_genesis(seed=1)
    open_run(tmp_path, first)
    open_run(tmp_path, second, {first.network: 3})
    assert open_run(tmp_path, second, {first.network: 3, second.network: 20}).spent <= 4.0
    with raises("privacy.spent", match=r"privacy = 4: .* would spend [5-9]\."):
        open_run(tmp_path, first, {first.network: 3, second.network: 20})
    with raises("privacy.spent", match="would spend"):
        open_run(tmp_path, first, {first.network: 3, second.network: 5})


def test_network_without_privacy_is_refused_after_one_with_it(tmp_path):
    private, public = a_genesis(), a_genesis(privacy=None)
    assert open_run(tmp_path, public) is None
    open_run(tmp_path, private)
    assert open_run(tmp_path, public) is None, "the private run has sent nothing"
    with raises("privacy.dropped"):
        open_run(tmp_path, public, {private.network: 1})


def test_new_key_in_an_old_home_renews_no_budget(tmp_path):
    """The journal that knew the steps of the old key is gone, so all of them count."""
    open_run(tmp_path, a_genesis())
    with raises("privacy.spent", match="earlier runs"):
        open_run(tmp_path, a_genesis(seed=1), key=OTHER_KEY)


def test_run_without_noise_or_a_lost_file_ends_the_home_s_private_runs(tmp_path):
    genesis, other = a_genesis(), a_genesis(seed=1)
    open_run(tmp_path, genesis)
    with raises("privacy.too-late", match=f"network {network_name(other.network)}"):
        open_run(tmp_path, genesis, {other.network: 1})
    Home(tmp_path).privacy.unlink()
    with raises("privacy.too-late", match=r"privacy\.json"):
        open_run(tmp_path, genesis, {genesis.network: 1})


def test_changed_data_are_refused_in_the_middle_of_a_run(tmp_path):
    genesis = a_genesis()
    open_run(tmp_path, genesis)
    open_run(tmp_path, genesis, samples=100)  # nothing was sent yet
    with raises("privacy.sample-rate-changed", match=r" 0\.5 .* 0\.25"):
        open_run(tmp_path, genesis, {genesis.network: 1})


def test_damaged_file_is_refused(tmp_path):
    for content, code in (
        ({"x": {}}, "privacy.damaged-ledger"),
        ({"00": 3}, "privacy.damaged-ledger"),
        ({"00": {"steps": 1}}, "settings.invalid"),
    ):
        Home(tmp_path).privacy.write_text(json.dumps(content))
        with raises(code, match=r"privacy\.json"):
            open_run(tmp_path, a_genesis())
