"""Byzantine nodes event by event: member 6 of 7, with vectors of one element, so that a vector is a number."""

import asyncio

import numpy as np
import pytest
import torch
import uvloop

from p2pnode.arrays.vectors import digest_of
from p2pnode.config.recipe import Recipe
from p2pnode.node.runtime.build import build_node
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import (
    AcceptVector,
    Aggregate,
    Certificate,
    Echo,
    Evidence,
    HeaderEcho,
    Hello,
    Proposal,
    Ready,
    ReportFault,
    Send,
    SendAll,
    SendVector,
    UncertifiedHeader,
    WitnessReport,
)
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import PeerId, SigningRequest, Slot
from p2pnode.protocols.steps.effects import (
    Aggregated,
    ComputeUpdate,
    Connected,
    ModelReady,
    PruneVectors,
    Received,
    Started,
    UpdateReady,
    VectorReceived,
)
from p2pnode.protocols.steps.meeting import RESERVED_STEPS_MAX
from p2pnode.protocols.steps.plan import Exchange
from p2pnode.protocols.steps.sequence import StepProtocol
from p2pnode.storage.vector_store import VectorStore
from p2pnode.testbed.attacks.byzantine_node import RECORDED_MAX, REPLAYED, ByzantineNode, byzantine
from p2pnode.testbed.attacks.forged_messages import UnrestrictedSigner
from p2pnode.testbed.attacks.strategies import AttackStrategy
from p2pnode.testbed.simulation.network import SimulatedNetwork
from p2pnode.testbed.simulation.scenario import training_settings
from p2pnode.testbed.simulation.sweep import Sweep
from tests import ideal
from tests.loopback import LogBook, found_network

pytestmark = pytest.mark.long


ME, N, F = PeerId(6), 7, 1
PEERS = tuple(range(ME))
COLLUDER = PeerId(5)
SEEDS = range(20)

broadcasts = pytest.mark.parametrize("kind", ["plain", "signed-echo", "reliable"])


def sign(statement):
    return ideal.sign(ME, statement)


def signed(origin, value, slot=ideal.FIRST):
    return ideal.signed(origin, digest_of(np.array([value], np.float32)), slot)


class Attacker:
    """A Byzantine node, its vectors, and the events that honest peers cause."""

    def __init__(self, *attacks, seed=0, kind="signed-echo", what="model", colluders=(ME,), absent=None, slices=1):
        recipe = Recipe("test", (Exchange(what, kind, "trimmed-mean", (1,), absent),), slices=slices)
        self.vectors = VectorStore(1)
        core = StepProtocol(ideal.party(ME, N, F), recipe.step_plan(9))
        self.node = ByzantineNode(core, self.vectors, sign, attacks, colluders, seed)
        self.first_effects = self.node.handle(Started())

    def train(self, value, step=0):
        return self.node.handle(UpdateReady(step, self.put(Slot(step), value)))

    def put(self, slot, value):
        vector = np.array([value], np.float32)
        self.vectors.put(slot, digest_of(vector), vector)
        return digest_of(vector)

    def receive(self, sender, message):
        return self.node.handle(Received(sender, message))

    def receive_vector(self, origin, value, step=0, certified=False):
        one = signed(origin, value, Slot(step))
        effects = self.receive(origin, ideal.certificate(one, range(5)) if certified else Proposal(one))
        if not self.vectors.expect(one.header):
            self.vectors.take(one.header.digest, np.array([value], np.float32))
        return effects + self.node.handle(VectorReceived(one.header.digest))

    def receive_vectors(self, step=0, base=0.0):
        """Certified vectors base, base + 1, … of all peers."""
        return [e for origin in PEERS for e in self.receive_vector(origin, base + origin, step, certified=True)]

    def aggregate(self, value, step):
        vector = np.array([value], np.float32)
        self.vectors.keep_computed(None, digest_of(vector), vector)
        return self.node.handle(Aggregated(Slot(step), digest_of(vector)))

    def proposed(self, effects):
        """Receiver → the numbers proposed to it."""
        proposals = [effect for effect in effects if isinstance(effect, Send) and isinstance(effect.message, Proposal)]
        headers = [(effect.message.signed.header, effect.to) for effect in proposals]
        assert [(effect.header, effect.to) for effect in of(SendVector, effects)] == headers, "vectors follow headers"
        numbers = {}
        for header, peer in headers:
            numbers.setdefault(peer, []).append(float(self.vectors.get(header.digest)[0]))
        return numbers


