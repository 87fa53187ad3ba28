"""The decisions of the drivers of rounds that the searches of `tests/simulation/test_drivers.py` cannot judge."""

from unittest.mock import Mock, call

import pytest

from p2pnode.node.events import Leave, ResultReady, SetTimer, TimerExpired
from p2pnode.node.rounds.masked.driver import MaskedDriver
from p2pnode.node.rounds.round_driver import ConsensusDriver, RoundDriver
from p2pnode.protocols.ballots import BallotTimer
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import (
    ApplyChoice,
    CheckUpdate,
    DownloadTimer,
    Forget,
    Hurry,
    MakeUpdate,
    Receiving,
    RoundTimer,
    SendUpdate,
    StateReady,
)
from p2pnode.protocols.rounds.messages import Lacks, RoundMessage
from p2pnode.protocols.rounds.plan import CLOSING, TRAINING
from p2pnode.storage.round_log import Forgotten
from tests.drivers.bench import Bench

DIGEST, FIRST, SECOND = bytes(32), Slot(3, TRAINING), Slot(4, TRAINING)


class Node(Bench):
    """It is receiving a vector from the member 1."""

    def __init__(self, kind=ConsensusDriver):
        super().__init__()
        self.work, engine = Mock(), Mock()
        self.work.needed = self.work.replica.saved = Slot(99)
        engine.rounds.downloads.incoming = {1: Mock()}
        self.driver = kind(self.work, engine, self.context)

    def complete(self, *actions):
        self.perform(self.driver, *actions)
        self.finish_jobs()


@pytest.mark.parametrize("is_dirty", [False, True])
@pytest.mark.parametrize("promises", [False, True])
def test_batch_waits_for_the_disk_only_if_it_promises_what_is_unwritten(is_dirty, promises):
    node = Node()
    node.work.log.dirty, node.work.must_flush.return_value = is_dirty, promises
    node.driver.keep([])
    assert node.driver.dirty == (is_dirty and promises)


def test_new_state_cancels_only_the_timers_that_end_with_an_earlier_round():
    node, ballot = Node(), BallotTimer(0, ends=True)
    lasting = RoundTimer(FIRST, DownloadTimer(0)), RoundTimer(SECOND, ballot)
    node.work.job.return_value = lambda: StateReady(SECOND, DIGEST, FIRST)
    node.complete(
        *(SetTimer(one, 5) for one in (*[RoundTimer(FIRST, ballot)] * 2, *lasting)),
        ApplyChoice(FIRST, None, save=False),
    )
    node.wait(4)
    node.posted.clear()
    node.wait(1)
    assert node.posted == list(map(TimerExpired, lasting))


def test_only_an_applied_training_round_counts_as_a_step():
    node = Node()
    node.complete(
        MakeUpdate(FIRST, DIGEST), *(ApplyChoice(slot, None, save=False) for slot in (FIRST, Slot(4, CLOSING)))
    )
    assert [one.args[0] for one in node.context.history.record_step.mock_calls] == [FIRST.step]


def test_hurry_reaches_the_running_job_and_a_callback_can_stop_the_node():
    node = Node()
    node.perform(node.driver, MakeUpdate(FIRST, DIGEST), Hurry())
    node.work.hurry.assert_called_once()
    node.context.worker.enough = True
    node.finish_jobs()
    assert node.posted[-1] == ResultReady()


@pytest.mark.parametrize(("in_memory", "threads"), [(True, []), (False, ["reader"] * 2)])
def test_disk_is_read_in_a_thread_and_for_one_request_of_each_peer_at_a_time(in_memory, threads):
    node = Node()
    node.work.log.is_in_memory.return_value, node.work.sending = in_memory, lambda action: action.to
    node.perform(node.driver, *(SendUpdate(peer, FIRST, DIGEST, 0) for peer in (1, 1, 1, 2)))
    assert node.threads == threads
    node.finish_jobs()
    assert node.streamed == ([1, 1, 1, 2] if in_memory else [1, 2, 1, 1])


def test_peer_learns_that_its_update_is_forgotten():
    node = Node()
    node.work.sending.side_effect = Forgotten
    node.complete(SendUpdate(2, FIRST, DIGEST, 0))
    assert node.context.mesh.mock_calls == [call.send(2, RoundMessage(FIRST, Lacks(DIGEST)))]


def test_closing_round_leaves_other_vectors_and_actions_and_the_journal_to_the_steps():
    node = Node(RoundDriver)
    for peer in (1, 2):
        node.driver.receiving(peer, DIGEST, 9)
        assert node.driver.take_vector(peer, DIGEST, None) == (peer == 1)
    assert node.posted == [Receiving(1, DIGEST, 9), node.work.arrived.return_value]
    assert not node.driver.perform(Leave())
    node.complete(Forget(8))
    assert not node.context.signer.mock_calls


def test_journal_log_and_masks_forget_the_same_steps():
    node = Node(MaskedDriver)
    node.complete(Forget(8))
    assert node.threads == ["journal"]
    for store in (node.context.signer, node.work.log, node.work):
        store.forget.assert_called_once_with(8)


def test_check_of_a_masked_update_has_its_own_thread_and_may_have_no_event():
    node = Node(MaskedDriver)
    node.work.computed.return_value = None
    node.complete(MakeUpdate(FIRST, DIGEST), CheckUpdate(FIRST, 1, DIGEST))
    assert (node.threads, node.posted) == (["worker", "masks"], [node.work.finished.return_value])


@pytest.mark.parametrize("finished", [False, True])
def test_stop_ends_the_overlapping_steps_and_saves_a_checkpoint(finished):
    node = Node()
    node.driver.close()
    node.driver.save_last_state(finished=finished)
    assert node.context.worker.mock_calls == [call.trainer.overlap(None), call.save_checkpoint()]
