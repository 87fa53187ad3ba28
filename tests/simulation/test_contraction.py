"""Finds the worst contraction of one sub-round of averaging agreement by enumeration.

The contraction is the spread of the honest values after the sub-round, divided by the spread before. The adversary
controls every link and all f Byzantine nodes. It decides which values each honest node receives in time.

Only the sets of values that two honest members, `us` and `them`, aggregate matter. So the search covers pairs of such
sets. The real `Gather` decides whether a node outputs a set, and the real rule aggregates it. Three exact symmetries
reduce the search to counts:

* Members are interchangeable. Only the number of honest and of Byzantine members in a set matters.
* `Gather` and the broadcasts only compare digests for equality, and a trimmed mean ignores order. So an aggregate
  depends on the node's own value and on how many others sent each value.
* `us` and `them` are any two honest members, so exchanging them changes nothing.
"""

import struct
from collections import Counter
from fractions import Fraction
from functools import cache
from itertools import combinations_with_replacement as multisets
from itertools import product

import pytest
import torch

from p2pnode.aggregation import aggregate
from p2pnode.protocols.broadcasts.best_effort import BestEffortBroadcast
from p2pnode.protocols.broadcasts.reliable import ReliableBroadcast
from p2pnode.protocols.broadcasts.signed_echo import SignedEchoBroadcast
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import (
    AcceptVector,
    Deliver,
    FetchVector,
    Proposal,
    Ready,
    ReportFault,
    Send,
    SendAll,
    WitnessReport,
)
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.gather import Gather
from p2pnode.protocols.header import Slot
from tests.ideal import FIRST, certificate, party, sign, signed

BIG = 2.0**60
"""A finite number that visibly changes any mean."""
FALSE_VALUES = (-BIG, 0, 1, BIG)
HALF_A_SPREAD_OUTSIDE = tuple(k / 4 for k in range(5)), tuple(k / 4 for k in range(-2, 7))
A_SPREAD_OUTSIDE = tuple(k / 2 for k in range(3)), tuple(k / 2 for k in range(-2, 5))
"""Honest values, and values of Byzantine nodes."""

TRIMMED = [Committee(n, f) for f, sizes in ((1, range(4, 8)), (2, range(7, 11))) for n in sizes]
NEAREST = [Committee(n, 1) for n in range(5, 8)]

EXPECTED = """\
| rule | false values | f | n | plain | signed-echo | reliable |
|---|---|---|---|---|---|---|
| trimmed-mean | any | 1 | 4 | 1 | 1 | 1/2 |
| trimmed-mean | any | 1 | 5 | 1 | 1/2 | 1/3 |
| trimmed-mean | any | 1 | 6 | 2/3 | 1/3 | 1/4 |
| trimmed-mean | any | 1 | 7 | 1/2 | 1/4 | 1/5 |
| trimmed-mean | any | 2 | 7 | 1 | 1 | 2/3 |
| trimmed-mean | any | 2 | 8 | 1 | 1 | 1/2 |
| trimmed-mean | any | 2 | 9 | 1 | 2/3 | 2/5 |
| trimmed-mean | any | 2 | 10 | 1 | 1/2 | 1/3 |
| nearest-neighbour | any | 1 | 5 | 5/3 | 1 | |
| nearest-neighbour | any | 1 | 6 | 5/4 | 3/4 | |
| nearest-neighbour | any | 1 | 7 | 1 | 3/5 | |
| nearest-neighbour | half a spread outside | 1 | 5 | 4/3 | 5/6 | |
| nearest-neighbour | half a spread outside | 1 | 6 | 1 | 5/8 | |
| nearest-neighbour | half a spread outside | 1 | 7 | 4/5 | 1/2 | |"""


