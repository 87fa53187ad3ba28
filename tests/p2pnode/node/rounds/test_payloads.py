"""The bytes with which a node answers a request."""

import numpy as np
import pytest

from p2pnode.node.rounds.payloads import RoundWork, own_update
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import SendUpdate
from p2pnode.storage.round_log import RoundLog


@pytest.mark.parametrize(("asked", "sent"), [(0, 0), (39, 39), (40, 0), (2**40, 0)])
def test_peer_that_has_too_many_bytes_gets_all_anew(tmp_path, asked, sent):
    work = RoundWork(None, RoundLog(tmp_path, bytes(32)), bytes(32))
    kept = work.store(own_update(Slot(1), bytes(32), np.zeros(8, np.uint8)))
    assert work.sending(SendUpdate(1, kept.slot, kept.digest, asked)).offset == sent
