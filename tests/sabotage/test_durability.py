"""Who tests the sweeps of `tests/faults`: storage made wrong in one place, and the sweep that notices."""

import itertools
import os
import types
from collections import deque
from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

import pytest

from p2pnode.errors import P2PNodeError, disk_errors
from p2pnode.storage import checkpoint, journal, recent_signatures, round_log, signer
from p2pnode.storage.journal import Journal
from p2pnode.storage.recent_signatures import RecentSignatures
from p2pnode.storage.signer import DurableSigner
from p2pnode.system import files
from tests.faults import failed_flushes, random_crashes, sweep
from tests.faults.disk import Disk, Witness
from tests.faults.life import Broken, World


def skips_the_flush(patch):
    append = Journal.append

    def hasty(self, records):
        with without(patch, "fdatasync"):
            append(self, records)

    patch.setattr(Journal, "append", hasty)


def speaks_before_the_flush(patch):
    patch.setattr(DurableSigner, "dirty", False)


def skips_the_sync_of_folders(patch):
    patch.setattr(files, "sync", lambda folder: None)


def skips_the_sync_of_a_new_file(patch):
    replace_file = files.replace_file

    def hasty(path, write, **options):
        with without(patch, "fsync"):
            replace_file(path, write, **options)
        files.sync(path.parent)

    for module in (journal, checkpoint):
        patch.setattr(module, "replace_file", hasty)


def rewrites_in_place(patch):
    def in_place(path, write, **options):
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        write(fd)
        os.fsync(fd)
        os.close(fd)
        files.sync(path.parent)

    for module in (journal, checkpoint):
        patch.setattr(module, "replace_file", in_place)


def trusts_a_vector_that_a_killed_process_left(patch):
    patch.setattr(checkpoint, "write_again", lambda path: None)


def records_no_floor(patch):
    rewrite = Journal.rewrite
    patch.setattr(
        Journal,
        "rewrite",
        lambda self, records: rewrite(self, [one for one in records if one[0] != signer._TAG_FLOOR]),
    )


def forgets_what_is_on_the_floor(patch):
    reserve_steps = DurableSigner.reserve_steps

    def forgetful(self, until, forget_before=0):
        self._signed = {place: entry for place, entry in self._signed.items() if entry[0] > forget_before}
        reserve_steps(self, until, forget_before)

    patch.setattr(DurableSigner, "reserve_steps", forgetful)


def relies_on_a_reservation_too_early(patch):
    reserve_steps = DurableSigner.reserve_steps

    def hasty(self, until, forget_before=0):
        self.reserved_until = until
        reserve_steps(self, until, forget_before)

    patch.setattr(DurableSigner, "reserve_steps", hasty)


def forgets_what_it_signed_meanwhile(patch):
    restart = RecentSignatures.restart
    patch.setattr(RecentSignatures, "restart", lambda self, records: restart(self, []))


def trusts_recent_signatures_after_a_power_cut(patch):
    patch.setattr(recent_signatures, "boot_id", lambda: b"always the same")
    patch.setattr(Witness, "confirms", lambda self, records: True)


def takes_each_start_of_the_system_for_the_same(patch):
    patch.setattr(Disk, "_boots", itertools.repeat(0))
    patch.setattr(Witness, "confirms", lambda self, records: True)


def forgets_earlier_networks(patch):
    patch.setattr(DurableSigner, "_other_floors", property(lambda self: {}, lambda self, value: None), raising=False)


def binds_networks_to_each_other(patch):
    start = DurableSigner.__init__

    def one_for_all(self, identity, path, network):
        start(self, identity, path, b"o" * 32)

    patch.setattr(DurableSigner, "__init__", one_for_all)


def takes_a_torn_record_for_a_whole_one(patch):
    parse = journal.parse

    def trusting(data, path):
        records, sound = parse(data, path)
        begin = sound + journal._HEAD.size
        return ([*records, data[begin:]] if begin < len(data) else records), sound

    patch.setattr(journal, "parse", trusting)


def leaves_the_torn_tail(patch):
    start = Journal.__init__

    def careless(self, path):
        content = path.read_bytes()
        start(self, path)
        files.write_all(self._fd, content[path.stat().st_size :])

    patch.setattr(Journal, "__init__", careless)


def trusts_what_a_killed_process_left(patch):
    start = Journal.__init__

    def trusting(self, path):
        with without(patch, "fsync"):
            start(self, path)

    patch.setattr(Journal, "__init__", trusting)


def only_flushes_the_journal_at_a_start(patch):
    start = Journal.__init__

    def flushed(self, content):
        os.truncate(self.path, len(content))
        files.sync(self.path)
        files.sync(self.path.parent)
        return os.open(self.path, os.O_RDWR | os.O_APPEND)

    def trusting(self, path):
        self._replaced = partial(flushed, self)
        start(self, path)
        del self._replaced

    patch.setattr(Journal, "__init__", trusting)


def only_flushes_the_log_at_a_start(patch):
    patch.setattr(round_log, "write_again", files.sync)


def only_flushes_the_outbox_at_a_start(patch):
    patch.setattr(checkpoint, "write_again", files.sync)


def takes_zeros_for_damage(patch):
    patch.setattr(journal, "_unwritten", lambda data, begin, end: False)


def takes_damage_for_a_torn_tail(patch):
    patch.setattr(journal, "_unwritten", lambda data, begin, end: True)


def checks_no_record(patch):
    patch.setattr(journal, "_checksum", lambda data, length: bytes(length))


