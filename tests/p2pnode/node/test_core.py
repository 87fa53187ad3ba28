"""The core alone, event by event: reproduces faults of real networks without sockets."""

import numpy as np
import pytest

from p2pnode.arrays.vectors import digest_of
from p2pnode.config.recipe import Recipe
from p2pnode.network.codec import Done, Have, Want
from p2pnode.network.peer_scores import PeerScores
from p2pnode.node.core import NodeCore
from p2pnode.node.delays import FIRST_S
from p2pnode.node.events import (
    CheckStragglers,
    Compute,
    Disconnect,
    Disconnected,
    FlushEchoes,
    GraceOver,
    Leave,
    Log,
    PatienceOver,
    PauseReading,
    RequestVector,
    ResultReady,
    SendTransfer,
    SetTimer,
    TimerExpired,
    TransferMessage,
    VectorIncomplete,
    VectorSend,
    VectorStored,
)
from p2pnode.node.steps.step_engine import STALLED_LOOKS, STRAGGLERS_EVERY_S, StepEngine
from p2pnode.protocols.change import Change, Decision
from p2pnode.protocols.effects import Aggregate, Echo, Evidence, Hello, Proposal, ReportFault, Send, SendAll
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Slot
from p2pnode.protocols.reconfiguration import Memory, Reconfiguration
from p2pnode.protocols.rounds.effects import RoundReceived
from p2pnode.protocols.steps.deferred import DEFERRED_MAX
from p2pnode.protocols.steps.effects import Aggregated, ComputeUpdate, Connected, Finish, Received, Started, UpdateReady
from p2pnode.protocols.steps.pace import FIRST_WAIT_S
from p2pnode.protocols.steps.plan import Exchange
from p2pnode.protocols.steps.sequence import StepProtocol
from p2pnode.protocols.steps.skipping import DOUBT_S
from p2pnode.protocols.steps.stale_model import ModelAge
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.storage.vector_store import Admission, VectorStore
from tests.ideal import FIRST, certificate, digest, echo, party, proof, signed

BAN_S, GRACE_S = 60.0, 30.0


def vector(number):
    return np.full(1, number, dtype=np.float32)


def of(member, slot=FIRST, number=None):
    """The header that a member signs for its vector of a slot."""
    return signed(member, digest_of(vector(member if number is None else number)), slot)


class Node:
    """Member 0 of a small network with signed echoes, and a manual clock."""

    def __init__(self, n=5, f=1, steps=8, first_step=0, staleness=0, sign_batch=list, changes=None, **options):
        waits = {name: options.pop(name) for name in ("patience_s", "patience_max_s") if name in options}
        recipe = Recipe("test", (Exchange("model", "signed-echo", "median", (1,)),), staleness=staleness, **waits)
        self.protocol = StepProtocol(party(n=n, f=f), recipe.step_plan(steps), first_step=first_step)
        self.vectors = VectorStore(1)
        self.scores = PeerScores(n, f, BAN_S, 3600.0)
        partials = PartialTransfers()
        engine = StepEngine(self.protocol, self.vectors, partials, self.scores.all_banned, sign_batch, **options)
        self.core = NodeCore(self.protocol.party, engine, partials, self.scores, GRACE_S, changes)
        self.now = 0.0
        self.peers = range(1, n)

    def handle(self, *events):
        return self.core.handle(events, self.now)

    def start(self):
        """Run, connected to all, with the vector of the first slot proposed."""
        self.handle(Started(), *map(Connected, self.peers), *(TransferMessage(peer, Have()) for peer in self.peers))
        return self.propose()

    def propose(self):
        slot = self.protocol.position
        self.vectors.keep_computed(slot, digest_of(vector(0)), vector(0))
        return self.handle(UpdateReady(slot.step, digest_of(vector(0))))

    def bring(self, header):
        """Deliver the vector of a header."""
        self.vectors.take(header.header.digest, vector(header.header.origin))
        return self.handle(VectorStored(header.header.digest))


@pytest.fixture
def node():
    started = Node()
    started.start()
    return started


def echoes(actions):
    return {action.to for action in actions if isinstance(action, Send) and isinstance(action.message, Echo)}


def timers(actions, kind):
    return [action for action in actions if isinstance(action, SetTimer) and isinstance(action.timer, kind)]