def of(kind, effects):
    return [effect for effect in effects if isinstance(effect, kind)]


def sent(effects):
    return of(Send | SendAll | SendVector | ReportFault, effects)


def to_all(number):
    return {peer: [number] for peer in PEERS}


def test_unrestricted_signer_signs_conflicting_statements():
    signer = UnrestrictedSigner(sign)
    for statement in (b"one", b"other"):
        claim = SigningRequest(0, "place", statement)
        assert signer.sign(claim) == ideal.sign(ME, statement)
        assert signer.reserve(claim)
        assert signer.reserved("place") is None


@broadcasts
def test_silent_node_follows_the_protocol_and_sends_nothing(kind):
    attacker = Attacker("silent", kind=kind)
    assert attacker.first_effects == [ComputeUpdate(0)]
    effects = attacker.train(1.0)
    for origin in PEERS:
        effects += attacker.receive_vector(origin, float(origin), certified=kind == "signed-echo")
        if kind == "reliable":
            ready = ideal.ready(signed(origin, float(origin)))
            effects += [e for peer in PEERS for e in attacker.receive(peer, ready)]
    if kind == "reliable":
        effects += [e for peer in PEERS for e in attacker.receive(peer, WitnessReport(Slot(0), PEERS[:6]))]
    assert sent(effects + attacker.node.handle(Connected(PeerId(0)))) == []
    assert of(Aggregate, effects)


def test_byzantine_node_reports_no_faults():
    attacker = Attacker("equivocate")
    assert not of(ReportFault, attacker.receive(0, Proposal(ideal.signed(1, bytes(32)))))
    assert not of(ReportFault, attacker.receive(0, Ready(Slot(0), PeerId(0), bytes(32))))


# False vectors.


def test_vector_attack_proposes_after_two_honest_vectors_without_training():
    attacker = Attacker("sign-flip")
    assert attacker.first_effects == []
    assert attacker.proposed(attacker.receive_vector(0, 1.0)) == {}
    assert attacker.proposed(attacker.receive_vector(1, 3.0)) == to_all(-2.0)
    assert attacker.proposed(attacker.receive_vector(2, 8.0)) == {}, "once per slot"


def test_later_false_vectors_use_a_forecast_at_the_start_of_the_step():
    attacker = Attacker("sign-flip")
    for step, model in ((0, 10.0), (1, 11.0)):
        attacker.receive_vectors(step, model)
        effects = attacker.aggregate(model, step)
    # The honest vectors were 11 … 16, and the model moved from 10 to 11, so 12 … 17 are expected.
    assert attacker.proposed(effects) == to_all(-14.5)
    assert not of(ComputeUpdate, effects)


def test_forecast_of_a_slice_uses_the_last_step_that_exchanged_it():
    attacker = Attacker("sign-flip", slices=2)
    for step, model in ((0, 10.0), (1, 500.0), (2, 11.0), (3, 500.0)):
        attacker.receive_vectors(step, model)
        effects = attacker.aggregate(model, step)
    assert attacker.proposed(effects) == to_all(-14.5), "as without the steps of the other slice"


def test_stale_vectors_are_of_the_same_slice():
    attacker = Attacker("stale=1", slices=2)
    proposed = []
    for step in range(4):
        proposed.append(attacker.proposed(attacker.train(10.0 + step, step)))
        attacker.receive_vectors(step)
        attacker.aggregate(1.0, step)
    assert proposed == [to_all(10.0), to_all(11.0), to_all(10.0), to_all(11.0)]


