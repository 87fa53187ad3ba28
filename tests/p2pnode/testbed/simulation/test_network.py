"""Tests that a seed determines the whole run, and how the simulated network handles faults."""

import os
import subprocess
import sys
from itertools import pairwise, product

import pytest
import torch

from p2pnode.node.events import Compute, TransferMessage, VectorSend
from p2pnode.protocols.effects import Hello, Proposal, Send, SendAll
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.steps.effects import ComputeUpdate, Finish, Received
from p2pnode.testbed.attacks.byzantine_node import ByzantineNode
from p2pnode.testbed.simulation import network as simulated
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.learners import ComputeConfig, SharedTraining
from p2pnode.testbed.simulation.network import SimulatedNetwork
from p2pnode.testbed.simulation.scenario import training_settings
from p2pnode.testbed.simulation.schedules import HEAL_AT
from p2pnode.testbed.simulation.sweep import Sweep
from p2pnode.training.batched_gradients import BatchedGradients
from p2pnode.training.local_step import aggregate_received
from tests.scenarios import network, ran, scenario, use_links, use_schedule

DIGITS = training_settings("digits", "dsgd", 4)
ZERO, ONE, TWO, BYZANTINE = map(PeerId, range(4))


def between(seen, source, to):
    """All deliveries from one member to another, in order."""
    return [one for one in seen if (one.source, one.to) == (source, to)]


def vectors(seen, source, to):
    return [one for one in between(seen, source, to) if isinstance(one.payload, VectorSend)]


# Reproducible runs.

TRACED = [
    ("reliable", ("equivocate",), "random", {}),
    ("reliable", ("twins",), "newest-first", {}),
    ("signed-echo", ("forge", "selective"), "swizzle-clog", {"real_signatures": True}),
    ("plain", ("withhold",), "one-way-partition", {}),
    ("trimmed", ("alie", "equivocate"), "crash", {"nodes": 5}),
    ("trimmed", ("twins",), "power-cut", {"nodes": 5, "real_signatures": True}),
    ("monna", ("random",), "isolate-one", {"nodes": 6}),
    ("jungle-rb", ("equivocate",), "newest-first", {"steps": 1}),
    ("jungle-rb", ("nan", "equivocate"), "crash", {"steps": 1}),
]


def digests():
    """The trace digest of one run of each scenario."""
    return [
        ran(recipe, attacks, schedule, seed=1, **chosen)[0].digest.hex() for recipe, attacks, schedule, chosen in TRACED
    ]


