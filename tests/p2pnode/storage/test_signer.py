"""The signer signs one statement for each slot key, over restarts, torn journals and pruning."""

import random
from contextlib import contextmanager
from dataclasses import replace

import pytest

from p2pnode.config.identity.keys import NodeKey, SignatureVerifier
from p2pnode.errors import DiskError, JournalCorrupt, JournalError, JournalMissing
from p2pnode.protocols.change import stop
from p2pnode.protocols.header import FLOAT32, STEP_MAX, Header, Slot
from p2pnode.protocols.rounds.messages import listing
from p2pnode.storage import recent_signatures, witness
from p2pnode.storage.journal import Journal
from p2pnode.storage.signer import RECENT_SUFFIX, DurableSigner, signed_steps
from tests.machines import require_linux
from tests.raising import raises

KEY = NodeKey.generate()
NETWORK, OTHER = b"n" * 32, b"o" * 32
VERIFY = SignatureVerifier([KEY.public_key])


def header(step, digest=b"d", origin=0):
    return Header(NETWORK, origin, Slot(step), FLOAT32, 10, digest * 32)


def claim(step, digest=b"d"):
    return header(step, digest).proposal()


@pytest.fixture
def path(tmp_path):
    DurableSigner.begin(KEY, tmp_path / "journal")
    return tmp_path / "journal"


@contextmanager
def running(path, network=NETWORK):
    """The signer of one process, which flushes before it ends."""
    signer = DurableSigner(KEY, path, network)
    yield signer
    signer.flush()
    signer.close()


def sign(path, *claims):
    with running(path) as signer:
        return [signer.sign(each) for each in claims]


def kill(signer):
    """End a process without its last words."""
    if signer._recent is not None:
        signer._recent.close()
    signer._journal.close()


@pytest.fixture
def boot(monkeypatch):
    """Starts the system anew, as after a power cut."""
    runs = iter(range(100))

    def start():
        number = next(runs)
        monkeypatch.setattr(recent_signatures, "boot_id", lambda: b"run %d" % number)

    start()
    return start


def test_statement_is_signed_again_but_no_other_for_its_slot_key_over_restarts(path):
    first, again, other, elsewhere = sign(path, claim(3), claim(3), claim(3, b"x"), claim(STEP_MAX, b"x"))
    assert first == again
    assert other is None
    assert VERIFY(0, claim(3).statement, first)
    assert VERIFY(0, claim(STEP_MAX, b"x").statement, elsewhere)
    size = path.stat().st_size
    assert sign(path, claim(3), claim(STEP_MAX, b"x")) == [first, elsewhere]
    assert sign(path, claim(3, b"x"), claim(STEP_MAX)) == [None, None]
    assert path.stat().st_size == size


def test_claims_signed_together_share_one_signature(path):
    with running(path) as signer:
        signer.sign_batch([claim(3), claim(4), claim(5)])
        batch = {signer.sign(claim(step)) for step in (3, 4, 5)}
        assert len(batch) == 1
        assert all(VERIFY(0, claim(step).statement, *batch) for step in (3, 4, 5))
        assert len(signer.sign(claim(6))) == 64
        signer.sign_batch([claim(7)])
        assert len(signer.sign(claim(7))) == 64


def test_batch_signature_commits_to_all_its_statements(path):
    sign(path, claim(3))
    with running(path) as signer:
        signer.sign_batch([claim(3, b"x"), claim(4), claim(5)])
        assert signer.dirty
        batch = signer.sign(claim(4))
        assert not VERIFY(0, claim(3, b"x").statement, batch), "its slot key has another statement"
        assert VERIFY(0, claim(5).statement, batch)
        assert signer.sign(claim(3, b"x")) is None
    assert sign(path, claim(4, b"x"), claim(5, b"x")) == [None, None]


@pytest.mark.parametrize("commit", [DurableSigner.reserve, DurableSigner.sign])
def test_signer_is_dirty_from_a_new_commitment_to_the_flush(path, commit):
    with running(path) as signer:
        assert not signer.dirty
        commit(signer, claim(1))
        assert signer.dirty
        signer.flush()
        commit(signer, claim(1))
        commit(signer, claim(1, b"x"))
        signer.reserved(claim(1).slot_key)
        assert not signer.dirty


# Reserved steps.


@pytest.mark.parametrize("rewrite", ["reserve_steps", "close", "forget"])
def test_only_a_flush_stores_a_vote(path, boot, rewrite):
    """The node stores its votes first. With a stop in the journal and no votes, it would refuse to start."""
    signer, vote = DurableSigner(KEY, path, NETWORK), stop(NETWORK, 20)
    if rewrite != "forget":
        signer.reserve_steps(8)
    signer.sign(vote)
    getattr(signer, rewrite)(*(() if rewrite == "close" else (16,)))
    with running(path) as restarted:
        assert restarted.reserved(vote.slot_key) is None


