"""A replica keeps the promises of `Section` to any section in its list, and to the built-in ones their places."""

from copy import deepcopy

import numpy as np
import pytest

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.node.rounds import learning
from p2pnode.node.rounds.replica_config import ReplicaConfig, RoundTerms, SiteOptions
from p2pnode.node.rounds.scores.claims import TRAILER_BYTES
from p2pnode.node.rounds.sections.listing import list_sections
from p2pnode.node.rounds.sections.section import Section
from p2pnode.node.runtime.build import build_node
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.plan import CLOSING, TRAINING
from p2pnode.training.tasks.task import build
from p2pnode.training.trainer import Trainer
from tests.loopback import LogBook, found_network

INVALID = 255


class Spy(Section):
    """States one byte, and keeps what the replica shows it."""

    name = "spy"

    def __init__(self, me, model, training):
        self.lengths = {TRAINING: 1}
        self.me, self.model, self.training = me, model, training
        self.heard, self.calls = np.zeros(4, np.uint8), []

    def write(self, slot, hurry, out):
        self.calls.append(("write", self.training.steps_taken))
        out[:] = 10 + self.me

    def is_valid(self, part):
        return part[0] != INVALID

    def receive(self, agreed):
        self.model_then = self.model.vector.copy()
        for member, part in agreed.parts(self).items():
            self.heard[member] = part[0]

    def common_state(self):
        return {"heard": self.heard}

    def own_state(self):
        return {"me": np.uint8([self.me])}

    def restore(self, saved, position, *, same_network):
        self.calls.append(("restore", saved.pop("me").item(), position, same_network))

    def forget(self):
        self.calls.append(("forget",))

    def resume(self, position):
        self.calls.append(("resume", position, self.heard.tolist()))


@pytest.fixture
def member(monkeypatch):
    """Makes a replica of a network of four that has a spy as its last section, and returns both."""
    task, recipe = build("digits", None), build_recipe("consensus", Committee(4, 1))
    training, spies = Training(steps=2, local_batch=4, momentum=0.9, lr=0.03), []

    def with_spy(config, model, local):
        spies.append(Spy(config.site.me, model, local))
        return [*list_sections(config, model, local), spies[-1]]

    def make(me, left_out=None, **site):
        trainer = Trainer(task, task.part(me, 4, 0, None), 0, me, training, recipe, "cpu")
        terms = RoundTerms(recipe, training, 1, left_out=left_out, names=tuple("abcde"))
        config = ReplicaConfig(terms, SiteOptions(me, 2, **site))
        return learning.LearningReplica(trainer, config), spies[-1]

    monkeypatch.setattr(learning, "list_sections", with_spy)
    return make


def play(members):
    slot = members[0][0].position
    payloads = {me: replica.propose(slot, lambda: False) for me, (replica, _) in enumerate(members)}
    for replica, _ in members:
        replica.apply(slot, payloads)


@pytest.mark.long
def test_section_writes_after_the_local_steps_and_receives_before_the_model_moves(member):
    members = [member(me) for me in range(4)]
    replica, spy = members[0]
    before = replica.model.vector.copy()
    play(members)
    assert (spy.calls, spy.heard.tolist()) == ([("write", 2)], [10, 11, 12, 13])
    assert np.array_equal(spy.model_then, before)
    assert not np.array_equal(replica.model.vector, before)


def test_one_invalid_section_voids_the_payload(member):
    replica, _ = member(0)
    payload = replica.propose(slot := replica.position, lambda: False)
    assert replica.is_valid(slot, payload)
    replica.layout.part(Spy.name, slot, payload)[:] = INVALID
    assert not replica.is_valid(slot, payload)


@pytest.mark.parametrize(("hears", "heard"), [(False, [10, 0, 12, 13]), (True, [10, 11, 12, 13])])
def test_section_gets_no_byte_of_a_left_out_member_unless_it_asks(member, monkeypatch, hears, heard):
    if hears:
        monkeypatch.setattr(Spy, "hears_left_out", True)
    play(members := [member(me, left_out=1) for me in range(4)])
    assert members[0][1].heard.tolist() == heard


def test_state_of_a_section_survives_a_restart_and_reaches_a_late_peer(member):
    saved = []
    play(members := [member(me, store=lambda one: saved.append(deepcopy(one))) for me in range(4)])
    ahead, _ = members[3]
    ahead.save()
    (restarted, of_restarted), (late, of_late) = member(3), member(0)
    restarted.restore(*saved)
    late.adopt(ahead.position, np.concatenate([array.view(np.uint8) for array in ahead.state()]))
    resumed = ("resume", Slot(1, TRAINING), [10, 11, 12, 13])
    assert of_restarted.calls == [("restore", 3, Slot(1, TRAINING), True), resumed]
    assert of_late.calls == [("forget",), resumed]


def test_released_sections_keep_their_order_in_payloads_and_in_the_common_state(tmp_path):
    """Peers of earlier releases read these bytes by their offsets."""
    recipe = {"name": "consensus", "rule": "huber-mean", "gradient_weighting": True}
    scoring = {"score_every": 1, "keep_best": True}
    _, (home,) = found_network(tmp_path, 1, steps=2, recipe=recipe, scoring=scoring)
    replica = build_node(home, LogBook()).worker.replica
    offsets = np.arange(replica.plan.update_bytes[TRAINING])
    parts = [replica.layout.part(name, replica.position, offsets) for name in ("update", "gradient_sizes", "scores")]
    assert np.array_equal(np.concatenate(parts), offsets)
    assert all(map(len, parts))
    assert [replica.plan.update_bytes[kind] for kind in (CLOSING, CLOSING + 1)] == [TRAILER_BYTES] * 2
    assert list(replica._common()) == ["model", "outer_momentum", "best_model", "best_round", "closing_scores"]
