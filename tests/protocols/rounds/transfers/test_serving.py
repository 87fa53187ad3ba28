"""Each answer is charged to the asker. A new link renews nothing, and an honest member gets all that it needs."""

from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import After, Kept, RoundReceived, SendState, SendUpdate, StateReady
from p2pnode.protocols.rounds.messages import Fetch, RoundMessage, Vouch
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.protocols.rounds.sequence import Rounds
from tests.ideal import A, digest, party

N, F, ROUNDS, BURST = 7, 2, 16, 12
SLOTS = [Slot(step, TRAINING) for step in range(ROUNDS)]
NOW = Slot(ROUNDS, TRAINING)
OWN = [(slot, digest(slot, 0)) for slot in SLOTS]
OTHERS = [(slot, digest(slot, origin)) for slot in SLOTS for origin in range(1, N)]


def server():
    kept = Kept({slot: {digest(slot, origin): A for origin in range(N)} for slot in SLOTS}, dict(OWN))
    return Rounds(party(0, N, F), Plan(0, 99, {TRAINING: 5_000_000}, 80_000_000, 5.0), NOW, kept, None)


def ask(rounds, peer, requests):
    for slot, wanted in requests:
        rounds.take(RoundReceived(peer, RoundMessage(slot, Fetch(wanted))), 0.0)
    return rounds.proceed(0.0)


def served(effects):
    return [(one.slot, one.digest) for one in effects if isinstance(one, SendUpdate | SendState)]


def test_flood_gets_one_budget_on_all_its_links_and_costs_other_peers_nothing():
    rounds, answers = server(), []
    rounds.take(StateReady(NOW, A, SLOTS[0]), 0.0)
    for _ in range(5):
        rounds.connected(6)
        answers += served(ask(rounds, 6, [*OTHERS, *OWN, (NOW, A)] * 4))
    assert answers == [*OTHERS[:BURST], *OWN, (NOW, A), (NOW, A)]
    needed = [*OWN, *OTHERS[:BURST], (NOW, A)]
    assert served(ask(rounds, 5, needed)) == needed


def test_requests_beyond_the_budget_are_all_answered_in_time_though_no_round_ends():
    rounds, answers, seconds = server(), [], 0.0
    effects = ask(rounds, 6, OTHERS[: BURST + 3] * 2)
    while timers := [one for one in effects if isinstance(one, After)]:
        answers += served(effects)
        [timer] = timers
        seconds += timer.seconds
        rounds.take(timer.timer, seconds)
        effects = rounds.proceed(seconds)
    assert set(answers + served(effects)) == set(OTHERS[: BURST + 3])
    assert seconds == (BURST + 3) * 40


def test_next_round_refills_the_budget_for_what_the_peer_still_needs():
    rounds = server()
    ask(rounds, 6, OTHERS)
    rounds.take(RoundReceived(6, RoundMessage(SLOTS[-1], Vouch(A, 1))), 0.0)
    rounds.take(StateReady(Slot(ROUNDS + 1, TRAINING), A, SLOTS[0]), 0.0)
    assert served(rounds.proceed(0.0)) == OTHERS[-(N - 1) :][:2]
