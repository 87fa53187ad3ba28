"""A home that is incomplete, wrong or from an earlier run."""

import numpy as np
import pytest

from p2pnode.aggregation.kernels.threads import granted
from p2pnode.arrays.vectors import digest_of
from p2pnode.config.identity.keys import NodeKey
from p2pnode.protocols.header import Slot
from p2pnode.storage import recent_signatures
from p2pnode.storage.checkpoint import Checkpoint, Outbox, save_checkpoint
from p2pnode.storage.signer import DurableSigner
from tests.loopback import found_network
from tests.loops import Loop, a_model, homes_for, warnings_of
from tests.raising import raises
from tests.running_nodes import make

pytestmark = pytest.mark.long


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


def set_name(home, genesis):
    home.config.write_text(home.config.read_text().replace('"node0"', '"nobody"'))


def other_key(home, genesis):
    home.key.unlink()
    NodeKey.generate().save(home.key)


def no_key(home, genesis):
    home.key.unlink()


def other_certificate(home, genesis):
    home.certificate.write_text(genesis.members[1].certificate)


def no_certificate(home, genesis):
    home.certificate.unlink()


def no_genesis(home, genesis):
    home.genesis.unlink()


def large_batch(home, genesis):
    home.genesis.write_text(home.genesis.read_text().replace('"local_batch": 16', '"local_batch": 10000'))


def uncovered(home, genesis):
    home.genesis.write_text(home.genesis.read_text().replace('"f": 0', '"f": 1'))


@pytest.mark.parametrize(
    ("spoil", "code", "named"),
    [
        (set_name, "home.not-a-member", r"node\.toml: name = 'nobody'.* Remedy: "),
        (other_key, "key.not-in-genesis", r"key\.pem: .*node0.* copy"),
        (no_key, "key.unreadable", r"key\.pem: No such file or directory.*`p2pnode keygen`"),
        (other_certificate, "home.wrong-certificate", r"cert\.pem: .*node0.* copy"),
        (no_certificate, "home.wrong-certificate", r"cert\.pem: .*node0.* copy"),
        (no_genesis, "file.unreadable", r"genesis\.json: No such file or directory.*`p2pnode init`"),
        (large_batch, "data.fewer-samples-than-batch", r"local_batch: 10000 .*Remedy: .*718"),
        (uncovered, "recipe.f-too-large", r"f = 1: .*n ≥ 4f\+1.*Remedy: .*n ≥ 5"),
    ],
)
def test_wrong_home_is_rejected_with_a_remedy(tmp_path, spoil, code, named):
    genesis, (home, _) = found_network(tmp_path, 2)
    spoil(home, genesis)
    before = home.journal.read_bytes()
    with raises(code, match=named):
        make(home)
    assert home.journal.read_bytes() == before, "nothing is signed for a home that is wrong"


def test_node_starts_after_its_reserved_steps_when_the_power_was_cut(tmp_path, monkeypatch):
    """It may have signed anything for them."""
    _, (home, _) = found_network(tmp_path, 2, steps=20)
    first = make(home)
    first._signer.reserve_steps(7)
    monkeypatch.setattr(recent_signatures, "boot_id", lambda: b"the next run")
    after = make(home).core.engine.protocol
    assert after.position == Slot(7)
    assert after.progress.oldest_retained_step == 7, "its peers are told"


@pytest.mark.parametrize(("setting", "chosen", "expected"), [(0, 2, 2), (0, 9, 4), (3, 2, 3)])
def test_setting_wins_and_else_torch_gets_no_more_threads_than_it_had(tmp_path, monkeypatch, setting, chosen, expected):
    _, (home,) = found_network(tmp_path, 1)
    home.config.write_text(home.config.read_text().replace("threads = 1", f"threads = {setting}"))
    threads = [4]
    monkeypatch.setattr("p2pnode.node.runtime.startup.preparation.threads_for", lambda _: chosen)
    monkeypatch.setattr("torch.get_num_threads", lambda: threads[-1])
    monkeypatch.setattr("torch.set_num_threads", threads.append)
    make(home)
    assert threads[-1] == expected


@pytest.mark.parametrize(("setting", "expected"), [("threads = 3", 3), ("", 1)])
def test_setting_gives_threads_to_the_passes_in_a_scripts_loop(tmp_path, monkeypatch, grant, setting, expected):
    (home,) = homes_for(model := a_model(), tmp_path, rounds=1)
    home.config.write_text(home.config.read_text().replace("threads = 1", setting))
    monkeypatch.setattr("torch.get_num_threads", lambda: 1)  # as in the loop's thread under torchrun
    monkeypatch.setattr("torch.set_num_threads", lambda _: None)
    grant(7)  # of an earlier node
    Loop(model).run(home)
    assert granted() == expected


def test_script_keeps_its_threads_and_learns_of_a_smaller_quota(tmp_path, monkeypatch):
    (home,) = homes_for(model := a_model(), tmp_path, rounds=1)
    home.config.write_text(home.config.read_text().replace("threads = 1", ""))
    monkeypatch.setattr("p2pnode.node.runtime.startup.preparation.usable_cores", lambda: 1)
    monkeypatch.setattr("torch.get_num_threads", lambda: 4)
    monkeypatch.setattr("torch.set_num_threads", pytest.fail)
    Loop(model).run(home)
    assert sum(one.endswith("Remedy: set OMP_NUM_THREADS=1") for one in warnings_of(home)) == 1
