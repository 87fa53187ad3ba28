"""A restarted node goes on where its disk allows, and never proposes another vector for a slot."""

import numpy as np

from p2pnode.arrays.vectors import digest_of
from p2pnode.protocols.header import Slot
from p2pnode.storage import checkpoint as files
from p2pnode.storage import recent_signatures
from p2pnode.storage.checkpoint import Checkpoint, Outbox, save_checkpoint
from p2pnode.storage.signer import DurableSigner
from tests.loopback import found_network
from tests.running_nodes import make


def test_node_resumes_at_its_last_proposal_in_this_network(tmp_path):
    genesis, (home,) = found_network(tmp_path, 1)
    vector = np.ones(make(home).core.engine.vectors.length, np.float32)
    Outbox(home.outbox, b"x" * 32).put(Slot(3), vector, digest_of(vector))
    other = make(home)
    assert (other.core.engine.position, other.worker.proposals.recover()) == (Slot(0), {})
    Outbox(home.outbox, genesis.network).put(Slot(3), vector, digest_of(vector))
    mine = make(home)
    assert (mine.core.engine.position, mine.worker.proposals.recover()) == (Slot(3), {Slot(3): digest_of(vector)})
    assert mine.core.engine.vectors.get(digest_of(vector)) is not None
    state = {name: tensor.numpy() for name, tensor in mine.worker.trainer.state().items()}
    for checkpoint, first in ((1, 3), (5, 5)):
        save_checkpoint(home.checkpoint, genesis.network, Checkpoint(checkpoint, state))
        assert make(home).core.engine.position == Slot(first)
    home.checkpoint.unlink()
    Outbox(home.outbox, genesis.network).put(Slot(3), vector[1:], digest_of(vector[1:]))
    assert make(home).core.engine.position == Slot(0), "a vector of another length is none of this task"


def test_saved_vector_spends_privacy_before_it_is_signed(tmp_path):
    """The node will still send it. A second gradient of its step, at the checkpoint's model, would reveal more."""
    training = {"task": "digits", "privacy": 4.0, "local_batch": 400}
    genesis, (home,) = found_network(tmp_path, 1, training=training)
    vector = np.ones(make(home).core.engine.vectors.length, np.float32)
    Outbox(home.outbox, genesis.network).put(Slot(3), vector, digest_of(vector))
    private = make(home).worker.trainer.private
    assert [len(private.sample(number, 700)) > 0 for number in range(6)] == [False] * 4 + [True] * 2
    assert private.spent >= private.budget.spent(4) > 0


def test_node_announces_no_proposal_that_it_cannot_sign_again(tmp_path, monkeypatch):
    genesis, (home,) = found_network(tmp_path, 1)
    vector = np.ones(make(home).core.engine.vectors.length, np.float32)
    start = DurableSigner.__init__

    def refuse_earlier_steps(self, *arguments):
        start(self, *arguments)
        self.min_step = 3

    monkeypatch.setattr(DurableSigner, "__init__", refuse_earlier_steps)
    for step in (2, 3, 4):
        Outbox(home.outbox, genesis.network, steps=4).put(Slot(step), vector, digest_of(vector))
    resumed = make(home).core.engine.protocol
    assert (resumed.position, resumed.progress.oldest_retained_step) == (Slot(4), 3)


def test_node_starts_after_its_reserved_steps_when_the_power_was_cut(tmp_path, monkeypatch):
    """It may have signed anything for them."""
    _, (home, _) = found_network(tmp_path, 2, steps=20)
    first = make(home)
    first._signer.reserve_steps(7)
    monkeypatch.setattr(recent_signatures, "boot_id", lambda: b"the next run")
    after = make(home).core.engine.protocol
    assert after.position == Slot(7)
    assert after.progress.oldest_retained_step == 7, "its peers are told"


def test_proposal_of_a_slot_stays_the_same_after_a_restart(tmp_path):
    _, (home,) = found_network(tmp_path, 1)
    node = make(home)
    vector = np.ones(node.core.engine.vectors.length, np.float32)
    assert node.worker.proposals.prepare(Slot(0), vector)[0] == digest_of(vector)
    digest, repeated, _ = make(home).worker.proposals.prepare(Slot(0), 2 * vector)
    assert digest == digest_of(repeated) == digest_of(vector)


def test_only_proposals_of_reserved_steps_do_not_wait_for_the_disk(tmp_path, monkeypatch):
    _, (home,) = found_network(tmp_path, 1, steps=20)
    node, waited = make(home), []
    node._signer.reserve_steps(2)
    monkeypatch.setattr(files, "replace_file", lambda path, write, durable: waited.append(durable))
    for step in range(4):
        node.worker.proposals.prepare(Slot(step), np.ones(node.core.engine.vectors.length, np.float32))
    assert waited == [False, False, True, True]