def test_node_awaited_by_all_uses_all_honest_vectors_of_the_same_step():
    attacker = Attacker("sign-flip", absent=0)
    for step, model in ((0, 10.0), (1, 11.0)):
        *early, last = PEERS
        for origin in early:
            assert attacker.proposed(attacker.receive_vector(origin, model + origin, step, certified=True)) == {}
        effects = attacker.receive_vector(last, model + last, step, certified=True)
        assert attacker.proposed(effects) == to_all(-model - 2.5)
        assert attacker.proposed(attacker.aggregate(model, step)) == {}


def test_forecast_gradients_do_not_move_with_the_model():
    attacker = Attacker("sign-flip", what="gradient")
    for step, model in ((0, 100.0), (1, 200.0)):
        attacker.receive_vectors(step, 10.0 + step)
        attacker.aggregate(1.0, step)
        effects = attacker.node.handle(ModelReady(Slot(step), attacker.put(Slot(step + 1), model)))
        assert attacker.proposed(effects) == to_all(-12.5 - step)
        assert not of(ComputeUpdate, effects)


def test_attack_receives_the_whole_context_in_its_turn():
    contexts = []
    spy = AttackStrategy(lambda context: contexts.append(context) or context.honest[0].clone())
    attacker = Attacker("sign-flip", colluders=(COLLUDER, ME))
    attacker.node._strategies = [[spy, AttackStrategy(lambda context: context.honest[0].clone())]]
    for step, model in ((0, 10.0), (1, 11.0)):
        for origin in PEERS[:5]:
            attacker.receive_vector(origin, model + origin, step, certified=True)
        attacker.receive(COLLUDER, Proposal(signed(COLLUDER, -7.0, Slot(step))))
        attacker.aggregate(model, step)
    first, later = contexts
    assert (first.slot, first.members, first.centre, first.own) == (Slot(0), (0, 1), None, None)
    assert (first.n, first.f, first.byzantine, first.rule, first.target) == (N, F, 2, "trimmed-mean", None)
    assert first.honest.tolist() == [[10.0], [11.0]]
    assert (later.slot, later.members, later.centre.tolist()) == (Slot(2), (0, 1, 2, 3, 4), [11.0])
    assert later.honest.tolist() == [[12.0], [13.0], [14.0], [15.0], [16.0]]


def test_gradients_have_no_centre():
    contexts = []
    attacker = Attacker("sign-flip", what="gradient")
    attacker.node._strategies = [[AttackStrategy(lambda one: contexts.append(one) or one.honest[0].clone())]]
    attacker.node._earlier.committed(np.ones(1, np.float32), 0)
    attacker.receive_vectors()
    assert [context.centre for context in contexts] == [None]


def test_stale_node_trains_and_proposes_its_earlier_vector():
    attacker = Attacker("stale=1")
    assert attacker.first_effects == [ComputeUpdate(0)]
    proposed = []
    for step in range(4):
        proposed.append(attacker.proposed(attacker.train(10.0 + step, step)))
        attacker.receive_vectors(step)
        assert ComputeUpdate(step + 1) in attacker.aggregate(1.0, step)
    assert proposed == [to_all(10.0), to_all(10.0), to_all(11.0), to_all(12.0)]


def test_attacks_on_vectors_and_labels_take_turns_by_step():
    attacker, honest = Attacker("label-flip", "sign-flip"), Attacker()
    assert attacker.first_effects == honest.first_effects
    assert attacker.train(4.0) == honest.train(4.0), "the vector trained on flipped labels stays"
    attacker.receive_vectors()
    assert ComputeUpdate(1) not in attacker.aggregate(1.0, 0)
    attacker.receive_vector(0, 1.0, 1)
    assert attacker.proposed(attacker.receive_vector(1, 3.0, 1)) == to_all(-2.0)