def table():
    """The worst ratios as a table, one row for each committee."""
    head = ["| rule | false values | f | n | plain | signed-echo | reliable |", "|---|---|---|---|---|---|---|"]
    trimmed = [
        row(
            "trimmed-mean | any",
            c,
            *(worst_trimmed(k, c) for k in (BestEffortBroadcast, SignedEchoBroadcast, ReliableBroadcast)),
        )
        for c in TRIMMED
    ]
    nearest = [
        row(
            f"nearest-neighbour | {false_values}",
            c,
            *(worst_nearest(k, c, grids) for k in (BestEffortBroadcast, SignedEchoBroadcast)),
            "",
        )
        for false_values, grids in (("any", A_SPREAD_OUTSIDE), ("half a spread outside", HALF_A_SPREAD_OUTSIDE))
        for c in NEAREST
    ]
    return "\n".join(head + trimmed + nearest)


def row(what, committee, *ratios):
    return f"| {what} | {committee.f} | {committee.n} | " + " | ".join(map(str, ratios)).rstrip() + " |"


# One honest member, and the messages that the adversary delivers.


class Signer:
    """Never signs or reserves two statements for one slot."""

    def __init__(self, me):
        self.me = me
        self.said = {}

    def reserve(self, claim):
        return self.said.setdefault(claim.slot_key, claim.statement) == claim.statement

    def reserved(self, place):
        return self.said.get(place)

    def sign(self, claim):
        return sign(self.me, claim.statement) if self.reserve(claim) else None


def name(value):
    """Encode a one-element vector as its own digest, so that `value_of` can decode it."""
    return struct.pack("<d24x", value)


def value_of(digest):
    return struct.unpack("<d24x", digest)[0]


class Listener:
    """Runs a real `Gather` at one honest member. The adversary chooses its messages."""

    def __init__(self, kind, committee, me=0, slot=FIRST):
        self.kind, self.committee, self.slot = kind, committee, slot
        self.gathering = Gather(party(me, committee.n, committee.f, Signer(me)), slot, kind)
        self.others = [member for member in committee.members if member != me]
        self.output, self.reported = None, None

    def start(self, value):
        self._take(self.gathering.start(name(value)))

    def tell(self, origin, value):
        """Deliver an origin's value: all messages of its broadcast, and the vector."""
        for sender, message in self._words(signed(origin, name(value), self.slot)):
            self._take(self.gathering.handle(sender, message))
        self._take(self.gathering.payload_received(name(value)))

    def report(self, sender, members):
        self._take(self.gathering.handle(sender, WitnessReport(self.slot, tuple(sorted(members)))))

    def _words(self, of):
        origin = of.header.origin
        if self.kind is SignedEchoBroadcast:
            return [(origin, certificate(of, self.committee.members[: self.committee.echo_quorum]))]
        readies = self.others[: self.committee.ready_quorum] if self.kind is ReliableBroadcast else []
        return [(origin, Proposal(of)), *((one, Ready(self.slot, origin, of.header.digest)) for one in readies)]

    def _take(self, effects):
        for effect in effects:
            assert not isinstance(effect, ReportFault)
            if isinstance(effect, Deliver):
                assert self.output is None
                self.output = {member: value_of(digest) for member, digest in effect.value.values}
            if isinstance(effect, SendAll) and isinstance(effect.message, WitnessReport):
                self.reported = effect.message.delivered


@cache
def mix(rule, values, f):
    """Aggregate by the real rule, with the own value first. Rounding to a small denominator makes the result exact."""
    return Fraction(mixture(rule, values, f)).limit_denominator(64)


def mixture(rule, values, f):
    return aggregate(rule, torch.tensor([[float(value)] for value in values]), f=f, own=0).item()


def outcome(rule, kind, committee, values):
    """The aggregate of exactly these values, the own one first. None if `Gather` waits for more."""
    same = tuple(values.index(value) for value in values)
    return mix(rule, values, committee.f) if gathers(kind, committee, same) else None


@cache
def gathers(kind, committee, values):
    """Whether a member that receives exactly these values, its own first, outputs them.

    By the symmetries, only which values are equal matters. Over a total broadcast, all others report the values that
    the member holds. `can_hold` checks whether honest members can send such reports.
    """
    listener = Listener(kind, committee)
    if surplus := len(values) > committee.gather_quorum:  # only values from before the start can exceed n−f
        deliver_values(listener, values)
    listener.start(values[0])
    if not surplus:
        deliver_values(listener, values)
    if kind.total:
        for member in listener.others:
            listener.report(member, committee.members[: report_size(committee)])
    return listener.output == dict(enumerate(values))


