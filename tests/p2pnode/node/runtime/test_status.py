"""The status shows why a node waits: missing peers, missing parts of vectors, and last messages."""

from collections import Counter
from hashlib import sha256
from types import SimpleNamespace

import numpy as np
import pytest

from p2pnode.arrays.vectors import digest_of
from p2pnode.config.recipe import Recipe
from p2pnode.config.site.home import Home
from p2pnode.monitoring.headlines import Observation, headlines
from p2pnode.monitoring.situation.state import PeerState
from p2pnode.network.codec import Done, Have, Want
from p2pnode.network.peer_scores import PeerScores
from p2pnode.node.core import NodeCore
from p2pnode.node.delays import FIRST_S
from p2pnode.node.events import VectorStored
from p2pnode.node.runtime import status
from p2pnode.node.runtime.member_counts import MemberCounts
from p2pnode.node.runtime.status import NodeStatus
from p2pnode.node.steps.step_engine import StepEngine
from p2pnode.outputs.status import NodeStateJson
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import HeaderEcho, Hello, Proposal
from p2pnode.protocols.header import Slot
from p2pnode.protocols.steps.effects import Connected, Received, Started, UpdateReady
from p2pnode.protocols.steps.plan import Exchange
from p2pnode.protocols.steps.sequence import StepProtocol
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import VectorStore
from p2pnode.training.evaluation.scoring import Evaluation
from tests.ideal import certificate, digest, echo, party, signed
from tests.outputs import mismatches

SLOT = {"step": 0, "exchange": 0, "sub_round": 0}
VECTORS = [np.full(1, member, dtype=np.float32) for member in range(4)]
RECIPE = Recipe("test", (Exchange("model", "signed-echo", "median", (2,)),))


class Setting:
    """Member 0 of four, in its first slot. Its own vector is announced at second 100."""

    def __init__(self, monkeypatch, home):
        self.now = 90.0
        monkeypatch.setattr(status, "time", SimpleNamespace(monotonic=lambda: self.now, time=lambda: self.now))
        protocol = StepProtocol(party(), RECIPE.step_plan(2))
        partials, scores = PartialTransfers(), PeerScores(4, 1, 60.0, 60.0)
        engine = StepEngine(protocol, VectorStore(1), partials, scores.all_banned)
        self.core = NodeCore(protocol.party, engine, partials, scores, 0.0)
        members = [SimpleNamespace(name=f"node{member}") for member in range(4)]
        network = {"network": b"", "first_step": 0, "f": 1, "resolved_recipe": RECIPE, "committee": Committee(4, 1)}
        network |= {"leave_one_out": False, "left_out_name": None, "previous": None, "first_network": b""}
        genesis = SimpleNamespace(members=members, training=SimpleNamespace(steps=2), **network)
        links = {name: lambda peer: None for name in ("wire_version", "obstacle", "receiving", "relay")}
        links["peer_state"] = lambda peer: PeerState(f"node{peer}")
        links["traffic"] = lambda peer: Counter()
        mesh = SimpleNamespace(me=0, connected=(), bytes_sent=0, bytes_received=0, **links)
        faults = SimpleNamespace(snapshot=list, evidence=list, proofs={})
        self.worker = worker = SimpleNamespace(
            evaluation=None,
            evaluated_step=None,
            verdicts=(),
            scores=None,
            privacy=None,
            account={"members": [], "harm": None, "notes": [], "can_spare_one": True},
            lowered=[],
            tally=SimpleNamespace(totals=SimpleNamespace(miscalculations=0), counts=MemberCounts.empty()),
            work=SimpleNamespace(missed=(), taken=0, is_ruined=False),
        )
        phases = SimpleNamespace(seconds=dict)
        self.status = NodeStatus(home, "node0", genesis, self.core, mesh, faults, worker, phases)
        self.handle(Started(), *map(Connected, (1, 2)))
        self.now = 100.0
        own = digest(0)
        self.core.engine.vectors.keep_computed(Slot(0), own, VECTORS[0])
        self.handle(UpdateReady(0, own))

    def handle(self, *events):
        self.core.handle(events, self.now)
        self.status.note_phase()

    def hear(self, sender, message):
        self.status.record_message(sender, message)
        self.handle(Received(sender, message))

    def announce(self, member):
        self.hear(member, Proposal(signed(member, digest_of(VECTORS[member]))))

    def bring(self, member):
        self.status.record_vector(member)
        self.core.engine.vectors.take(digest_of(VECTORS[member]), VECTORS[member])
        self.handle(VectorStored(digest_of(VECTORS[member])))

    def certify(self, member):
        self.hear(member, certificate(signed(member, digest_of(VECTORS[member])), [0, 1, 2]))

    def at(self, now):
        self.now = now
        return self.status.snapshot()

    def missing(self, now):
        return {one["peer"]: one for one in self.at(now)["waiting"]["missing"]}


@pytest.fixture
def setting(monkeypatch, tmp_path):
    return Setting(monkeypatch, Home(tmp_path))


def test_age_of_a_phase_restarts_in_the_next_slot(setting):
    report = setting.at(103.5)
    assert {key: report[key] for key in SLOT} == SLOT
    assert (report["phase"], report["phase_seconds"]) == ("waiting", 3.5)
    assert setting.at(105.0)["phase_seconds"] == 5.0
    setting.core.engine.protocol.progress.position = Slot(0, 0, 1)
    assert setting.at(110.0)["phase_seconds"] == 0.0
    assert setting.at(111.0)["phase_seconds"] == 1.0