@pytest.mark.parametrize("step", [0, 1])
def test_every_other_header_declares_the_wrong_length(step):
    attacker = Attacker("wrong-length")
    for before in range(step):
        attacker.train(4.0, before)
        attacker.receive_vectors(before)
        attacker.aggregate(1.0, before)
    streams = of(SendVector, attacker.train(5.0, step))
    [header] = {effect.header for effect in streams}
    assert attacker.vectors.get(header.digest).tolist() == [5.0, 5.0]
    assert (header.length, header.slot) == (2 if step == 0 else 1, Slot(step))
    assert {effect.to for effect in streams} == set(PEERS)
    [aggregate] = of(Aggregate, attacker.receive_vectors(step))
    assert (ME, digest_of(np.array([5.0], np.float32))) in aggregate.gathered.values, "its own aggregate is correct"
    attacker.vectors.set_window(Slot(step + 1), Slot(step + 1), Slot(step + 2))
    assert attacker.vectors.get(header.digest) is None, "pruned like all vectors"


def test_dissensus_sends_each_peer_another_vector():
    attacker = Attacker("dissensus=1", kind="plain")
    attacker.receive_vector(0, 1.0)
    proposed = attacker.proposed(attacker.receive_vector(2, 4.0))
    # Six honest members and one attacker: each value moves six times its distance away from the mean, 2.5.
    assert proposed == {0: [1 - 6 * 1.5], 2: [4 + 6 * 1.5]} | {peer: [2.5] for peer in (1, 3, 4, 5)}


# Equivocation.


@broadcasts
def test_equivocation_leaves_the_larger_group_its_echo_quorum(kind):
    received_both = 0
    for seed in SEEDS:
        attacker = Attacker("equivocate", seed=seed, kind=kind)
        proposed = attacker.proposed(attacker.train(4.0))
        assert sorted(proposed) == list(PEERS)
        assert {value for values in proposed.values() for value in values} == {4.0, -4.0}
        assert len([peer for peer, values in proposed.items() if 4.0 in values]) + 1 >= Committee(N, F).echo_quorum
        assert len([peer for peer, values in proposed.items() if -4.0 in values]) == 2
        received_both += sum(len(values) == 2 for values in proposed.values())
    assert 0 < received_both < len(SEEDS), "some peers hold the evidence"


def test_the_two_vectors_of_an_attack_average_to_the_honest_mean():
    attacker = Attacker("alie", "equivocate")
    attacker.receive_vector(0, 1.0)
    proposed = attacker.proposed(attacker.receive_vector(1, 3.0))
    assert sorted({value for values in proposed.values() for value in values}) == [2 - 1.5, 2 + 1.5]


def test_certificate_of_the_first_vector_goes_to_all():
    attacker = Attacker("equivocate")
    effects = attacker.train(4.0)
    headers = {effect.to: effect.message.signed for effect in of(Send, effects)}
    many = [peer for peer, values in attacker.proposed(effects).items() if values == [4.0]]
    answers = [e for peer in many for e in attacker.receive(peer, ideal.echo(peer, headers[peer]))]
    assert [type(effect.message) for effect in of(SendAll, answers)] == [Certificate]
    assert sent(answers) == answers


def test_reliable_broadcast_votes_for_a_false_vector_go_to_its_receivers():
    for seed in SEEDS:
        attacker = Attacker("equivocate", seed=seed, kind="reliable")
        messages = of(Send, attacker.train(4.0))
        proposed, echoed = (
            {(effect.to, effect.message.signed) for effect in messages if isinstance(effect.message, kind)}
            for kind in (Proposal, HeaderEcho)
        )
        assert proposed == echoed
        headers = {header for _, header in proposed}
        assert len(headers) == 2
        for header in headers:
            effects = [e for peer in (0, 1, 2) for e in attacker.receive(peer, ideal.ready(header))]
            votes = of(Send | SendAll, effects)
            assert {effect.message for effect in votes} == {ideal.ready(header)}
            assert {effect.to for effect in votes} == {peer for peer, one in proposed if one == header}


def test_reconnected_peer_receives_the_same_vectors():
    attacker = Attacker("equivocate")
    proposed = attacker.proposed(attacker.train(4.0))
    for peer in PEERS:
        assert attacker.proposed(attacker.node.handle(Connected(peer))) == {peer: proposed[peer]}