def begins_a_lost_journal_anew(patch):
    start = DurableSigner.__init__

    def obliging(self, identity, path, network):
        if not path.exists():
            self.begin(identity, path)
        start(self, identity, path, network)

    patch.setattr(DurableSigner, "__init__", obliging)


def goes_on_after_a_failed_write(patch):
    @contextmanager
    def again(self):
        with disk_errors(self.path):
            yield

    patch.setattr(Journal, "_once", again)


def takes_a_second_flush_for_the_first(patch):
    append = Journal.append

    def again(self, records):
        self._failed = False
        append(self, records)

    patch.setattr(Journal, "append", again)


@contextmanager
def without(patch, call):
    """The storage's `os` leaves one call out."""
    lacking = types.SimpleNamespace(**vars(os) | {call: lambda *given: None})
    for module in (files, journal):
        patch.setattr(module, "os", lacking)
    try:
        yield
    finally:
        for module in (files, journal):
            patch.setattr(module, "os", os)


@dataclass(frozen=True)
class Mutant:
    """Args:
    change: makes the storage wrong.
    notices: the sweep that does.
    as_what: what it says then.
    """

    change: Callable[[pytest.MonkeyPatch], None]
    notices: Callable[[World], object]
    as_what: str


WHOLE_WRITES = partial(sweep.power_cuts, kinds=("lost", "kept"))
TORN_WRITES = partial(sweep.power_cuts, kinds=("torn", "zeros"))

MUTANTS = {
    "skips the flush": Mutant(skips_the_flush, WHOLE_WRITES, "is forgotten"),
    "speaks before the flush": Mutant(speaks_before_the_flush, WHOLE_WRITES, "is forgotten"),
    "skips the sync of folders": Mutant(skips_the_sync_of_folders, WHOLE_WRITES, "is forgotten"),
    "skips the sync of a new file": Mutant(skips_the_sync_of_a_new_file, WHOLE_WRITES, "its beginning is lost"),
    "rewrites in place": Mutant(rewrites_in_place, WHOLE_WRITES, "its beginning is lost"),
    "trusts a vector that a killed process left": Mutant(
        trusts_a_vector_that_a_killed_process_left, sweep.kills, "cannot be sent again"
    ),
    "records no floor": Mutant(records_no_floor, WHOLE_WRITES, "contradicts an earlier network"),
    "forgets what is on the floor": Mutant(forgets_what_is_on_the_floor, WHOLE_WRITES, "is forgotten"),
    "relies on a reservation too early": Mutant(relies_on_a_reservation_too_early, WHOLE_WRITES, "is forgotten"),
    "forgets what it signed meanwhile": Mutant(forgets_what_it_signed_meanwhile, sweep.kills, "is forgotten"),
    "trusts recent signatures after a power cut": Mutant(
        trusts_recent_signatures_after_a_power_cut, WHOLE_WRITES, "is forgotten"
    ),
    "forgets earlier networks": Mutant(forgets_earlier_networks, WHOLE_WRITES, "contradicts an earlier network"),
    "binds networks to each other": Mutant(binds_networks_to_each_other, WHOLE_WRITES, "cannot go on"),
    "takes a torn record for a whole one": Mutant(takes_a_torn_record_for_a_whole_one, TORN_WRITES, "invalid record"),
    "takes zeros for damage": Mutant(takes_zeros_for_damage, TORN_WRITES, "is damaged"),
    "leaves the torn tail": Mutant(leaves_the_torn_tail, TORN_WRITES, "is damaged"),
    "trusts what a killed process left": Mutant(trusts_what_a_killed_process_left, sweep.kills, "is forgotten"),
    "goes on after a failed write": Mutant(goes_on_after_a_failed_write, sweep.refusals, "is damaged"),
    "takes a second flush for the first": Mutant(takes_a_second_flush_for_the_first, sweep.refusals, "is damaged"),
    "takes damage for a torn tail": Mutant(takes_damage_for_a_torn_tail, sweep.damages, "two statements left"),
    "checks no record": Mutant(checks_no_record, sweep.damages, "another key"),
    "begins a lost journal anew": Mutant(begins_a_lost_journal_anew, sweep.damages, "two statements left"),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_of_the_storage_is_killed_by_its_sweep(name, monkeypatch, tmp_path):
    mutant = MUTANTS[name]
    world = World(monkeypatch, tmp_path / "home")
    mutant.change(monkeypatch)
    with pytest.raises((Broken, P2PNodeError), match=mutant.as_what):
        mutant.notices(world)


@pytest.mark.parametrize(
    "change",
    [
        skips_the_flush,
        skips_the_sync_of_folders,
        records_no_floor,
        relies_on_a_reservation_too_early,
        forgets_what_it_signed_meanwhile,
        takes_each_start_of_the_system_for_the_same,
    ],
)
def test_random_crashes_notice_a_second_signature(change, monkeypatch, tmp_path):
    change(monkeypatch)
    with pytest.raises(Broken, match="two statements left"):
        deque(random_crashes.crash(1000, 0, tmp_path, monkeypatch), maxlen=0)


@pytest.mark.parametrize(
    ("change", "as_what"),
    [
        (only_flushes_the_journal_at_a_start, "lost a statement|is damaged"),
        (only_flushes_the_log_at_a_start, "lost a record"),
        (only_flushes_the_outbox_at_a_start, "lost a vector"),
    ],
)
def test_failed_flushes_notice_a_start_that_does_not_write_again(change, as_what, monkeypatch, tmp_path):
    change(monkeypatch)
    with pytest.raises((Broken, P2PNodeError), match=as_what):
        failed_flushes.search(range(failed_flushes.SEEDS), tmp_path, monkeypatch)
