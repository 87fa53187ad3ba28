"""Who tests the tests: code made wrong in one place, and what notices it within so many seeds."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cache

import numpy as np
import pytest

import p2pnode.aggregation.rules.coordinate
import p2pnode.aggregation.rules.distance
import p2pnode.protocols.broadcasts.direct_echo
import p2pnode.protocols.broadcasts.signed_echo
import p2pnode.protocols.change
import p2pnode.protocols.committee
import p2pnode.protocols.steps.skipping
import p2pnode.training.local_step
from p2pnode.arrays.vectors import digest_of
from p2pnode.config.recipe import Recipe, build_recipe
from p2pnode.node.core import NodeCore
from p2pnode.node.events import Leave
from p2pnode.node.steps.step_engine import StepEngine
from p2pnode.protocols import effects
from p2pnode.protocols.averaging import AveragingAgreement
from p2pnode.protocols.broadcasts.best_effort import BestEffortBroadcast
from p2pnode.protocols.broadcasts.broadcast import Broadcast
from p2pnode.protocols.broadcasts.reliable import ReliableBroadcast
from p2pnode.protocols.broadcasts.signed_echo import SignedEchoBroadcast
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import Deliver, HeaderEcho, Hello, Proposal, Ready, WitnessReport
from p2pnode.protocols.evidence import EvidencePool
from p2pnode.protocols.faults import Equivocation
from p2pnode.protocols.gather import Gather
from p2pnode.protocols.header import Header, Slot
from p2pnode.protocols.reconfiguration import Reconfiguration
from p2pnode.protocols.steps.effects import PruneVectors, Received, Stalled, Started, UpdateReady
from p2pnode.protocols.steps.plan import StepPlan
from p2pnode.protocols.steps.sequence import StepProtocol
from p2pnode.storage.vector_store import Admission, VectorStore
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.learners import RandomLearner
from p2pnode.testbed.simulation.network import SimulatedNetwork
from p2pnode.testbed.simulation.process import Disk
from p2pnode.testbed.simulation.sweep import Sweep
from tests.ideal import Signer, certificate, digest, echo, header, party, signed
from tests.scenarios import Away
from tests.simulation.reconfiguration import Consortium, Journal


def require(holds, guarantee):
    if not holds:
        raise Violation(guarantee, "")


# Scenarios: each runs one seed, and raises where a guarantee does not hold.


@cache
def simulated(recipe, nodes, attacks="", schedule="random", *, byzantine=1, steps=1, **options):
    """Runs in the simulator; several schedules, split at commas, take turns."""
    attack = tuple(attacks.split(",")) if attacks else ()
    schedules = tuple(schedule.split(","))
    lying = byzantine if attack else 0
    if recipe == "trimmed":  # These mutants need unequal quorums. simulation/test_rotated.py has those of the basis.
        options = {"rule": "trimmed-mean", **options, "options": (*options.get("options", ()), ("patience", 0))}
    sweep = Sweep(nodes, lying, byzantine, recipe, (attack,), schedules, steps, **options)

    def run(seed):
        network = SimulatedNetwork(sweep.scenario(seed), seed)
        network.run()
        return network

    run.sweep = sweep
    return run


SLICED = simulated("trimmed", 5, steps=4, options=(("slices", 3),))


def away_from_slices(seed):
    """One member misses all steps but the last pass."""
    sweep = replace(SLICED.sweep, steps=10)
    Away(sweep.scenario(seed), seed, until=9).run()


def in_circles(attacks, schedule="random"):
    options = (("circle", 8), ("slices", 2))
    return simulated("circles", 10, attacks, schedule, steps=5, options=options)


def convicts(seed):
    require(simulated("trimmed", 5, "equivocate", steps=3)(seed).convicted, "evidence")


def reconfigured(seed):
    Consortium(seed).run()


def echo_after_later_words(seed):
    """What a peer far ahead says of later slots comes before its echo, the last one that is needed."""
    node = StepProtocol(party(), build_recipe("trimmed", Committee(5, 1)).step_plan(9))
    node.handle(Started())
    own = signed(0, digest(0))
    node.handle(UpdateReady(0, digest(0)))
    node.handle(Received(1, echo(1, own)))
    node.handle(Received(2, Proposal(signed(2, digest(2), Slot(2 + seed)))))
    certified = node.handle(Received(2, echo(2, own)))
    require(effects.SendAll(certificate(own, [0, 1, 2])) in certified, "liveness")


def equal_vectors_in_two_slots(seed):
    """The bytes for the later slot come before their header, while the same bytes are held for the earlier slot."""
    store, vector = VectorStore(1), np.full(1, seed, np.float32)
    store.expect(header(1, digest_of(vector)))
    store.take(digest_of(vector), vector)
    store.set_window(Slot(0), Slot(0), Slot(1))
    require(store.admit(1, Slot(2), digest_of(vector), vector.nbytes) is Admission.WAIT, "liveness")


def liar_far_ahead(seed):
    """One liar claims to be far ahead, and to have forgotten what is here."""
    node = StepProtocol(party(), build_recipe("trimmed", Committee(5, 1)).step_plan(9))
    node.handle(Started())
    node.handle(Received(3, Hello(7)))
    node.handle(Received(3, Proposal(signed(3, digest("lie"), Slot(7)))))
    require(node.position == Slot(0), "liveness")


def step_after_a_long_wait(here, *words, step=0):
    """Where member 0 of five goes on, if the members `here` proposed in its step, and member 4 says these words."""
    node = StepProtocol(party(n=5), build_recipe("trimmed", Committee(5, 1)).step_plan(99), first_step=step)
    node.handle(Started())
    node.handle(UpdateReady(step, digest(0)))
    for member in here:
        node.handle(Received(member, Proposal(signed(member, digest(member), Slot(step)))))
    for word in words:
        node.handle(Received(4, word))
    node.handle(Stalled())
    return node.position.step


def one_lost_power(seed):
    require(step_after_a_long_wait((1, 2), Hello(10 + seed)) == 10 + seed, "liveness")


def liar_beside_absent_members(seed):
    require(step_after_a_long_wait((1,), Hello(10 + seed)) == 0, "liveness")


def left_behind():
    """Member 4, which was away while two others went on to step 5, and what it sends."""
    back = StepProtocol(party(4, n=5), build_recipe("trimmed", Committee(5, 1)).step_plan(99))
    back.handle(Started())
    back.handle(Received(1, Hello(3)))
    heard = [Received(member, Proposal(signed(member, digest(member), Slot(5)))) for member in (1, 2)]
    return back, [effect for event in heard for effect in back.handle(event)]


def returns(seed):
    require(left_behind()[0].position.step == 5, "liveness")


def returns_ahead(seed):
    """It joins the step after this node's, which then lacks a quorum: the fifth member is silent."""
    words = [effect.message for effect in left_behind()[1] if isinstance(effect, effects.SendAll)]
    require(step_after_a_long_wait((1, 2), *words, step=4) == 5, "liveness")


