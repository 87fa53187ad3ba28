"""Runs the real code of the three honest members from given states until all decide, while the liar is silent.

A run conjures no honest message. It begins with no message in flight, so the members must recover by `retransmit`, by
their own timers and by their own wishes. Time is simulated, and every message takes the same delay.
"""

import heapq
from itertools import count, permutations

from p2pnode.protocols.ballots import BallotTimer
from tests.search.ballots_inputs import F, leader
from tests.search.ballots_member import Effects
from tests.search.graph import Broken

SLOW_DELAY_S, SLOW_BALLOTS = 10.0, 80
"""A delay beyond the time of the first ballots, and a ballot whose time has grown to twelve such delays."""

EVENTS_MAX = 10_000
"""A run that handles more events fails: its members send without an end."""


class Run:
    """One schedule of the honest members.

    Args:
        states: one `Local` for each honest member.
        fresh: the first ballot in which these states know of no message.
        variant: the number of the stray messages that the liar sends to each member before it falls silent, or None.
        is_slow: whether messages take `SLOW_DELAY_S`. Otherwise they take just under a twelfth of the first ballot,
            and the first fresh ballot with an honest leader must decide.
    """

    def __init__(self, search, states, fresh, variant=None, *, is_slow=False):
        self.search, self.states = search, states
        self.delay = SLOW_DELAY_S if is_slow else search.ballot_seconds / 12.1
        self.last_ballot = SLOW_BALLOTS if is_slow else self._first_honest(fresh)
        self.now, self.events, self.order, self.handled = 0.0, [], count(), 0
        self.protocols, self.decided, self.entered = {}, {}, {}
        self.is_connected = False
        for member, local in zip(search.members, states, strict=True):
            self.protocols[member.me], effects = member.revive(local)
            self._perform(member.me, effects)
        for me, event in search.events_for_progress(states, variant):
            self._feed(me, None, event)
        for me in self.protocols if variant is not None else ():
            for message in search.inputs.strays[variant]:
                self._feed(me, search.liar, message)
        self._connect()

    def finish(self):
        """Goes on until all have decided. Raises `Broken` if they do not, or do so in too late a ballot."""
        while len(self.decided) < len(self.protocols):
            self.advance()
        if len(set(self.decided.values())) > 1:
            raise self._broken("agreement", "the members decide differently once messages arrive")

    def advance(self):
        """Handles the next event."""
        if not self.events or self.handled > EVENTS_MAX:
            raise self._broken("progress", f"only members {sorted(self.decided)} decide")
        self.now, _, me, sender, event = heapq.heappop(self.events)
        self.handled += 1
        self._feed(me, sender, event)
        if self.protocols[me].ballot > self.last_ballot:
            raise self._broken("progress", f"ballot {self.last_ballot} does not decide, although its leader is honest")

    def break_links(self, *, timers_expire):
        """Loses all messages in flight. If timers expire before the links are back, the present ballot may fail."""
        self.is_connected = False
        self.events = sorted(one for one in self.events if isinstance(one[-1], BallotTimer))
        if timers_expire:
            self.last_ballot = self._first_honest(max(one.ballot for one in self.protocols.values()) + 2)
            while self.events:
                self.advance()
        self._connect()

    def _connect(self):
        self.is_connected = True
        for me, peer in permutations(self.protocols, 2):
            effects = Effects()
            self.search.retransmit(self.protocols[me], peer, effects)
            self._perform(me, effects)

    def _feed(self, me, sender, event):
        protocol, effects = self.protocols[me], Effects()
        ballot = protocol.ballot
        self.search.feed(protocol, sender, event, effects)
        if protocol.ballot != ballot:
            self.entered[me] = self.now
        # The locks of all honest members need up to three delays to reach a new leader. A silent liar cannot exploit a
        # shorter wait, so the run checks the wait itself.
        is_hasty = protocol.ballot > F and me in self.entered and self.now < self.entered[me] + 3 * self.delay
        if is_hasty and self.delay < SLOW_DELAY_S and any(self.search.is_offer(one) for one, _ in effects.sent):
            raise self._broken("progress", f"member {me} offers before the locks of others can have arrived")
        self._perform(me, effects)

    def _perform(self, me, effects):
        if blamed := set(effects.blamed).intersection(self.protocols):
            raise self._broken("no honest member is blamed", f"member {me} reports {blamed}")
        if effects.decision is not None:
            self.decided[me] = effects.decision.change
        for one in effects.timers:
            heapq.heappush(self.events, (self.now + one.seconds, next(self.order), me, None, one.timer))
        for message, receivers in effects.sent if self.is_connected else ():
            for peer in self.protocols:
                if peer != me and (receivers is None or peer in receivers):
                    heapq.heappush(self.events, (self.now + self.delay, next(self.order), peer, me, message))

    def _first_honest(self, ballot):
        ballot = max(ballot, self.search.first_to_decide())
        return ballot + (leader(ballot) == self.search.liar)

    def _broken(self, guarantee, detail):
        histories = [member.history(local) for member, local in zip(self.search.members, self.states, strict=True)]
        return Broken(guarantee, "\n    ".join([f"{detail}, in a run from", *histories]))


def check_outages(search):
    """Runs from the first state over a slow network, and with an outage of all links after each event in turn."""
    states = [member.first for member in search.members]
    Run(search, states, 0, is_slow=True).finish()
    for variant in range(len(search.inputs.strays)):
        Run(search, states, 0, variant).finish()
    whole = Run(search, states, 0)
    whole.finish()
    for events in range(whole.handled):
        for timers_expire in (False, True):
            run = Run(search, states, 0)
            for _ in range(events):
                run.advance()
            run.break_links(timers_expire=timers_expire)
            run.finish()
