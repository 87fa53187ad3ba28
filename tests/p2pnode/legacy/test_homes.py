"""Each file of a home without an index goes to the run that wrote it."""

import pytest

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.storage.homes import run_changes
from p2pnode.storage.homes.runs import Runs
from tests.loopback import found_network
from tests.old_homes import FINAL, at_top, contents, leave_files, only, variant
from tests.raising import raises

pytestmark = pytest.mark.long


@pytest.fixture
def site(tmp_path):
    genesis, (home,) = found_network(tmp_path, 1)
    (tmp_path / "genesis.json").unlink()
    return genesis, home


@pytest.mark.parametrize("given", [1, 2, 3], ids=lambda seed: f"genesis {seed}")
@pytest.mark.parametrize(
    ("earlier", "later", "left"),
    [
        ({}, {"step": 2}, FINAL),
        ({}, {"certified": False}, FINAL[:2]),
        ({"certified": False}, {"step": 2}, FINAL[2:]),
    ],
    ids=["certified, then stopped", "certified, then finished", "finished, then stopped"],
)
def test_remains_of_two_runs_are_told_apart(site, earlier, later, left, given):
    genesis, home = site
    wanted = {1: only(leave_files(home, variant(genesis, 1), **earlier), left)}
    wanted[2] = leave_files(home, variant(genesis, 2), **later)
    variant(genesis, given).save(home.genesis)
    assert contents(home) == wanted
    with raises("home.run-not-resumable", match="overwritten"):
        run_changes.take_up(home, variant(genesis, 1))
    run_changes.take_up(home, variant(genesis, 2))
    assert (contents(home), at_top(home)) == (wanted, wanted[2])


def test_run_of_which_nothing_is_left_is_refused_until_the_owner_rejoins_it(site, call):
    first, home = site
    leave_files(home, first)
    later = leave_files(home, variant(first, 2))
    with raises("home.run-not-resumable"):
        run_changes.take_up(home, first)
    assert call("runs", home.path, "--rejoin")[0] == 0
    run_changes.take_up(home, first)
    assert contents(home) == {1: later, 2: {}}


@pytest.mark.parametrize("given", ["first", "last", "another"])
def test_run_that_got_more_steps_is_one_run(site, given):
    first, home = site
    last = next_genesis(first, ChangeDocument(network=first.network.hex(), steps=9), 6)
    leave_files(home, first)
    home.changes.mkdir()
    (home.changes / first.network.hex()).write_bytes(b"a decision")
    leave_files(home, last)
    {"first": first, "last": last, "another": variant(first, 2)}[given].save(home.genesis)
    assert contents(home) == {1: at_top(home)}


def test_lost_index_is_made_again_with_the_same_numbers(site):
    genesis, home = site
    for seed in (1, 2, 3):
        run_changes.take_up(home, variant(genesis, seed))
        leave_files(home, variant(genesis, seed))
    run_changes.take_up(home, variant(genesis, 2))
    run_changes.delete(home, 1)
    before = contents(home)
    home.run_index.write_text('{"present": 7}')
    with raises("home.run-index-damaged", match=r"runs\.json"):
        Runs(home)
    home.run_index.unlink()
    assert contents(home) == before
    assert (list(before), Runs(home).present.number) == ([2, 3], 2)


def test_earlier_release_that_runs_a_migrated_home_adds_a_run(site):
    first, home = site
    run_changes.take_up(home, first)
    wanted = {1: only(leave_files(home, first), FINAL), 2: leave_files(home, variant(first, 2), step=2)}
    run_changes.take_up(home, variant(first, 2))
    assert (contents(home), at_top(home)) == (wanted, wanted[2])
    with raises("home.run-not-resumable", match="overwritten"):
        run_changes.take_up(home, first)