@pytest.mark.nightly
def test_trace_does_not_depend_on_the_hash_seed():
    script = "from tests.p2pnode.testbed.simulation.test_network import digests; print('\\n'.join(digests()))"
    other = subprocess.run(
        [sys.executable, "-c", script],
        env=os.environ | {"PYTHONHASHSEED": "4242", "PYTHONPATH": os.pathsep.join(sys.path)},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    expected = digests()
    assert other.stdout.split() == expected
    assert len(set(expected)) == len(expected)


def test_trace_depends_on_seed_attack_and_schedule():
    def traced(attack="equivocate", schedule="random", seed=5):
        return ran("reliable", (attack,), schedule, seed=seed)[0].digest

    assert traced() == traced()
    assert len({traced(), traced(seed=6), traced("withhold"), traced(schedule="starve-one")}) == 4


def test_every_delivery_changes_the_trace_digest():
    one = network("reliable", ("equivocate",), seed=3)
    after = []
    one._watch = lambda delivery: after.append(one.digest)
    one.run()
    assert len(after) == len(set(after)) == one.deliveries


def test_real_signatures_leave_the_schedule_unchanged():
    ideal, real = (ran("signed-echo", ("selective",), seed=2, real_signatures=real)[1] for real in (False, True))
    assert [(one.time, one.source, one.to, type(one.payload)) for one in ideal] == [
        (one.time, one.source, one.to, type(one.payload)) for one in real
    ]
    assert ideal != real


@pytest.mark.long
def test_time_is_monotonic_and_messages_arrive_after_they_are_sent():
    for schedule in ("random", "newest-first", "crash", "swizzle-clog"):
        _, seen = ran("jungle-rb", ("selective",), schedule, seed=1, steps=1)
        assert all(before.time <= after.time for before, after in pairwise(seen))
        assert all(one.sent_at <= one.time for one in seen)


# Links.


def test_severed_link_loses_messages_in_transit(monkeypatch):
    def prepare(one):
        one.at(0.5, one.sever, ZERO, ONE)
        one.at(5.0, one.connect, ZERO, ONE)

    use_links(monkeypatch)
    use_schedule(monkeypatch, prepare)
    _, seen = ran("plain")
    assert between(seen, ZERO, ONE)[0].sent_at >= 5.0
    assert between(seen, ZERO, TWO)[0].sent_at < 0.5


def test_healing_restores_a_severed_link(monkeypatch):
    use_links(monkeypatch)
    use_schedule(monkeypatch, lambda one: one.at(0.0, one.sever, TWO, ZERO))
    _, seen = ran("trimmed", nodes=4, f=0)
    assert min(one.sent_at for one in between(seen, ZERO, TWO) + between(seen, TWO, ZERO)) >= HEAL_AT


def test_blocked_messages_and_vectors_arrive_after_the_block(monkeypatch):
    def unblock(one):
        one.blocked.clear()
        one.let_through()

    def prepare(one):
        one.blocked.add((ZERO, ONE))
        one.at(5.0, one.let_through)
        one.at(10.0, unblock, one)

    use_links(monkeypatch)
    use_schedule(monkeypatch, prepare)
    _, seen = ran("plain")
    held = between(seen, ZERO, ONE)
    assert min(one.time for one in held) == 10.0
    assert min(one.sent_at for one in held) < 2.0
    assert vectors(seen, ZERO, ONE)
    assert between(seen, ONE, ZERO)[0].time < 2.0


def test_healing_restores_every_link_and_node(monkeypatch):
    def prepare(one):
        one.blocked.update((a, b) for a, b in product(range(4), repeat=2) if TWO in (a, b))
        one.at(0.3, one.sever, ZERO, ONE)
        one.at(0.3, one.schedule_crash, BYZANTINE)

    use_schedule(monkeypatch, prepare)
    for seed in range(5):
        healed, seen = ran("jungle-rb", steps=1, seed=seed)
        assert healed.finished == {0, 1, 2, 3}
        assert min(one.time for one in seen if TWO in (one.source, one.to)) >= HEAL_AT
        assert all(process.alive and process.crash_after is None for process in healed._processes)


@pytest.mark.long
def test_vectors_on_a_link_arrive_in_order():
    overtaken = 0
    for seed in range(12):
        _, seen = ran("jungle-rb", ("replay",), seed=seed, steps=1)
        for source, to in product(range(4), repeat=2):
            sent = [one.sent_at for one in vectors(seen, source, to)]
            assert sent == sorted(sent)
            times = [one.sent_at for one in between(seen, source, to)]
            overtaken += times != sorted(times)
    assert overtaken > 0


def test_vector_waits_for_its_header():
    for seed in range(10):
        _, seen = ran("plain", seed=seed)
        known = set()
        for one in seen:
            if isinstance(one.payload, VectorSend):
                assert (one.to, one.payload.digest) in known
            elif isinstance(one.payload, Received) and isinstance(one.payload.message, Proposal):
                known.add((one.to, one.payload.message.signed.header.digest))


def test_messages_of_a_paused_peer_arrive_after_the_pause():
    one, paused = network("plain", seed=1), []

    def pause(process, peer, paused_):
        simulated.SimulatedNetwork._perform(one, process, simulated.PauseReading(peer, paused_))

    def watch(delivery):
        if delivery.time < 20.0 and paused:
            assert (delivery.source, delivery.to) != (ZERO, ONE) or isinstance(delivery.payload, VectorSend)

    one._watch = watch
    one.at(0.0, lambda: paused.append(pause(one._processes[ONE], ZERO, True)))
    one.at(20.0, pause, one._processes[ONE], ZERO, False)
    one.run()
    assert paused
    assert one.finished == {0, 1, 2, 3}


def test_duplicates_count_as_one_sent_message(monkeypatch):
    use_links(monkeypatch, lambda random: [1.0, 2.0])
    doubled, seen = ran("reliable")
    assert sum(isinstance(one.payload, Received | TransferMessage) for one in seen) == 2 * doubled.messages


# Nodes.


def stopped_at(monkeypatch, boundary, step, recipe, **chosen):
    """A run in which member 0 crashes after `boundary` actions that follow its vector of this step.

    Returns:
        the network, the member's disk at the crash, and its actions before and after the crash.
    """
    one, disk, done, began = SimulatedNetwork(scenario(recipe, **chosen), 1), {}, [], []
    keep, perform, stop = one.computers._keep, one._perform, one._stop

    def keeping(process, into, vector, event, **options):
        kept = keep(process, into, vector, event, **options)
        if process.member == ZERO and into is not None and into.step == step and not began:
            process.crash_after = boundary
            began.append(len(done))
        return kept

    def performing(process, action):
        if process.member == ZERO:
            done.append(action)
        perform(process, action)

    def stopping(process):
        stop(process)
        if process.member == ZERO and len(began) == 1:
            disk.update(durable=dict(process.disk._durable), first=process.disk.first_step)
            began.append(len(done))
            one.at(one.now, one.restart, ZERO)

    monkeypatch.setattr(one.computers, "_keep", keeping)
    monkeypatch.setattr(one, "_perform", performing)
    monkeypatch.setattr(one, "_stop", stopping)
    one.run()
    return one, disk, done[began[0] : began[1]], done[began[1] :]


@pytest.mark.parametrize("boundary", range(-1, 5))
@pytest.mark.parametrize(("recipe", "chosen"), [("reliable", {}), ("trimmed", {"nodes": 5})])
def test_crash_loses_later_actions_but_nothing_durable(monkeypatch, boundary, recipe, chosen):
    use_links(monkeypatch)
    one, disk, before, after = stopped_at(monkeypatch, boundary, 0, recipe, **chosen)
    assert len(before) <= max(boundary, 0)
    assert ("proposal 0 0 0" in disk["durable"]) == (boundary >= 0)
    assert Compute(Finish()) in after
    assert one.finished == one._honest


@pytest.mark.parametrize("boundary", [-1, 0, 4])
def test_restarted_node_resumes_its_step_and_repeats_its_proposal(monkeypatch, boundary):
    _, disk, before, after = stopped_at(monkeypatch, boundary, 3, "trimmed", nodes=5, steps=5)
    jobs = [action.job for action in after if isinstance(action, Compute)]
    assert (disk["first"], jobs[0]) == (3, ComputeUpdate(3))
    proposals = [
        action.message.signed.header.digest
        for action in before + after
        if isinstance(action, SendAll) and isinstance(action.message, Proposal)
        if action.message.slot.step == 3 and action.message.slot.sub_round == 0
    ]
    assert len(set(proposals)) == 1


def test_stopped_node_neither_receives_nor_sends(monkeypatch):
    use_schedule(monkeypatch, lambda one: one.at(0.1, lambda: one._stop(one._processes[ZERO])))
    for seed in range(3):
        _, seen = ran("signed-echo", seed=seed)
        during = [one for one in seen if 0.1 <= one.time < HEAL_AT]
        assert during
        assert [one for one in during if ZERO in (one.to, one.source)] == []


def test_crashes_cover_every_boundary_between_actions():
    boundaries = set()
    for seed in range(40):
        one = network("plain", seed=seed)
        one.schedule_crash(ZERO)
        boundaries.add(one._processes[ZERO].crash_after)
    assert boundaries == set(range(-1, 5))


# Delivery order, and the end of a run.


def test_newest_first_delivers_the_last_message_first(monkeypatch):
    one, order = network("plain", schedule="newest-first"), []
    one.newest_first = True
    for time, name in ((1.0, "oldest"), (0.5, "older"), (9.0, "newest")):
        one.at(time, order.append, name)
    one.at(float("inf"), order.append, "healed")
    for _, _, _, action, arguments in sorted(one._heap):
        action(*arguments)
    assert order == ["newest", "older", "oldest", "healed"]


class Chatty:
    """Answers every message with another one."""

    def handle(self, event):
        to = event.sender if isinstance(event, Received) else getattr(event, "peer", None)
        return [] if to is None else [Send(to, Hello(0))]


class Mute:
    def handle(self, event):
        return []


def test_endless_run_breaks_liveness():
    one = network("plain", nodes=2, f=0)
    for process in one._processes:
        process.core.engine.handler = Chatty()
    with pytest.raises(Violation, match=r"liveness: no end after \d+ deliveries"):
        one.run()


def test_stuck_node_breaks_liveness():
    one = network("plain")
    one._processes[ONE].core.engine.handler = Mute()
    with pytest.raises(Violation, match=r"liveness: \[1\] did not finish"):
        one.run()


def test_normal_runs_stay_far_below_the_delivery_limit():
    for schedule, attack in product(("crash", "power-cut"), ("forge", "equivocate")):
        one, _ = ran("trimmed", (attack,), schedule, seed=1, nodes=5)
        assert one.deliveries < simulated.DELIVERIES_MAX_PER_MESSAGE * one._fault_free_deliveries() / 10


# Byzantine nodes.


def proposals(seen, to):
    """Digests that the Byzantine node proposed to a member."""
    received = [one.payload.message for one in between(seen, BYZANTINE, to) if isinstance(one.payload, Received)]
    return {message.signed.header.digest for message in received if isinstance(message, Proposal)}


def test_peer_is_connected_to_one_twin_or_both():
    connected = set()
    for seed in range(1, 41, 2):  # odd seeds give the broadcast a Byzantine origin
        one, seen = ran("plain", ("twins",), seed=seed)
        assert [process.member for process in one._processes] == [0, 1, 2, 3, 3]
        proposed = [next(iter(process.disk.outbox.values()))[0] for process in one._processes[3:]]
        for peer in (ZERO, ONE, TWO):
            connected.add(tuple(digest in proposals(seen, peer) for digest in proposed))
    assert connected == {(True, False), (False, True), (True, True)}


def test_only_byzantine_nodes_attack():
    one = network("jungle-rb", ("equivocate",))
    assert [isinstance(each.core.engine.handler, ByzantineNode) for each in one._processes] == [False] * 3 + [True]
    twins = network("plain", ("twins", "equivocate"))._processes[3:]
    assert [isinstance(process.core.engine.handler, ByzantineNode) for process in twins] == [True, True]


def test_single_node_finishes():
    alone, seen = ran("dsgd", nodes=1, f=0, steps=5, schedule="crash")
    assert (alone.finished, alone.messages, seen) == ({0}, 0, [])


# Training.


def test_run_with_a_task_trains_and_evaluates_models():
    assert network("plain").computers.accuracies() == []
    trained, _ = ran("dsgd", nodes=2, f=0, steps=3, train=DIGITS)
    assert len(trained.computers.accuracies()) == 2
    assert all(0.1 < accuracy < 1 for accuracy in trained.computers.accuracies())
    assert trained.length > 100


def test_single_node_trains_from_its_last_model():
    alone = Sweep(1, 0, 0, "dsgd", ((),), ("random",), 3, train=DIGITS)
    network = SimulatedNetwork(alone.scenario(0), 0)
    network.run()
    by_hand = SharedTraining(alone.scenario(0), 0, 0, aggregate_received, ComputeConfig()).learner(0)
    for step in range(3):
        by_hand.adopt(step, by_hand.train(step))
    assert network._processes[0].learner.trainer.vector.equal(by_hand.trainer.vector)


def supplying(monkeypatch, supply):
    """Record the requested gradients, batch by batch. Compute them only if `supply`."""
    batches, answer = [], BatchedGradients.supply

    def requested(self, some, at):
        batches.append([(trainer, step) for trainer, step in some])
        if supply:
            answer(self, some, at)

    monkeypatch.setattr(BatchedGradients, "supply", requested)
    return batches


@pytest.mark.long
def test_batched_gradients_do_not_change_the_models(monkeypatch):
    models = []
    for supply in (True, False):
        with monkeypatch.context() as patch:
            batches = supplying(patch, supply)
            trained, _ = ran("dsgd", nodes=5, f=0, steps=4, train=DIGITS, seed=3)
        requested = [one for batch in batches for one in batch]
        assert len(requested) == len(set(requested)) == 5 * 4
        assert len(batches) <= 2 * 4
        models.append(list(trained.computers.models().values()))
    for batched, alone in zip(*models, strict=True):
        assert (batched - alone).abs().max() <= 1e-5 * alone.abs().max()


@pytest.mark.long
def test_stale_gradient_is_computed_at_the_proposal_and_applied_to_the_aggregate():
    """Computed by hand for two nodes that aggregate by the mean."""
    stale = {"nodes": 2, "f": 0, "steps": 4, "train": DIGITS}
    one, _ = ran("dsgd", **stale, options=(("staleness", 1),))
    pair = [one.computers.training.trainer(node) for node in range(2)]
    for step in range(4):
        proposed = [trainer.step(step).numpy() for trainer in pair]
        agreed = torch.from_numpy(aggregate_received("mean", proposed, 0, 0, None, pytest.fail)[0])
        for trainer, announced in zip(pair, proposed, strict=True):
            trainer.adopt(agreed)
            trainer.prefetch_gradient(step + 1, torch.from_numpy(announced))
    fresh, _ = ran("dsgd", **stale)
    for trainer, model, other in zip(
        pair, one.computers.models().values(), fresh.computers.models().values(), strict=True
    ):
        largest = trainer.vector.abs().max()
        assert (model - trainer.vector).abs().max() <= 1e-5 * largest
        assert (other - trainer.vector).abs().max() >= 1e-3 * largest


@pytest.mark.long
def test_stale_gradients_are_batched_and_requested_once(monkeypatch):
    batches = supplying(monkeypatch, True)
    ran("dsgd", nodes=5, f=0, steps=4, train=DIGITS, seed=3, options=(("staleness", 1),))
    requested = [one for batch in batches for one in batch]
    assert len(requested) == len(set(requested)) == 5 * 4
    assert len(batches) <= 2 * 4


@pytest.mark.long
@pytest.mark.parametrize("staleness", [0, 1])
def test_training_after_crashes_is_reproducible(staleness):
    for schedule, seed in (("crash", 1), ("power-cut", 2)):
        chosen = {"sub_rounds": 1, "options": (("staleness", staleness),)}
        runs = [
            ran("trimmed", ("alie",), schedule, nodes=5, steps=3, train=DIGITS, seed=seed, **chosen)[0]
            for _ in range(2)
        ]
        assert runs[0].finished == {0, 1, 2, 3}
        assert runs[0].digest == runs[1].digest


@pytest.mark.long
@pytest.mark.parametrize(("recipe", "wire"), [("trimmed", "bfloat16"), ("jungle-rb", "float16")])
def test_guarantees_hold_with_rounded_vectors_under_attacks_and_crashes(recipe, wire):
    attacks = ("nan", "inf", "huge", "wrong-length", "equivocate", "stale", "alie", "forge")
    for seed, attack in enumerate(attacks):
        schedule = ("crash", "random")[seed % 2]
        SimulatedNetwork(scenario(recipe, (attack,), schedule, nodes=6, options=(("wire", wire),)), seed).run()


def test_committed_models_of_honest_nodes_are_reported():
    committed = []
    one = SimulatedNetwork(
        scenario("trimmed", ("silent",), nodes=5), 0, committed=lambda me, steps, model: committed.append((me, steps))
    )
    one.run()
    assert sorted(committed) == [(member, steps) for member in range(4) for steps in (1, 2)]