def test_state_of_finished_slots_is_pruned():
    attacker = Attacker("alie", "equivocate", colluders=(COLLUDER, ME))
    slow = Attacker("slow-drip")
    pruned = []
    for step in range(5):
        slow.train(4.0, step)
        for one in (attacker, slow):
            one.receive_vectors(step)
        attacker.receive(COLLUDER, Proposal(signed(COLLUDER, -1.0, Slot(step))))
        slow.aggregate(1.0, step)
        pruned += of(PruneVectors, attacker.aggregate(1.0, step))
    assert pruned[-1].own == Slot(4)
    assert min(attacker.node._proposed) >= Slot(4)
    assert min(attacker.node._seen) >= Slot(4)
    assert min(attacker.node._echoed) >= Slot(4)
    assert min(slow.node._delayed)[0] >= Slot(4)


def test_every_header_of_a_colluder_is_echoed_once():
    attacker = Attacker("equivocate", colluders=(COLLUDER, ME))
    for value in (1.0, 2.0, 3.0):
        header = signed(COLLUDER, value)
        assert Send(COLLUDER, ideal.echo(ME, header)) in attacker.receive(COLLUDER, Proposal(header))
        assert sent(attacker.receive(COLLUDER, Proposal(header))) == []


def test_reliable_broadcast_votes_for_a_colluder_go_to_some_peers():
    receivers = set()
    for seed in SEEDS:
        attacker = Attacker("equivocate", seed=seed, kind="reliable", colluders=(COLLUDER, ME))
        for sender, message in ((COLLUDER, Proposal), (2, HeaderEcho)):
            header = signed(COLLUDER, float(sender))
            votes = sent(attacker.receive(sender, message(header)))
            assert {vote.message for vote in votes} <= {HeaderEcho(header), ideal.ready(header)}
            receivers |= {(vote.to, type(vote.message)) for vote in votes}
            assert len(votes) < 2 * len(PEERS)
            assert sent(attacker.receive(sender, message(header))) == []
    assert receivers == {(peer, kind) for peer in PEERS for kind in (HeaderEcho, Ready)}


@pytest.mark.parametrize(
    ("attack", "origin", "slot"),
    [
        ("equivocate", 1, Slot(0)),  # honest
        ("equivocate", ME, Slot(0)),
        ("withhold", COLLUDER, Slot(0)),
        ("equivocate", COLLUDER, Slot(9)),
        ("equivocate", COLLUDER, Slot(0, 1)),
    ],
)
def test_no_extra_echo_for_honest_members_or_missing_slots(attack, origin, slot):
    attacker = Attacker(attack, colluders=(COLLUDER, ME))
    assert sent(attacker.receive(origin, Proposal(signed(origin, 1.0, slot)))) == []
    assert not attacker.node._echoed.get(slot)


# Withheld messages and vectors.


def test_withheld_vector_reaches_some_peers_although_all_receive_its_header():
    receivers, header = [], signed(ME, 4.0).header
    for seed in SEEDS:
        attacker = Attacker("withhold", seed=seed)
        effects = attacker.train(4.0)
        streams = of(SendVector, effects)
        assert [effect for effect in effects if effect not in streams] == [SendAll(Proposal(signed(ME, 4.0)))]
        assert {effect.header for effect in streams} <= {header}
        receivers.append([effect.to for effect in streams])
        assert len(set(receivers[-1])) == len(receivers[-1])
    assert {peer for peers in receivers for peer in peers} == set(PEERS)
    assert any(len(peers) < N - 1 for peers in receivers)
    assert {SendVector(header, 0) in attacker.node.handle(Connected(PeerId(0))) for _ in SEEDS} == {True, False}


def test_selective_node_sends_each_message_to_some_peers():
    receivers, echoed = [], set()
    for seed in SEEDS:
        attacker = Attacker("selective", seed=seed)
        stream, *messages = attacker.train(4.0)
        assert stream == SendVector(signed(ME, 4.0).header), "the vector goes to all"
        assert {effect.message for effect in messages} <= {Proposal(signed(ME, 4.0))}
        receivers.append([effect.to for effect in messages])
        assert Send(0, Hello(0)) in attacker.node.handle(Connected(PeerId(0)))
        effects = attacker.receive_vector(0, 1.0)
        assert AcceptVector(signed(0, 1.0).header) in effects
        echoed.add(any(isinstance(effect.message, Echo) for effect in of(Send, effects)))
    assert {peer for peers in receivers for peer in peers} == set(PEERS)
    assert any(len(peers) < N - 1 for peers in receivers)
    assert echoed == {True, False}


