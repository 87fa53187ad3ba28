"""The decisions of the drivers of changes and of sets that only a few seeds of `tests/simulation/sets` reach."""

import asyncio
from unittest.mock import Mock, call

import pytest

from p2pnode.config.changes import ChangeDocument, expulsion
from p2pnode.config.leave_one_out import later_runs
from p2pnode.config.site.home import Home
from p2pnode.errors import CalledBack, PeersLeft
from p2pnode.network.codec import Done, encode
from p2pnode.node.events import ChangeReceived, Leave, OwnerApproves, TransferMessage
from p2pnode.node.membership.change_driver import ChangeDriver
from p2pnode.node.membership.decisions import load_memory, load_vouch, vouch_of
from p2pnode.node.membership.set_driver import SetDriver
from p2pnode.node.whereabouts import STUCK_MARGIN_S
from p2pnode.protocols.change import STOP_MARGIN, Change
from p2pnode.protocols.header import Slot
from p2pnode.protocols.reconfiguration import Decided, Memory, Remember, SendChange
from p2pnode.protocols.rounds.effects import PeerMoved, Removed
from p2pnode.protocols.rounds.messages import RoundMessage, Vouch
from p2pnode.protocols.votes import Decision, commit
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.run_sets import enter_run, is_due
from p2pnode.storage.proposals import approve, load_proposals
from p2pnode.testbed.simulation.rounds.consortium import Terms, first_genesis, key_of, name_of
from tests.drivers.bench import Bench

STEPS, STAY_S, UNKNOWN, HELD = 100, 10, bytes(32), (Slot(50, 1), bytes(32))
MAIN = first_genesis(Terms(5, 1, 0, False, STEPS)).model_copy(
    update={"leave_one_out": True, "expel": True, "keep_best": True, "stop_after": 2}
)
FIRST, SECOND, *_ = later_runs(MAIN)


def document(genesis=MAIN, **change):
    return ChangeDocument(network=genesis.network.hex(), **change or {"steps": 60})


def decision(genesis=MAIN, step=50, signers=4, **changed):
    change = Change(document(genesis, **changed).encoded, step)
    statement = commit(genesis.network, 0, change.digest).statement
    return Decision(0, change, tuple((one, key_of(name_of(one)).sign(statement)) for one in range(signers)))


class Node(Bench):
    """The first member, whose home has entered these runs in their order. Its peers know the `decisions`."""

    def __init__(self, folder, *runs, step=0, finished=False):
        super().__init__()
        self.home, self.stopped, self.decisions = Home(folder), asyncio.Event(), {}
        self.home.config.write_text(f'name = "{name_of(0)}"\nlisten = "127.0.0.1:7000"\n')
        for genesis in (MAIN, *runs):
            enter_run(self.home, genesis)
            self.home.history.touch()
        self.core, self.mesh = self.context.core, self.context.mesh
        self.core.engine = Mock(position=Slot(step), finished=finished, may_leave=finished, held=HELD)
        self.core.changes = Mock(done=False, decision=None, approvals={})
        self.mesh.ask_for_vouch.return_value = encode(RoundMessage(HELD[0], Vouch(HELD[1], 0)))
        self.mesh.ask_for_decision.side_effect = lambda _, network=genesis.network: self.decisions.get(network)
        self.changes = ChangeDriver(self.home, genesis, self.stopped, self.context)
        self.set = SetDriver(self.home, genesis, STAY_S, self.stopped.set, self.context)

    def meets(self, network, *peers):
        """Returns whether the node stops after these peers have named this network."""
        self.run(lambda: [self.set.in_other_network(peer, network) for peer in peers])
        return self.stopped.is_set()

    def stored_votes(self):
        return load_memory(self.home, MAIN.network, Mock(slot_keys=()))


def test_last_votes_of_a_batch_are_written_once(tmp_path):
    node = Node(tmp_path)
    node.changes.keep([Remember(Memory(ballot=1)), Remember(Memory(ballot=2))])
    assert node.changes.dirty
    node.changes.flush()
    assert (node.stored_votes().ballot, node.changes.dirty) == (2, False)


def test_vote_goes_to_its_receivers(tmp_path):
    node = Node(tmp_path)
    node.perform(node.changes, SendChange("vote"), SendChange("vote", 0))
    assert node.mesh.broadcast.mock_calls == [call("vote", None), call("vote", (0,))]
    assert not node.changes.perform(Leave())


def test_approval_is_taken_up_and_a_proof_expels_at_once(tmp_path):
    node, proven = Node(tmp_path, step=7), []
    approve(node.home, document())
    node.run(node.context.threads.spawn, node.changes.serve_owner(proven))
    node.finish_jobs()
    assert (node.posted, load_proposals(node.home).step) == ([OwnerApproves(document().encoded)], 7)
    proven.append(4)
    node.changes.batch_ended()
    assert node.posted[1:] == [OwnerApproves(expulsion(MAIN, name_of(4)).encoded)]


@pytest.mark.parametrize(("left", "proposes"), [(STOP_MARGIN + 1, True), (STOP_MARGIN, False)])
def test_first_early_stop_is_proposed_if_it_can_still_shorten_the_run(tmp_path, left, proposes):
    node = Node(tmp_path, step=STEPS - left)
    for step in (60, 61):
        node.context.worker.early_stop = step, "no better"
        node.changes.batch_ended()
    assert node.posted == [OwnerApproves(document().encoded)] * proposes