def deliver_values(listener, values):
    for origin, value in list(enumerate(values))[1:]:
        listener.tell(origin, value)


# The sets of values that two members can hold at once.

CELLS = ((True, True), (True, False), (False, True), (False, False))
"""(we hold the member's value, they hold it)"""


def pairs(committee, most):
    """Yield the pairs of sets that members 0 and 1 can hold, up to renaming. The last f members are Byzantine.

    Sets of n−f−1 values are included, so that `Gather` itself rejects them.
    """
    both, ours, theirs, _ = CELLS
    for us, them, honest, byzantine in product(
        (both, ours),
        (both, theirs),
        multisets(CELLS, committee.gather_quorum - 2),
        multisets(CELLS, committee.f),
    ):
        held = [{m for m, cell in enumerate((us, them, *honest, *byzantine)) if cell[side]} for side in (0, 1)]
        if all(committee.gather_quorum - 1 <= len(one) <= most for one in held):
            yield held


@cache
def report_size(committee):
    """Number of members in an honest report, sent as early as allowed. Larger reports have fewer witnesses."""
    listener = Listener(ReliableBroadcast, committee)
    listener.start(0)
    for origin in listener.others:
        if listener.reported is None:
            listener.tell(origin, 0)
    assert 0 in listener.reported
    return len(listener.reported)


def can_hold(committee, ours, theirs):
    """Whether two members can output these sets in the same sub-round, given the reports that honest members can send.

    An honest report includes its sender and is the same for all. So its sender first names members that both sets
    contain, and then members of one side only. The search varies how many honest members choose our side. Byzantine
    members report to each node the values that it holds. Matching reports never hurt the adversary, because it can
    delay the last one.
    """
    honest, shared = committee.members[: committee.gather_quorum], ours & theirs
    torn = [member for member in honest[2:] if member in shared]
    for ours_of_them in range(len(torn) + 1):
        for_us = {0, *torn[:ours_of_them], *(ours - shared)}
        reports = {p: honest_report(committee, p, shared, ours if p in for_us else theirs) for p in honest}
        if all(outputs(committee, me, held, reports) for me, held in enumerate((ours, theirs))):
            return True
    return False


def honest_report(committee, maker, shared, side):
    names = dict.fromkeys((maker, *sorted(shared), *sorted(side), *committee.members))
    return set(list(names)[: report_size(committee)])


def outputs(committee, me, held, reports):
    """Whether `me` outputs the values it holds, given these reports.

    `Gather` decides by the number of unknown members in each report. It counts the node's own report itself.
    """
    absent = [len(names - held) for member, names in reports.items() if member != me]
    matching = [max(0, report_size(committee) - len(held))] * committee.f
    return has_witnesses(committee, len(held), tuple(sorted(absent + matching)))


@cache
def has_witnesses(committee, held, absent):
    """Whether `Gather` outputs `held` values, given the number of unknown members in each report."""
    listener = Listener(ReliableBroadcast, committee)
    listener.start(0)
    deliver_values(listener, [0] * held)
    for reporter, unknown in zip(listener.others, absent, strict=True):
        names = committee.members[: report_size(committee) - unknown] + committee.members[held : held + unknown]
        listener.report(reporter, names)
    return listener.output is not None


# Trimmed mean.


@cache
def worst_trimmed(kind, committee, most=None):
    """The largest difference between the aggregates of two members. Each holds at most `most` values.

    The honest values include 0 and 1 and nothing outside, so the spread before is 1.
    """
    shapes = {
        shape(committee, ours, theirs)
        for ours, theirs in pairs(committee, most or committee.n)
        if not kind.total or can_hold(committee, ours, theirs)
    }
    return max(greatest_difference(kind, committee, *cells) for cells in shapes)


