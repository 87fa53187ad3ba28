"""A change gives one next genesis, or an error with a remedy. `tests/fuzz` reads damaged changes."""

import json

import pytest

from p2pnode.config import changes
from p2pnode.config.changes import ChangeDocument, applies, describe, next_genesis, require_new_addresses
from p2pnode.config.genesis import Genesis
from p2pnode.config.settings import check
from p2pnode.errors import ConfigError
from tests.p2pnode.config.test_genesis import GENESIS, VALUES, changed, member
from tests.raising import raises

NETWORK = GENESIS.network.hex()


def change(genesis=GENESIS, **values):
    return check(ChangeDocument, {"network": genesis.network.hex(), **values}, "test")


def follows(step=10, genesis=GENESIS, **values):
    return next_genesis(genesis, change(genesis, **values), step)


def names(genesis):
    return [one.name for one in genesis.members]


def refusal(step=10, genesis=GENESIS, **values):
    with pytest.raises(ConfigError) as caught:
        follows(step, genesis, **values)
    assert "Remedy: " in str(caught.value)
    return str(caught.value)


def test_next_genesis_has_the_change_and_all_else_as_before():
    renewed = member(7, name="n2")
    after = follows(40, add=[member(5), member(6)], remove=["n1"], replace=[renewed], steps=300, lr=0.01)
    assert names(after) == ["n0", "n2", "n3", "n4", "n5", "n6"], "members keep their order, and new ones come last"
    assert after.members[1].public_key == renewed["public_key"]
    assert (after.training.steps, after.training.lr, after.training.momentum) == (300, 0.01, 0.9)
    assert (after.f, after.seed, after.recipe) == (GENESIS.f, GENESIS.seed, GENESIS.recipe)
    assert (after.first_step, after.previous.network) == (40, NETWORK)
    assert (GENESIS.first_step, GENESIS.first_network) == (0, GENESIS.network)


def test_every_epoch_has_its_own_hash_and_knows_the_first():
    epochs = [GENESIS]
    for step in (10, 20, 30):
        epochs.append(follows(step, epochs[-1], lr=0.01 if step % 20 else 0.02))
    assert len({one.network for one in epochs}) == 4, "although two have the same members and schedule"
    assert {one.first_network for one in epochs} == {GENESIS.network}
    assert follows(11, lr=0.01).network != follows(10, lr=0.01).network


def test_saved_next_genesis_loads_again(tmp_path):
    after = follows(remove=["n0"], f=0)
    after.save(tmp_path / "genesis.json")
    assert Genesis.load(tmp_path / "genesis.json") == after


def test_addresses_in_the_old_genesis_decide_nothing():
    """Members may know other addresses of a peer. All must accept the same changes, with the same hash."""
    moved = Genesis.checked(changed("members.3.address", "10.0.0.5:7000"), "test")
    newcomer = {"add": [member(5)]}
    assert moved.members[3].address == member(5)["address"]
    assert follows(genesis=moved, **newcomer).network == follows(**newcomer).network
    card = {"replace": [VALUES["members"][3]]}
    assert follows(genesis=moved, **card).network == follows(**card).network


@pytest.mark.parametrize(
    ("values", "wanted"),
    [
        ({"remove": ["n9"]}, "n9: no such member. Remedy: choose one of n0, n1, n2, n3, n4"),
        ({"replace": [member(5)]}, "n5: no such member"),
        ({"add": [member(6, name="n1")]}, "n1: is a member. Remedy: replace it, or give the new one another name"),
        ({"add": [member(1, name="x")]}, "2 members share the public_key"),
        ({"remove": ["n1"]}, "trimmed-mean over signed-echo needs n ≥ 4f+1: n=4 tolerates f=0; f=1 needs n ≥ 5"),
        ({"f": 2}, "f=2 needs n ≥ 9. Remedy: use n ≥ 9 nodes, or choose f=1"),
        ({"lr": -1.0}, "training.lr = '-1.0'"),
        ({}, "the change changes nothing"),
        ({"lr": 0.1, "f": 1, "steps": 100}, "the change changes nothing"),
    ],
)
def test_impossible_change_is_refused_with_a_remedy(values, wanted):
    assert wanted in refusal(**values)


def test_change_takes_effect_within_the_steps_of_its_network():
    second = follows(40, lr=0.01)
    for genesis, steps in ((GENESIS, (-1, 101)), (second, (39, 101))):
        for step in steps:
            wanted = f"this network takes the steps from {genesis.first_step} to 100"
            assert wanted in refusal(step, genesis, lr=0.5, steps=500)
    assert follows(100, steps=101).first_step == 100, "a finished run goes on"


@pytest.mark.long
def test_change_is_possible_after_all_steps_or_none():
    """Members approve it before anyone knows the step. They could not go on if it then were impossible."""
    sliced = Genesis.checked(changed("recipe.slices", 8), "test")
    for genesis in (GENESIS, sliced, follows(40, sliced, lr=0.01)):
        possible = []
        for values in ({"lr": 0.5}, {"steps": 9}, {"steps": 8}, {"steps": 41}, {"steps": 500}, {"remove": ["n1"]}, {}):
            one = change(genesis, **values)
            verdicts = {possible_after(genesis, one, step) for step in (genesis.first_step, 41, 93, 100)}
            assert verdicts == {applies(genesis, one.encoded)}
            possible += verdicts
        assert (any(possible), all(possible)) == (True, False)


def possible_after(genesis, one, step):
    try:
        after = next_genesis(genesis, one, step)
    except ConfigError:
        return False
    assert after.training.steps == max(step, one.steps or genesis.training.steps), "it may end at once"
    assert Genesis.checked(after.model_dump(), "test") == after
    return True


