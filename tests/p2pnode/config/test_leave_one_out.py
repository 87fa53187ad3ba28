"""The runs without each site follow from their main run alone, and stay like it."""

import pytest

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.genesis import Genesis
from p2pnode.config.leave_one_out import belongs_to, later_runs, left_out_runs, without
from p2pnode.config.site.disclosure import disclosures
from p2pnode.config.site.home import Home
from p2pnode.node.membership.owner import Owner
from tests.loopback import LogBook, found_network
from tests.raising import raises

pytestmark = pytest.mark.long


CONSENSUS = {"name": "consensus"}
STOPS = {"keep_best": True, "stop_after": 2}


def network(folder, nodes=4, f=1, *, recipe=CONSENSUS, training=None, **scoring):
    scoring = {"leave_one_out": True, **scoring}
    return found_network(folder, nodes, f, steps=50, recipe=recipe, training=training, scoring=scoring)[0]


def changed(genesis, at=0, **change):
    return next_genesis(genesis, ChangeDocument(network=genesis.network.hex(), **change), at)


def hashes(geneses):
    return [one.network for one in geneses]


def test_each_run_of_a_set_leads_to_the_same_later_ones(tmp_path):
    main = network(tmp_path)
    runs = list(left_out_runs(main).values())
    assert [one.left_out.member for one in runs] == [member.name for member in main.members]
    assert len({main.network, *hashes(runs)}) == 5
    assert [hashes(later_runs(one)) for one in (main, *runs)] == [hashes(runs[first:]) for first in range(5)]
    for one in runs:
        one.save(tmp_path / "stored.json")
        assert Genesis.load(tmp_path / "stored.json").network == one.network
        assert belongs_to(one, main)


def test_network_without_the_option_states_nothing_of_it(tmp_path):
    main = network(tmp_path, leave_one_out=False, **STOPS)
    stopped = changed(main, 7, steps=7)
    assert later_runs(main) == []
    assert not any(word in one.text for one in (main, stopped) for word in ("leave_one_out", "left_out", "planned"))
    assert "further runs" not in {one.topic for one in disclosures(main)}
    assert "further runs" in {one.topic for one in disclosures(without(main, "node0"))}


def test_no_early_stop_shortens_a_later_run(tmp_path):
    stopped = changed(network(tmp_path, **STOPS), 7, steps=7)
    first, *others = later_runs(stopped)
    assert [one.training.steps for one in (stopped, first, *others)] == [7, 50, 50, 50, 50]
    assert hashes(later_runs(changed(first, 9, steps=9))) == hashes(others)
    assert not belongs_to(without(stopped, "node0", 7), stopped)


def test_steps_that_the_members_chose_hold_for_the_later_runs(tmp_path):
    main = network(tmp_path)
    assert [without(changed(main, 7, steps=steps), "node0").training.steps for steps in (20, 80)] == [20, 80]


@pytest.mark.parametrize(
    "other",
    [{"seed": 1}, {"f": 0}, {"keep_best": True}, {"training": {"lr": 0.2}}, {"training": {"steps": 51}}],
    ids=str,
)
def test_run_with_other_terms_does_not_belong_to_the_main_run(tmp_path, other):
    main = network(tmp_path)
    values = without(main, "node1").model_dump()
    assert belongs_to(Genesis.checked(values, "a genesis"), main)
    values |= other | {"training": values["training"] | other.get("training", {})}
    assert not belongs_to(Genesis.checked(values, "a genesis"), main)


@pytest.mark.parametrize("change", [{"steps": 60}, {"lr": 0.1}, {"steps": 9, "f": 0}, {"remove": ("node1",), "f": 0}])
def test_run_without_a_site_takes_no_change_but_an_early_stop(tmp_path, change):
    with raises("change.run-leaves-a-site-out"):
        changed(without(network(tmp_path, **STOPS), "node0"), **change)


def test_only_the_main_run_expels_an_equivocator(tmp_path):
    main = network(tmp_path, 5, expel=True)
    owners = (Owner(Home(tmp_path / "node0"), one, LogBook()) for one in (main, without(main, "node0")))
    assert [len(owner.new_approvals([4], None)) for owner in owners] == [1, 0]


@pytest.mark.parametrize(
    ("code", "options"),
    [
        ("masks", {"nodes": 5, "recipe": {**CONSENSUS, "secure_aggregation": True}}),
        ("privacy", {"training": {"task": "digits", "privacy": 4.0}}),
        ("rounds", {"nodes": 5, "recipe": {"name": "trimmed"}}),
        ("members", {"nodes": 1, "f": 0}),
    ],
)
def test_option_is_refused_with_the_reason(tmp_path, code, options):
    with raises(f"conflict.leave-one-out.{code}"):
        network(tmp_path, **options)


@pytest.mark.parametrize("other", [{"leave_one_out": False}, {"left_out": {"member": "nobody", "main": "0" * 64}}])
def test_genesis_leaves_out_only_a_member_of_a_set(tmp_path, other):
    with raises("settings.invalid"):
        Genesis.checked(without(network(tmp_path), "node0").model_dump() | other, "a genesis")
