"""A private node shares no scores, and reads the record that earlier releases have left."""

import json

import pytest

from p2pnode.config.genesis import Genesis
from p2pnode.node.rounds.scores.claims import decode
from p2pnode.node.runtime.build import build_node
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.sitedata.privacy_record import read_privacy
from p2pnode.training.differential_privacy import private_gradients
from tests.loopback import LogBook, found_network
from tests.raising import raises


@pytest.mark.long
@pytest.mark.parametrize("privacy", [None, 8.0])
def test_private_node_shares_no_score_although_its_genesis_asks_for_them(tmp_path, monkeypatch, privacy):
    monkeypatch.setattr(private_gradients, "_noise_multiplier", lambda *_: 10.0)  # the search for it takes seconds
    training = {"task": "digits", "privacy": privacy}
    genesis, (home,) = found_network(tmp_path, 1, recipe={"name": "consensus"}, training=training)
    Genesis.checked(genesis.model_dump(mode="json") | {"score_every": 1}, "offer").save(home.genesis)
    node = build_node(home, LogBook())
    node.worker.scores.examine(Slot(0, TRAINING), node.worker.exchanged_model)
    assert (decode(node.worker.scores.trailer(Slot(0, TRAINING), trained=False)) is None) == bool(privacy)
    node._signer.close()


def test_home_of_an_earlier_release_keeps_its_split_and_a_damaged_record_is_refused(tmp_path):
    _, (home,) = found_network(tmp_path, 1)
    for values, by_schema in ({}, True), ({"version": 3, "rows": {"by_schema": False, "trained": ""}}, False):
        home.privacy.write_text(json.dumps(values), encoding="utf-8")
        assert read_privacy(home)[0].by_schema == by_schema
    home.privacy.write_text(json.dumps({"version": 2, "rows": []}), encoding="utf-8")
    with raises("home.damaged-trained-rows", match=r"privacy\.json"):
        read_privacy(home)