def origin_restarts(seed):
    """Its certificate is lost; the one who has it got it before the bytes, and so never echoed."""
    one = signed(0, digest(seed))
    member, origin = SignedEchoBroadcast(party(3), Slot(0), 0), SignedEchoBroadcast(party(0), Slot(0), 0)
    member.handle(0, certificate(one, [0, 1, 2]))
    for again in member.retransmit(0):
        if isinstance(again, effects.Send):
            origin.handle(3, again.message)
    origin.start(one.header.digest)
    require(origin.done, "liveness")


def ready_member_restarts(seed):
    """One delivers what the liar proposed, with the help of one that crashes, while the third has heard little."""
    named, disks = digest(seed), [Signer(member) for member in range(3)]
    first, second, third = (ReliableBroadcast(party(member, signer=disks[member]), Slot(0), 3) for member in range(3))
    for other in (1, 3):
        first.handle(other, Ready(Slot(0), 3, named))
    for other in (0, 3):
        second.handle(other, Ready(Slot(0), 3, named))
    third.handle(0, Ready(Slot(0), 3, named))
    second = ReliableBroadcast(party(1, signer=disks[1]), Slot(0), 3)
    for word in second.handle(0, Ready(Slot(0), 3, named)):
        if isinstance(word, effects.SendAll):
            third.handle(1, word.message)
    require(third.payload_received(named), "totality")


def reporter_restarts(seed):
    """Its first report names a liar whose value nobody remembers any more."""
    gathering, values = Gather(party(0), Slot(0), ReliableBroadcast), [digest(seed, member) for member in range(4)]
    gathering.start(values[0])
    for member in range(3):
        gathering.handle(member, HeaderEcho(signed(member, values[member])))
        for other in (1, 2, 3):
            gathering.handle(other, Ready(Slot(0), member, values[member]))
        gathering.payload_received(values[member])
    gathering.handle(1, WitnessReport(Slot(0), (0, 1, 3)))
    gathering.handle(2, WitnessReport(Slot(0), (0, 1, 2)))
    gathering.handle(1, WitnessReport(Slot(0), (0, 1, 2)))
    require(gathering.gathered, "liveness")