def test_joiner_that_gets_no_model_from_its_peers_warns_before_it_trains_its_own():
    one = Node(first_step=4)
    one.protocol.resync.age = ModelAge(1, 0, joins=True)
    actions = one.handle(Started(), *map(Connected, one.peers))
    for _ in range(40):
        one.now += DOUBT_S
        actions += one.handle(TimerExpired(CheckStragglers()))
    warning, job = (action for action in actions if isinstance(action, Compute) or getattr(action, "warning", False))
    assert (warning.event, job.job) == ("model may be stale", ComputeUpdate(4))


def test_node_trains_then_proposes_to_all():
    one = Node()
    actions = one.handle(Started())
    assert [type(action.job).__name__ for action in actions if isinstance(action, Compute)] == ["ComputeUpdate"]
    one.handle(*map(Connected, one.peers), *(TransferMessage(peer, Have()) for peer in one.peers))
    proposed = one.propose()
    assert any(isinstance(action, SendAll) and isinstance(action.message, Proposal) for action in proposed)
    assert {action.to for action in proposed if isinstance(action, VectorSend)} == set(one.peers)


# The wait for the last member. These tests check that each event reaches `Patience`, which has tests of its own.


def deliver(node, *members):
    """Gives the node the certified vectors of these members, and returns its actions."""
    actions = []
    for member in members:
        header = of(member)
        actions += node.handle(Received(member, Proposal(header)), Received(member, certificate(header, [1, 2, 3, 4])))
        actions += node.bring(header)
    return actions


def aggregated(actions):
    """Returns the members of each aggregate that these actions ask for."""
    jobs = (action.job for action in actions if isinstance(action, Compute))
    return [{member for member, _ in job.gathered.values} for job in jobs if isinstance(job, Aggregate)]


@pytest.fixture
def patient():
    started = Node(patience_s=7.0)
    started.start()
    return started


@pytest.mark.parametrize("event", [Disconnected(4), TimerExpired(PatienceOver(FIRST))], ids=["link", "timer"])
def test_wait_for_the_last_member_ends_with_its_link_or_with_the_timer(patient, event):
    actions = deliver(patient, 1, 2, 3)
    assert (aggregated(actions), timers(actions, PatienceOver)) == ([], [SetTimer(PatienceOver(FIRST), 7.0)])
    assert aggregated(patient.handle(Disconnected(3))) == []
    assert aggregated(patient.handle(event)) == [{0, 1, 2, 3}]


def test_node_does_not_wait_for_a_member_whose_link_was_lost(patient):
    patient.handle(Disconnected(4))
    assert aggregated(deliver(patient, 1, 2, 3)) == [{0, 1, 2, 3}]


def test_node_waits_for_a_member_whose_link_is_back(patient):
    patient.handle(Disconnected(4), Connected(4))
    assert aggregated(deliver(patient, 1, 2, 3, 4)) == [{0, 1, 2, 3, 4}]


def test_first_wait_grows_with_the_time_of_the_nodes_own_first_update():
    one = Node(patience_max_s=600.0)
    one.now = 100.0
    one.handle(Started(), *map(Connected, one.peers))
    one.now += 20.0
    one.propose()
    assert timers(deliver(one, 1, 2, 3), PatienceOver) == [SetTimer(PatienceOver(FIRST), FIRST_WAIT_S + 2 * 20.0)]


# Echoes that are held back, to be signed together.


def test_echoes_are_held_back_until_enough_vectors_are_here_or_the_deadline_is_over(node):
    first, second, third = (of(member) for member in (1, 2, 3))
    node.handle(*(Received(one.header.origin, Proposal(one)) for one in (first, second, third)))
    [held] = timers(node.bring(first), FlushEchoes)
    assert held == SetTimer(FlushEchoes(Slot(0)), FIRST_S)
    assert echoes(node.bring(second)) == set()
    assert echoes(node.bring(third)) == {1, 2, 3}


@pytest.mark.parametrize(("members", "echoed"), [(256, set()), (257, {1})])
def test_network_too_large_for_batch_signatures_holds_no_echo_back(members, echoed):
    node = Node(n=members)
    node.handle(Started(), Received(1, Proposal(of(1))))
    assert echoes(node.bring(of(1))) == echoed


def test_held_back_echoes_are_released_by_their_timer(node):
    """Otherwise the node could wait for vectors that need its own echoes."""
    one = of(1)
    node.handle(Received(1, Proposal(one)))
    [held] = timers(node.bring(one), FlushEchoes)
    assert echoes(node.handle(TimerExpired(held.timer))) == {1}


