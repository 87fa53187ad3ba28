"""Faults raise scores, scores lead to bans, and a file keeps both over restarts."""

import blake3
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from p2pnode.network.peer_scores import BAN_MAX_S, THRESHOLD, PeerScores
from p2pnode.protocols.faults import Fault

N, F = 7, 2
BAN_S, HALF_LIFE_S = 60.0, 3600.0
NETWORK = b"n" * 32
LIGHT = [fault for fault in Fault if fault is not Fault.EQUIVOCATED]


def scores(banned_max=F, ban_s=BAN_S):
    return PeerScores(N, banned_max, ban_s, HALF_LIFE_S)


@pytest.mark.parametrize(("apart", "faults"), [(0.0, THRESHOLD), (HALF_LIFE_S / 5, 8), (HALF_LIFE_S, None)])
def test_faults_lead_to_a_ban_unless_they_are_far_apart(apart, faults):
    one = scores()
    bans = (count for count in range(1, 1000) if one.penalize(1, Fault.MALFORMED, count * apart))
    assert next(bans, None) == faults


def test_bans_double_up_to_the_longest():
    one, now, periods = scores(), 0.0, []
    for _ in range(80):
        periods.append(one.penalize(1, Fault.EQUIVOCATED, now))
        now += periods[-1]
    assert periods[:11] == [BAN_S * 2**k for k in range(11)]
    assert periods[11:] == [BAN_MAX_S] * 69


def test_bans_at_a_time_are_limited_and_the_next_one_waits():
    one = scores()
    assert [bool(one.penalize(peer, Fault.EQUIVOCATED, 0.0)) for peer in (1, 2, 3)] == [True, True, False]
    assert one.all_banned(0.0) == (1, 2)
    assert one.penalize(3, Fault.MALFORMED, BAN_S - 1) == 0.0
    assert one.penalize(3, Fault.MALFORMED, BAN_S) == BAN_S


def test_no_ban_without_byzantine_nodes_or_with_bans_turned_off():
    for one in (scores(banned_max=0), scores(ban_s=0.0)):
        assert not any(one.penalize(1, Fault.EQUIVOCATED, now) for now in range(100))


# Over a restart.


def test_wrong_wall_clock_makes_no_ban_longer():
    one = scores()
    one.penalize(1, Fault.EQUIVOCATED, 0.0)
    for wall, left in ((0.0, BAN_S), (-(10.0**9), BAN_S), (10.0**9, 0.0)):
        other = scores()
        assert other.restore(one.dump(NETWORK, 0.0, wall=0.0), NETWORK, 0.0, wall)
        assert other.banned(1, 0.0) == left


def test_damaged_file_or_one_of_another_network_is_ignored():
    one = scores()
    one.penalize(1, Fault.EQUIVOCATED, 0.0)
    data = one.dump(NETWORK, 0.0, 0.0)
    damaged = [data[:length] for length in range(len(data))]
    damaged += [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(len(data))]
    for spoiled in [*damaged, data + b"x", b""]:
        other = scores()
        assert not other.restore(spoiled, NETWORK, 0.0, 0.0)
        assert len(other) == 0
    assert not scores().restore(data, b"m" * 32, 0.0, 0.0)


@pytest.mark.parametrize(
    "content",
    [
        "",
        "[" * 100_000,
        "[1]",
        '{"network": "%s", "at": 0}',
        '{"network": "%s", "at": NaN, "peers": {}}',
        '{"network": "%s", "at": 0, "peers": {"7": [1, 0, 0]}}',
        '{"network": "%s", "at": 0, "peers": {"-1": [1, 0, 0]}}',
        '{"network": "%s", "at": 0, "peers": {"x": [1, 0, 0]}}',
        '{"network": "%s", "at": 0, "peers": {"1": [1, 0, 0], "2": [1, 0]}}',
        '{"network": "%s", "at": 0, "peers": {"1": [6, 0, 0]}}',
        '{"network": "%s", "at": 0, "peers": {"1": [NaN, 0, 0]}}',
        '{"network": "%s", "at": 0, "peers": {"1": [1, 0.5, 0]}}',
        '{"network": "%s", "at": 0, "peers": {"1": [1, -1, 0]}}',
        '{"network": "%s", "at": 0, "peers": {"1": [1, 0, Infinity]}}',
    ],
)
def test_invalid_file_under_a_valid_checksum_is_ignored(content):
    body = content.replace("%s", NETWORK.hex()).encode()
    one = scores()
    assert not one.restore(b"p2pnode conduct 1\n" + blake3.blake3(body).digest() + body, NETWORK, 0.0, 0.0)
    assert len(one) == 0


