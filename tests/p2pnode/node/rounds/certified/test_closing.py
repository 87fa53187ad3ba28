"""Asynchronous recipes end with one certified model."""

from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import uvloop

from p2pnode.config.changes import ChangeDocument
from p2pnode.config.genesis import Genesis
from p2pnode.errors import RunFailed
from p2pnode.node.rounds.certified.closing import ClosingReplica
from p2pnode.node.runtime.recording import replay
from p2pnode.storage.proposals import approve
from tests.loopback import found_network, until
from tests.loops import Loop, homes_for, results, started
from tests.nodes.test_reconfiguration import Member
from tests.p2pnode.node.rounds.certified.test_final_model import normed, one_export
from tests.raising import raises
from tests.running_nodes import make, model, run_all, run_homes


def certifying(homes):
    genesis = Genesis.checked(Genesis.load(homes[0].genesis).model_dump() | {"certify": True, "version": 2}, "test")
    for home in homes:
        genesis.save(home.genesis)
    return genesis


@pytest.mark.long
def test_false_last_model_is_trimmed_and_a_restart_changes_nothing(tmp_path):
    _, homes = found_network(tmp_path, 5, 1, steps=3, recipe={"slices": 2}, record=True)
    certifying(homes)
    seen = []

    async def work():
        nodes = [make(home) for home in homes]
        liar, honest = nodes[4].worker.replica, nodes[0].worker.replica
        liar.propose = lambda *job, true=liar.propose: true(*job) * 0 + 0x7E
        honest.apply = lambda slot, rows, _, true=honest.apply: (seen.extend(rows.values()), true(slot, rows))
        await run_all(*nodes)

    uvloop.run(work())
    assert any((row == 0x7E).all() for row in seen)
    assert abs(model(homes[0])).max() < 10
    assert replay(next(homes[0].recordings.iterdir())).difference is None
    before = one_export(homes).read_bytes()
    homes[0].model_certificate.unlink()
    uvloop.run(run_homes(homes))
    assert one_export(homes).read_bytes() == before


@pytest.mark.long
def test_untrained_models_are_never_certified(tmp_path):
    _, homes = found_network(tmp_path, 5, 1, steps=1)
    certifying(homes)

    async def work():
        nodes = [make(home) for home in homes]
        for replica in (node.worker.replica for node in nodes[1:]):
            replica.propose = lambda *job, true=replica.propose: true(*job) * 0
        for result in await run_all(*nodes):
            assert result.certified is False
            with raises("run.failed", RunFailed, match="fewer than 3"):
                result.require_success()

    uvloop.run(work())
    assert not any(home.model_certificate.exists() for home in homes)
    assert model(homes[0]).any()


def closing(first_step=0, patience=None):
    """The replica of a model with one parameter, in a network of 5 steps with f = 1; and its worker."""
    worker, final = Mock(trainer=Mock(length=1)), Mock(length=0, combine=lambda payloads, f: b"")
    genesis = SimpleNamespace(f=1, first_step=first_step, training=Mock(steps=5), recipe=Mock(patience=patience))
    return ClosingReplica(worker, final, genesis), worker


@pytest.mark.parametrize(
    ("first_step", "updates", "expected"),
    [
        (0, [(1, True), (2, True), (99, False)], [2]),
        (0, [(1, True), (2, True), (3, True), (0, False)], [2]),
        (0, [(0, False), (1, True), (2, True), (-99, False)], [1]),
        (0, [(1, True), (0, False), (0, False)], []),
        (5, [(1, True), (0, True), (0, False)], []),
    ],
    ids=[
        "liar has no veto",
        "untrained is left out",
        "liar and untrained have no veto",
        "too few trained",
        "liar and joiner after the last step",
    ],
)
def test_member_without_the_last_step_neither_vetoes_nor_spoils_the_model(first_step, updates, expected):
    replica, worker = closing(first_step)
    rows = [np.frombuffer(np.float32(value).tobytes() + bytes([trained]), np.uint8) for value, trained in updates]
    replica.apply(replica.position, dict(enumerate(rows)))
    assert [call.args[0].item() for call in worker.end_with.call_args_list] == expected


@pytest.mark.parametrize(("chosen", "expected"), [(None, [5, 60, 600]), (7.0, [7, 7, 7])])
def test_default_patience_grows_with_the_time_that_models_travel(chosen, expected):
    assert [closing(patience=chosen)[0].plan.patience(seconds) for seconds in (1, 30, 900)] == expected


@pytest.mark.long
def test_loops_end_with_common_statistics(tmp_path):
    homes = homes_for(start := normed(), tmp_path, 2, name="trimmed")
    certifying(homes)
    results(started(Loop(start, seed).run, home) for seed, home in enumerate(homes))
    one_export(homes)


@pytest.mark.long
@pytest.mark.parametrize("recipe", ["trimmed", "consensus"])
def test_first_genesis_verifies_the_model_of_a_changed_network(tmp_path, recipe):
    _, homes = found_network(tmp_path, 3, steps=2, recipe={"name": recipe, "local_steps": 1}, shutdown_grace_s=30.0)
    first, members = certifying(homes), [Member(home) for home in homes]
    uvloop.run(run_homes(homes))
    before = one_export(homes).read_bytes()

    async def work():
        for member in members:
            approve(member.home, ChangeDocument(network=first.network.hex(), steps=4, remove=("node0",)))
            member.start()
        await until(lambda: all(member.life.done() for member in members[1:]), "they finish")
        await members[0].stop()

    uvloop.run(work())
    assert len(members[1].genesis.members) == 2
    assert one_export(homes[1:], first).read_bytes() == one_export(homes[1:]).read_bytes() != before


@pytest.mark.long
def test_too_many_members_are_refused(tmp_path):
    _, homes = found_network(tmp_path, 129, 1)
    with raises("conflict.certify.members", match=r"3f\+1 to 128"):
        certifying(homes)
