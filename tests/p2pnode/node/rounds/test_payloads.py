"""The bytes with which a node answers a request."""

import mmap
import weakref
from types import SimpleNamespace

import numpy as np
import pytest

from p2pnode.arrays.vectors import digest_of
from p2pnode.network.channels import IncomingVector
from p2pnode.node.rounds.payloads import RoundWork, own_update
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import SendUpdate
from p2pnode.protocols.rounds.messages import PREFIX_BYTES
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.storage.round_log import LARGE_BYTES, RoundLog


@pytest.mark.parametrize(("asked", "sent"), [(0, 0), (39, 39), (40, 0), (2**40, 0)])
def test_peer_that_has_too_many_bytes_gets_all_anew(tmp_path, asked, sent):
    work = RoundWork(None, RoundLog(tmp_path, bytes(32)), bytes(32))
    kept = work.store(own_update(Slot(1), bytes(32), np.zeros(8, np.uint8)))
    assert work.sending(SendUpdate(1, kept.slot, kept.digest, asked)).offset == sent


def test_peers_share_one_copy_of_a_large_update_which_ends_with_their_transfers(tmp_path):
    replica = SimpleNamespace(plan=Plan(0, 2, {TRAINING: LARGE_BYTES}, 8, 1.0, 1.0))
    work = RoundWork(replica, RoundLog(tmp_path, bytes(32)), bytes(32))
    kept = work.store(own_update(Slot(1), bytes(32), np.ones(LARGE_BYTES, np.uint8)))
    work.log.flush()
    one, other = (work.sending(SendUpdate(peer, kept.slot, kept.digest, 0)).vector for peer in (1, 2))
    assert one is other
    assert not isinstance(one.base, mmap.mmap), "the event loop would wait for the disk"
    assert digest_of(one) == kept.digest
    held = weakref.ref(one)
    del one, other
    assert held() is None


def test_memory_of_a_large_update_is_kept_for_the_next_unless_it_is_masked(tmp_path):
    def is_recycled(nbytes, **masks):
        replica = SimpleNamespace(plan=Plan(0, 1, {TRAINING: nbytes}, 8, 1.0, 1.0, **masks))
        folders = RoundWork(replica, RoundLog(tmp_path, bytes(32)), bytes(32), tmp_path).folders
        return not IncomingVector(PREFIX_BYTES + nbytes, folders).vector.flags.owndata

    assert is_recycled(LARGE_BYTES)
    assert is_recycled(LARGE_BYTES // 2, piece_bytes=8)
    assert not is_recycled(LARGE_BYTES, piece_bytes=8)