def stray_sub_round(seed):
    agreement = AveragingAgreement(party(), Slot(0), 2, BestEffortBroadcast)
    agreement.handle(1, Proposal(signed(1, digest("a"), Slot(0, 0, 2 + seed))))


def halving(seed):
    for contraction in (Fraction(1, 4 + seed), Fraction(1, 2), Fraction(2, 3), Fraction(4, 5)):
        rounds = p2pnode.protocols.committee.sub_rounds(contraction)
        fewest = rounds == 1 or contraction ** (rounds - 1) > Fraction(1, 2)
        require(contraction**rounds <= Fraction(1, 2) and fewest, "agreement")


# Mutants: each makes one thing wrong.


def off(name, by):
    return lambda patch: patch.setattr(Committee, name, property(_shifted(getattr(Committee, name).fget, by)))


def _shifted(quorum, by):
    return lambda committee: quorum(committee) + by


def forgets_the_first_header(patch):
    see = Broadcast._check_header

    def forgetful(self, sender, one):
        if self.signed is not None and not self.is_origin and self.signed.header != one.header:
            self.signed = None
            self._held.clear()
        return see(self, sender, one)

    patch.setattr(Broadcast, "_check_header", forgetful)
    patch.setattr(Disk, "reserve", lambda self, claim: True)


def echoes_every_header(patch):
    echoing = ReliableBroadcast._echo

    def generous(self):
        self._my_echo, self._equivocated = None, False
        return echoing(self)

    def see(self, sender, one):
        self.signed = one
        return [effects.AcceptVector(one.header)]

    patch.setattr(ReliableBroadcast, "_echo", generous)
    patch.setattr(ReliableBroadcast, "_check_header", see)
    patch.setattr(Disk, "reserve", lambda self, claim: True)


def counts_a_vote_again(patch):
    def add(self, member, digest):
        self.votes[member] = digest
        self.count[digest] += 1
        return self.count[digest]

    patch.setattr(p2pnode.protocols.broadcasts.direct_echo.Tally, "add", add)


def accepts_repeated_signers(patch):
    patch.setattr(p2pnode.protocols.broadcasts.signed_echo, "pairwise", lambda members: ())


def lets_the_origin_vouch_twice(patch):
    holds = SignedEchoBroadcast._holds

    def lax(self, certificate):
        echoes = tuple(one for one in certificate.echoes if one[0] != self.origin)
        with pytest.MonkeyPatch.context() as fewer:
            fewer.setattr(self, "_quorum", self._quorum - (len(echoes) < len(certificate.echoes)))
            return holds(self, replace(certificate, echoes=echoes))

    patch.setattr(SignedEchoBroadcast, "_holds", lax)


def accepts_short_certificates(patch):
    holds = SignedEchoBroadcast._holds

    def lax(self, certificate):
        with pytest.MonkeyPatch.context() as fewer:
            fewer.setattr(self, "_quorum", 1)
            return holds(self, certificate)

    patch.setattr(SignedEchoBroadcast, "_holds", lax)


def echoes_before_the_bytes_arrive(patch):
    see = SignedEchoBroadcast._check_header

    def hasty(self, sender, one):
        return see(self, sender, one) + (self._echo(one.header.digest) if self.certificate is None else [])

    patch.setattr(SignedEchoBroadcast, "_check_header", hasty)


def votes_before_the_bytes_arrive(patch):
    see = ReliableBroadcast._check_header

    def hasty(self, sender, one):
        seen = see(self, sender, one)
        if self.signed is None:
            return seen
        self._held.add(self.signed.header.digest)
        out = seen + self._echo()
        self._held.discard(self.signed.header.digest)
        return out

    patch.setattr(ReliableBroadcast, "_check_header", hasty)


def delivers_before_the_bytes_arrive(patch):
    def deliver(self):
        self.delivered = True
        return [Deliver(self.certificate.signed.header)]

    patch.setattr(SignedEchoBroadcast, "_deliver", deliver)


def overlooks_equivocation(patch):
    accuse = Broadcast._report_fault
    patch.setattr(
        Broadcast,
        "_report_fault",
        lambda self, peer, fault, evidence=None: [] if evidence else accuse(self, peer, fault, evidence),
    )


def accuses_whoever_shows_a_second_header(patch):
    accuse = Broadcast._report_fault

    def blame(self, peer, fault, evidence=None):
        messenger = self.party.committee.members[(peer + 1) % self.party.committee.n]
        return accuse(self, messenger if evidence else peer, fault, evidence)

    patch.setattr(Broadcast, "_report_fault", blame)