def test_list_of_certificates_needs_no_flush_and_no_forgotten_step_gets_one(path):
    with running(path) as signer:
        signer.forget(3)
        signed = [signer.sign(replace(listing(NETWORK, (0, 1)), step=step)) for step in (2, 3)]
        assert ([one is not None for one in signed], signer.dirty) == ([False, True], False)


def test_signatures_for_reserved_steps_wait_for_no_disk(path, boot, monkeypatch):
    require_linux()
    signer = DurableSigner(KEY, path, NETWORK)
    signer.sign(claim(3))
    assert signer.dirty
    signer.flush()
    signer.reserve_steps(5)
    with monkeypatch.context() as disk:
        for sync in ("fsync", "fdatasync"):
            disk.setattr("os." + sync, lambda _: pytest.fail("it waits"))
        assert signer.sign(claim(4)) is not None
        assert not signer.dirty
    signer.sign(claim(5))
    assert signer.dirty
    kill(signer)


def test_killed_process_knows_what_it_signed_for_reserved_steps(path, boot):
    signer = DurableSigner(KEY, path, NETWORK)
    signer.reserve_steps(9)
    signer.sign(claim(3))
    rewrite = signer._journal.rewrite
    signer._journal.rewrite = lambda records: (signer.sign(claim(4)), rewrite(records))
    signer.reserve_steps(12)
    signer.sign(claim(11))
    kill(signer)
    for _ in range(2):
        signer = DurableSigner(KEY, path, NETWORK)
        assert signer.min_step == 0
        assert [signer.reserve(claim(step, b"x")) for step in (3, 4, 11)] == [False] * 3
        assert [signer.reserve(claim(step)) for step in (3, 4, 5, 11)] == [True] * 4
        kill(signer)
        boot()


def test_nothing_new_is_signed_for_reserved_steps_after_a_power_cut(path, boot):
    signer = DurableSigner(KEY, path, NETWORK)
    signer.sign(claim(2))
    signer.flush()
    signer.reserve_steps(9)
    signer.sign(claim(3))
    kill(signer)
    boot()
    for _ in range(2):
        signer = DurableSigner(KEY, path, NETWORK)
        assert signer.min_step == 9
        assert [signer.reserve(claim(step)) for step in (2, 3, 8, 9)] == [True, False, False, True]
        kill(signer)
    assert DurableSigner(KEY, path, OTHER).unsigned_steps == {NETWORK: 9}


def test_shorter_reservation_still_covers_what_was_signed_while_it_was_written(path, boot):
    signer = DurableSigner(KEY, path, NETWORK)
    signer.reserve_steps(9)
    rewrite = signer._journal.rewrite
    signer._journal.rewrite = lambda records: (signer.sign(claim(8)), rewrite(records))
    signer.reserve_steps(5)
    assert not signer.dirty, "so the signature may be sent"
    kill(signer)
    boot()
    assert sign(path, claim(8, b"x")) == [None]


def damaged(recent):
    data = recent.read_bytes()
    return {
        "missing": None,
        "empty": b"",
        "cut": data[:-1],
        "a record less and zeros": data[:-99] + bytes(99),
        "flipped": data[:70] + bytes([data[70] ^ 1]) + data[71:],
        "another process's": data[:20] + bytes(16) + data[36:],
    }


@pytest.mark.parametrize("how", ["missing", "empty", "cut", "a record less and zeros", "flipped", "another process's"])
def test_incomplete_file_of_recent_signatures_counts_as_a_power_cut(path, boot, how):
    signer = DurableSigner(KEY, path, NETWORK)
    signer.reserve_steps(9)
    signer.sign(claim(3))
    kill(signer)
    recent = path.with_suffix(RECENT_SUFFIX)
    content = damaged(recent)[how]
    recent.unlink() if content is None else recent.write_bytes(content)
    signer = DurableSigner(KEY, path, NETWORK)
    assert signer.min_step == 9
    kill(signer)


def test_reserved_steps_are_given_back_at_a_good_end(path, boot):
    with running(path) as signer:
        signer.reserve_steps(9, forget_before=2)
        signer.sign(claim(3))
    assert not path.with_suffix(RECENT_SUFFIX).exists()
    boot()
    with running(path) as signer:
        assert signer.min_step == 2
        assert [signer.reserve(claim(step)) for step in (3, 4)] == [True, True]
        assert not signer.reserve(claim(3, b"x"))


# Failures.