@pytest.mark.parametrize("first", ["bytes", "certificate"])
def test_certified_vector_is_not_held_back_nor_requested_if_it_is_here(node, first):
    one = of(1)
    certified = Received(1, certificate(one, [1, 2, 3, 4]))
    node.handle(Received(1, Proposal(one)))
    if first == "bytes":
        node.bring(one)
        assert not timers(node.handle(certified), RequestVector)
    else:
        assert timers(node.handle(certified), RequestVector)
        node.bring(one)
    assert set(node.protocol.agreements.received_from(Slot(0))) == {0, 1}


def test_echoes_of_vectors_that_came_together_are_signed_together():
    asked = []
    one = Node(sign_batch=asked.append)
    one.start()
    headers = [of(member) for member in (1, 2, 3)]
    one.handle(*(Received(each.header.origin, Proposal(each)) for each in headers))
    for header in headers:
        one.bring(header)
    assert [sorted(request.statement for request in batch) for batch in asked] == [
        sorted(header.header.echo().statement for header in headers)
    ]


# Vectors that are missing.


def test_requested_vector_does_not_wait_behind_vectors_of_later_slots(node):
    """Otherwise one Byzantine node could stop the network: the requested vector would stay behind blocked ones."""
    missing, later = of(1), of(2, Slot(5), number=9)
    node.handle(Received(1, certificate(missing, [1, 2, 3, 4])))
    early = (2, later.header.slot, later.header.digest, 4)
    assert node.core.admit(*early) is Admission.WAIT
    node.handle(TimerExpired(RequestVector(missing.header, (2,))))
    assert node.core.admit(*early) is Admission.DISCARD


def test_vector_whose_header_is_on_its_way_waits_though_others_are_requested(node):
    """If it were dropped, it would be sent twice, and an attack could double the traffic."""
    node.handle(Received(1, certificate(of(1), [1, 2, 3, 4])), TimerExpired(RequestVector(of(1).header, (2,))))
    assert node.core.admit(2, Slot(0), of(2).header.digest, 4) is Admission.WAIT


def test_dropped_vector_is_requested_when_its_slot_begins(node):
    later = of(2, Slot(2), number=9)
    node.handle(Received(1, certificate(of(1), [1, 2, 3, 4])), TimerExpired(RequestVector(of(1).header, (2,))))
    assert node.core.admit(2, Slot(2), later.header.digest, 4) is Admission.DISCARD
    node.protocol.progress.lookahead_slot = Slot(2)
    node.vectors.set_window(Slot(0), Slot(0), Slot(2))
    wanted = SendTransfer(2, Want(Slot(2), later.header.digest))
    assert wanted in node.handle(Received(2, Proposal(later)))


def test_holders_are_asked_one_after_another_with_longer_pauses(node):
    one = of(1)
    [timer] = timers(node.handle(Received(4, certificate(one, [1, 2, 3, 4]))), RequestVector)
    asked, pauses = [], []
    while timer is not None:
        pauses.append(timer.seconds)
        actions = node.handle(TimerExpired(timer.timer))
        asked += [action.to for action in actions if isinstance(action, SendTransfer)]
        timer = next(iter(timers(actions, RequestVector)), None)
    assert sorted(asked) == [1, 2, 3, 4]
    assert pauses == [FIRST_S * factor for factor in (1, 2, 4, 8)]
    node.bring(one)
    assert node.handle(TimerExpired(RequestVector(one.header, (2,)))) == [], "it is here"


def test_vector_with_a_corrupt_beginning_is_requested_from_its_first_byte(node):
    node.handle(Received(1, Proposal(of(1))))
    wanted = SendTransfer(1, Want(Slot(0), of(1).header.digest))
    assert node.handle(VectorIncomplete(1, of(1).header.digest)) == [wanted]


def test_peer_that_asks_for_a_forgotten_vector_learns_how_far_the_node_is():
    far = Node(first_step=5, steps=9)
    far.handle(Started(), Connected(1))
    assert Send(1, Hello(5)) in far.handle(TransferMessage(1, Want(Slot(1), digest("old"))))


def test_peer_whose_vectors_are_pruned_before_it_says_what_it_holds_learns_how_far_the_node_is():
    """It has their headers, and would wait for the vectors forever."""
    one = Node()
    one.handle(Started(), *map(Connected, one.peers), TransferMessage(1, Have()))
    one.propose()
    one.handle(Received(3, Hello(7)), Received(4, Hello(7)))
    assert one.handle(TransferMessage(2, Have())) == [Send(2, Hello(7))]
    assert one.handle(TransferMessage(1, Have())) == []