def keeps_a_proof_to_itself(patch):
    patch.setattr(EvidencePool, "add", lambda self, proof: self.held.setdefault(proof.accused, proof) and [])


def never_shows_a_proof_again(patch):
    patch.setattr(EvidencePool, "retransmit", lambda self, peer: [])


def trusts_proofs(patch):
    patch.setattr(Equivocation, "holds", lambda self, network, verify: True)


def trusts_headers(patch):
    patch.setattr(Broadcast, "_verifies", lambda self, one: True)


def takes_any_sub_round(patch):
    def handle(self, sender, message):
        return self._collect(self._gathers[message.slot.sub_round].handle(sender, message))

    patch.setattr(AveragingAgreement, "handle", handle)


def takes_any_slot(patch):
    patch.setattr(StepPlan, "has", lambda self, slot: True)


def a_sub_round_too_few(patch):
    right = p2pnode.protocols.committee.sub_rounds
    patch.setattr(p2pnode.protocols.committee, "sub_rounds", lambda contraction: max(1, right(contraction) - 1))


def a_sub_round_too_many(patch):
    right = p2pnode.protocols.committee.sub_rounds
    patch.setattr(p2pnode.protocols.committee, "sub_rounds", lambda contraction: right(contraction) + 1)


def waits_for_no_witnesses(patch):
    begin = Gather.__init__

    def init(self, *arguments):
        begin(self, *arguments)
        self._with_witnesses = False

    patch.setattr(Gather, "__init__", init)
    patch.setattr(Gather, "_report", lambda self, sender, report: [])


def takes_a_reporter_for_a_witness(patch):
    patch.setattr(Gather, "_count_witnesses", lambda self: len(self._reports))


def waits_for_a_witness_too_few(patch):
    count = Gather._count_witnesses
    patch.setattr(Gather, "_count_witnesses", lambda self: count(self) + 1)


def keeps_to_a_members_first_report(patch):
    report = Gather._report
    patch.setattr(
        Gather,
        "_report",
        lambda self, sender, told: [] if sender in self._reports else report(self, sender, told),
    )


def forgets_that_it_was_ready(patch):
    patch.setattr(Signer, "reserved", lambda self, place: None)


def never_asks_for_bytes(patch):
    patch.setattr(
        ReliableBroadcast, "_fetch", lambda self, digest, holders: effects.FetchVector(_header(self, digest), ())
    )


def _header(broadcast, digest) -> Header:
    return broadcast.party.header(broadcast.origin, broadcast.slot, digest)


def lets_go_of_others_bytes_at_once(patch):
    patch.setattr(
        StepProtocol, "_prune", lambda self, before: PruneVectors(before, Slot(self.progress.oldest_retained_step))
    )


def throws_away_what_it_has(patch):
    judge = VectorStore.admit

    def hasty(self, peer, slot, digest, nbytes):
        wanted = self._wanted.get(digest)
        if self.get(digest) is not None and (wanted is None or peer not in wanted.senders):
            return Admission.DISCARD
        return judge(self, peer, slot, digest, nbytes)

    patch.setattr(VectorStore, "admit", hasty)


def drops_words_about_later_slots(patch):
    patch.setattr(StepProtocol, "_take_deferred", lambda self: [])


def talks_only_about_its_own_slot(patch):
    speak = StepProtocol._pass_to_agreement
    patch.setattr(
        StepProtocol,
        "_pass_to_agreement",
        lambda self, sender, said: speak(self, sender, said) if said.slot >= self.position else [],
    )


def what_waits_holds_up_the_rest(patch):
    received = StepProtocol._take_message

    def queue(self, sender, message):
        if self.plan.has(message.slot) and self.deferred._messages.get(sender):
            self.deferred.add(sender, message)
            return []
        return received(self, sender, message)

    patch.setattr(StepProtocol, "_take_message", queue)


def says_nothing_again(patch):
    for protocol in (SignedEchoBroadcast, BestEffortBroadcast, ReliableBroadcast, Gather):
        patch.setattr(protocol, "retransmit", lambda self, peer: [])


def restates_nothing(patch):
    patch.setattr(StepProtocol, "_repeat_earlier_proposals", lambda self: [])


def skips_the_flush(patch):
    patch.setattr(Disk, "flush", lambda self: None)


def signs_for_a_step_not_a_slot(patch):
    patch.setattr(Slot, "slot_key", property(lambda self: str(self.step)))


def computes_again_what_it_proposed(patch):
    patch.setattr(Disk, "propose", lambda self, slot, digest, vector: (digest, vector))