def test_bytes_of_a_byzantine_member_apply_to_nothing():
    assert applies(GENESIS, change(lr=0.5).encoded)
    for data in (b"", b"{}", b"[" * 8000, change(lr=0.5).encoded + b" ", b"x" * 10_000):
        assert not applies(GENESIS, data)


def test_change_of_another_network_is_refused():
    other = Genesis.checked(changed("seed", 8), "test")
    with raises("change.other-network"):
        next_genesis(GENESIS, change(other, lr=0.5), 10)


def test_members_that_could_not_agree_on_a_change_decide_none():
    few = {**VALUES, "f": 1, "members": VALUES["members"][:3], "recipe": {"name": "ce"}}
    genesis = check(Genesis, few, "test")  # no theorem covers it
    assert "3 members cannot agree on a change, which needs n ≥ 3f+1" in refusal(genesis=genesis, lr=0.5)


def test_network_of_circles_takes_no_change():
    """Its neighbours follow from a hash that the last to propose could choose."""
    values = {**changed("recipe", {"name": "circles", "circle": 8}), "deal": "0" * 64}
    values["members"] = [member(i) for i in range(10)]
    genesis = Genesis.checked(values, "test")
    assert "choose the neighbours of a victim" in refusal(genesis=genesis, steps=500)


def test_change_has_one_encoding():
    one = change(add=[member(5), member(6)], remove=["n1"], lr=1e-5, f=0)
    assert ChangeDocument.decode(one.encoded, "test") == one
    values = json.loads(one.encoded)
    assert set(values) == {"network", "add", "remove", "lr", "f"}, "what stays as it is takes no bytes"
    for other in (
        one.encoded + b" ",
        json.dumps(values).encode(),
        one.encoded.replace(b"1e-05", b"0.00001"),
        one.encoded.replace(b'"f":0', b'"f":0,"f":0'),
        json.dumps({**values, "steps": None}, sort_keys=True, separators=(",", ":")).encode(),
    ):
        with raises("change.damaged", match="encoding"):
            ChangeDocument.decode(other, "test")


def test_names_have_one_order_and_one_place():
    for values in (
        {"add": [member(6), member(5)]},
        {"remove": ["n2", "n1"]},
        {"remove": ["n1", "n1"]},
        {"replace": [member(2), member(2)]},
    ):
        with raises("settings.invalid", match="ascend"):
            change(**values)
    with raises("settings.invalid", match=r"n1 .*two lists"):
        change(remove=["n1"], add=[member(6, name="n1")])


def test_size_is_bounded_before_anything_is_parsed(monkeypatch):
    one = change(remove=["n1"])
    monkeypatch.setattr(ChangeDocument, "bytes_max", len(one.encoded))
    assert ChangeDocument.decode(one.encoded, "test") == one
    with raises("settings.invalid", match=r"\d+ bytes, .*\d+"):
        change(remove=["n1", "n2"])
    monkeypatch.setattr(changes.json, "loads", None)
    with raises("change.damaged", match=r"test: \d+ bytes, .*\d+"):
        ChangeDocument.decode(one.encoded + b" ", "test")


def test_digest_is_the_same_in_every_release():
    """Members of two releases could not decide anything together otherwise."""
    fixed = check(ChangeDocument, {"network": "0" * 64, "remove": ["a"], "f": 1, "lr": 0.5}, "test")
    assert fixed.encoded == b'{"f":1,"lr":0.5,"network":"' + b"0" * 64 + b'","remove":["a"]}'
    assert fixed.digest.hex() == "61323c83a5432f68a49e6e3a06f8da36ced9ef17bc71f15625d19717a5f65043"


def test_proposer_is_warned_of_addresses_that_cannot_work():
    with raises("card.unchanged", match="n1: "):
        require_new_addresses(GENESIS, change(replace=[VALUES["members"][1]]))
    there = VALUES["members"][2]["address"]
    with raises("card.address-taken", match=r"n5: n2 .* 10\.0\.0\.2:7000"):
        require_new_addresses(GENESIS, change(add=[member(5, address=there)]))
    require_new_addresses(GENESIS, change(add=[member(5, address=there)], remove=["n2"]))
    with raises("card.address-taken", match="n6: n5 "):
        require_new_addresses(GENESIS, change(add=[member(5, address="h:1"), member(6, address="h:1")]))


def test_change_is_described_in_plain_words():
    renewed, moved = member(7, name="n2", address="new:1"), {**VALUES["members"][3], "address": "far:2"}
    one = change(add=[member(5)], remove=["n1"], replace=[renewed, moved], f=1, steps=300)
    assert describe(GENESIS, one) == [
        "n5 joins at 10.0.0.5:7000",
        "n1 leaves",
        "n2 gets a new key, is at new:1",
        "n3 is at far:2",
        "steps = 300 (now 100)",
    ]


def test_consensus_must_keep_enough_members_that_vouch_for_the_model():
    alone = Genesis.checked({**VALUES, "f": 0, "members": [member(0)], "recipe": {"name": "consensus"}}, "test")
    new = [member(5), member(6), member(7)]
    assert "2 members must vouch" in refusal(genesis=alone, add=new, f=1)
    assert follows(20, follows(genesis=alone, add=new), f=1).f == 1


@pytest.mark.parametrize("leaving", [2, 3])
def test_trimmed_warns_if_too_few_trained_models_stay(leaving):
    after = follows(add=[member(5 + i) for i in range(leaving)], remove=names(GENESIS)[:leaving])
    assert ("untrained models" in (changes.handover_risk(GENESIS, after) or "")) == (leaving == 3)