@pytest.mark.parametrize("step", [STEPS - 1, STEPS])
def test_only_a_node_that_began_finished_waits_for_the_steps_that_its_owner_wants(tmp_path, step):
    node = Node(tmp_path, step=step)
    approve(node.home, document(steps=2 * STEPS))
    waiting = node.create_task(node.changes.wait_for_more_steps())
    node.run(lambda: None)
    assert waiting.done() == (step < STEPS)


@pytest.mark.parametrize("finished", [False, True])
def test_node_follows_a_decision_after_its_last_step_and_keeps_its_vouch(tmp_path, finished):
    node = Node(tmp_path, finished=finished)
    node.perform(node.changes, Decided(decision()))
    node.changes.save_last_state(finished=finished)
    assert (node.stopped.is_set(), node.posted) == (finished, [])
    assert vouch_of(load_vouch(node.home, MAIN.network)) == (HELD if finished else None)
    node.core.changes.decision = decision()
    assert node.changes.go_on()
    assert node.changes.decision == decision()


def test_node_that_its_owner_has_stopped_follows_no_decision(tmp_path):
    node = Node(tmp_path, finished=True)
    node.stopped.set()
    node.perform(node.changes, Decided(decision()))
    assert node.changes.decision is None


@pytest.mark.parametrize("finished", [False, True])
def test_removed_node_enters_neither_the_next_network_nor_the_set(tmp_path, finished):
    node = Node(tmp_path, finished=finished)
    node.perform(node.changes, Decided(decision(remove=(name_of(0),))))
    assert (node.changes.decision, node.posted) == (None, [] if finished else [Removed()])
    assert node.changes.removed_from_set.is_set()
    node.home.result.touch()
    assert not is_due(node.home)


@pytest.mark.parametrize("finished", [False, True])
@pytest.mark.parametrize(("step", "signers"), [(50, 4), (50, 3), (STEPS, 4)], ids=["true", "forged", "void"])
def test_peer_has_moved_only_by_a_true_decision_that_changes_the_run(tmp_path, finished, step, signers):
    node, offered = Node(tmp_path, FIRST, finished=finished), decision(FIRST, step, signers)
    node.run(lambda: [node.changes.in_other_network(1) for _ in range(2)])
    node.decisions[FIRST.network] = encode(offered)
    node.run(node.changes.in_other_network, 1)
    assert node.mesh.ask_for_decision.call_count == 2
    is_true, moves = signers == 4, signers == 4 and step < STEPS
    assert node.stopped.is_set() == (finished and moves)
    assert node.posted == ([] if finished else [ChangeReceived(1, offered)] * is_true + [PeerMoved(1, HELD)] * moves)


def test_node_gives_its_run_up_for_more_than_f_peers_unless_it_has_finished(tmp_path):
    node = Node(tmp_path)
    node.core.done_peers.add(2)
    assert not node.meets(UNKNOWN, 3)
    assert not node.meets(SECOND.network, 1)
    assert node.meets(SECOND.network, 2)
    assert node.posted == [TransferMessage(1, Done())]
    node.meets(UNKNOWN, 1)  # This comes too late to change the node's mind.
    node.home.result.touch()
    node.set.move()
    node.home.result.unlink()
    with pytest.raises(PeersLeft):
        node.set.move()
    assert genesis_in(node.home.genesis).network == SECOND.network


def test_node_follows_no_peers_into_the_set_of_a_changed_run(tmp_path):
    node = Node(tmp_path)
    node.core.changes.done = True
    assert not node.meets(FIRST.network, 1, 2)


def test_peer_that_has_linked_again_is_not_ahead(tmp_path):
    node = Node(tmp_path)
    node.meets(FIRST.network, 1)
    node.run(node.set.connected, 1)
    assert not node.meets(FIRST.network, 2)


def test_node_follows_peers_whose_later_run_has_stopped_early(tmp_path):
    node = Node(tmp_path)
    node.decisions[SECOND.network] = encode(decision(SECOND))
    assert not node.meets(UNKNOWN, 1, 1, 2)
    assert node.mesh.ask_for_decision.call_count == 4
    assert node.meets(UNKNOWN, 1, 2)


@pytest.mark.parametrize("step", [0, 1])
def test_node_returns_to_stuck_peers_only_before_its_first_step(tmp_path, step):
    node = Node(tmp_path, FIRST, step=step)
    for seconds in (STAY_S + STUCK_MARGIN_S, 1):
        assert not node.meets(MAIN.network, 1, 2)
        node.wait(seconds)
    assert node.meets(MAIN.network, 1, 2) == (step == 0)
    assert not node.set.must_stay


def test_node_that_has_returned_stays_until_a_quorum_is_done(tmp_path):
    node = Node(tmp_path, FIRST, MAIN)
    node.core.done_peers |= {1, 2}
    assert node.set.must_stay
    node.core.done_peers.add(3)
    assert not node.set.must_stay


def test_node_returns_to_the_main_run_only_with_a_true_decision(tmp_path):
    node = Node(tmp_path, FIRST)
    for offered in (Done(), decision(signers=3), decision(FIRST), decision()):
        node.decisions[MAIN.network] = encode(offered)
        assert node.meets(UNKNOWN, 1) == (offered == decision())
    with pytest.raises(CalledBack):
        node.set.move()
    assert (genesis_in(node.home.genesis).network, node.stored_votes().decision) == (MAIN.network, decision())