def test_status_names_the_missing_part_of_each_vector(setting):
    setting.announce(2)
    setting.announce(3)
    setting.bring(3)
    waiting = setting.at(101.0)["waiting"]
    assert (waiting["received"], waiting["needed"], waiting["deadline"]) == (1, 3, FIRST_S)
    lacks = {peer: one["missing_part"] for peer, one in setting.missing(101.0).items()}
    assert lacks == {"node1": "announcement", "node2": "bytes", "node3": "confirmation"}
    setting.certify(3)
    assert set(setting.missing(101.0)) == {"node1", "node2"}
    assert setting.at(101.0)["waiting"]["received"] == 2


def test_peer_whose_vector_lacks_only_the_echoes_of_others_is_not_late(setting):
    setting.announce(2)
    setting.bring(2)
    assert [one["peer"] for one in setting.at(100 + FIRST_S + 1)["late"]] == ["node1", "node3"]


def test_straggler_is_late_after_the_deadline_and_has_its_last_message(setting):
    setting.now = 100.25
    setting.announce(2)
    assert not any(one["late"] for one in setting.missing(100 + FIRST_S).values())
    missing = setting.missing(100 + FIRST_S + 0.5)
    assert all(one["late"] for one in missing.values())
    assert [one["connected"] for one in missing.values()] == [True, True, False]
    assert missing["node1"]["last_message"] is None
    assert missing["node2"]["last_message"] == {"what": "proposal", **SLOT, "seconds": 1.25}
    late = {**SLOT, "seconds": FIRST_S + 0.5, "deadline": FIRST_S}
    assert setting.status.snapshot()["late"][1] == {
        "peer": "node2",
        **late,
        "last_message": missing["node2"]["last_message"],
    }
    assert mismatches(setting.status.snapshot(), NodeStateJson) == []


def test_node_that_aggregates_waits_for_nothing(setting):
    for member in (1, 2):
        setting.announce(member)
        setting.bring(member)
        setting.certify(member)
    report = setting.at(102.0)
    assert (report["phase"], report["waiting"], report["waiting_for"]) == ("aggregating", None, [])


@pytest.mark.parametrize(
    ("message", "wanted"),
    [
        (Hello(3), {"what": "hello"}),
        (Done(), {"what": "done"}),
        (Have(), {"what": "have"}),
        (Want(Slot(1, 0, 1), digest(1)), {"what": "want", "step": 1, "exchange": 0, "sub_round": 1}),
        (echo(1, signed(0, digest(0))), {"what": "echo", **SLOT}),
        (HeaderEcho(signed(2, digest(2))), {"what": "header echo", **SLOT}),
    ],
    ids=lambda value: value["what"] if isinstance(value, dict) else "",
)
def test_last_message_has_its_kind_and_its_slot(setting, message, wanted):
    setting.status.record_message(1, message)
    assert setting.missing(101.0)["node1"]["last_message"] == {**wanted, "seconds": 1.0}


def test_status_has_the_open_proposals_and_the_room_for_a_checkpoint(setting, tmp_path, monkeypatch):
    monkeypatch.setattr(status.shutil, "disk_usage", lambda path: SimpleNamespace(free=7))
    Home(tmp_path).checkpoint.write_bytes(bytes(1000))
    setting.core.changes = SimpleNamespace(approvals={b"change": (0, 2)})
    report = setting.at(101.0)
    assert report["disk"] == {"free": 7, "needed": 1000 + 50 * 2**20}
    assert report["proposals"] == [{"proposal": sha256(b"change").hexdigest(), "approved": ["node0", "node2"]}]


def test_disk_that_fails_has_no_room(setting, monkeypatch):
    def fail(path):
        raise OSError

    monkeypatch.setattr(status.shutil, "disk_usage", fail)
    assert setting.at(101.0)["disk"]["free"] == 0


@pytest.mark.parametrize(
    ("loss", "metric_only", "is_ruined", "words"),
    [(1.0, False, False, ""), (np.nan, True, False, ""), (np.inf, False, False, "loss"), (1.0, False, True, "updates")],
)
def test_running_node_says_if_its_model_is_not_finite(monkeypatch, tmp_path, loss, metric_only, is_ruined, words):
    node = Setting(monkeypatch, Home(tmp_path))
    node.worker.evaluation, node.worker.work.is_ruined = Evaluation(0.5, loss, 1, metric_only=metric_only), is_ruined
    found = headlines([Observation.of(node.status.snapshot())])
    assert [(one["kind"], words in one["text"]) for one in found] == [("diverged", True)] * bool(words)


def test_node_without_a_curve_of_its_own_shows_its_latest_score_for_the_network(setting):
    rounds = [{"round": step, "own": {"loss": 1 / step, "metrics": {"accuracy": 0.5}}} for step in (2, 4)]
    setting.worker.scores = SimpleNamespace(summary={"rounds": [*rounds, {"round": 6, "own": None}]})
    setting.worker.earlier_step = None
    assert [setting.at(100.0)[key] for key in ("accuracy", "loss", "evaluated_step")] == [0.5, 0.25, 4]
