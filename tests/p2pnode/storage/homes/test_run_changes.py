"""What changes with the run, and what stays with the site."""

import shutil

import pytest

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.site.home import Home
from p2pnode.legacy.formats import NewerFormat
from p2pnode.storage.homes import moving, run_changes
from p2pnode.storage.homes.runs import Runs
from tests.loopback import found_network
from tests.old_homes import contents, leave_files, variant
from tests.raising import raises

pytestmark = pytest.mark.long


@pytest.fixture
def site(tmp_path):
    genesis, (home,) = found_network(tmp_path, 1)
    return genesis, home


def run(home, genesis, **options):
    genesis.save(home.genesis)
    run_changes.take_up(home, genesis)
    run_changes.keep_inputs(home, genesis)
    return leave_files(home, genesis, **options)


@pytest.mark.parametrize("old", [False, True], ids=["this release", "an earlier one"])
@pytest.mark.parametrize(("start", "stays"), [(None, False), ("a", True)], ids=["built-in task", "same weights"])
def test_next_run_never_begins_with_the_weights_of_the_last_by_accident(site, old, start, stays):
    genesis, home = site
    first = variant(genesis, 1, "a")
    home.start.write_text("first")
    first.save(home.genesis)
    (leave_files if old else run)(home, first)
    run_changes.take_up(home, variant(genesis, 2, start))
    assert home.start.exists() == stays
    run_changes.take_up(home, first)
    assert home.start.read_text() == "first"


def test_weights_for_a_run_that_has_not_begun_are_set_aside(site):
    genesis, home = site
    home.start.write_text("first")
    run(home, first := variant(genesis, 1, "a"))
    home.start.write_text("next")
    assert Runs(home).home_of(1).start.read_text() == "first"
    run_changes.take_up(home, first, (notes := []).append)
    assert (home.start.read_text(), (home.path / "start.safetensors.1").read_text()) == ("first", "next")
    assert "start.safetensors.1" in notes[0]


def test_replacing_the_genesis_keeps_the_inputs_of_an_old_home(site, tmp_path):
    genesis, home = site
    first, second = variant(genesis, 1, "a"), variant(genesis, 2, "b")
    first.save(home.genesis)
    home.start.write_text("first")
    leave_files(home, first)
    (start := tmp_path / "next").write_text("next")
    for _ in range(2):
        run_changes.replace_genesis(home, second, start)
    assert [(one.genesis, one.files.start.read_text()) for one in Runs(home).all] == [
        (first, "first"),
        (second, "next"),
    ]
    assert not list(home.path.glob("start.safetensors.*"))


def test_run_is_not_resumed_on_the_table_of_another(site):
    first, home = site
    settings = home.config.read_text()
    for table, genesis in (("a.csv", first), ("b.csv", variant(first, 2))):
        home.config.write_text(f'{settings}table = "{table}"\n')
        run(home, genesis)
    with raises("home.run-settings-differ", match=r'run 1 .*table = "a\.csv"'):
        run_changes.take_up(home, first)
    assert Runs(home).present.number == 2
    assert "a.csv" in Runs(home).home_of(1).config.read_text()


def test_genesis_that_the_node_refused_takes_no_number(site):
    first, home = site
    run(home, first)
    run_changes.take_up(home, variant(first, 2))
    files = run(home, variant(first, 3))
    assert (list(contents(home)), contents(home)[2]) == ([1, 2], files)


def test_only_unfinished_runs_are_paused(site):
    first, home = site
    run(home, first, step=2)
    run(home, variant(first, 2))
    run(home, variant(first, 3), step=2)
    assert run_changes.paused_networks(home) == {first.network}
    run_changes.delete(home, 1)
    assert run_changes.paused_networks(home) == set()


def test_genesis_with_more_steps_from_a_peer_keeps_the_certified_model(site):
    first, home = site
    files = run(home, first)
    later = run(home, next_genesis(first, ChangeDocument(network=first.network.hex(), steps=9), 6))
    runs = Runs(home)
    assert [runs.home_of(step=step).model.read_bytes() for step in (6, 9)] == [
        one["model.safetensors"] for one in (files, later)
    ]
    with raises("home.no-end-at-step", match=r"--step 7: run 1 .* 6"):
        runs.home_of(step=7)


@pytest.mark.parametrize("left", [False, True], ids=["present run", "earlier run"])
def test_older_genesis_is_refused_if_no_decision_leads_to_the_last(site, left):
    first, home = site
    run(home, first)
    run(home, later := next_genesis(first, ChangeDocument(network=first.network.hex(), steps=9), 6))
    if left:
        run(home, variant(first, 2))
    with raises("genesis.superseded", match=r"run 1 .*step 9 .*runs/1/genesis\.json"):
        run_changes.take_up(home, first)
    assert Runs(home).numbered(1).genesis == later
    run_changes.take_up(home, later)
    home.changes.mkdir()
    (home.changes / first.network.hex()).touch()
    run_changes.take_up(home, first)


def test_run_whose_folder_was_removed_is_refused_until_it_is_back(site, tmp_path):
    first, home = site
    files = run(home, first)
    run(home, variant(first, 2))
    shutil.move(home.runs / "1", tmp_path / "archive")
    first.save(home.genesis)
    with raises("home.run-not-resumable", match=r"missing .*runs/1"):
        run_changes.take_up(home, first)
    assert Runs(home).present.number == 2
    shutil.copytree(tmp_path / "archive", home.runs / "1", dirs_exist_ok=True)
    run_changes.take_up(home, first)
    assert contents(home)[1] == files


def test_run_with_more_steps_from_a_peer_is_unfinished_again(site):
    first, home = site
    files = run(home, first)
    run(home, later := next_genesis(first, ChangeDocument(network=first.network.hex(), steps=9), 6), step=7)
    run(home, variant(first, 2))
    assert run_changes.paused_networks(home) == {later.network}
    assert Runs(home).home_of(1, step=6).result.read_bytes() == files["result.json"]


def test_moved_home_has_all_runs(site, tmp_path):
    first, home = site
    wanted = {1: run(home, first), 2: run(home, variant(first, 2))}
    moving.move(home, tmp_path / "file")
    moving.unpack(tmp_path / "file", moved := Home(tmp_path / "moved"))
    run_changes.take_up(moved, first)
    assert contents(moved) == wanted


def test_index_of_a_later_release_is_refused_and_nothing_moves(site):
    first, home = site
    run(home, first)
    home.run_index.write_text('{"version": 99}')
    with pytest.raises(NewerFormat):
        run_changes.take_up(home, variant(first, 2))
    assert home.model.exists()