def test_node_that_waits_for_others_ahead_of_them_does_not_leave_when_they_arrive():
    """Otherwise a Byzantine member could lead it away from them again and again."""
    ahead = Node(n=4, first_step=40, steps=500)
    ahead.start()
    assert looks(ahead, 60.0) == []
    arrived = [Received(peer, Proposal(of(peer, Slot(40)))) for peer in (1, 2)]
    ahead.handle(*arrived, Received(3, Hello(41)))
    assert looks(ahead, DOUBT_S - 1) == []
    assert looks(ahead, 4.0) != []


def test_vector_that_a_jump_pruned_is_not_taken_for_a_later_slot(node):
    """Another member proposes the node's own vector, in the next step and in the one that the node skips to."""
    certified = [Received(1, certificate(of(1, Slot(step), number=0), [1, 2, 3, 4])) for step in (1, 7)]
    node.handle(*certified, Received(2, Hello(7)), Received(3, Hello(7)))
    assert node.protocol.position == Slot(7)
    assert set(node.protocol.agreements.received_from(Slot(7))) == set()


# Stragglers.


def test_straggler_is_reported_once(node):
    node.now = FIRST_S + 0.5
    actions = node.handle(TimerExpired(CheckStragglers()))
    assert [action.peer for action in actions if isinstance(action, Log)] == [1, 2, 3, 4]
    assert actions[-1] == SetTimer(CheckStragglers(), STRAGGLERS_EVERY_S)
    assert not [action for action in node.handle(TimerExpired(CheckStragglers())) if isinstance(action, Log)]


def test_banned_peer_is_not_reported_as_a_straggler(node):
    actions = node.handle(*[RoundReceived(4, None)] * 5)
    assert Disconnect(4, BAN_S) in actions
    node.now = FIRST_S + 0.5
    actions = node.handle(TimerExpired(CheckStragglers()))
    assert [action.peer for action in actions if isinstance(action, Log)] == [1, 2, 3]


def test_missing_vector_of_a_straggler_is_requested_from_others_once_per_slot():
    one = Node(n=3, f=0)
    one.start()
    for member in (1, 2):
        one.handle(Received(member, certificate(of(member), [0, 1, 2])))
        one.bring(of(member))
    one.vectors.keep_computed(None, digest_of(vector(7)), vector(7))
    one.handle(Aggregated(Slot(0), digest_of(vector(7))))
    one.propose()
    missing = of(2, Slot(1), number=9)
    one.handle(Received(2, Proposal(missing)))
    one.now = 10 * FIRST_S
    [request] = timers(one.handle(TimerExpired(CheckStragglers())), RequestVector)
    assert request.timer == RequestVector(missing.header, (1,)), "f+1 peers, without the straggler"
    assert not timers(one.handle(TimerExpired(CheckStragglers())), RequestVector)


def looks(node, seconds):
    """Let the node look for stragglers for so long. Returns the steps that it skips to, each with the time it took."""
    began, skipped = node.now, []
    while node.now < began + seconds:
        node.now += STRAGGLERS_EVERY_S
        actions = node.handle(TimerExpired(CheckStragglers()))
        hellos = [one.message for one in actions if isinstance(one, SendAll) and isinstance(one.message, Hello)]
        skipped += [(round(node.now - began), hello.since) for hello in hellos]
    return skipped


def test_node_skips_steps_only_after_a_long_wait_that_doubles():
    one = Node(n=4, steps=2000, first_step=1)
    one.handle(Started(), *map(Connected, one.peers), Received(1, Proposal(of(1, Slot(1)))), Received(2, Hello(9)))
    assert looks(one, 60.0) == [], "it trains, and waits for no one"
    one.propose()
    stalled_s = round(STALLED_LOOKS * STRAGGLERS_EVERY_S)
    assert looks(one, 60.0) == [(stalled_s, 9)]
    one.propose()
    one.handle(Received(1, Proposal(of(1, Slot(9)))), Received(2, Hello(10)))
    assert looks(one, 60.0) == [(2 * stalled_s, 64)]


# Faults and bans.


