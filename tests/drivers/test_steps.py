"""Each decision of the driver of steps. The simulator of the asynchronous recipes does not run this driver."""

from unittest.mock import Mock, call

import numpy as np
import pytest

from p2pnode.node.events import Compute, Leave, ResultReady, VectorStored
from p2pnode.node.steps import step_driver
from p2pnode.node.steps.step_driver import StepDriver
from p2pnode.node.steps.step_worker import Computed
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.effects import CommitModel, ComputeUpdate, UpdateReady
from p2pnode.storage.vector_store import VectorStore
from tests.drivers.bench import Bench
from tests.scenarios import scenario

DIGEST, VECTOR, LAST_PASS = bytes(32), np.ones(3, np.float32), 9_996


class Steps(Bench):
    def __init__(self):
        super().__init__()
        self.worker, self.vectors = self.context.worker, VectorStore(3, scenario().recipe.dtype)
        self.protocol = Mock(position=Slot(10), plan=Mock(last_pass=LAST_PASS))
        self.driver = StepDriver(self.worker, Mock(protocol=self.protocol, vectors=self.vectors), Mock(), self.context)

    def reach(self, step):
        self.protocol.position, self.protocol.progress.oldest_retained_step = Slot(step), step - 3
        self.run(self.driver.batch_ended)


@pytest.fixture
def node(monkeypatch):
    """The clock advances by half a second whenever the driver reads it, so a reservation has four steps."""
    monkeypatch.setattr(step_driver, "time", Mock(monotonic=iter(np.arange(0, 50, 0.5)).__next__))
    return Steps()


@pytest.mark.parametrize("into", [Slot(0), None])
def test_computed_vector_is_stored_and_reported(node, into):
    node.worker.perform.return_value = Computed(event := UpdateReady(0, DIGEST), into, DIGEST, VECTOR)
    node.perform(node.driver, action := Compute(ComputeUpdate(0)))
    assert (node.posted, node.threads) == ([], ["worker"])
    node.finish_jobs()
    node.worker.perform.assert_called_once_with(action)
    assert node.posted == [event]
    assert (node.vectors.get(DIGEST) is VECTOR) == (into is not None)
    assert (node.vectors.local_result(DIGEST) is VECTOR) == (into is None)
    node.context.status.record_step.assert_not_called()


def test_other_actions_are_left_to_other_drivers(node):
    assert not node.driver.perform(Leave())


@pytest.mark.parametrize(("enough", "done", "posted"), [(0, 0, []), (1, 0, [ResultReady()]), (1, 1, [])])
def test_commit_counts_its_step_and_obeys_a_callback_that_asks_to_stop(node, enough, done, posted):
    node.worker.perform.return_value, node.worker.enough, node.context.core.done = None, enough, done
    node.perform(node.driver, Compute(CommitModel(7, DIGEST), (VECTOR,)))
    node.finish_jobs()
    assert node.posted == posted
    node.context.status.record_step.assert_called_once()
    assert node.context.history.record_step.call_args.args[0] == 7


@pytest.mark.parametrize(("value", "finite"), [(1.0, True), (np.nan, False), (np.inf, False)])
def test_peers_vector_is_stored_only_if_finite(node, value, finite):
    assert node.driver.take_vector(1, DIGEST, np.array([0, value, 0], np.float32).view(np.uint8))
    assert node.posted == [VectorStored(DIGEST, finite)]
    assert (node.vectors.get(DIGEST) is not None) == finite


def test_steps_are_reserved_one_write_at_a_time_and_never_in_the_last_pass(node):
    node.reach(11)
    node.reach(20)
    assert node.threads == ["journal"]
    node.finish_jobs()
    node.reach(12)
    assert not node.jobs
    node.reach(LAST_PASS - 1)
    node.finish_jobs()
    assert node.context.signer.mock_calls == [call.reserve_steps(15, 8), call.reserve_steps(LAST_PASS, LAST_PASS - 4)]


@pytest.mark.parametrize(("committed", "loads"), [((), False), ((5,), False), ((6,), False), ((6, 7), True)])
def test_stop_saves_the_latest_model_also_if_its_job_never_ran(node, committed, loads):
    node.worker.model_step = 7
    node.perform(node.driver, *(Compute(CommitModel(step, DIGEST), (VECTOR,)) for step in committed))
    node.driver.save_last_state(finished=True)
    assert not node.worker.mock_calls
    node.driver.save_last_state(finished=False)
    saves = [call.save_checkpoint(), call.proposals.flush()]
    assert node.worker.mock_calls == [call.load_model(8, VECTOR)] * loads + saves


def test_verifier_sees_each_batch_and_ends_with_the_driver(node):
    node.driver._verifier = verifier = Mock(node.driver._verifier)
    node.run(node.context.threads.spawn, node.driver.prepare(events := [ResultReady()]))
    verifier.verify_ahead.assert_awaited_once_with(events, node.protocol)
    node.driver.close()
    verifier.shut_down.assert_called_once()