def test_slow_vector_goes_to_one_peer_for_each_honest_proposal_of_a_later_slot():
    attacker = Attacker("slow-drip", colluders=(COLLUDER, ME))
    assert attacker.train(4.0) == [SendAll(Proposal(signed(ME, 4.0)))], "the header is sent at once"
    same_slot = [effect for origin in PEERS[:3] for effect in attacker.receive_vector(origin, float(origin))]
    assert not of(SendVector, same_slot + attacker.node.handle(Connected(PeerId(3))))
    for sender, origin in ((COLLUDER, COLLUDER), (0, 1)):  # from a colluder, and forwarded
        assert not of(SendVector, attacker.receive(sender, Proposal(signed(origin, 9.0, Slot(1)))))
    for number in PEERS:
        later = Proposal(signed(number % 5, 9.0 + number, Slot(1)))
        assert of(SendVector, attacker.receive(number % 5, later)) == [SendVector(signed(ME, 4.0).header, number)]
    assert not of(SendVector, attacker.receive(0, Proposal(signed(0, 9.5, Slot(1)))))


def test_slow_vectors_can_be_false():
    attacker = Attacker("slow-drip", "sign-flip")
    attacker.receive_vector(0, 1.0)
    assert not of(SendVector, attacker.receive_vector(1, 3.0))
    [stream] = of(SendVector, attacker.receive_vector(2, 1.0, 1))
    assert attacker.vectors.get(stream.header.digest).tolist() == [-2.0]


# Replayed and forged messages.


def test_false_start_claims_in_each_slot_to_skip_steps():
    claims = {
        effect.message.since
        for seed in SEEDS
        for effect in of(SendAll, Attacker("false-start", seed=seed).train(4.0))
        if isinstance(effect.message, Hello)
    }
    assert claims == {1, 2, RESERVED_STEPS_MAX}


def test_replay_repeats_only_recorded_messages():
    attacker = Attacker("replay")
    recorded, replayed = set(), []
    for step in range(3):
        effects = attacker.train(4.0 + step, step)
        proposal = SendAll(Proposal(signed(ME, 4.0 + step, Slot(step))))
        assert proposal in effects, "its own proposal stays"
        again = of(Send, effects)
        assert {effect.message for effect in again} <= recorded
        for peer in PEERS:
            assert sum(effect.to == peer for effect in again) == min(REPLAYED, len(recorded))
        streams = [effect for effect in of(SendVector, effects) if effect.to is not None]
        assert {(effect.header, effect.to) for effect in streams} == {
            (effect.message.signed.header, effect.to) for effect in again if isinstance(effect.message, Proposal)
        }
        replayed += again
        recorded.add(proposal.message)
        for origin in PEERS:
            header = signed(origin, float(origin), Slot(step))
            certificate = ideal.certificate(header, range(5))
            for message in (Proposal(header), ideal.echo(origin, proposal.message.signed), certificate):
                recorded |= {message} | {effect.message for effect in of(SendAll, attacker.receive(origin, message))}
            attacker.receive_vector(origin, float(origin), step)
        attacker.aggregate(1.0, step)
    assert {effect.message.slot for effect in replayed} == {Slot(0), Slot(1)}, "also of finished slots"
    origins = {effect.message.origin for effect in replayed if isinstance(effect.message, Proposal)}
    assert origins == {*PEERS, ME}
    for number in range(RECORDED_MAX + 10):
        attacker.receive(0, Proposal(signed(0, float(number))))
    assert len(attacker.node._recorded) == RECORDED_MAX