def forgets_what_it_is_told_before_its_start(patch):
    patch.setattr(SignedEchoBroadcast, "_handle_early", lambda self: [])


def keeps_the_certificate_of_another_to_itself(patch):
    resume = SignedEchoBroadcast.retransmit

    def reticent(self, peer):
        kept = None if self.is_origin else self.certificate
        if kept is None:
            return resume(self, peer)
        self.certificate = None
        try:
            return resume(self, peer)
        finally:
            self.certificate = kept

    patch.setattr(SignedEchoBroadcast, "retransmit", reticent)


def never_jumps(patch):
    patch.setattr(StepProtocol, "_catch_up", lambda self: [])


def jumps_on_one_word(patch):
    catch_up = StepProtocol._catch_up

    def credulous(self):
        held, self.progress.party = self.party, replace(self.party, committee=Committee(self.party.committee.n, 0))
        try:
            return catch_up(self)
        finally:
            self.progress.party = held

    patch.setattr(StepProtocol, "_catch_up", credulous)


def never_skips(patch):
    patch.setattr(StepProtocol, "_skip", lambda self: [])


def skips_a_step_too_few(patch):
    jump = StepProtocol._jump
    patch.setattr(StepProtocol, "_jump", lambda self, step: jump(self, step - 1))


def skips_without_a_quorum(patch):
    skip = StepProtocol._skip

    def hasty(self):
        with pytest.MonkeyPatch.context() as fewer:
            fewer.setattr(Committee, "gather_quorum", property(lambda committee: committee.f))
            return skip(self)

    patch.setattr(StepProtocol, "_skip", hasty)


def skips_in_silence(patch):
    jump = StepProtocol._jump
    patch.setattr(
        StepProtocol,
        "_jump",
        lambda self, step: [effect for effect in jump(self, step) if effect != effects.SendAll(Hello(step))],
    )


def signs_again_after_a_power_cut(patch):
    cut_power = Disk.cut_power

    def forgetful(self):
        cut_power(self)
        self._min_step = 0

    patch.setattr(Disk, "cut_power", forgetful)


def takes_no_requested_bytes_past_early_ones(patch):
    patch.setattr(StepEngine, "admit", lambda self, *offered: self.vectors.admit(*offered))


def leaves_before_its_peers_are_done(patch):
    patch.setattr(NodeCore, "_leave_if_alone", lambda self: self.done and self._actions.append(Leave()))