@pytest.mark.long
@given(now=st.floats(0, 1e9), later=st.floats(0, 10))
@example(now=452402.3152921686, later=0.0)  # (now + day) - now exceeds a day
def test_longest_ban_is_valid_despite_rounding(now, later):
    one = scores(ban_s=BAN_MAX_S)
    one.penalize(1, Fault.EQUIVOCATED, now)
    other = scores()
    assert other.restore(one.dump(NETWORK, now + later, 0.0), NETWORK, 3.0, 0.0)
    assert other.banned(1, 3.0) == pytest.approx(BAN_MAX_S - later, abs=1e-3)


class Misbehaviour(RuleBasedStateMachine):
    """Up to f Byzantine nodes commit faults at any time, over restarts. The model sums up every fault anew."""

    @initialize(byzantine=st.sets(st.integers(0, N - 1), max_size=F))
    def begin(self, byzantine):
        self.byzantine = sorted(byzantine)
        self.now, self.wall = 0.0, 1e9
        self.scores = scores()
        self.faults = {peer: [] for peer in range(N)}
        self.bans = dict.fromkeys(range(N), 0)
        self.until = dict.fromkeys(range(N), 0.0)

    @rule(seconds=st.sampled_from([0.0, 0.5, 30.0, 600.0, HALF_LIFE_S, 50_000.0]))
    def time_passes(self, seconds):
        self.now += seconds
        self.wall += seconds

    @precondition(lambda self: self.byzantine)
    @rule(data=st.data(), fault=st.sampled_from([*LIGHT, *LIGHT, Fault.EQUIVOCATED]))
    def commit_a_fault(self, data, fault):
        peer = data.draw(st.sampled_from(self.byzantine))
        period = self.scores.penalize(peer, fault, self.now)
        if self.now < self.until[peer]:
            assert period == 0.0
            return
        self.faults[peer].append((self.now, THRESHOLD if fault is Fault.EQUIVOCATED else 1.0))
        assert bool(period) == (self.expected_score(peer) > THRESHOLD - 1e-9)
        if period:
            assert period == min(BAN_S * 2 ** self.bans[peer], BAN_MAX_S)
            self.bans[peer] += 1
            self.until[peer] = self.now + period
            self.faults[peer] = []

    @rule(down=st.sampled_from([0.0, 10.0, 10_000.0]))
    def restarts(self, down):
        data = self.scores.dump(NETWORK, self.now, self.wall)
        self.scores = scores()
        self.now += down
        self.wall += down
        assert self.scores.restore(data, NETWORK, self.now, self.wall)

    def expected_score(self, peer):
        return sum(weight * 0.5 ** ((self.now - at) / HALF_LIFE_S) for at, weight in self.faults[peer])

    @invariant()
    def scores_and_bans_are_the_models(self):
        for peer in range(N):
            assert self.scores.score(peer, self.now) == pytest.approx(self.expected_score(peer), abs=1e-6)
            left = self.scores.banned(peer, self.now)
            assert left == pytest.approx(max(0.0, self.until[peer] - self.now), abs=1e-3)

    @invariant()
    def the_honest_are_never_banned_and_a_quorum_is_always_left(self):
        banned = self.scores.all_banned(self.now)
        assert set(banned) <= set(self.byzantine)
        assert len(banned) <= F

    @invariant()
    def memory_is_bounded_by_the_members(self):
        assert len(self.scores) <= len(self.byzantine)


TestMisbehaviour = pytest.mark.long(Misbehaviour.TestCase)
TestMisbehaviour.settings = settings(max_examples=60, stateful_step_count=40)


@pytest.mark.long
@given(charges=st.lists(st.tuples(st.integers(0, N - 1), st.sampled_from(list(Fault)), st.floats(0, 1e5)), max_size=60))
@settings(max_examples=60)
def test_a_quorum_is_never_banned_though_all_misbehave(charges):
    one, now = scores(), 0.0
    for peer, fault, apart in charges:
        now += apart
        one.penalize(peer, fault, now)
        assert len(one.all_banned(now)) <= F
        assert one.score(peer, now) <= THRESHOLD
        assert len(one) <= N
