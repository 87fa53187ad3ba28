"""Schedules: the faults that an adversarial network causes before it heals.

A schedule blocks messages, cuts links or crashes nodes. At `HEAL_AT` the network delivers all blocked messages,
restores every link and restarts every honest node.
"""

from collections.abc import Callable
from random import Random
from typing import Any, Protocol

from p2pnode.protocols.header import PeerId
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.testbed.simulation.speeds import Speeds, draw_speeds

HEAL_AT = 30.0
"""Virtual seconds until the network heals. A message takes one on average; other `Speeds` stretch all times."""


class Adversary(Protocol):
    """The operations of a simulated network that a schedule can use."""

    scenario: Scenario
    random: Random
    newest_first: bool
    speeds: Speeds
    blocked: set[tuple[PeerId, PeerId]]

    def others(self, me: PeerId) -> tuple[PeerId, ...]: ...

    def at(self, time: float, action: Callable[..., None], *arguments: Any) -> None: ...  # noqa: ANN401

    def let_through(self) -> None: ...

    def sever(self, one: PeerId, other: PeerId) -> None: ...

    def silence(self, one: PeerId, other: PeerId) -> None: ...

    def connect(self, one: PeerId, other: PeerId) -> None: ...

    def schedule_crash(self, member: PeerId) -> None: ...

    def restart(self, member: PeerId, power_cut: bool = False) -> None: ...


def _sometime(random: Random) -> float:
    """Draw the time of a fault, mostly early, because a run may end after a few message delays."""
    return min(random.expovariate(0.2), HEAL_AT)


def _random_honest(network: Adversary) -> PeerId:
    return network.random.choice(network.scenario.honest)


def _undisturbed(network: Adversary) -> None:
    """Add no faults."""


def _newest_first(network: Adversary) -> None:
    network.newest_first = True


def _starve_one(network: Adversary) -> None:
    """Block all messages to one honest node, from it, or both."""
    victim, ways = _random_honest(network), network.random.choice(("to", "from", "both"))
    for peer in network.others(victim):
        if ways != "from":
            network.blocked.add((peer, victim))
        if ways != "to":
            network.blocked.add((victim, peer))


def _partition(network: Adversary) -> None:
    _split(network, both_ways=True)


def _one_way_partition(network: Adversary) -> None:
    _split(network, both_ways=False)


def _split(network: Adversary, *, both_ways: bool) -> None:
    """Block all messages from one group to the rest, and in both directions if `both_ways`."""
    random = network.random
    group = {peer for peer in network.scenario.committee.members if random.random() < 0.5}
    pairs = [(a, b) for a in group for b in network.others(a) if b not in group]

    def split() -> None:
        network.blocked.update(sorted(pairs))
        if both_ways:
            network.blocked.update(sorted((b, a) for a, b in pairs))

    network.at(_sometime(random), split)


def _swizzle_clog(network: Adversary) -> None:
    """Block random nodes one after another, and unblock them in another order."""
    random = network.random
    victims = random.sample(network.scenario.committee.members, random.randint(1, network.scenario.nodes))
    clogged: set[PeerId] = set()

    def clog(victim: PeerId) -> None:
        clogged.add(victim)
        network.blocked.update((victim, peer) for peer in network.others(victim))
        network.blocked.update((peer, victim) for peer in network.others(victim))

    def unclog(victim: PeerId) -> None:
        clogged.discard(victim)
        network.blocked -= {pair for pair in network.blocked if victim in pair and clogged.isdisjoint(pair)}
        network.let_through()

    for victim in victims:
        began = _sometime(random)
        network.at(began, clog, victim)
        network.at(random.uniform(began, HEAL_AT), unclog, victim)


def _isolate_one(network: Adversary) -> None:
    """Cut all links of one honest node, and restore them later."""
    random, victim = network.random, _random_honest(network)

    def cut() -> None:
        for peer in network.others(victim):
            network.sever(victim, peer)

    def mend() -> None:
        for peer in network.others(victim):
            network.connect(victim, peer)

    began = _sometime(random)
    network.at(began, cut)
    network.at(random.uniform(began, HEAL_AT), mend)


def _crash(network: Adversary) -> None:
    """Crash honest nodes between any two actions, and restart them."""
    random = network.random
    for _ in range(random.randint(1, 4)):
        _stop(network, _random_honest(network), _sometime(random))


def _power_cut(network: Adversary) -> None:
    """Stop one, several or all honest nodes at nearly the same time, and restart them one by one.

    In half of the runs their disks forget what was not durable.
    """
    random, honest = network.random, network.scenario.honest
    when, power_cut = _sometime(random), random.random() < 0.5
    count = random.choice((1, random.randint(1, len(honest)), len(honest)))
    for member in random.sample(honest, count):
        _stop(network, member, min(when + random.expovariate(10.0), HEAL_AT), power_cut)


def _stop(network: Adversary, member: PeerId, when: float, power_cut: bool = False) -> None:
    network.at(when, network.schedule_crash, member)
    network.at(min(when + network.random.expovariate(0.5), HEAL_AT), network.restart, member, power_cut)


def _half_open(network: Adversary) -> None:
    """Let links of one honest node lose everything without closing. In half of the runs its host reboots."""
    random, victim = network.random, _random_honest(network)
    when, peers, reboots = _sometime(random), network.others(victim), random.random() < 0.5
    for peer in peers:
        if reboots or random.random() < 0.5:
            network.at(when, network.silence, victim, peer)
    if reboots:
        _stop(network, victim, when, power_cut=True)


def _any_speed(network: Adversary) -> None:
    """Let gradients and transfers take from milliseconds to minutes, with the faults of another schedule."""
    network.speeds = draw_speeds(network.random, network.scenario.committee.members)
    faults = (_undisturbed, _starve_one, _partition, _swizzle_clog, _isolate_one, _crash, _power_cut, _half_open)
    network.random.choice(faults)(network)


SCHEDULES: dict[str, Callable[[Adversary], None]] = {
    "random": _undisturbed,
    "newest-first": _newest_first,
    "starve-one": _starve_one,
    "partition": _partition,
    "one-way-partition": _one_way_partition,
    "swizzle-clog": _swizzle_clog,
    "isolate-one": _isolate_one,
    "crash": _crash,
    "power-cut": _power_cut,
    "half-open": _half_open,
    "any-speed": _any_speed,
}
"""Name → function that sets up the faults."""

TIMELY_SCHEDULE = "timely"
"""Only for `consensus`: no faults, steady links, and the speeds of real networks. Rounds must then end in time."""

RUSHING_SCHEDULE = "rushing"
"""No faults, but the Byzantine nodes and their links are `RUSH` times as fast as the others, so they are never late.

The asynchronous papers let the adversary order the messages. A sweep over all schedules leaves this one out.
"""

RUSH = 1000

SCHEDULE_NAMES = (*SCHEDULES, RUSHING_SCHEDULE, TIMELY_SCHEDULE)

FAULTLESS_SCHEDULES = ("random", RUSHING_SCHEDULE, TIMELY_SCHEDULE)
