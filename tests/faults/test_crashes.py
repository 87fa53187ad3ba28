"""After any crash, a node goes on, contradicts nothing that it sent, and has lost nothing that it relied on.

The tests compare the numbers of cases, so that no sweep shrinks unnoticed. They change with what the storage writes.
"""

from collections import Counter

import pytest

from tests.faults import failed_flushes, random_crashes, sweep
from tests.faults.life import World

OPERATIONS = {"write": 47, "fsync": 20, "open": 20, "rename": 20, "fsync folder": 15, "unlink": 5, "mkdir": 1, "end": 1}


@pytest.fixture
def world(monkeypatch, tmp_path):
    return World(monkeypatch, tmp_path / "home")


def test_node_recovers_from_a_power_cut_at_any_operation(world):
    assert Counter(sweep.operations(world)) == OPERATIONS
    assert sweep.power_cuts(world) == {"lost": 159, "kept": 223, "torn": 187, "zeros": 269}


def test_files_of_a_killed_process_are_made_durable_before_they_are_relied_on(world):
    assert sweep.kills(world) == 262


def test_interrupted_recovery_starts_again(world):
    assert sweep.interrupted_recoveries(world) == 204


def test_full_disk_halts_the_node_with_a_remedy_and_it_contradicts_nothing(world):
    assert sweep.refusals(world) == 325


def test_damaged_journal_is_refused_and_other_damage_causes_no_contradiction(world):
    assert sweep.damages(world) == {"journal": 315, "outbox": 63, "checkpoint": 22}


def test_no_slot_is_signed_twice_in_random_crashes_of_one_or_all_members(monkeypatch, tmp_path):
    *_, happened = random_crashes.crash(800, 0, tmp_path, monkeypatch)
    assert happened["crashes"] >= 800


def test_what_a_start_finds_after_failed_flushes_survives_every_later_fault(monkeypatch, tmp_path):
    happened = failed_flushes.search(range(failed_flushes.SEEDS), tmp_path, monkeypatch)
    assert happened.keys() >= {f"failed {one}" for one in ("fsync", "write", "rename", "fsync folder")}
