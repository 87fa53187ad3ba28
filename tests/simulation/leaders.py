"""Searches for the strategy by which Byzantine members stall the most rounds in the ballots.

The liars run the real core in the simulator of rounds, with the real timeouts. A strategy says which links they keep,
and which of their certificates, lists, offers, votes and wishes reach whom, and when. Each climb starts from random
strategies, and keeps every random change that does no less harm. The worst strategy then runs for longer. The search
fails if it exceeds the budget of the specification, or if any strategy gets an honest update left out.
"""

import argparse
import time
from dataclasses import dataclass, fields, replace
from math import ceil
from operator import itemgetter
from random import Random
from typing import NamedTuple
from unittest.mock import patch

from p2pnode.node.events import SetTimer
from p2pnode.protocols.ballots import BallotTimer
from p2pnode.protocols.effects import Certificate
from p2pnode.protocols.rounds.effects import Keep, RoundTimer, SendRound
from p2pnode.protocols.rounds.messages import Listing, RoundMessage, UnionOffer, Vouch
from p2pnode.protocols.votes import Commit, Decision, Prepare, Renewal, Wish
from p2pnode.testbed.simulation.links import SteadyDelays
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.schedules import TIMELY_SCHEDULE
from p2pnode.testbed.simulation.speeds import Speeds
from p2pnode.testbed.simulation.sweep import Sweep

STALL_S = 1.1
"""A round is stalled if its ballots take longer. The specification grants them a second, and messages need the rest."""

MESSAGE_S, TRAINING_S, SLOW_TRAINING_S = 0.002, 0.05, 0.5
MOMENTS = (0.0, 0.3, 0.49, 0.7, 0.9, 0.99, 1.2, 1.49, 1.9, 1.99, 1.995)
"""The seconds into a ballot at which the liars may act. Most are just short of a limit of the protocol."""

LONG_TURNS = 24
NOW, NEVER, LATE = ".", "-", "01234"


@dataclass(frozen=True)
class Tactic:
    """What the liars do in one ballot. They always serve each other at once.

    Each row has a character for each member, which says when that member gets the message: at once (`.`), never (`-`),
    or so many half message delays after the `moment`. An empty row means at once for all. A wish is for the next
    ballot. The row `link` holds for a whole round, by the tactic of its first ballot, and says when each link opens.
    """

    moment: float = 0.0
    link: str = ""
    certificate: str = ""
    listing: str = ""
    offer: str = ""
    prepare: str = ""
    commit: str = ""
    decision: str = ""
    wish: str = ""


ROWS = [row.name for row in fields(Tactic)[1:]]
ROW_OF = {
    Certificate: "certificate",
    Listing: "listing",
    UnionOffer: "offer",
    Renewal: "offer",
    Prepare: "prepare",
    Commit: "commit",
    Decision: "decision",
}


class Strategy(NamedTuple):
    """The tactics for the ballots that a liar leads, and for the others. They alternate by turn and by ballot.

    Args:
        hasty: Whether the liars list as soon as they have n−f updates.
        slow: The honest members that train for longer, but well within the grace.
        cut: The pairs of members that never have a link. The search draws none, since the budget assumes honest links.
    """

    n: int
    liars: tuple[int, ...]
    leading: tuple[Tactic, ...]
    following: tuple[Tactic, ...]
    hasty: bool = False
    slow: tuple[int, ...] = ()
    cut: tuple[tuple[int, int], ...] = ()


class Damage(NamedTuple):
    """What a strategy achieved.

    Args:
        stalls: The number of rounds whose ballots took longer than `STALL_S`.
        blamed: The number of honest members that an honest member has charged as leaders.
        left_out: The number of honest updates that their rounds did not count.
        seconds: The time of all ballots, in each round from the last honest list to the last honest decision.
            Until all honest members have listed, a round waits for an update, which has its own budget.
        longest_s: The same for the worst round.
    """

    stalls: int
    blamed: int
    left_out: int
    seconds: float
    longest_s: float

    @property
    def harm(self):
        """Returns what a climb raises. It counts short delays too, but not the one stall that any leader may cause."""
        return self.blamed + self.left_out + self.seconds - self.longest_s


def allowed(strategy, turns):
    """Returns the number of stalls that the liars may cause together: each one in four of its turns."""
    return len(strategy.liars) * ceil(turns / 4)