def shape(committee, ours, theirs):
    """The number of honest and of Byzantine members in each of the `CELLS`."""
    cells = Counter(
        (member >= committee.gather_quorum, member in ours, member in theirs) for member in committee.members
    )
    return tuple(tuple(cells[is_byzantine, us, them] for us, them in CELLS) for is_byzantine in (False, True))


def greatest_difference(kind, committee, honest, byzantine):
    """The largest difference over all values. Zero if `Gather` waits for more at one of the two."""
    greatest = Fraction(0)
    for ones in product(*(range(count + 1) for count in honest)):
        if not 0 < sum(ones) < sum(honest):
            continue  # all honest values are equal
        for sent_to_us, sent_to_them in byzantine_values(kind, byzantine):
            ours = [trimmed(kind, committee, honest, ones, 1, false_values) for false_values in sent_to_us]
            theirs = [trimmed(kind, committee, honest, ones, 2, false_values) for false_values in sent_to_them]
            if None in ours + theirs:
                return Fraction(0)
            greatest = max(greatest, max(ours) - min(theirs))
    return greatest


def trimmed(kind, committee, honest, ones, side, false_values):
    """The aggregate of a member that holds the shared values and those of its own side."""
    high = ones[0] + ones[side]
    low = honest[0] + honest[side] - high
    own, *others = [0] * low + [1] * high
    return outcome("trimmed-mean", kind, committee, (own, *sorted([*others, *false_values])))


def byzantine_values(kind, byzantine):
    """Yield pairs of choices: the values that Byzantine members can send to us, and then to them.

    Without consistent broadcast the two choices are independent. Otherwise members that both sides hold send one value.
    """
    both, ours, theirs, _ = byzantine
    if not kind.consistent:
        yield list(multisets(FALSE_VALUES, both + ours)), list(multisets(FALSE_VALUES, both + theirs))
        return
    for shared, us, them in product(
        multisets(FALSE_VALUES, both), multisets(FALSE_VALUES, ours), multisets(FALSE_VALUES, theirs)
    ):
        yield [shared + us], [shared + them]


@pytest.mark.parametrize("kind", [BestEffortBroadcast, SignedEchoBroadcast, ReliableBroadcast])
@pytest.mark.parametrize("committee", TRIMMED, ids=str)
def test_worst_contraction_of_trimmed_mean_equals_the_stated_one(kind, committee):
    stated = committee.trimmed_mean_contraction(consistent=kind.consistent, total=kind.total)
    assert worst_trimmed(kind, committee) == min(1, stated)


@pytest.mark.long
@pytest.mark.parametrize("kind", [BestEffortBroadcast, SignedEchoBroadcast])
@pytest.mark.parametrize("committee", TRIMMED, ids=str)
def test_early_values_do_not_worsen_trimmed_mean(kind, committee):
    exactly = worst_trimmed(kind, committee, most=committee.gather_quorum)
    assert worst_trimmed(kind, committee) == exactly


@pytest.mark.long
@pytest.mark.parametrize("committee", TRIMMED, ids=str)
def test_nodes_with_the_fewest_witnessed_values_get_equal_aggregates(committee):
    assert worst_trimmed(ReliableBroadcast, committee, most=committee.gather_quorum) == 0


@pytest.mark.long
@pytest.mark.parametrize("committee", TRIMMED, ids=str)
def test_witnesses_guarantee_exactly_n_minus_f_shared_values(committee):
    for ours, theirs in pairs(committee, committee.n):
        assert can_hold(committee, ours, theirs) == (len(ours & theirs) >= committee.gather_quorum)


@pytest.mark.long
def test_table_of_worst_contractions():
    assert table() == EXPECTED


# The worst case with witnesses, by real messages.