def rounds_slices_down(patch):
    patch.setattr(Recipe, "slice_length", lambda self, elements: elements // self.slices)


def stays_in_its_circle(patch):
    patch.setattr(p2pnode.protocols.steps.skipping, "next_step_with_circle", lambda recipe, step, *rest: step)
    patch.setattr(p2pnode.protocols.steps.skipping, "meeting_step", lambda earliest, steps: 0)


def learns_to_the_end(patch):
    patch.setattr(Recipe, "gradient_steps", lambda self, steps: steps)


def jumps_into_the_last_pass(patch):
    patch.setattr(Recipe, "last_pass", lambda self, steps: steps)
    patch.setattr(Recipe, "gradient_steps", lambda self, steps: steps - self.slices)


def slices_by_steps_taken(patch):
    train, adopt = RandomLearner.train, RandomLearner.adopt

    def taken(self, change=0):
        self._taken = getattr(self, "_taken", 0) + change
        return self._taken

    patch.setattr(RandomLearner, "train", lambda self, step: train(self, taken(self)))
    patch.setattr(RandomLearner, "adopt", lambda self, step, vector: adopt(self, taken(self, 1) - 1, vector))


def mixes_with(rule, **changed):
    """The rule as if fewer lied than do."""

    def change(patch):
        mix = p2pnode.training.local_step.aggregate_with_info

        def wrong(name, vectors, *, f, **options):
            return mix(rule or name, vectors, f=changed.get("f", f), **options)

        patch.setattr(p2pnode.training.local_step, "aggregate_with_info", wrong)

    return change


def prepares_in_spite_of_its_lock(patch):
    patch.setattr(Reconfiguration, "_respects_lock", lambda self, offer: True)


def commits_in_a_ballot_that_it_left(patch):
    lock = Reconfiguration._lock

    def late(self):
        present, self.ballot = self.ballot, self._prepared.ballot if self._prepared else self.ballot
        committed = lock(self)
        self.ballot = present
        return committed

    patch.setattr(Reconfiguration, "_lock", late)


def offers_something_new(patch):
    offer = Reconfiguration._make_offer

    def forgetful(self):
        prepared, self._prepared = self._prepared, None
        offered = offer(self)
        self._prepared = prepared
        return offered

    patch.setattr(Reconfiguration, "_make_offer", forgetful)


def breaks_its_promise_to_stop(patch):
    end = Reconfiguration.end.fget
    patch.setattr(Reconfiguration, "end", property(lambda self: end(self) if self.done else self.steps))


def accepts_any_end(patch):
    for module in (p2pnode.protocols.change, p2pnode.protocols.reconfiguration):
        patch.setattr(module, "are_close", lambda *_: True)


def trusts_approvals(patch):
    patch.setattr(p2pnode.protocols.change.Carried, "holds", lambda self, *checks: True)


def votes_before_the_disk_knows(patch):
    patch.setattr(Journal, "flush", lambda self: None)


@dataclass(frozen=True)
class Mutant:
    """Args:
    change: makes the code wrong.
    scenario: the one that notices.
    guarantee: what it finds broken, or the error that the code runs into.
    seeds: within so many.
    first: the seeds before it notice nothing, and are left out to save time.
    """

    change: Callable[[pytest.MonkeyPatch], None]
    scenario: Callable[[int], object]
    guarantee: str
    seeds: int
    first: int = 0


TWO_FACED = "equivocate,selective"
TORN = "crash,power-cut"

MUTANTS = {
    # Signed echo broadcast.
    "echo quorum − 1": Mutant(off("echo_quorum", -1), simulated("signed-echo", 4, TWO_FACED), "consistency", 40),
    "echo quorum + 1": Mutant(off("echo_quorum", 1), simulated("signed-echo", 4, "silent"), "liveness", 1),
    "forgets the first header": Mutant(
        forgets_the_first_header, simulated("trimmed", 5, "equivocate"), "consistency", 100, 40
    ),
    "accepts repeated signers": Mutant(
        accepts_repeated_signers, simulated("signed-echo", 4, "forge"), "consistency", 150, 120
    ),
    "lets the origin vouch twice": Mutant(
        lets_the_origin_vouch_twice, simulated("signed-echo", 4, "forge"), "consistency", 150, 120
    ),
    "accepts short certificates": Mutant(
        accepts_short_certificates, simulated("signed-echo", 4, "forge"), "consistency", 100, 65
    ),
    "echoes before the bytes arrive": Mutant(
        echoes_before_the_bytes_arrive, simulated("signed-echo", 4, "withhold"), "availability", 5
    ),
    "delivers before the bytes arrive": Mutant(
        delivers_before_the_bytes_arrive, simulated("trimmed", 5, "withhold"), "AssertionError", 10
    ),
    "overlooks equivocation": Mutant(overlooks_equivocation, convicts, "evidence", 1),
    "blames the messenger": Mutant(
        accuses_whoever_shows_a_second_header, simulated("signed-echo", 4, "equivocate"), "innocence", 10
    ),
    "evidence not relayed": Mutant(keeps_a_proof_to_itself, convicts, "evidence", 5),
    "never retransmits proofs": Mutant(
        never_shows_a_proof_again, simulated("trimmed", 5, "equivocate", "isolate-one", steps=3), "evidence", 20
    ),
    "trusts proofs": Mutant(trusts_proofs, simulated("trimmed", 5, "forge"), "innocence", 5),
    "trusts headers": Mutant(trusts_headers, simulated("trimmed", 5, "forge"), "innocence", 5),
    "drops messages from before its start": Mutant(
        forgets_what_it_is_told_before_its_start, simulated("trimmed", 5, "silent", TORN, steps=2), "liveness", 100, 30
    ),
    "never repeats others' certificates": Mutant(
        keeps_the_certificate_of_another_to_itself, origin_restarts, "liveness", 1
    ),
    # Direct echo and reliable broadcast.
    "echo quorum − 1, direct": Mutant(
        off("echo_quorum", -1), simulated("direct-echo", 4, TWO_FACED), "consistency", 100
    ),
    "echo quorum + 1, direct": Mutant(off("echo_quorum", 1), simulated("direct-echo", 4, "silent"), "liveness", 1),
    "echo quorum − 1, reliable": Mutant(off("echo_quorum", -1), simulated("reliable", 4, TWO_FACED), "totality", 100),
    "echo quorum + 1, reliable": Mutant(off("echo_quorum", 1), simulated("reliable", 4, "silent"), "liveness", 1),
    "ready on f readies": Mutant(
        off("ready_amplification_quorum", -1), simulated("reliable", 4, "forge"), "totality", 200, 180
    ),
    "ready on f+2 readies": Mutant(
        off("ready_amplification_quorum", 1), simulated("reliable", 4, TWO_FACED), "totality", 150
    ),
    "delivers on 2f readies": Mutant(off("ready_quorum", -1), simulated("reliable", 4, TWO_FACED), "totality", 150),
    "delivers on 2f+2 readies": Mutant(off("ready_quorum", 1), simulated("reliable", 4, "silent"), "liveness", 1),
    "echoes every header": Mutant(echoes_every_header, simulated("reliable", 4, "equivocate"), "consistency", 20),
    "counts a vote again": Mutant(counts_a_vote_again, simulated("reliable", 4, TWO_FACED), "totality", 300, 40),
    "votes before the bytes arrive": Mutant(
        votes_before_the_bytes_arrive, simulated("reliable", 4, "withhold"), "availability", 5
    ),
    "never asks for bytes": Mutant(never_asks_for_bytes, simulated("reliable", 4, "withhold"), "totality", 40),
    "forgets that it was ready": Mutant(forgets_that_it_was_ready, ready_member_restarts, "totality", 1),
    # Gather, with and without witnesses.
    "gather quorum − 1": Mutant(off("gather_quorum", -1), simulated("trimmed", 5), "quorum", 1),
    "gather quorum + 1": Mutant(off("gather_quorum", 1), simulated("trimmed", 5, "silent"), "liveness", 1),
    "waits for no witnesses": Mutant(
        waits_for_no_witnesses, simulated("jungle-rb", 4, "equivocate", sub_rounds=1), "witness", 20
    ),
    "takes a reporter for a witness": Mutant(
        takes_a_reporter_for_a_witness, simulated("jungle-rb", 4, "equivocate", sub_rounds=1), "witness", 100
    ),
    "waits for one witness too few": Mutant(
        waits_for_a_witness_too_few, simulated("jungle-rb", 4, "equivocate", sub_rounds=1), "witness", 150, 80
    ),
    "ignores a member's second report": Mutant(keeps_to_a_members_first_report, reporter_restarts, "liveness", 1),
    # Agreement and its rules.
    "takes any sub-round": Mutant(takes_any_sub_round, stray_sub_round, "IndexError", 1),
    "a sub-round too few": Mutant(a_sub_round_too_few, halving, "agreement", 1),
    "a sub-round too many": Mutant(a_sub_round_too_many, halving, "agreement", 1),
    "trims f − 1": Mutant(mixes_with(None, f=0), simulated("trimmed", 5, "random"), "validity", 10),
    "averages where it should trim": Mutant(mixes_with("mean"), simulated("trimmed", 5, "sign-flip"), "validity", 10),
    "leaves out f − 1 of the far": Mutant(mixes_with(None, f=0), simulated("monna", 6, "random"), "validity", 10),
    "takes the median for the trimmed mean": Mutant(
        mixes_with("median"), simulated("trimmed", 9, byzantine=2), "agreement", 100
    ),
    # The node.
    "takes any slot": Mutant(takes_any_slot, simulated("trimmed", 5, "forge"), "IndexError", 5),
    "drops messages of later slots": Mutant(
        drops_words_about_later_slots, simulated("trimmed", 5, "", "starve-one", steps=3), "liveness", 20
    ),
    "ignores earlier slots": Mutant(
        talks_only_about_its_own_slot, simulated("trimmed", 5, "silent", steps=2), "liveness", 10
    ),
    "waiting messages block others": Mutant(what_waits_holds_up_the_rest, echo_after_later_words, "liveness", 1),
    "prunes peers' vectors too early": Mutant(
        lets_go_of_others_bytes_at_once,
        simulated("jungle-rb", 4, "twins", "newest-first,starve-one"),
        "liveness",
        100,
        10,
    ),
    "drops repeated vectors": Mutant(throws_away_what_it_has, equal_vectors_in_two_slots, "liveness", 1),
    "never jumps": Mutant(never_jumps, returns, "liveness", 1),
    "jumps to one peer's step": Mutant(jumps_on_one_word, liar_far_ahead, "liveness", 1),
    "never skips steps": Mutant(never_skips, simulated("trimmed", 5, "silent", "power-cut", steps=4), "liveness", 20),
    "skips a step too few": Mutant(skips_a_step_too_few, one_lost_power, "liveness", 1),
    "skips steps without a quorum": Mutant(skips_without_a_quorum, liar_beside_absent_members, "liveness", 1),
    "skips steps in silence": Mutant(skips_in_silence, returns_ahead, "liveness", 1),
    "never skips a blocking vector": Mutant(
        takes_no_requested_bytes_past_early_ones,
        simulated("jungle-rb", 4, "withhold", "isolate-one,crash", steps=3),
        "liveness",
        10,
    ),
    "leaves before its peers are done": Mutant(
        leaves_before_its_peers_are_done, simulated("trimmed", 5, "silent", "isolate-one", steps=2), "liveness", 5
    ),
    # Slices of the model.
    "rounds a slice's length down": Mutant(rounds_slices_down, SLICED, "agreement", 2),
    "takes gradients to the end": Mutant(learns_to_the_end, SLICED, "agreement", 2),
    "jumps into the last pass": Mutant(jumps_into_the_last_pass, away_from_slices, "agreement", 2),
    "slices by steps taken, not by slot": Mutant(slices_by_steps_taken, away_from_slices, "validity", 2),
    # Circles.
    "trims b − 1 of a circle": Mutant(mixes_with(None, f=0), in_circles("random"), "validity", 10),
    "waits for b − 1 of a circle": Mutant(off("gather_quorum", 1), in_circles("silent"), "liveness", 1),
    "stays in an incomplete circle": Mutant(stays_in_its_circle, in_circles("silent", "power-cut"), "liveness", 20, 5),
    # Reconfiguration.
    "echo quorum − 1, reconfiguration": Mutant(off("echo_quorum", -1), reconfigured, "one history", 25, 20),
    "echo quorum + 1, reconfiguration": Mutant(off("echo_quorum", 1), reconfigured, "liveness", 10, 5),
    "stops with one member too few": Mutant(off("gather_quorum", -1), reconfigured, "step", 8, 3),
    "prepares in spite of its lock": Mutant(prepares_in_spite_of_its_lock, reconfigured, "one history", 60, 55),
    "commits in a ballot that it left": Mutant(commits_in_a_ballot_that_it_left, reconfigured, "one history", 230, 225),
    "offers something new in each ballot": Mutant(offers_something_new, reconfigured, "liveness", 10, 5),
    "breaks its promise to stop": Mutant(breaks_its_promise_to_stop, reconfigured, "step", 10, 5),
    "accepts any end": Mutant(accepts_any_end, reconfigured, "no late end", 5),
    "trusts approvals": Mutant(trusts_approvals, reconfigured, "owners", 5),
    "votes before the disk knows": Mutant(votes_before_the_disk_knows, reconfigured, "honesty", 5),
    # Over crashes.
    "never retransmits": Mutant(says_nothing_again, simulated("trimmed", 5, "silent", "isolate-one"), "liveness", 40),
    "repeats no proposals": Mutant(
        restates_nothing, simulated("trimmed", 5, "silent", "power-cut", steps=3), "liveness", 40, 25
    ),
    "skips the flush": Mutant(
        skips_the_flush, simulated("trimmed", 5, TWO_FACED, TORN, steps=2), "consistency", 180, 170
    ),
    "signs for reserved steps after a power cut": Mutant(
        signs_again_after_a_power_cut, simulated("trimmed", 5, "equivocate", "power-cut", steps=33), "consistency", 5
    ),
    "signs for a step, not a slot": Mutant(
        signs_for_a_step_not_a_slot, simulated("jungle-rb", 4, steps=1, sub_rounds=2), "liveness", 1
    ),
    "computes again what it proposed": Mutant(
        computes_again_what_it_proposed, simulated("trimmed", 5, "silent", TORN, steps=2), "liveness", 20
    ),
}


def noticed(scenario, seed):
    """The guarantee that did not hold, or the error that the code ran into."""
    try:
        scenario(seed)
    except Violation as violation:
        return violation.guarantee
    except (LookupError, AssertionError) as error:
        return type(error).__name__
    return None


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_killed_by_its_scenario(name, monkeypatch):
    mutant = MUTANTS[name]
    mutant.change(monkeypatch)
    kills = (noticed(mutant.scenario, seed) for seed in range(mutant.first, mutant.seeds))
    assert next(filter(None, kills), f"survived {mutant.seeds} seeds") == mutant.guarantee


@pytest.mark.parametrize("name", {mutant.scenario: name for name, mutant in MUTANTS.items()}.values())
@pytest.mark.parametrize("part", [slice(1), pytest.param(slice(1, 5), marks=pytest.mark.long)], ids=["first", "next"])
def test_the_code_as_it_is_passes_the_scenario_of(name, part):
    mutant = MUTANTS[name]
    for seed in range(mutant.first, mutant.seeds)[part]:
        mutant.scenario(seed)
