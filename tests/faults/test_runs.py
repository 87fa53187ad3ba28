"""No crash loses a file of a run, or gives it to another: in a migration, a change of runs, more steps, a deletion."""

import json

import pytest

from p2pnode.config.changes import ChangeDocument, next_genesis
from p2pnode.config.genesis import Genesis
from p2pnode.config.leave_one_out import later_runs
from p2pnode.node.endings.record import read_record, write_missing_records
from p2pnode.storage.homes import run_changes
from p2pnode.storage.homes.run_sets import enter_due_run, enter_run
from p2pnode.storage.homes.runs import Runs
from tests.faults.disk import Disk, Machine
from tests.loopback import found_network
from tests.old_homes import FINAL, at_top, contents, leave_files, only, variant


@pytest.fixture
def crashes(monkeypatch):
    """Does some work on a home. Then it gives the home each content that a kill or a power cut may leave."""
    machine = Machine(monkeypatch)

    def of(home, work):
        found = {path.relative_to(home.path): path for path in home.path.rglob("*")}
        disk = Disk(
            home.path, {str(name): path.read_bytes() if path.is_file() else None for name, path in found.items()}
        )
        images = {}

        def note(operation):
            for kind, files in disk.images():
                if kind in ("lost", "kept"):
                    images[frozenset(item for item in files.items() if not item[0].endswith(".new"))] = files

        machine.disk, disk.before = disk, note
        work()
        note("end")
        assert len({frozenset(files.items()) for _, files in disk.images()}) == 1, "all is durable in the end"
        for files in images.values():
            machine.disk = None
            machine.disk = Disk(home.path, files)
            yield

    return of


@pytest.fixture
def site(tmp_path):
    genesis, (home,) = found_network(tmp_path, 1)
    return genesis, home


def test_old_home_with_remains_of_two_runs_migrates_across_any_crash(site, crashes):
    first, home = site
    second, third = variant(first, 2), variant(first, 3)
    wanted = {1: only(leave_files(home, first), FINAL), 2: leave_files(home, second, step=2)}
    third.save(home.genesis)
    second.save(home.path.parent / "genesis.json")
    events = {"event": "node starts", "network": second.network.hex()}, {"event": "failed", "reason": "the cause"}
    home.log.write_text("".join(json.dumps(event | {"level": "error"}) + "\n" for event in events))
    cases, journal = 0, home.journal.read_bytes()

    def start(genesis):
        write_missing_records(home)
        run_changes.take_up(home, genesis)

    for _ in crashes(home, lambda: start(third)):
        cases += 1
        assert contents(home) in (wanted, wanted | {3: {}})
        assert read_record(home, second).cause == "the cause"
        start(second)
        home.log.unlink()
        assert (contents(home), at_top(home), home.journal.read_bytes()) == (wanted, wanted[2], journal)
        assert read_record(home, second).cause == "the cause"
    assert cases >= 15


@pytest.mark.parametrize("then", [0, 1], ids=["goes on", "goes back"])
def test_runs_change_places_across_any_crash(site, crashes, then):
    genesis, home = site
    geneses, wanted = [variant(genesis, 1, "a"), variant(genesis, 2, "b")], {}
    for number, one in enumerate(geneses, 1):
        home.start.write_text(str(number))
        run_changes.take_up(home, one)
        run_changes.keep_inputs(home, one)
        wanted[number] = leave_files(home, one)
    cases = 0
    for _ in crashes(home, lambda: run_changes.take_up(home, geneses[0])):
        cases += 1
        assert contents(home) == wanted
        for run in Runs(home).all:
            assert run.files.model.read_bytes() == wanted[run.number]["model.safetensors"]
        run_changes.take_up(home, geneses[then])
        assert (contents(home), at_top(home), home.start.read_text()) == (wanted, wanted[then + 1], str(then + 1))
    assert cases >= 15


def test_model_from_before_more_steps_outlasts_any_crash(site, crashes):
    genesis, home = site
    files = leave_files(home, genesis)
    longer = next_genesis(genesis, ChangeDocument(network=genesis.network.hex(), steps=9), 6)

    def go_on():
        run_changes.take_up(home, genesis)
        run_changes.continue_run(home, genesis, longer)

    for _ in crashes(home, go_on):
        go_on()
        end = Runs(home).home_of(1, step=6)
        assert {name: end.file(name).read_bytes() for name in FINAL} == only(files, FINAL)
        assert end.model.parent != home.path
        assert not home.result.exists()


def test_deletion_takes_all_of_a_run_or_nothing_across_any_crash(site, crashes):
    first, home = site
    wanted, journal = {1: leave_files(home, first)}, home.journal.read_bytes()
    for _ in crashes(home, lambda: run_changes.delete(home, 1)):
        assert contents(home) in (wanted, {})
        run_changes.delete(home, 1)
        assert (list(home.path.rglob("*.safetensors")), home.journal.read_bytes()) == ([], journal)


@pytest.mark.parametrize("finished", [1, 3], ids=["to the first run without a site", "back to the main run"])
def test_home_goes_on_in_its_set_across_any_crash(tmp_path, crashes, finished):
    genesis, (home, _) = found_network(tmp_path, 2, recipe={"name": "consensus"}, scoring={"leave_one_out": True})
    main = variant(genesis, 1, "a")
    order, wanted = [main, *later_runs(main), main], {}
    home.start.write_text("weights")
    for number, one in enumerate(order[:finished], 1):
        enter_run(home, one)
        run_changes.keep_inputs(home, one)
        wanted[number] = leave_files(home, one)
    cases = 0
    for _ in crashes(home, lambda: enter_due_run(home)):
        cases += 1
        enter_due_run(home)
        assert (Genesis.load(home.genesis).network, home.start.read_text()) == (order[finished].network, "weights")
        assert contents(home) == ({2: {}} | wanted)
        assert at_top(home) == ({} if finished == 1 else wanted[1])
    assert cases >= 10