def test_no_flush_succeeds_after_a_failed_one(path, monkeypatch):
    signer = DurableSigner(KEY, path, NETWORK)
    with monkeypatch.context() as full:
        full.setattr("os.write", lambda *_: (_ for _ in ()).throw(OSError("disk full")))
        signer.sign(claim(1))
        with pytest.raises(DiskError, match=f"{path}: disk full. Remedy: "):
            signer.flush()
    for _ in range(2):
        with raises("journal.unreliable", JournalError, match="an earlier write") as raised:
            signer.flush()
        assert raised.value.remedy
        assert signer.dirty
    signer.close()
    assert sign(path, claim(1, b"x"), claim(1))[1] is None


def test_key_that_lost_its_journal_signs_nothing_and_gets_no_new_one(path):
    sign(path, claim(1))
    with raises("journal.exists", match=f"{path}: "):
        DurableSigner.begin(KEY, path)
    assert sign(path, claim(1, b"x")) == [None]
    path.unlink()
    for _ in range(2):
        with raises("journal.missing", JournalMissing, match=f"{path}: there is none"):
            DurableSigner(KEY, path, NETWORK)
        assert not path.exists()
    path.touch()
    with pytest.raises(JournalCorrupt, match=f"{path}: its beginning is lost.*Remedy: give it a new key"):
        DurableSigner(KEY, path, NETWORK)


def test_journal_of_another_key_is_rejected(path):
    with raises("journal.other-key", match=f"{path}: "):
        DurableSigner(NodeKey.generate(), path, NETWORK)


@pytest.mark.parametrize(
    "record",
    [
        b"",
        b"\x02\0\0",
        b"\x02" + bytes(9),
        b"\x01",
        b"\x01" + bytes(8) + b"\0\x02a",
        b"\x01" + bytes(9) + b"\x01\xff",
        b"\x04",
    ],
    ids=["empty", "short floor", "long floor", "short", "cut slot key", "no text", "unknown"],
)
def test_invalid_record_is_rejected(path, record):
    journal = Journal(path)
    journal.append([record])
    journal.close()
    with pytest.raises(JournalCorrupt, match=f"{path}: it has an invalid record.*Remedy: give it a new"):
        DurableSigner(KEY, path, NETWORK)


# Pruning.


def test_pruned_steps_get_no_new_signature_and_later_ones_are_remembered(path):
    sign(path, *(claim(step) for step in range(10)))
    size = path.stat().st_size
    with running(path) as signer:
        signer.reserve_steps(0, forget_before=7)
    assert path.stat().st_size < size / 2
    for _ in range(2):
        with running(path) as signer:
            assert signer.min_step == 7
            assert [signer.sign(claim(step)) for step in range(7)] == [None] * 7
            assert [signer.sign(claim(step, b"x")) for step in range(10)] == [None] * 10
            assert None not in [signer.sign(claim(step)) for step in range(7, 11)]
            reserved = [signer.reserved(claim(step).slot_key) for step in (6, 7)]
            assert reserved == [None, claim(7).statement]


@pytest.mark.parametrize(
    "prune", [lambda signer, step: signer.forget(step), lambda signer, step: signer.reserve_steps(0, step)]
)
def test_forgotten_steps_stay_closed_if_a_later_call_names_an_earlier_step(path, prune):
    sign(path, claim(5))
    with running(path) as signer:
        prune(signer, 7)
        prune(signer, 3)
        assert signer.sign(claim(5, b"x")) is None
    assert sign(path, claim(5, b"x")) == [None]


def test_each_network_has_its_own_slot_keys_and_floor(path):
    sign(path, claim(3), claim(5))
    for _ in range(2):
        with running(path, OTHER) as signer:
            assert signer.min_step == 0
            assert signer.sign(claim(3, b"x")) is not None
        assert sign(path, claim(3, b"x"), claim(5)) == [None, sign(path, claim(5))[0]]
    with running(path, OTHER) as signer:
        signer.reserve_steps(0, forget_before=4)
    with running(path) as signer:
        assert signer.min_step == 6, "pruning keeps one number of each other network"
        assert [signer.sign(claim(step)) is None for step in (3, 5, 6)] == [True, True, False]
    with running(path, OTHER) as signer:
        assert (signer.min_step, signer.sign(claim(3))) == (4, None)
        assert sorted(signer.unsigned_steps.values()) == [4, 7]
    with running(path, b"new" + OTHER[3:]) as signer:
        assert sorted(signer.unsigned_steps.values()) == [4, 7], "none for a network without a signature"
        signer.sign(claim(2))
        assert signer.unsigned_steps[b"new" + OTHER[3:]] == 3


