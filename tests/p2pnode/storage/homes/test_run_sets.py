"""A home takes the runs of its set in turn, and then returns to the main run."""

import pytest

from p2pnode.cli.draft.continuation import certified_models
from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.genesis import Genesis
from p2pnode.config.leave_one_out import later_runs, without
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.admission import admit
from p2pnode.storage.homes import run_changes
from p2pnode.storage.homes.run_sets import (
    RunSequence,
    earlier_runs,
    enter_due_run,
    enter_run,
    has_returned,
    is_due,
    record_removal,
)
from p2pnode.storage.homes.runs import Runs
from tests.loopback import found_network
from tests.old_homes import leave_files, variant
from tests.raising import raises

pytestmark = pytest.mark.long


def begun(folder, *, leave_one_out=True):
    main, homes = found_network(folder, 3, recipe={"name": "consensus"}, scoring={"leave_one_out": leave_one_out})
    run_changes.take_up(homes[0], main)
    return main, homes[0]


def finish(home, step=None):
    genesis = Genesis.load(home.genesis)
    run_changes.keep_inputs(home, genesis)
    leave_files(home, genesis, step=step)


def remaining(home):
    """Finishes each run that is due, and returns whom they leave out."""
    names = []
    while (due := enter_due_run(home)) is not None:
        assert Genesis.load(home.genesis).network == due.network
        names.append(due.left_out.member)
        finish(home)
    return names


def test_runs_follow_only_a_finished_main_run_and_only_once(tmp_path):
    main, home = begun(tmp_path)
    finish(home, step=2)
    assert remaining(home) == []
    finish(home)
    assert remaining(home) == ["node0", "node1", "node2"]
    assert (Genesis.load(home.genesis), Runs(home).present.number, remaining(home)) == (main, 1, [])


def test_sequence_stops_at_an_unfinished_run_resumes_there_and_ends_in_the_main_run(tmp_path):
    main, home = begun(tmp_path)
    seen, runs = [], RunSequence(home)
    for genesis in runs:
        seen.append(genesis.left_out_name)
        finish(home, step=2 if genesis.left_out_name == "node1" else None)
        assert runs.goes_on == (genesis.left_out_name != "node1")
    assert (seen, runs.has_left, runs.has_due_run) == ([None, "node0", "node1"], False, True)
    with home.lock():
        for genesis in RunSequence(home, locked=True):
            seen.append(genesis.left_out_name)
            finish(home)
    assert (seen[3:], Genesis.load(home.genesis)) == (["node1", "node2"], main)


def test_change_without_further_steps_is_certified_before_the_set_begins(tmp_path):
    main, home = begun(tmp_path)
    finish(home)
    changed = next_genesis(main, ChangeDocument(network=main.network.hex(), lr=0.01), main.training.steps)
    run_changes.continue_run(home, main, changed)
    home.genesis.write_text(changed.text)
    assert not is_due(home)
    finish(home)
    assert enter_due_run(home).left_out.main == changed.network.hex()


def test_sequence_takes_the_run_to_which_the_node_returns_and_then_resumes_the_later_one(tmp_path):
    main, home = begun(tmp_path)
    seen, runs = [], RunSequence(home)
    for genesis in runs:
        seen.append((genesis.left_out_name, has_returned(home, genesis)))
        if len(seen) == 3:
            assert [one.left_out_name for one in earlier_runs(home, genesis)] == [None, "node0"]
            finish(home, step=2)
            enter_run(home, main)
        else:
            finish(home)
        assert runs.was_called_back == (len(seen) == 3)
    assert seen == [(None, False), ("node0", False), ("node1", False), (None, True), ("node1", False), ("node2", False)]


def test_site_that_learns_of_its_removal_in_a_later_run_gives_the_set_up(tmp_path):
    main, home = begun(tmp_path)
    finish(home)
    assert enter_due_run(home) is not None
    enter_run(home, main)
    record_removal(home, main)
    assert not is_due(home)


def test_sequence_of_a_run_without_a_set_has_that_run_alone(tmp_path):
    main, home = begun(tmp_path, leave_one_out=False)
    finish(home)
    assert list(RunSequence(home)) == [main]


def test_runs_that_were_approved_later_lead_back_to_their_main_run(tmp_path):
    main, home = begun(tmp_path, leave_one_out=False)
    finish(home)
    assert not is_due(home)
    enter_run(home, without(main, "node0"))
    assert (remaining(home), Genesis.load(home.genesis), is_due(home)) == (["node0", "node1", "node2"], main, False)


def test_unfinished_run_resumes_unless_the_home_has_passed_over_it(tmp_path):
    main, home = begun(tmp_path)
    finish(home)
    enter_due_run(home)
    finish(home, step=2)
    assert enter_due_run(home).left_out.member == "node0"
    enter_run(home, later_runs(main)[2])
    assert remaining(home) == ["node2"]


def test_mended_address_holds_in_all_later_runs(tmp_path):
    main, home = begun(tmp_path)
    finish(home)
    first = enter_due_run(home)
    moved = (first.members[0].model_copy(update={"address": "127.0.0.1:9"}), *first.members[1:])
    first.model_copy(update={"members": moved}).save(home.genesis)
    remaining(home)
    assert Genesis.load(home.genesis) == main.model_copy(update={"members": moved})


def test_no_experiment_continues_a_model_without_a_site(tmp_path):
    _, home = begun(tmp_path)
    finish(home)
    enter_due_run(home)
    finish(home)
    assert [model.number for model in certified_models(home)] == [1]


def test_next_experiment_ends_an_incomplete_set(tmp_path):
    main, home = begun(tmp_path)
    finish(home)
    enter_due_run(home)
    finish(home, step=2)
    run_changes.replace_genesis(home, following := variant(main, 5), None)
    assert (enter_due_run(home), Genesis.load(home.genesis)) == (None, following)


@pytest.mark.parametrize("other", [{"seed": 1}, {"keep_best": True}])
def test_gate_admits_only_a_run_that_repeats_one_of_this_home(tmp_path, other):
    main, home = begun(tmp_path, leave_one_out=False)
    finish(home)
    offered, config = without(main, "node0"), NodeConfig.load(home.config)
    assert admit(home, config, offered) == []
    with raises("leave-one-out.other-main-run"):
        admit(home, config, offered.model_copy(update=other))
    with raises("leave-one-out.other-main-run"):
        admit(home, config, without(main, "node1"))


@pytest.mark.parametrize("step", [2, None], ids=["before the last step", "after it"])
def test_site_that_was_removed_takes_no_further_run(tmp_path, step):
    main, home = begun(tmp_path)
    record_removal(home, main)
    finish(home, step=step)
    home.result.write_text("{}")
    assert remaining(home) == []
