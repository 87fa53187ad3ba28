"""The vector store admits announced vectors of the model's length, from peers that may send them, and forgets them."""

import warnings

import numpy as np
import pytest

from p2pnode.arrays.vectors import digest_of
from p2pnode.protocols.header import BFLOAT16, FLOAT16, FLOAT32, Header, Slot
from p2pnode.storage.spill_file import SpillFile
from p2pnode.storage.vector_store import Admission, VectorStore

LENGTH = 8
NBYTES = 4 * LENGTH
ORIGIN, HOLDER, OTHER = 1, 2, 3
OLD, NOW, NEXT, LATER = Slot(4), Slot(5), Slot(6), Slot(7)


def full(value=1.0):
    return np.full(LENGTH, value, np.float32)


D = digest_of(full())


def header(slot=NOW, digest=D, origin=ORIGIN):
    return Header(b"n" * 32, origin, slot, FLOAT32, LENGTH, digest)


def move(store, before, horizon):
    store.set_window(before, before, horizon)


@pytest.fixture
def store():
    store = VectorStore(LENGTH)
    move(store, NOW, NEXT)
    return store


def receive(store, slot=NOW, value=1.0):
    digest = digest_of(full(value))
    store.expect(header(slot, digest))
    assert store.admit(ORIGIN, slot, digest, NBYTES) is Admission.TAKE
    assert store.take(digest, full(value))
    return digest


# Admission.


@pytest.mark.parametrize(
    ("state", "peer", "slot", "admission"),
    [
        ("unknown", ORIGIN, NOW, Admission.WAIT),
        ("unknown", ORIGIN, NEXT, Admission.WAIT),
        ("unknown", ORIGIN, LATER, Admission.WAIT),
        ("unknown", ORIGIN, OLD, Admission.DISCARD),
        ("expected", ORIGIN, NOW, Admission.TAKE),
        ("expected", ORIGIN, OLD, Admission.TAKE),  # the header's slot counts, not the sender's
        ("expected", ORIGIN, LATER, Admission.WAIT),  # it must be kept for that slot
        ("expected", HOLDER, NOW, Admission.WAIT),
        ("expected", OTHER, OLD, Admission.DISCARD),
        ("asked", ORIGIN, NOW, Admission.TAKE),
        ("asked", HOLDER, NOW, Admission.TAKE),
        ("asked", OTHER, NOW, Admission.WAIT),
        ("expected next", ORIGIN, NEXT, Admission.TAKE),
        ("expected later", ORIGIN, LATER, Admission.WAIT),
        ("expected later", ORIGIN, NOW, Admission.WAIT),
        ("here", ORIGIN, NOW, Admission.DISCARD),
        ("here", OTHER, NEXT, Admission.DISCARD),
        ("here", OTHER, LATER, Admission.WAIT),  # it cannot be kept for that slot yet
        ("here", OTHER, OLD, Admission.DISCARD),
        ("own", ORIGIN, NOW, Admission.DISCARD),
        ("own", ORIGIN, LATER, Admission.WAIT),
        ("not finite", ORIGIN, NOW, Admission.DISCARD),
        ("not finite", ORIGIN, OLD, Admission.DISCARD),
        ("forgotten", ORIGIN, OLD, Admission.DISCARD),
        ("forgotten", ORIGIN, NOW, Admission.WAIT),
    ],
)
def test_admission_depends_on_header_sender_and_slot(store, state, peer, slot, admission):
    match state:
        case "expected" | "asked":
            assert not store.expect(header())
            if state == "asked":
                assert store.ask(D, HOLDER) == NOW
        case "expected next":
            store.expect(header(NEXT))
        case "expected later":
            store.expect(header(LATER))
        case "here":
            receive(store)
        case "own":
            store.put(NOW, D, full())
        case "not finite":
            store.expect(header())
            assert not store.take(D, full(np.nan))
        case "forgotten":
            store.expect(header(OLD))
            move(store, NOW, NEXT)
    assert store.admit(peer, slot, D, NBYTES) is admission


@pytest.mark.parametrize(
    "change",
    [
        lambda store: store.expect(header()),
        lambda store: store.put(NOW, D, full()),
        lambda store: store.take(D, full()),
        lambda store: move(store, LATER, LATER),
    ],
)
def test_change_count_grows_when_a_waiting_vector_is_no_longer_to_wait(store, change):
    assert store.admit(ORIGIN, NOW, D, NBYTES) is Admission.WAIT
    before = store.change_count
    change(store)
    assert store.admit(ORIGIN, NOW, D, NBYTES) is not Admission.WAIT
    assert store.change_count > before


