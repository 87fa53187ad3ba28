"""Draws unlike honest sites, and what the attackers withhold from them. The last f members are the attackers.

All times are multiples of the shortest training of an honest site.
"""

from dataclasses import dataclass, replace
from math import inf
from random import Random

from p2pnode.protocols.header import PeerId
from p2pnode.protocols.steps.attendance import TRIAL_STEPS

PACE = 1.5
"""No honest site needs longer for its training and its own link. A peer's slow download may add to that."""

BROADCAST_DELAYS = 4
"""A broadcast takes at most so many delays of a link."""

VECTOR = "vector"

KINDS = {
    "trimmed": (VECTOR, "Proposal", "Echo", "Certificate", "Entered", "HeaderEcho", "Ready", "WitnessReport"),
    "consensus": (VECTOR, "Proposal", "Echo", "Certificate", "Vouch", "Listing", "UnionOffer", "Prepare", "Commit"),
}
"""An attacker may single out these kinds of messages."""

_RULES_MAX = 4

_NEVER_GIVEN_UP = (True,) * (TRIAL_STEPS - 1) + (False,)
"""With this rhythm, an attacker is in time just often enough that its peers keep waiting for it."""


@dataclass(frozen=True, slots=True)
class Site:
    """An honest site. Its `link` delays all that it sends and receives. It pauses in the step `pauses_in`, if any.

    The vectors that it sends take `upload` longer, and those that it receives `download`. If it `restarts`, its
    process is down during the pause.
    """

    training: float
    link: float = 0.0
    pauses_in: int | None = None
    pause: float = 0.0
    upload: float = 0.0
    download: float = 0.0
    restarts: bool = False


@dataclass(frozen=True, slots=True)
class Withholding:
    """These attackers send these kinds of messages late to these peers, or never. Without kinds, that holds for all.

    They do so from the step `since` on, in the steps that the repeated `rhythm` marks.
    """

    attackers: tuple[int, ...]
    peers: tuple[int, ...]
    kinds: tuple[str, ...] = ()
    delay: float = inf
    since: int = 0
    rhythm: tuple[bool, ...] = (True,)

    def applies(self, sender: PeerId, peer: PeerId, kind: str, step: int) -> bool:
        is_due = step >= self.since and self.rhythm[step % len(self.rhythm)]
        return is_due and sender in self.attackers and peer in self.peers and (not self.kinds or kind in self.kinds)


@dataclass(frozen=True, slots=True)
class Schedule:
    """One run. `unit_s` is the length of the unit of time. The attackers claim to be `ahead` by so many steps.

    A whole vector takes `transfer` on every link, and the codes of a `codec` their share of that.
    """

    recipe: str
    sites: tuple[Site, ...]
    f: int
    steps: int
    rules: tuple[Withholding, ...] = ()
    broadcast: str = "signed-echo"
    unit_s: float = 1.0
    ahead: int = 0
    transfer: float = 0.0
    codec: str | None = None

    @property
    def nodes(self) -> int:
        return len(self.sites) + self.f

    @property
    def calm(self) -> Schedule:
        """Returns the same sites without pauses, beside attackers that withhold nothing."""
        return replace(self, rules=(), sites=tuple(replace(one, pauses_in=None, pause=0.0) for one in self.sites))

    def reaches_all_in_time(self, index: int) -> bool:
        """Returns whether a site keeps the pace even if the slowest download of an honest peer counts against it."""
        site, peers = self.sites[index], self.sites[:index] + self.sites[index + 1 :]
        transfer = max(site.upload, *(peer.download for peer in peers))
        return round(site.training + transfer + BROADCAST_DELAYS * site.link, 6) <= PACE

    def delay_s(self, sender: PeerId, peer: PeerId, kind: str, step: int) -> float:
        """Returns the seconds by which a message is delayed, beyond those of the fastest link."""
        withheld = max((rule.delay for rule in self.rules if rule.applies(sender, peer, kind, step)), default=0.0)
        return self.unit_s * (self._site(sender).link + self._site(peer).link + withheld * (1 + self.transfer))

    def transfer_s(self, sender: PeerId, peer: PeerId) -> float:
        """Returns the seconds for which a whole vector occupies a link. Later ones wait in its queue."""
        return self.unit_s * (self.transfer + max(self._site(sender).upload, self._site(peer).download))

    def _site(self, member: PeerId) -> Site:
        return self.sites[member] if member < len(self.sites) else Site(0.0)