@broadcasts
def test_forger_adds_forged_messages_of_every_type(kind):
    kinds = set()
    honest = [effect for effect in Attacker(kind=kind).train(4.0) if not isinstance(effect, SendVector)]
    for seed in SEEDS:
        attacker = Attacker("forge", seed=seed, kind=kind)
        effects = attacker.train(4.0)
        assert [effect for effect in effects if effect in honest] == honest
        forged = [effect for effect in effects if effect not in honest]
        assert all(isinstance(effect, Send | SendVector) and effect.to in PEERS for effect in forged)
        streams = of(SendVector, forged)
        assert all(attacker.vectors.get(effect.header.digest) is not None for effect in streams)
        assert sorted(effect.to for effect in streams) == list(PEERS), "a forged vector or the node's own"
        kinds |= {type(effect.message) for effect in of(Send, forged)}
    assert kinds == {Proposal, Echo, Certificate, UncertifiedHeader, HeaderEcho, Ready, WitnessReport, Evidence}


def test_forger_also_proposes_false_vectors():
    attacker = Attacker("forge", "sign-flip")
    attacker.receive_vector(0, 1.0)
    proposals = {
        (effect.to, effect.message.signed.header.digest)
        for effect in of(Send, attacker.receive_vector(1, 3.0))
        if isinstance(effect.message, Proposal)
    }
    assert {(peer, digest_of(np.array([-2.0], np.float32))) for peer in PEERS} < proposals


@pytest.mark.parametrize(
    "attacks",
    [("random", "equivocate"), ("alie", "equivocate", "withhold", "selective", "forge"), ("withhold", "replay")],
    ids=" ".join,
)
@broadcasts
def test_a_seed_reproduces_the_attack(attacks, kind):
    def effects(seed):
        attacker = Attacker(*attacks, seed=seed, kind=kind, colluders=(COLLUDER, ME))
        out = attacker.first_effects
        if ComputeUpdate(0) in out:
            out = out + attacker.train(4.0)
        return out + attacker.receive_vectors() + attacker.node.handle(Connected(PeerId(0)))

    assert effects(1) == effects(1)
    assert len({repr(effects(seed)) for seed in range(8)}) > 1


# Whole networks. The simulation checks every guarantee at every delivery.


def network(recipe, attacks, nodes, f=1, seed=0, schedule="random", steps=3, byzantine=None, **options):
    byzantine = f if byzantine is None else byzantine
    if "train" in options:
        options["train"] = training_settings(options["train"], recipe, steps)
    sweep = Sweep(nodes, byzantine, f, recipe, (attacks,), (schedule,), steps, **options).checked()
    return SimulatedNetwork(sweep.scenario(seed), seed)


@pytest.mark.parametrize(
    "attacks",
    [
        ("alie=search",),
        ("ipm=search", "equivocate"),
        ("strongest", "slow-drip"),
        ("anti-elimination", "replay"),
        ("dissensus",),
        ("mimic=1", "withhold"),
        ("inf", "huge"),
        ("stale=1",),
        ("replay",),
        ("slow-drip",),
        ("wrong-length", "equivocate"),
    ],
    ids=" ".join,
)
@pytest.mark.parametrize(
    ("recipe", "nodes", "options"),
    [
        ("trimmed", 9, {"f": 2, "steps": 2}),
        ("trimmed", 6, {"broadcast": "plain", "schedule": "newest-first"}),
        ("monna", 6, {"schedule": "crash"}),
        ("jungle-rb", 4, {"sub_rounds": 2, "steps": 2, "seed": 1}),
    ],
    ids=["trimmed", "plain", "monna", "jungle-rb"],
)
def test_no_attack_breaks_a_guarantee(recipe, nodes, options, attacks):
    network(recipe, attacks, nodes, **options).run()


def observe(monkeypatch, one):
    """Reported faults and aggregated vectors, filled while the network runs."""
    faults, aggregated = set(), set()
    accused, mixes = one.checks.accused, one.checks.mixes
    monkeypatch.setattr(
        one.checks, "accused", lambda me, report: faults.add((me, report.peer, report.fault)) or accused(me, report)
    )
    monkeypatch.setattr(
        one.checks, "mixes", lambda me, gathered: aggregated.update(gathered.values) or mixes(me, gathered)
    )
    return faults, aggregated