def test_change_count_grows_when_a_peer_is_asked_for_the_vector_that_it_offers(store):
    store.expect(header())
    assert store.admit(HOLDER, NOW, D, NBYTES) is Admission.WAIT
    before = store.change_count
    store.ask(D, HOLDER)
    assert store.admit(HOLDER, NOW, D, NBYTES) is Admission.TAKE
    assert store.change_count > before


@pytest.mark.parametrize("nbytes", [0, 1, NBYTES - 1, NBYTES + 1, 2**63, -1])
@pytest.mark.parametrize("expected", [True, False])
def test_vector_of_another_length_is_refused(store, nbytes, expected):
    if expected:
        store.expect(header())
    for peer in (ORIGIN, OTHER):
        for slot in (OLD, NOW, LATER):
            assert store.admit(peer, slot, D, nbytes) is Admission.REFUSE


def test_waiting_vector_is_admitted_when_its_slot_comes(store):
    store.expect(header(LATER))
    assert store.admit(ORIGIN, LATER, D, NBYTES) is Admission.WAIT
    move(store, NEXT, LATER)
    assert store.admit(ORIGIN, LATER, D, NBYTES) is Admission.TAKE


def test_repeated_vector_that_was_forgotten_does_not_wait(store):
    """A restarted peer repeats its messages. Their headers are known, so none would end the wait."""
    receive(store)
    second = digest_of(full(2))
    store.expect(header(digest=second))
    assert store.ask(second, HOLDER) == NOW
    store.take(second, full(2))
    store.set_window(NEXT, OLD, LATER)
    assert len(store) == 0
    for peer, digest, admission in (
        (ORIGIN, D, Admission.DISCARD),
        (ORIGIN, second, Admission.DISCARD),
        (HOLDER, second, Admission.DISCARD),
        (HOLDER, D, Admission.WAIT),
        (OTHER, D, Admission.WAIT),
    ):
        assert store.admit(peer, NOW, digest, NBYTES) is admission
        assert store.admit(peer, NEXT, digest, NBYTES) is Admission.WAIT, "a header for that slot may come"
    store.expect(header(NEXT))
    assert store.admit(ORIGIN, NOW, D, NBYTES) is Admission.TAKE


def test_store_remembers_nothing_that_no_header_announced(store):
    def sizes():
        return {name: len(value) for name, value in vars(store).items() if isinstance(value, dict)}

    store.expect(header())
    before = sizes()
    for i in range(1000):
        digest = i.to_bytes(32, "big")
        store.admit(OTHER, Slot(i), digest, NBYTES)
        store.admit(OTHER, NOW, D, i)
        store.ask(digest, OTHER)
        store.get(digest)
    assert sizes() == before
    for i in range(100):
        store.expect(header(digest=i.to_bytes(32, "big")))
        receive(store, value=float(i))
    move(store, NEXT, LATER)
    assert not any(sizes().values()), "the window forgets the rest"


# Finite numbers.


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("position", range(LENGTH))
def test_vector_with_nan_or_infinity_is_rejected(store, bad, position):
    for rest in (0.0, 3e38, -np.inf if bad == np.inf else 1.0):
        vector = full(rest)
        vector[position] = bad
        store.expect(header())
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            assert not store.take(D, vector)
        assert store.get(D) is None
        assert not store.expect(header()), "the node requests it again"


# Dtypes and digests.


