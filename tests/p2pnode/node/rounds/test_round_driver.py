"""The driver tells the rounds how transfers progress, and reads for peers outside the event loop."""

import threading

import numpy as np
import pytest
import uvloop

from p2pnode.arrays.vectors import digest_of
from p2pnode.node.rounds.payloads import RoundWork
from p2pnode.node.runtime.event_loop import NodeRuntime
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.transfers.downloads import Downloads
from p2pnode.storage.round_log import Forgotten, Record, RoundLog
from tests.nodes.test_rounds import assert_one_certified_model, consensus
from tests.running_nodes import run_homes


def test_progress_of_a_transfer_reaches_the_downloads(tmp_path, monkeypatch):
    seen, progressed, admit = set(), Downloads.progressed, NodeRuntime.admit_vector

    def begin(self, peer, slot, digest, nbytes):
        admission = admit(self, peer, slot, digest, nbytes)
        self.receiving(peer, digest, 7)
        return admission

    def note(self, peer, digest, filled, now):
        seen.add((peer, filled))
        progressed(self, peer, digest, filled, now)

    monkeypatch.setattr(NodeRuntime, "admit_vector", begin)
    monkeypatch.setattr(Downloads, "progressed", note)
    uvloop.run(run_homes(consensus(tmp_path, 2, 0, 1)[1]))
    assert seen >= {(0, 7), (1, 7)}


@pytest.mark.parametrize("on_disk", [True, False])
def test_only_updates_on_disk_are_read_in_another_thread_and_a_forgotten_one_is_refused(tmp_path, monkeypatch, on_disk):
    if on_disk:
        monkeypatch.setattr(RoundLog, "is_in_memory", lambda *_: False)
    threads, refusals, sending, refused = [], [], RoundWork.sending, Downloads.refused

    def read(self, action):
        threads.append(threading.current_thread())
        if len(threads) == 1:
            raise Forgotten(action.slot)
        return sending(self, action)

    monkeypatch.setattr(RoundWork, "sending", read)
    monkeypatch.setattr(Downloads, "refused", lambda *given: (refusals.append(given), refused(*given)))
    genesis, homes = consensus(tmp_path, 4, 1, 2)
    uvloop.run(run_homes(homes))
    assert (threading.main_thread() not in threads) == on_disk
    assert len(refusals) == 1
    assert_one_certified_model(genesis, homes)


def test_released_update_is_not_in_memory(tmp_path):
    log, data = RoundLog(tmp_path / "rounds", bytes(32)), np.zeros(8, np.uint8)
    log.add(Record(1, Slot(0), digest := digest_of(data), data))
    log.flush()
    assert log.is_in_memory(Slot(0), digest)
    log.release(Slot(1))
    assert not log.is_in_memory(Slot(0), digest)