@pytest.mark.parametrize("steps", [1, 2])
@pytest.mark.parametrize(("recipe", "nodes"), [("trimmed", 5), ("jungle-rb", 4), ("jungle-mda", 7)])
def test_wrong_length_is_refused_and_reported(monkeypatch, recipe, nodes, steps):
    """The header reveals it in the first step, the vector itself in the second."""
    one = network(recipe, ("wrong-length",), nodes, steps=steps, sub_rounds=1)
    if steps == 2:
        propose = ByzantineNode._propose
        monkeypatch.setattr(
            ByzantineNode, "_propose", lambda self, slot, *rest: propose(self, slot, *rest) if slot.step == 1 else []
        )
    faults, aggregated = observe(monkeypatch, one)
    one.run()
    attacker, honest = PeerId(nodes - 1), set(range(nodes - 1))
    assert {(reporter, fault) for reporter, peer, fault in faults if reporter in honest and peer == attacker} == {
        (reporter, Fault.MALFORMED) for reporter in honest
    }
    assert attacker not in {member for member, _ in aggregated}


@pytest.mark.parametrize("attack", ["stale=2", "replay", "slow-drip"])
def test_honest_nodes_learn_despite_late_or_repeated_vectors(monkeypatch, attack):
    one = network("trimmed", (attack,), 5, steps=16, train="digits")
    faults, aggregated = observe(monkeypatch, one)
    one.run()
    assert min(one.computers.accuracies()) > 0.65
    assert {peer for reporter, peer, _ in faults if reporter != 4} <= {PeerId(4)}
    false = len([member for member, _ in aggregated if member == 4])
    assert false <= 2 if attack == "slow-drip" else false >= 6, "late vectors are rarely aggregated"


@pytest.mark.parametrize("attack", ["ipm=search", "huge"])
def test_trimmed_mean_learns_under_attacks_that_ruin_a_plain_mean(attack):
    defended = network("trimmed", (attack,), 5, steps=12, train="digits")
    undefended = network("dsgd", (attack,), 5, f=0, byzantine=1, steps=12, train="digits", beyond_the_bound=True)
    for one in (defended, undefended):
        one.run()
    assert min(defended.computers.accuracies()) > 0.65
    assert min(undefended.computers.accuracies()) < 0.25


def test_dissensus_drives_the_nodes_of_a_plain_mean_apart():
    def spread(attacks):
        one = network("dsgd", attacks, 5, f=0, byzantine=1, steps=6, train="digits", beyond_the_bound=True)
        one.run()
        models = [process.learner.trainer.vector for process in one._processes[:4]]
        return float(torch.stack(models).std(dim=0, correction=0).norm() / models[0].norm())

    assert spread(("dissensus",)) > 100 * spread(("mimic",))


def test_only_byzantine_nodes_train_on_flipped_labels():
    one = network("dsgd", ("label-flip",), 5, f=0, byzantine=2, steps=2, train="digits", beyond_the_bound=True)
    honest = network("dsgd", (), 5, f=0, byzantine=0, steps=2, train="digits")
    for process, reference in zip(one._processes, honest._processes, strict=True):
        labels, true = (each.learner.trainer.minibatch(0)[1] for each in (process, reference))
        assert torch.equal(labels, 9 - true if process.member >= 3 else true)


def test_real_links_refuse_and_report_a_wrong_length(tmp_path):
    _, homes = found_network(tmp_path, 5, 1, steps=6, shutdown_grace_s=2.0)

    async def work():
        honest = [build_node(home, LogBook()) for home in homes[:4]]
        attacker = build_node(homes[4], LogBook(), byzantine(homes[4], ["wrong-length"], ["node4"]).tamper)
        runs = [asyncio.create_task(runtime.run()) for runtime in (*honest, attacker)]
        results = await asyncio.wait_for(asyncio.gather(*runs[:4]), 60)
        attacker.stop()
        await runs[4]
        for runtime, result in zip(honest, results, strict=True):
            assert result.steps == 6
            assert set(runtime.faults.faults) == {(4, Fault.MALFORMED)}
            assert set(result.aggregated) == {"node0", "node1", "node2", "node3"}

    uvloop.run(work())