@pytest.mark.parametrize(("dtype", "array"), [(BFLOAT16, np.uint16), (FLOAT16, np.float16)])
def test_store_of_two_byte_vectors_admits_and_keeps_no_others(dtype, array):
    store = VectorStore(LENGTH, dtype)
    move(store, NOW, NEXT)
    vector = np.full(LENGTH, 3, array)
    digest = digest_of(vector)
    store.expect(Header(b"n" * 32, ORIGIN, NOW, dtype, LENGTH, digest))
    assert store.admit(ORIGIN, NOW, digest, NBYTES) is Admission.REFUSE
    assert store.admit(ORIGIN, NOW, digest, NBYTES // 2) is Admission.TAKE
    assert store.take(digest, vector)
    assert store.get(digest) is vector
    for other in (full(), np.zeros(LENGTH, np.int16), np.zeros(LENGTH - 1, array), np.zeros((1, LENGTH), array)):
        assert not store.fits(other)
        with pytest.raises(AssertionError):
            store.put(NOW, D, other)


def test_outcome_is_hidden_from_peers_and_replaced_by_the_next(store):
    """It may have another dtype than the network, so a Byzantine node that guesses its digest must not get it."""
    store.keep_computed(None, D, full())
    assert store.local_result(D).tolist() == full().tolist()
    assert store.get(D) is None
    assert store.admit(ORIGIN, NOW, D, NBYTES) is Admission.WAIT
    assert not store.expect(header())
    store.keep_computed(None, digest_of(full(2)), full(2))
    assert len(store) == 1
    store.set_window(NEXT, OLD, LATER)
    assert len(store) == 0
    with pytest.raises(AssertionError):
        store.keep_computed(None, D, np.zeros(LENGTH, np.float16))


# How long vectors are kept.


def test_received_vector_is_kept_until_its_slot_leaves_the_window(store):
    store.expect(header())
    assert store.get(D) is None
    assert store.take(D, full())
    assert store.get(D).tolist() == full().tolist()
    assert store.expect(header())
    assert store.take(D, full()), "a second peer may send it, too"
    assert store.ask(D, HOLDER) is None
    move(store, NOW, LATER)
    assert store.get(D) is not None
    move(store, NEXT, LATER)
    assert store.get(D) is None


def test_vector_that_arrives_after_its_slot_is_late_and_no_fault(store):
    store.expect(header())
    assert store.admit(ORIGIN, NOW, D, NBYTES) is Admission.TAKE
    store.set_window(LATER, NEXT, LATER)
    assert store.take(D, full())
    assert store.get(D) is not None
    store.set_window(LATER, NEXT, LATER)
    assert store.get(D) is None
    assert not store.take(D, full(np.nan))


@pytest.mark.parametrize("arrives_between", [True, False])
@pytest.mark.parametrize(("first", "second"), [(NOW, NEXT), (NEXT, NOW)])
def test_vector_of_two_slots_is_kept_for_the_later_one(arrives_between, first, second):
    """Two members may compute the same vector, and a Byzantine node may repeat an old one."""
    store = VectorStore(LENGTH)
    move(store, NOW, LATER)
    store.expect(header(first))
    if arrives_between:
        store.take(D, full())
    assert store.expect(header(second, origin=HOLDER)) == arrives_between
    if not arrives_between:
        assert store.admit(ORIGIN, first, D, NBYTES) is store.admit(HOLDER, second, D, NBYTES) is Admission.TAKE
        store.take(D, full())
    move(store, NEXT, LATER)
    assert store.get(D) is not None
    move(store, LATER, LATER)
    assert store.get(D) is None


@pytest.mark.parametrize("own", [True, False])
@pytest.mark.parametrize("header_first", [True, False])
def test_known_vector_is_kept_for_a_later_slot_whose_header_or_bytes_come(store, own, header_first):
    """The peer sends the bytes once. If the store forgot them, their header would wait for them forever."""
    if own:
        store.put(NOW, D, full())
    else:
        receive(store)
    if header_first:
        assert store.expect(header(NEXT, origin=HOLDER))
    else:
        assert store.admit(HOLDER, NEXT, D, NBYTES) is Admission.DISCARD
    move(store, NEXT, LATER)
    assert store.expect(header(NEXT, origin=HOLDER))
    assert store.get(D).tolist() == full().tolist()
    move(store, LATER, LATER)
    assert store.get(D) is None


def test_own_vectors_are_kept_longer(store):
    store.put(NOW, D, full())
    other = receive(store, value=2.0)
    store.set_window(NEXT, NOW, LATER)
    assert store.get(D) is not None
    assert store.get(other) is None
    store.set_window(LATER, NEXT, LATER)
    assert store.get(D) is None


# What peers need to send.


def test_awaited_is_the_header_of_a_missing_vector(store):
    assert store.awaited(ORIGIN, NOW) is None
    store.expect(header())
    assert store.awaited(ORIGIN, NOW) == header()
    assert store.awaited(ORIGIN, NEXT) is store.awaited(HOLDER, NOW) is None
    assert store.take(D, full())
    assert store.awaited(ORIGIN, NOW) is None


def test_received_from_lists_a_members_own_vectors_only(store):
    first, second, other = (digest_of(full(value)) for value in (1, 2, 3))
    for slot, digest in ((NEXT, second), (NOW, first)):
        store.expect(header(slot, digest))
    store.expect(header(NOW, other, OTHER))
    assert store.ask(other, ORIGIN) == NOW
    assert store.received_from(ORIGIN) == []
    for value, digest in ((1, first), (2, second), (3, other)):
        assert store.wants(digest, ORIGIN)
        store.take(digest, full(value))
        assert not store.wants(digest)
    assert store.received_from(ORIGIN) == [(NOW, first), (NEXT, second)]
    assert store.received_from(OTHER) == [(NOW, other)]
    assert store.received_from(HOLDER) == []
    store.set_window(LATER, NOW, LATER)
    assert len(store) == 0
    assert store.received_from(ORIGIN) == [(NOW, first), (NEXT, second)], "forgotten, but not needed again"
    store.expect(header(LATER, first))
    assert store.received_from(ORIGIN) == [(NEXT, second)], "needed again for another slot"
    assert store.wants(first)
    assert not store.wants(first, HOLDER)
    store.set_window(LATER, LATER, LATER)
    assert store.received_from(ORIGIN) == []


# Eviction and disk.


@pytest.mark.parametrize(
    ("spare", "left"), [(None, [3, 3, 3, 3]), (5, [3, 3, 3, 3]), (1, [2, 1, 1, 1]), (0, [2, 1, 0, 0])]
)
def test_each_admitted_vector_evicts_one_of_a_finished_slot(spare, left):
    """The eviction comes first, so a node of a large model holds n vectors of peers and not 2n."""
    store = VectorStore(LENGTH, spare=spare)
    store.set_window(NOW, NOW, NEXT, NOW)
    old = [receive(store, NOW, value) for value in (1, 2, 3)]
    store.put(NOW, digest_of(full(4)), full(4))
    store.set_window(NOW, NOW, LATER, NEXT)
    for number, value in enumerate((5, 6, 7, 8)):
        receive(store, NEXT, value)
        assert sum(store.get(digest) is not None for digest in old) == left[number]
    assert all(store.get(digest_of(full(value))) is not None for value in (4, 5, 6, 7, 8)), "own vectors stay"


@pytest.fixture
def spill(tmp_path):
    return SpillFile(tmp_path, np.dtype(np.float32), LENGTH, lambda why: None)


@pytest.mark.parametrize("disk_full", [False, True])
def test_evicted_vectors_are_read_from_the_spill_file(spill, monkeypatch, disk_full):
    if disk_full:
        monkeypatch.setattr(spill, "put", lambda *_: False)
    store = VectorStore(LENGTH, spare=1, spill=spill)
    store.set_window(OLD, OLD, NEXT, NOW)
    old = [receive(store, NOW, value) for value in (1, 2, 3)]
    store.set_window(OLD, OLD, LATER, NEXT)
    for value in (4, 5, 6):
        receive(store, NEXT, value)
    in_memory = len(store)
    assert in_memory == (6 if disk_full else 4)
    for digest, value in zip(old, (1, 2, 3), strict=True):
        assert store.has(digest)
        assert store.get(digest).tobytes() == full(value).tobytes()
    assert store.admit(ORIGIN, NOW, old[0], NBYTES) is Admission.DISCARD
    assert store.expect(header(NOW, old[0]))
    assert store.expect(header(LATER, old[1]))
    assert len(store) == in_memory, "a repeated vector takes no memory"
    store.set_window(LATER, LATER, LATER, LATER)
    assert [store.has(digest) for digest in old] == [False, True, False]
    assert store.get(old[1]).tobytes() == full(2).tobytes()
    assert [spill.get(digest) is not None for digest in old] == [False, not disk_full, False]


def test_vector_that_the_spill_file_lost_is_missing(spill, monkeypatch):
    store = VectorStore(LENGTH, spare=0, spill=spill)
    store.set_window(OLD, OLD, NEXT, NOW)
    old = receive(store, NOW, 1)
    store.set_window(OLD, OLD, LATER, NEXT)
    receive(store, NEXT, 2)
    assert spill.get(old) is not None
    for lost in (None, full(9), full(1)[1:]):
        monkeypatch.setattr(spill, "get", lambda _, lost=lost: lost)
        assert store.get(old) is None


def test_own_vectors_of_finished_slots_are_read_from_disk_once_for_all_peers():
    own = {slot: full(value) for value, slot in enumerate((OLD, NOW, NEXT, LATER))}
    digests, disk, reads = {slot: digest_of(vector) for slot, vector in own.items()}, dict(own), []

    def read(slot):
        reads.append(slot)
        return None if disk[slot] is None else disk[slot].copy()

    store = VectorStore(LENGTH, read_own=read)
    for slot, vector in own.items():
        store.put(slot, digests[slot], vector)
    store.set_window(LATER, OLD, LATER, LATER)
    assert len(store) == 1
    assert store.get(digests[LATER]) is own[LATER]
    assert all(store.has(digest) for digest in digests.values())
    assert reads == []
    first, second = store.get(digests[NOW]), store.get(digests[NOW])
    assert first.tobytes() == own[NOW].tobytes()
    assert first is second
    assert reads == [NOW]
    del first, second
    for lost in (None, full(9), full(1)[1:]):
        disk[NOW] = lost
        assert store.get(digests[NOW]) is None, "the disk lost it"
    sent = store.get(digests[OLD])
    store.set_window(LATER, NEXT, LATER, LATER)
    assert sent.tobytes() == own[OLD].tobytes()
    assert not store.has(digests[OLD])
    assert store.get(digests[OLD]) is None, "though a peer still receives it"
    assert reads == [NOW] * 4 + [OLD]
