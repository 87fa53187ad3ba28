"""Rate limits admit everything that a correct peer sends, and bound the rest."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.config.identity.batch_signatures import LENGTHS
from p2pnode.config.recipe import RETAINED_STEPS_MAX, build_recipe
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.network.codec import Want, encode
from p2pnode.network.rate_limits import (
    CONNECTION_BURST,
    CONNECTIONS_PER_S,
    ConnectionLimiter,
    PeerRateLimiter,
    RateLimits,
    TokenBucket,
    allowance,
)
from p2pnode.protocols.committee import MEMBERS_MAX, Committee
from p2pnode.protocols.effects import Certificate, Echo, Evidence, HeaderEcho, Proposal, WitnessReport
from p2pnode.protocols.faults import Equivocation
from p2pnode.protocols.header import LENGTH_MAX, STEP_MAX, Header, SignedHeader, Slot
from p2pnode.testbed.simulation.network import SimulatedNetwork
from p2pnode.testbed.simulation.sweep import Sweep
from tests.ideal import digest, signed

charges = st.lists(st.tuples(st.floats(0, 5), st.floats(0, 30)), max_size=80)


@pytest.mark.long
@settings(max_examples=150)
@given(rate=st.floats(0.5, 100), charges=charges)
def test_peer_that_waits_gets_the_rate_and_one_second_of_burst(rate, charges):
    bucket, now, total, last = TokenBucket(rate), 0.0, 0.0, 0.0
    for apart, amount in charges:
        now += apart
        wait = bucket.charge(amount, now)
        total += amount
        last = max(last, amount)
        assert total <= rate * (now + 1) + last + 1e-6 * (1 + total)
        now += wait


def test_load_below_the_rate_never_waits_and_the_burst_is_one_second():
    bucket = TokenBucket(10.0)
    assert [bucket.charge(1.0, number / 10) for number in range(1000)] == [0.0] * 1000
    assert bucket.charge(10.0, 1000.0) == 0.0
    assert bucket.charge(5.0, 1000.0) == 0.5
    assert bucket.charge(5.0, 999.0) == 1.0, "a clock that goes back refills nothing"


def test_messages_bytes_and_vectors_have_separate_limits():
    limiter = PeerRateLimiter(RateLimits(2.0, 100.0, 1.0))
    assert limiter.charge_message(50, 0.0) == 0.0
    assert limiter.charge_message(150, 0.0) == 1.0
    assert limiter.charge_discarded(0.0) == 0.0
    assert limiter.charge_discarded(0.0) == 1.0
    assert limiter.charge_message(0, 10.0) == 0.0


LARGEST = SignedHeader(
    Header(b"\xff" * 32, MEMBERS_MAX - 1, Slot(STEP_MAX, 255, 65535), 255, LENGTH_MAX, b"\xff" * 32), b"\xff" * 64
)


def test_messages_stay_within_their_assumed_sizes():
    for n in (4, 1024):
        everyone = tuple((member, b"\xff" * 64) for member in range(n))
        assert 4 + len(encode(HeaderEcho(LARGEST))) <= 192
        assert 4 + len(encode(Evidence(Equivocation(LARGEST, LARGEST)))) <= 364
        assert 4 + len(encode(Certificate(LARGEST, everyone))) <= 192 + 70 * n
        batch = tuple((member, bytes(max(LENGTHS))) for member, _ in everyone)
        assert 4 + len(encode(Certificate(LARGEST, batch))) <= 192 + 327 * n
        echo_, want = Echo(LARGEST.header.slot, n - 1, bytes(max(LENGTHS))), Want(LARGEST.header.slot, bytes(32), 2**42)
        assert 12 + sum(len(encode(word)) for word in (echo_, HeaderEcho(LARGEST), want)) <= 3 * 196
        assert 4 + len(encode(WitnessReport(LARGEST.header.slot, tuple(range(n))))) <= 192 + 3 * n


@pytest.mark.long
@pytest.mark.parametrize("recipe", [name for name in RECIPES if name != "dsgd"])
@pytest.mark.parametrize("n", [20, 100])
def test_peer_may_repeat_everything_at_once_after_an_outage(recipe, n):
    """All messages of all retained steps, and evidence against every member."""
    committee = Committee(n, 2)
    plan, steps = build_recipe(recipe, committee), 1000
    limiter = PeerRateLimiter(allowance(plan, committee, steps))
    one = signed(0, digest("a"))
    batch = bytes(max(LENGTHS))
    whole = len(encode(Certificate(one, tuple((member, batch) for member in range(1, committee.echo_quorum)))))
    proposal, echo, header_echo = (
        len(encode(word)) for word in (Proposal(one), Echo(Slot(0), 0, batch), HeaderEcho(one))
    )
    for _ in range(RETAINED_STEPS_MAX * plan.slots(steps)):
        slot = [proposal, whole, *[echo, header_echo] * n, *[3 * n] * 2]
        assert max(limiter.charge_message(4 + nbytes, 0.0) for nbytes in slot) == 0.0
        assert limiter.charge_discarded(0.0) == 0.0
    assert max(limiter.charge_message(364, 0.0) for _ in range(n)) == 0.0


@pytest.mark.long
@pytest.mark.parametrize("recipe", ["trimmed", "jungle-rb"])
def test_correct_peers_of_a_simulated_network_stay_within_the_limits(recipe):
    """Over lost and reopened links. A peer whose link is replaced repeats its messages once."""
    n, steps, received = 7, 3, {}

    def watch(delivery):
        if delivery.source != delivery.to:
            pair = (delivery.source, delivery.to)
            received[pair] = received.get(pair, 0) + 1

    for schedule in ("random", "isolate-one", "crash"):
        scenario = Sweep(n, 0, 1, recipe, ((),), (schedule,), steps).scenario(0)
        received.clear()
        SimulatedNetwork(scenario, 0, watch).run()
        allowed = allowance(scenario.recipe, scenario.committee, steps)
        a_step = allowed.messages / (RETAINED_STEPS_MAX + 2)
        assert max(received.values()) <= 2 * steps * a_step


def test_flooding_address_is_limited_and_others_are_not():
    limiter = ConnectionLimiter(5)
    flood = sum(limiter.admits("10.0.0.1", number / 100) for number in range(10_000))
    assert CONNECTIONS_PER_S * 99 <= flood <= CONNECTIONS_PER_S * 100 + CONNECTION_BURST + 8 * 5
    assert [limiter.admits("10.0.0.2", 100.0) for _ in range(5)] == [True] * 5


def test_addresses_of_one_subscriber_count_as_one():
    limiter = ConnectionLimiter(0)
    assert sum(limiter.admits(f"2001:db8::{number:x}", 0.0) for number in range(1000)) == CONNECTION_BURST
    assert limiter.admits("2001:db8:0:1::1", 0.0)
    assert limiter.admits("fe80::1%eth0", 0.0)
    assert sum(limiter.admits("::ffff:10.0.0.1", 0.0) for _ in range(1000)) == CONNECTION_BURST
    assert limiter.admits("::ffff:10.0.0.2", 0.0)


def test_least_recent_addresses_are_forgotten():
    limiter = ConnectionLimiter(0)
    for number in range(5000):
        limiter.admits(f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}", 0.0)
    assert len(limiter) == 1024