def test_node_that_waits_in_vain_near_the_decided_end_of_its_network_ends_there():
    """The others have left, and a removed member cannot follow them."""
    decided = Memory(decision=Decision(0, Change(b"", 5), ()))
    changes = Reconfiguration(party(n=5, f=1), 8, lambda: 0, lambda _: True, decided)
    node = Node(changes=changes)
    node.start()
    for seconds, finished in ((0.9, False), (0.2, True)):
        looks(node, seconds * STALLED_LOOKS * STRAGGLERS_EVERY_S)
        assert node.protocol.finished == finished


def test_peer_is_banned_for_its_fifth_fault_and_at_most_f_are(node):
    malformed = [Disconnected(peer, malformed=True) for peer in (1, 2)]
    actions = node.handle(*malformed * 5)
    assert [action for action in actions if isinstance(action, Disconnect)] == [Disconnect(1, BAN_S)]
    assert sum(isinstance(action, ReportFault) for action in actions) == 10
    assert (node.core.is_allowed(1, 1.0), node.core.is_allowed(2, 1.0)) == (False, True)
    assert node.core.is_allowed(1, BAN_S + 1)


def test_lost_links_cost_no_score(node):
    assert node.handle(*[Disconnected(1)] * 50) == []
    assert len(node.scores) == 0


def test_an_equivocation_is_recorded_with_its_proof_and_passed_on(node):
    evidence = proof(signed(4, digest("a")), signed(4, digest("b")))
    actions = node.handle(Received(2, Evidence(evidence)))
    assert ReportFault(4, Fault.EQUIVOCATED, evidence) in actions
    assert Disconnect(4, BAN_S) in actions
    assert SendAll(Evidence(evidence)) in actions


def test_node_whose_key_another_process_uses_does_not_ban_itself(node):
    evidence = proof(signed(0, digest("a")), signed(0, digest("b")))
    actions = node.handle(Received(2, Evidence(evidence)))
    assert not [action for action in actions if isinstance(action, Disconnect)]


# Back-pressure.


def test_peer_far_ahead_is_paused_until_the_node_has_caught_up(node):
    words = [Received(1, echo(1, of(0, Slot(3), number))) for number in range(DEFERRED_MAX)]
    assert node.handle(*words[:-1]) == []
    assert node.handle(words[-1]) == [PauseReading(1, True)]
    node.protocol.deferred._messages.clear()
    assert PauseReading(1, False) in node.handle(Received(1, echo(1, of(0, Slot(3)))))


def test_new_link_is_read_unless_its_peer_is_still_too_far_ahead(node):
    node.handle(*[Received(1, echo(1, of(0, Slot(3), number))) for number in range(DEFERRED_MAX)])
    node.handle(Disconnected(1))
    assert PauseReading(1, True) in node.handle(Connected(1)), "the new link is open until it is paused"


# The end.


def finished(**options):
    one = Node(n=3, f=0, steps=0, **options)
    assert Compute(Finish()) in one.handle(Started(), Connected(1))
    return one


def test_node_leaves_once_all_peers_are_done():
    one = finished()
    assert one.handle(ResultReady()) == [SendTransfer(None, Done()), SetTimer(GraceOver(), GRACE_S)]
    assert one.handle(TransferMessage(1, Done())) == []
    assert one.handle(TransferMessage(2, Done())) == [Leave()]


def test_node_does_not_wait_for_banned_peers():
    one = Node(n=5, f=1, steps=0)
    one.handle(Started(), ResultReady(), *(TransferMessage(peer, Done()) for peer in (2, 3, 4)))
    assert Leave() in one.handle(*[Disconnected(1, malformed=True)] * 5)


def test_node_leaves_after_the_grace_time():
    one = finished()
    one.handle(ResultReady())
    assert one.handle(TimerExpired(GraceOver())) == [Leave()]


def test_node_does_not_leave_before_its_own_result():
    one = finished()
    assert Leave() not in one.handle(TransferMessage(1, Done()), TransferMessage(2, Done()))
    assert Leave() in one.handle(ResultReady())


def test_peer_that_connects_late_learns_that_the_node_is_done():
    one = finished()
    one.handle(ResultReady())
    assert SendTransfer(2, Done()) in one.handle(Connected(2))


def test_node_waits_for_a_peer_that_resumed_after_an_early_stop():
    one = finished()
    one.handle(ResultReady(), TransferMessage(1, Done()), Connected(1))
    assert Leave() not in one.handle(TransferMessage(2, Done()))
    assert Leave() in one.handle(TransferMessage(1, Done()))