class Network:
    """Runs n real `Gather`s over reliable broadcast. Vectors arrive right after their headers."""

    def __init__(self, committee):
        self.members = committee.members
        self.gatherings = [
            Gather(party(me, committee.n, committee.f, Signer(me)), FIRST, ReliableBroadcast) for me in self.members
        ]
        self.pending, self.outputs = [], {}

    def start(self, values):
        for me, value in enumerate(values):
            self._perform(me, self.gatherings[me].start(name(value)))

    def deliver(self, lets_through):
        """Deliver all messages that the adversary lets through, including the answers to them."""
        while ready := [item for item in self.pending if lets_through(*item)]:
            self.pending = [item for item in self.pending if item not in ready]
            for sender, to, message in ready:
                self._perform(to, self.gatherings[to].handle(sender, message))

    def _perform(self, me, effects):
        for effect in effects:
            match effect:
                case SendAll(message):
                    self.pending += [(me, to, message) for to in self.members if to != me]
                case AcceptVector(header) | FetchVector(header, _):
                    self._perform(me, self.gatherings[me].payload_received(header.digest))
                case Deliver(gathered):
                    self.outputs[me] = tuple(value_of(digest) for _, digest in gathered.values)
                case ReportFault():
                    raise AssertionError(effect)


@pytest.mark.long
@pytest.mark.parametrize("committee", TRIMMED, ids=str)
def test_real_messages_reach_the_worst_contraction_with_witnesses(committee):
    """f honest and all Byzantine members hold 1. Member 0 receives only honest values, member 1 all of them."""
    n, f = committee.n, committee.f
    network = Network(committee)
    network.start([0] * (n - 2 * f) + [1] * (2 * f))
    honest = committee.members[: n - f]
    network.deliver(lambda _, to, message: to == 0 if isinstance(message, WitnessReport) else message.origin in honest)
    assert list(network.outputs) == [0]
    network.deliver(lambda _, to, message: not isinstance(message, WitnessReport))
    assert list(network.outputs) == [0]
    network.deliver(lambda _, to, message: True)
    assert set(network.outputs) == set(committee.members)
    low, high = (mix("trimmed-mean", network.outputs[member], f) for member in (0, 1))
    assert (low, high) == (0, Fraction(f, n - 2 * f))
    assert high - low == worst_trimmed(ReliableBroadcast, committee)


# Five members, one Byzantine: why a broadcast must prevent equivocation.

FIVE = Committee(5, 1)
BYZANTINE = 4


def to_each_its_own(me):
    return -BIG if me < 2 else BIG


def sub_round(kind, values, false_value, slot):
    """Members 0 and 1 form one group, 2 and 3 the other. The second value of the other group arrives too late."""
    return [mixture("trimmed-mean", *receive(kind, values, false_value(me), me, slot)) for me in range(BYZANTINE)]


def receive(kind, values, false_value, me, slot):
    delayed = 3 - me
    listener = Listener(kind, FIVE, me, slot)
    listener.start(values[me])
    listener.tell(BYZANTINE, false_value)
    for other in set(range(BYZANTINE)) - {me, delayed}:
        listener.tell(other, values[other])
    assert set(listener.output) == set(FIVE.members) - {delayed}
    listener.tell(delayed, values[delayed])  # arrives too late; a second output would fail the listener
    return tuple(listener.output.values()), FIVE.f


def test_equivocation_over_plain_broadcast_prevents_agreement():
    values = [0, 0, 1, 1]
    for sub in range(20):
        values = sub_round(BestEffortBroadcast, values, to_each_its_own, Slot(0, 0, sub))
        assert values == [0, 0, 1, 1]


@pytest.mark.long
@pytest.mark.parametrize("false_value", [-BIG, BIG])
def test_signed_echo_halves_the_distance_in_every_sub_round(false_value):
    values = [0, 0, 1, 1]
    for sub in range(20):
        before = max(values) - min(values)
        values = sub_round(SignedEchoBroadcast, values, lambda _: false_value, Slot(0, 0, sub))
        assert max(values) - min(values) <= before / 2


