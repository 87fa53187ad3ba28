"""The driver tells the rounds how transfers progress, and reads for peers outside the event loop."""

import threading

import uvloop

from p2pnode.node.rounds.payloads import RoundWork
from p2pnode.node.runtime.event_loop import NodeRuntime
from p2pnode.protocols.rounds.downloads import Downloads
from p2pnode.storage.round_log import Forgotten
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


def test_updates_are_read_in_another_thread_and_a_forgotten_one_is_refused(tmp_path, monkeypatch):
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
    assert threading.main_thread() not in threads
    assert len(refusals) == 1
    assert_one_certified_model(genesis, homes)
