"""A site that is left out has no effect on the model, and the search finds each path by which it could have one."""

from dataclasses import replace

import pytest
import uvloop

from p2pnode.config.leave_one_out import without
from p2pnode.monitoring.usage_message import STEPS_MIN
from p2pnode.node.rounds.learning import LearningReplica
from p2pnode.node.rounds.scores.scoreboard import Terms
from p2pnode.node.runtime.build import build_node
from p2pnode.protocols.rounds.plan import CLOSING, OPENING, TRAINING
from p2pnode.storage.homes.run_sets import enter_run
from tests.left_out.cases import OTHER_DATA, ROUNDS, Case, effects, outcomes
from tests.loopback import LogBook, found_network
from tests.running_nodes import run_all

pytestmark = pytest.mark.long


TABLE = Case(0, "table", 2, 0, 1, balance=True, by_samples=True, keep_best=True)
TASK = Case(1, "task", 3, 0, 0, batch_norm=True, adam=True)
SCRIPT = Case(2, "script", 4, 1, 2, batch_norm=True, adam=True, by_samples=True, keep_best=True)


@pytest.mark.parametrize(
    ("case", "behaviours"),
    [(TABLE, (OTHER_DATA, "scores-worse")), (TASK, (OTHER_DATA, "sizes-huge")), (SCRIPT, ("ipm=10",))],
    ids=["table", "task", "script"],
)
def test_model_is_the_same_whatever_the_left_out_site_has_or_sends(tmp_path, case, behaviours):
    found = outcomes(replace(case, behaviours=behaviours), tmp_path)
    assert effects(found) == []
    assert {found[one].sent for one in behaviours} == {ROUNDS}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("case", "kind"), [(TABLE, OPENING), (TABLE, TRAINING), (TASK, CLOSING)], ids=["statistics", "updates", "BatchNorm"]
)
def test_search_finds_a_round_that_uses_the_left_out_payload(tmp_path, monkeypatch, case, kind):
    effective = LearningReplica.effective

    def planted(replica, slot, updates):
        return updates if slot.exchange == kind else effective(replica, slot, updates)

    monkeypatch.setattr(LearningReplica, "effective", planted)
    assert effects(outcomes(case, tmp_path)) == [OTHER_DATA]


def test_search_finds_a_best_round_that_follows_the_left_out_scores(tmp_path, monkeypatch):
    of = Terms.of
    monkeypatch.setattr(Terms, "of", lambda genesis, config: replace(of(genesis, config), left_out=None))
    assert effects(outcomes(replace(TABLE, behaviours=("scores-worse",)), tmp_path)) == ["scores-worse"]


def test_left_out_site_trains_nothing_and_nobody_warns_of_that(tmp_path):
    options = {"recipe": {"name": "consensus", "local_steps": 1}, "scoring": {"leave_one_out": True}}
    main, homes = found_network(tmp_path, 2, steps=STEPS_MIN, **options)
    for home in homes:
        enter_run(home, without(main, "node0"))
    logs = [LogBook() for _ in homes]
    left_out, other = uvloop.run(run_all(*map(build_node, homes, logs)))
    assert (left_out.phases["gradient"], left_out.used_by_peers["problem"]) == (0, None)
    assert (left_out.included, other.included) == ({"node1": STEPS_MIN},) * 2
    assert not any(log.of("peer rarely counts") or log.of("this site is shut out") for log in logs)