def test_votes_about_a_network_are_never_forgotten_and_are_no_steps(path):
    """Such as votes on its end. A home may come back to the network after others."""
    vote, other_vote = claim(STEP_MAX), claim(STEP_MAX, b"x")
    with running(path) as signer:
        assert signer.sign(vote)
        assert signer.unsigned_steps == {}
        signer.sign(claim(7))
        signer.reserve_steps(12, forget_before=9)
        assert signer.unsigned_steps == {NETWORK: 9}
    for _ in range(2):
        with running(path, b"o" * 32) as signer:
            assert signer.sign(other_vote), "of another network"
            signer.reserve_steps(1)
            assert signer.unsigned_steps == {NETWORK: 9}
    assert [answer is not None for answer in sign(path, vote, other_vote, claim(8), claim(9))] == [
        True,
        False,
        False,
        True,
    ]


@pytest.mark.parametrize("lost", [0, 1, 2, 3])
def test_volume_that_loses_writes_without_a_reboot_causes_no_second_signature(path, lost, monkeypatch):
    monkeypatch.setattr(witness, "_MEMORY", path.parent)
    signer, recent, contents = DurableSigner(KEY, path, NETWORK), path.with_suffix(RECENT_SUFFIX), []
    for step in range(4):
        if step % 2 == 0:  # replaces the file; the volume may lose that, too
            signer.reserve_steps(10)
        assert signer.sign(claim(step))
        contents.append(recent.read_bytes())
    kill(signer)
    recent.write_bytes(contents[-1 - lost])
    with running(path) as again:
        assert [again.sign(claim(step, b"x")) for step in range(4)] == [None] * 4
        assert again.min_step == (10 if lost else 0)
        again.reserve_steps(20)
    assert not list(path.parent.glob("p2pnode-*"))


def test_witness_of_another_user_counts_as_a_power_cut(path, monkeypatch):
    monkeypatch.setattr(witness, "_MEMORY", path.parent)
    signer = DurableSigner(KEY, path, NETWORK)
    signer.reserve_steps(9)
    signer.sign(claim(3))
    kill(signer)
    monkeypatch.setattr("os.geteuid", lambda: path.stat().st_uid + 1)
    with running(path) as signer:
        assert signer.min_step == 9


def test_crash_without_shared_memory_counts_as_a_power_cut(path, monkeypatch):
    monkeypatch.setattr(witness, "_MEMORY", path.parent / "none")
    signer = DurableSigner(KEY, path, NETWORK)
    signer.reserve_steps(10)
    assert signer.sign(claim(3))
    kill(signer)
    with running(path) as again:
        assert again.min_step == 10


def test_paused_network_repeats_its_statements_and_signs_no_others(path):
    before = sign(path, claim(3), claim(5))
    with running(path, OTHER) as signer:
        signer.paused = {NETWORK}
        signer.forget(4)
    assert sign(path, claim(3), claim(5), claim(5, b"x")) == [*before, None]


@pytest.mark.parametrize("seed", range(25))
def test_reading_a_journal_finds_the_steps_that_a_signer_would(path, boot, seed):
    draw = random.Random(seed)
    for _ in range(5):
        signer = DurableSigner(KEY, path, network := draw.choice([NETWORK, OTHER]))
        if draw.random() < 0.6:
            signer.reserve_steps(draw.randrange(20), draw.randrange(5))
        for step in draw.sample([*range(12), STEP_MAX], draw.randrange(3)):
            signer.sign(
                replace(Header(network, 0, Slot(0), FLOAT32, 1, bytes(32)).proposal(), step=step, slot_key=str(step))
            )
        signer.flush()
        draw.choice([DurableSigner.close, kill, kill])(signer)
        if draw.random() < 0.3:
            boot()
        content, read = path.read_bytes(), signed_steps(path)
        assert path.read_bytes() == content
        with running(path, b"x" * 32) as later:
            assert read == (KEY.public_key, later.unsigned_steps)


def test_check_finds_the_faults_of_a_start_and_changes_no_file(path, boot):
    signer = DurableSigner(KEY, path, NETWORK)
    signer.reserve_steps(5)
    signer.sign(claim(1))

    def files():
        return {file: (file.stat().st_ino, file.stat().st_mtime_ns) for file in path.parent.iterdir()}

    before = files()
    DurableSigner.check(KEY, path, NETWORK)
    with raises("journal.other-key"):
        DurableSigner.check(NodeKey.generate(), path, NETWORK)
    assert files() == before
    signer.close()
    path.write_bytes(bytes(40))
    with raises("journal.corrupt", JournalCorrupt):
        DurableSigner.check(KEY, path, NETWORK)
    path.unlink()
    with raises("journal.missing", JournalMissing):
        DurableSigner.check(KEY, path, NETWORK)
