"""A member asks further holders when the first ones make no progress, and only then."""

from math import inf

import pytest

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import After
from p2pnode.protocols.rounds.transfers.downloads import STATE, Downloads, Source
from p2pnode.protocols.rounds.transfers.pace import DownloadSpeeds
from tests.ideal import A, B, digest

SLOT, MB, TICK_S = Slot(0, 1), 1_000_000, 0.1


class Asker:
    """`Downloads` with a clock. Each peer sends its answers in their order, at its rate. None never begins."""

    def __init__(self, n=4):
        self.downloads = Downloads(Committee(n, (n - 1) // 3), lambda *_: 0)
        self.now, self.timers, self.queues, self.filled = 0.0, [], {}, {}

    def fetch(self, holders, nbytes, rate, seconds=inf):
        """Returns the seconds until all has arrived, and the peers that were asked. `rate` takes peer and bytes."""
        wanted = {name: [Source(peer, SLOT, name, nbytes) for peer in peers] for name, peers in holders.items()}
        began, asked, self.queues, self.filled = self.now, [], {}, {}
        while wanted and self.now - began < min(seconds, 1000):
            for effect in self.downloads.want(wanted, self.now):
                if isinstance(effect, After):
                    self.timers.append((self.now + effect.seconds, effect.timer.what))
                else:
                    asked += effect.to
                    self.queues.setdefault(effect.to[0], []).append(effect.message.body.digest)
            self.now += TICK_S
            for peer, queue in self.queues.items():
                if queue and (speed := rate(peer, self.filled.get(peer, 0))) is not None:
                    self.send(Source(peer, SLOT, queue[0], nbytes), int(speed * TICK_S), wanted)
            for timer in [timer for timer in self.timers if timer[0] <= self.now]:
                self.timers.remove(timer)
                self.downloads.expired(timer[1])
        self.downloads.want({}, self.now)
        return self.now - began, asked

    def send(self, source, nbytes, wanted):
        peer = source.peer
        if peer not in self.filled:
            self.downloads.admits(source)
        self.filled[peer] = self.filled.get(peer, 0) + nbytes
        if self.filled[peer] < source.nbytes:
            self.downloads.progressed(peer, source.digest, self.filled[peer], self.now)
            return
        self.downloads.arrived(source.digest, self.now)
        wanted.pop(source.digest, None)
        del self.filled[peer], self.queues[peer][0]

    def usual_round(self, peers, nbytes, rate):
        self.fetch({digest(peer): [peer] for peer in peers}, nbytes, lambda *_: rate)
        self.now += 10


def test_timers_alone_lead_to_the_next_holder_after_a_head_without_bytes():
    downloads, seconds = Downloads(Committee(4, 1), lambda *_: 0), 0.0
    wanted = {A: [Source(peer, SLOT, A, 5 * MB) for peer in (3, 0, 1)]}
    _, *effects = downloads.want(wanted)
    assert downloads.admits(wanted[A][0])
    while isinstance(effects[0], After):
        seconds += effects[0].seconds
        effects = downloads.expired(effects[0].timer.what) + downloads.want(wanted)
    assert (seconds, effects[0].to) == (0.5, (0,))


@pytest.mark.parametrize(
    ("rate", "lost_s"),
    [
        (lambda _: None, 0.3),
        (lambda _: 0, 0.5),
        (lambda _: 10, 0.5),
        (lambda _: 10 * MB, 0.7),
        (lambda filled: 100 * MB * (filled < 480 * MB), 5.8),
    ],
    ids=["silent", "head only", "a byte at a time", "a tenth of the usual rate", "stops before the end"],
)
def test_holder_that_fails_costs_a_short_time_once_whatever_the_size(rate, lost_s):
    asker = Asker()
    asker.usual_round((1, 2), 500 * MB, 100 * MB)

    def rates(peer, filled):
        return rate(filled) if peer == 3 else 100 * MB

    assert asker.fetch({A: (3, 1, 2)}, 500 * MB, rates) == (pytest.approx(5 + lost_s, abs=0.21), [3, 1])
    assert asker.fetch({B: (3, 1, 2)}, 500 * MB, rates) == (pytest.approx(5), [1])
    asker.downloads.refill()
    assert asker.fetch({digest("c"): (3, 1, 2)}, MB, lambda *_: 100 * MB)[1] == [3]


def test_origin_without_a_budget_is_not_waited_for_once_others_can_be_asked():
    downloads = Downloads(Committee(4, 1), lambda *_: 0)
    downloads.budget.charge(3)
    sources = [Source(peer, SLOT, A, MB) for peer in (3, 1)]
    assert [one.to for one in downloads.want({A: sources[:1]}) + downloads.want({A: sources})] == [(3,), (1,)]


@pytest.mark.parametrize(("n", "waves"), [(4, 1), (13, 3), (25, 4), (127, 6)])
def test_f_silent_holders_in_a_row_cost_log_f_pauses(n, waves):
    f = (n - 1) // 3
    seconds, asked = Asker(n).fetch({A: range(1, n)}, MB, lambda peer, _: None if peer <= f else 100 * MB)
    assert (seconds, len(asked)) == (pytest.approx(0.3 * waves + TICK_S), f + 1)


def test_pauses_for_a_state_do_not_grow():
    seconds, asked = Asker(25).fetch({STATE: range(1, 25)}, MB, lambda peer, _: None if peer <= 8 else 100 * MB)
    assert (seconds, len(asked)) == (pytest.approx(8 * 2, abs=1), 9)


def test_slow_link_that_all_transfers_share_causes_no_second_request():
    """At 20 Mbit/s, each of eight transfers is far slower than those that had the link for themselves."""
    asker, peers = Asker(25), range(1, 25)
    for peer in peers:
        asker.usual_round([peer], MB, 2.5 * MB)
    holders = {digest("next", peer): (peer, *peers) for peer in peers[:8]}
    assert asker.fetch(holders, MB, lambda *_: 2.5 * MB / 8)[1] == list(peers[:8])


def test_answer_that_waits_behind_another_of_the_same_holder_is_not_overdue():
    assert Asker().fetch({A: (1, 2), B: (1, 3)}, 10 * MB, lambda *_: MB) == (pytest.approx(20), [1, 1])


def test_holder_that_hangs_up_again_and_again_gives_no_hope():
    downloads, hopes = Downloads(Committee(4, 1), lambda *_: 0), []
    for _ in range(5):
        downloads.want({A: [Source(3, SLOT, A, MB)]})
        hopes.append(downloads.updates_are_coming(0.0))
        downloads.interrupted(3)
    assert hopes == [True] * 3 + [False] * 2


def asked_peers(downloads, wanted, now=0.0):
    return [peer for effect in downloads.want(wanted, now) if not isinstance(effect, After) for peer in effect.to]


def test_refused_request_is_repeated_only_on_a_new_link():
    downloads, wanted = Asker().downloads, {A: [Source(1, SLOT, A, MB)]}
    assert asked_peers(downloads, wanted) == [1]
    downloads.refused(1, B)
    assert downloads.requests == wanted[A]
    downloads.refused(1, A)
    downloads.interrupted(1, B)
    assert asked_peers(downloads, wanted) == downloads.requests == []
    downloads.interrupted(1)
    assert asked_peers(downloads, wanted) == [1]


def test_only_the_requested_bytes_of_the_asked_peer_are_admitted():
    downloads, source = Asker().downloads, Source(1, SLOT, A, MB)
    downloads.want({A: [source]}, 0.0)
    others = Source(2, SLOT, A, MB), Source(1, Slot(1, 1), A, MB), Source(1, SLOT, B, MB), Source(1, SLOT, A, MB + 1)
    assert not any(map(downloads.admits, others))
    assert not downloads.incoming
    assert downloads.admits(source)


@pytest.mark.parametrize(("slow", "seconds"), [(2, 2.0), (3, 30.0)])
def test_timeout_grows_only_if_more_than_f_peers_answer_slowly(slow, seconds):
    speeds = DownloadSpeeds(Committee(7, 2))
    for peer in range(1, 7):
        speeds.answered(peer, 5.0 if peer <= slow else 0.01)
    assert speeds.timeout(2.0) == seconds