class Attacked(RoundNetwork):
    """A timely network whose liars follow a strategy. Every member is the first leader of `turns` rounds."""

    _troubles, _further_rounds = ("",), ()

    def __init__(self, strategy, turns):
        n, liars = strategy.n, strategy.liars
        sweep = Sweep(n, len(liars), (n - 1) // 3, "consensus", (("sign-flip",),), (TIMELY_SCHEDULE,), n * turns)
        # The built-in attacker waits for all honest updates before it sends its own, so it could never list early.
        with patch(f"{RoundNetwork.__module__}.round_attacker", return_value=None):
            super().__init__(replace(sweep.scenario(0), placed=liars, parameters=0), 0)
        training_s = dict.fromkeys(range(n), TRAINING_S) | dict.fromkeys(strategy.slow, SLOW_TRAINING_S)
        self.speeds = Speeds(MESSAGE_S, MESSAGE_S, training_s, timely=True)
        self._delays = SteadyDelays(self.random, 0.0)
        self.strategy = strategy
        self.blamed = set()
        self.deciders = {}
        """The leader of the ballot that decided each round."""
        self._listed, self._decided, self._began, self._rounds_of, self._closed = {}, {}, {}, {}, set()
        for process in self._processes:
            if strategy.hasty and process.member in liars:
                process.rounds._patience.is_over = lambda *_: True

    def damage(self):
        self.run()
        listed = {slot: max(at.values()) for slot, at in self._listed.items() if len(at) == len(self._honest)}
        seconds = [self._decided[slot] - at for slot, at in listed.items()]
        stalls = sum(one > STALL_S for one in seconds)
        left_out = sum(len(self._honest - set(choice.origins)) for choice in self.round_checks.choices.values())
        return Damage(stalls, len(self.blamed), left_out, round(sum(seconds), 2), round(max(seconds, default=0.0), 2))

    def connect(self, one, other):
        if {(one, other), (other, one)}.isdisjoint({*self._closed, *self.strategy.cut}):
            super().connect(one, other)

    def _timely(self):
        return set(), self._plan.final  # The search has stricter bounds.

    def _perform(self, process, action):
        if process.member in self._honest:
            self._observe(process, action)
        match action:
            case _ if process.member in self._honest:
                pass
            case SetTimer(RoundTimer(slot, BallotTimer(ballot))):
                self._begin(process, slot, ballot)
            case SendRound(RoundMessage(slot, Vouch())) if self._rounds_of.get(process) != slot:
                self._rounds_of[process] = slot
                self._relink(process, slot)
            case SendRound(RoundMessage(_, Wish())):
                return
            case SendRound(RoundMessage(slot, body)) if type(body) in ROW_OF:
                ballot = getattr(body.prepared if isinstance(body, Commit) else body, "ballot", 0)
                if not isinstance(body, Certificate):
                    self._begin(process, slot, ballot)
                self._send_by(ROW_OF[type(body)], process, action, ballot)
                return
        super()._perform(process, action)

    def _observe(self, process, action):
        match action:
            case SendRound(RoundMessage(slot, Listing())):
                self._listed.setdefault(slot, {}).setdefault(process.member, self.now)
            case Keep(slot, votes) if decision := getattr(votes, "decision", None):
                self._decided[slot], self.deciders[slot] = self.now, self._leader(slot, decision.ballot)
                self.blamed |= process.rounds._leaders.budget.spent & self._honest

    def _leader(self, slot, ballot):
        return (self._network[0] + slot.step + ballot) % self.strategy.n

    def _tactic(self, slot, ballot):
        tactics = self.strategy.following if self._leader(slot, ballot) in self._honest else self.strategy.leading
        return tactics[(slot.step // self.strategy.n + ballot) % len(tactics)]

    def _when(self, row, tactic, peer, began):
        """Returns the time at which a peer gets its part of a row, or None for never."""
        sign = getattr(tactic, row)[peer : peer + 1] if peer in self._honest else NOW
        if sign in (NOW, "", NEVER):
            return None if sign == NEVER else self.now
        return max(self.now, began + tactic.moment + int(sign) * MESSAGE_S / 2)

    def _begin(self, process, slot, ballot):
        if (process, slot, ballot) not in self._began:
            self._began[process, slot, ballot] = self.now
            wish = SendRound(RoundMessage(slot, Wish(ballot + 1)), self.others(process.member))
            self._send_by("wish", process, wish, ballot)

    def _send_by(self, row, process, action, ballot):
        slot = action.message.slot
        began = self._began.get((process, slot, ballot), self.now)
        for peer in action.to:
            at = self._when(row, self._tactic(slot, ballot), peer, began)
            if at is not None:
                self._at_time(at, super()._perform, process, replace(action, to=(peer,)))

    def _relink(self, process, slot):
        for peer in sorted(self._honest):
            at = self._when("link", self._tactic(slot, 0), peer, self.now + TRAINING_S)
            if at != self.now:
                self._closed.add((process.member, peer))
                self.sever(process.member, peer)
            if at is not None:
                self._at_time(at, self._open, process, slot, peer)

    def _open(self, process, slot, peer):
        if self._rounds_of[process] == slot:
            self._closed.discard((process.member, peer))
            self.connect(process.member, peer)


def drawn_row(random, n, honest):
    """Returns a row that gives all members one time, except none, one or half of the honest ones."""
    usual, other = random.sample((NOW, NEVER, random.choice(LATE)), 2)
    some = random.sample(honest, random.choice((0, 1, 1, n // 2)))
    return "".join(other if member in some else usual for member in range(n))


def changed(random, strategy):
    """Returns the strategy with one tactic changed in a few places. That may be a new one, for every other turn."""
    role = random.choice(("leading", "leading", "following"))
    tactics = list(getattr(strategy, role))
    if len(tactics) == 1 and random.random() < 0.1:
        tactics *= 2
    index = random.randrange(len(tactics))
    honest = [member for member in range(strategy.n) if member not in strategy.liars]
    for row in random.sample(("moment", *ROWS), random.randint(1, 3)):
        value = random.choice(MOMENTS) if row == "moment" else drawn_row(random, strategy.n, honest)
        tactics[index] = replace(tactics[index], **{row: value})
    return strategy._replace(**{role: tuple(tactics)})


def drawn(random, n):
    """Returns a random strategy of f liars. They are adjacent in half of the draws, and keep no link to one member."""
    f = (n - 1) // 3
    liars = tuple(range(n - f, n) if random.random() < 0.5 else sorted(random.sample(range(n), f)))
    honest = [member for member in range(n) if member not in liars]
    unlinked = random.choice(honest)
    link = "".join(NEVER if member == unlinked else NOW for member in range(n))
    votes = {row: drawn_row(random, n, honest) for row in ("offer", "prepare", "commit", "decision", "wish")}
    silent = Tactic(link=link, prepare=NEVER * n, commit=NEVER * n, wish=NEVER * n)
    leading = Tactic(random.choice(MOMENTS), link, **votes)
    hasty, slow = random.random() < 0.5, tuple(random.sample(honest, random.randint(0, 1)))
    return Strategy(n, liars, (leading,), (silent,), hasty, slow)


def climb(seed, n, tries, turns):
    """Returns the damage and the strategy of each try. The first quarter of the tries look for a start."""
    random, tried = Random(seed), []
    for index in range(tries):
        if index <= tries // 4:
            strategy = drawn(random, n)
        else:
            strategy = changed(random, max(reversed(tried), key=lambda one: one[0].harm)[1])
        tried.append((Attacked(strategy, turns).damage(), strategy))
    return tried


def main():
    parser = argparse.ArgumentParser(prog="scripts/soak leaders", description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=4, help="the members, of which f lie (default: 4)")
    parser.add_argument("--seeds", type=int, default=10, help="how many climbs (default: 10)")
    parser.add_argument("--first-seed", type=int, default=0, help="of the first climb (default: 0)")
    parser.add_argument("--tries", type=int, default=40, help="the strategies in each climb (default: 40)")
    parser.add_argument("--turns", type=int, default=4, help="of each member, for each strategy (default: 4)")
    options = parser.parse_args()
    began, found = time.monotonic(), []
    for seed in range(options.first_seed, options.first_seed + options.seeds):
        tried = climb(seed, options.nodes, options.tries, options.turns)
        print(f"seed {seed}:", *max(tried, key=itemgetter(0)), flush=True)
        found += tried
    print(f"{len(found)} strategies in {time.monotonic() - began:.0f} s")
    print(f"{sum(bool(damage.blamed) for damage, _ in found)} of them get an honest leader charged")
    excluding = sum(bool(damage.left_out) for damage, _ in found)
    print(f"{excluding} of them get an honest update left out")
    short, strategy = max(found, key=itemgetter(0))
    long, most = Attacked(strategy, LONG_TURNS).damage(), allowed(strategy, LONG_TURNS)
    print(f"the worst, in {LONG_TURNS} turns of each liar: {long}. The budget allows {most} stalls")
    if excluding or long.left_out or long.stalls > most or short.stalls > allowed(strategy, options.turns):
        raise SystemExit(1)


if __name__ == "__main__":
    main()