def test_equivocation_over_signed_echo_gets_no_quorum():
    echoes = Counter()
    for me in range(BYZANTINE):
        received = signed(BYZANTINE, name(to_each_its_own(me)))
        listener = Listener(SignedEchoBroadcast, FIVE, me)
        listener.gathering.handle(BYZANTINE, Proposal(received))
        answers = listener.gathering.payload_received(received.header.digest)
        echoes[received] += sum(isinstance(answer, Send) and answer.to == BYZANTINE for answer in answers)
        camp = [0, 1] if me < 2 else [2, 3]
        too_small = certificate(received, [*camp, BYZANTINE])
        assert listener.gathering.handle(BYZANTINE, too_small) == [ReportFault(BYZANTINE, Fault.MALFORMED)]
    assert sorted(echoes.values()) == [2, 2]
    assert max(echoes.values()) + FIVE.f < FIVE.echo_quorum


# Nearest-neighbour averaging.


@cache
def worst_nearest(kind, committee, grids, surplus=False):
    """The largest ratio over all honest values on the grid, for f = 1. They span 0 to 1, so the spread before is 1.

    By the symmetries, a case consists of the number of honest members with each value, the values of the two compared
    members, and the value that each of them misses: the Byzantine one or an honest one. With `surplus` a member may
    miss none, because all values arrived before the start. The adversary controls each link, so the two choices are
    independent.

    This rule does depend on numbering: of equally distant vectors, it drops the last member's. All cases use one
    numbering, the Byzantine member first and then the honest ones by value. So each case can happen, and the result is
    a lower bound of the worst ratio. It equals the proven upper bound if false values may be a whole spread outside.
    """
    honest_grid, false_values = grids
    return max(
        difference(kind, committee, Counter((0, 1, *honest)), choice, surplus)
        for honest in multisets(honest_grid, committee.n - 3)
        for choice in ([(false_value,) for false_value in false_values] if kind.consistent else [false_values])
    )


def difference(kind, committee, counts, false_values, surplus):
    """The largest distance between two honest aggregates. The Byzantine member chooses a value for each of the two."""
    reach = {own: list(mixtures(kind, committee, counts, own, false_values, surplus)) for own in counts}
    highest = {own: max(ends) for own, ends in reach.items()}
    lowest = {own: min(ends) for own, ends in reach.items()}
    return max(highest[us] - lowest[them] for us, them in product(counts, counts) if us != them or counts[us] > 1)


def mixtures(kind, committee, counts, own, false_values, surplus):
    """Yield all aggregates that a member with this value can get."""
    others = counts - Counter([own])
    everyone = sorted(others.elements())
    honest = [sorted((others - Counter([missed])).elements()) for missed in others] + [everyone] * surplus
    received = [everyone, *([false_value, *some] for false_value, some in product(false_values, honest))]
    return (outcome("nearest-neighbour", kind, committee, (own, *values)) for values in received)


@pytest.mark.long
@pytest.mark.parametrize("kind", [BestEffortBroadcast, SignedEchoBroadcast])
@pytest.mark.parametrize("committee", NEAREST, ids=str)
def test_worst_contraction_of_nearest_neighbour_averaging_equals_the_stated_one(kind, committee):
    stated = committee.nearest_neighbour_contraction(consistent=kind.consistent)
    assert worst_nearest(kind, committee, A_SPREAD_OUTSIDE) == stated


@pytest.mark.long
@pytest.mark.parametrize("kind", [BestEffortBroadcast, SignedEchoBroadcast])
@pytest.mark.parametrize("committee", NEAREST, ids=str)
def test_early_values_do_not_worsen_nearest_neighbour_averaging(kind, committee):
    exactly = worst_nearest(kind, committee, A_SPREAD_OUTSIDE)
    assert worst_nearest(kind, committee, A_SPREAD_OUTSIDE, surplus=True) == exactly


@pytest.mark.long
@pytest.mark.parametrize(("kind", "known"), [(BestEffortBroadcast, Fraction(4)), (SignedEchoBroadcast, Fraction(5, 2))])
@pytest.mark.parametrize("committee", NEAREST, ids=str)
def test_false_values_near_the_honest_range_do_less_harm_to_nearest_neighbour_averaging(kind, known, committee):
    found = worst_nearest(kind, committee, HALF_A_SPREAD_OUTSIDE)
    assert found == known / (committee.n - 2)
    assert found < committee.nearest_neighbour_contraction(consistent=kind.consistent)