def drawn(random: Random, recipe: str, nodes: int, steps: int) -> Schedule:
    """Returns a schedule in which nothing is withheld yet."""
    f, slow_share = (nodes - 1) // 4, random.choice((0.0, 0.25, 0.25, 0.6))
    sites = []
    for _ in range(nodes - f):
        link = random.choice((0.0, 0.0, 0.01, 0.04))
        longest = PACE - BROADCAST_DELAYS * link
        training = random.choice((longest, random.uniform(1, longest))) if random.random() < slow_share else 1.0
        pause = (random.randrange(2, steps), random.choice((0.6, 1.3, 3.0, 12.5))) if random.random() < 0.2 else ()
        site, transfer = Site(training, link, *pause), random.choice((0, 0, 0.5, 1)) * (longest - training)
        sites.append(replace(site, upload=transfer) if random.random() < 0.6 else replace(site, download=transfer))
    broadcast = "reliable" if recipe == "trimmed" and random.random() < 0.2 else "signed-echo"
    schedule = Schedule(recipe, tuple(sites), f, steps, (), broadcast, random.choice((0.05, 1.0, 1.0, 60.0)))
    return _on_busy_links(random, schedule) if recipe == "trimmed" else schedule


def _on_busy_links(random: Random, schedule: Schedule) -> Schedule:
    """Draws the speed of all links and a codec. One site may restart early, and no other one pauses then."""
    sites = [*schedule.sites]
    if random.random() < 0.5:
        sites = [replace(one, pauses_in=None, pause=0.0) for one in sites]
        step, pause, index = random.randint(2, 5), random.choice((0.6, 3.0, 12.5)), random.randrange(len(sites))
        sites[index] = replace(sites[index], pauses_in=step, pause=pause, restarts=True)
    transfer, codec = random.choice((0.0, 0.5, 2.0, 4.0)), random.choice((None, None, "int4", "int8"))
    return replace(schedule, sites=tuple(sites), transfer=transfer, codec=codec)


def varied(random: Random, schedule: Schedule) -> Schedule:
    """Returns the schedule with one more rule, or with a change in one of its rules."""
    rules, new = [*schedule.rules], _drawn_rule(random, schedule)
    if random.randrange(_RULES_MAX) < len(rules):
        field = random.choice(Withholding.__match_args__)
        new = replace(rules.pop(random.randrange(len(rules))), **{field: getattr(new, field)})
    return replace(schedule, rules=(*rules, new), ahead=random.randint(0, 1))


def _drawn_rule(random: Random, schedule: Schedule) -> Withholding:
    honest, f = len(schedule.sites), schedule.f
    return Withholding(
        attackers=tuple(sorted(random.sample(range(honest, schedule.nodes), random.randint(1, f)))),
        peers=tuple(sorted(random.sample(range(honest), random.choice((1, honest, random.randint(1, honest)))))),
        kinds=tuple(random.sample(KINDS[schedule.recipe], random.choice((0, 1, 3, 3)))),
        delay=random.choice((inf, round(random.uniform(1, 4), 2))),
        since=random.choice((0, random.randrange(schedule.steps // 2))),
        rhythm=random.choice(
            ((True,), _NEVER_GIVEN_UP, tuple(random.random() < 0.7 for _ in range(random.randint(2, 6))))
        ),
    )
