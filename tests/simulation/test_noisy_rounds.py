"""Shared noise keeps its guarantees under attacks and faults, and the simulator notices when it does not."""

from dataclasses import replace

import numpy as np
import pytest

from p2pnode.errors import ConfigError
from p2pnode.masking import coin, proof
from p2pnode.masking.payload import Payload
from p2pnode.node.rounds.masked import member, work
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.rounds.effects import SendRound
from p2pnode.protocols.rounds.messages import Choice, CoinShares
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.protocols.rounds.unmasking import Unmasking
from p2pnode.testbed.attacks.rounds.delays import HangUp
from p2pnode.testbed.simulation.cost import fault_free_cost
from p2pnode.testbed.simulation.rounds.network import RoundNetwork
from p2pnode.testbed.simulation.rounds.proposals import possible_changes
from p2pnode.testbed.simulation.sweep import (
    NOISE_ATTACKS_IN_TURN,
    NOISE_PARAMETERS_IN_TURN,
    ROUND_SCHEDULES_IN_TURN,
    Sweep,
    run_one,
)

OF_NOISE = NOISE_ATTACKS_IN_TURN[:10]
MASKED = (("secure_aggregation", True),)
SHARED = (*MASKED, ("shared_noise", True))


def sweep(attacks=OF_NOISE, schedules=ROUND_SCHEDULES_IN_TURN, nodes=5, f=1, steps=2, options=SHARED, **drawn):
    return Sweep(nodes, f, f, "consensus", attacks, schedules, steps, options=options, **drawn).checked()


def broken(seeds, *choices, **more):
    """The first broken guarantee. Each run checks the opened sums against the plain ones, bit for bit."""
    runs = sweep(*choices, **more)
    return next((one.found for seed in seeds for one in run_one(runs, seed).broken), None)


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "f", "seeds"), [(3, 0, [11]), (5, 1, range(0, 150, 17)), (9, 2, [5])])
def test_one_sum_is_opened_under_one_coin_despite_attacks_and_faults(nodes, f, seeds):
    assert broken(seeds, nodes=nodes, f=f, steps=1 if f > 1 else 2, parameters=NOISE_PARAMETERS_IN_TURN) is None


@pytest.mark.long
def test_next_network_has_the_noise_of_its_own_members():
    assert broken([0], (("steer-coin",),), changes=("expel",)) is None


@pytest.mark.long
def test_no_new_key_is_possible():
    of_the_schedule = ("fewer-steps", "batch", "rate")
    assert possible_changes(6, 1, 1, 1, shared_noise=True) == ("leave", "expel", "lower-f", "move", *of_the_schedule)
    assert "lower-f" in possible_changes(5, 0, 1, 1)
    assert "lower-f" not in possible_changes(5, 0, 1, 1, shared_noise=True), "no member is proven to equivocate"


@pytest.mark.parametrize(
    ("choices", "cause"),
    [
        ({"options": MASKED}, "the sites share no noise. Remedy: add --shared-noise"),
        ({"options": ()}, "the sites share no noise. Remedy: add --shared-noise"),
        ({"changes": ("join",)}, "shared noise allows no new key. Remedy: choose one of expel"),
        ({"nodes": 7, "f": 2}, "the masks resist only 1"),
        ({"parameters": (10**9,)}, "too many for its integers"),
    ],
)
def test_what_the_scheme_does_not_cover_is_refused(choices, cause):
    with pytest.raises(ConfigError, match=cause):
        sweep(**choices)


def test_cost_has_the_shares_of_each_pair_of_members():
    masked, shared = (
        fault_free_cost(sweep((("silent",),), steps=1, options=one).scenario(0), 3) for one in (MASKED, SHARED)
    )
    assert shared.messages - masked.messages == 5 * 4


@pytest.mark.long
def test_round_ends_although_all_shares_are_first_lost_with_their_links(monkeypatch):
    lost, perform = set(), RoundNetwork._perform

    def lossy(network, process, action):
        if isinstance(action, SendRound) and isinstance(action.message.body, CoinShares):
            first = [peer for peer in action.to if (process.member, peer) not in lost]
            lost.update((process.member, peer) for peer in first)
            action = replace(action, to=tuple(peer for peer in action.to if peer not in first))
            for peer in first:
                network._at_time(network.now, perform, network, process, HangUp(peer))
        perform(network, process, action)

    monkeypatch.setattr(RoundNetwork, "_perform", lossy)
    assert broken([0], schedules=("crash",), nodes=3, f=0, steps=1) is None
    assert lost
    lost.clear()
    never_repeats_its_shares(monkeypatch)
    assert broken([0], schedules=("crash",), nodes=3, f=0, steps=1).startswith("liveness")


def sends_shares_with_its_list(patch):
    sign_list = Rounds._list

    def early(rounds, now):
        rounds._emit(rounds.unmasking.proceed(Choice(rounds.state, tuple(sorted(rounds.round.checked.items())))))
        return sign_list(rounds, now)

    patch.setattr(Rounds, "_list", early)


def has_a_constant_coin(patch):
    patch.setattr(coin, "toss", lambda shares, updates: bytes(32))


def tosses_without_the_digests(patch):
    toss = coin.toss
    patch.setattr(coin, "toss", lambda shares, updates: toss(shares, ()))


def takes_shares_from_one_origin(patch):
    share = coin.share
    patch.setattr(coin, "share", lambda payloads, *rest: share(dict([max(payloads.items())]), *rest))


def trusts_f_members_for_a_share(patch):
    proceed = Unmasking.proceed

    def on_one_word(unmasking, choice):
        with pytest.MonkeyPatch.context() as only_here:
            only_here.setattr(unmasking, "_committee", Committee(5, 0))
            return proceed(unmasking, choice)

    patch.setattr(Unmasking, "proceed", on_one_word)


def does_not_turn(patch):
    patch.setattr(coin.Turn, "fold", lambda turn, x: sum(np.split(x.view(np.uint32), 2))[: len(turn.signs)])


def serves_the_piece_of_the_gradients_alone(patch):
    piece = work.piece

    def alone(*given):
        with pytest.MonkeyPatch.context() as only_here:
            only_here.setattr(coin.Turn, "fold", lambda turn, x: x.view(np.uint32)[: len(turn.signs)])
            return piece(*given)

    patch.setattr(work, "piece", alone)


def never_repeats_its_shares(patch):
    retransmit = Unmasking.retransmit

    def only_pieces(*given):
        return [one for one in retransmit(*given) if not isinstance(one.message.body, CoinShares)]

    patch.setattr(Unmasking, "retransmit", only_pieces)


def forgets_its_shares_in_a_restart(patch):
    begin = Unmasking.__init__

    def forgetful(unmasking, party, plan, kept, *rest):
        summed = {slot: replace(one, shares=()) for slot, one in kept.summed.items()}
        begin(unmasking, party, plan, replace(kept, summed=summed), *rest)

    patch.setattr(Unmasking, "__init__", forgetful)


def checks_only_the_proof_of_the_gradient(patch):
    def check(payload, me, seeds):
        true = []
        with pytest.MonkeyPatch.context() as only_here:
            only_here.setattr(proof, "evaluate", lambda *given: true.extend(evaluate(*given)))
            whole(payload, me, seeds)
        return true[:1] == [[proof.value_at([*payload._coefficients()[:2], payload.scheme.parts[0][1]], me)]]

    whole, evaluate = Payload.check, proof.evaluate
    patch.setattr(Payload, "check", check)


def reuses_its_noise(patch):
    draw = member._share_of_noise
    patch.setattr(member, "_share_of_noise", lambda scheme, random: draw(scheme, bytes))


def adds_half_the_noise(patch):
    draw = member._share_of_noise
    patch.setattr(member, "_share_of_noise", lambda *given: draw(*given) // 2)


def adds_no_noise_when_idle(patch):
    with_noise = member.with_noise
    patch.setattr(member, "with_noise", lambda scheme, update, z: with_noise(scheme, update, z * update.any()))


@pytest.mark.long
@pytest.mark.parametrize(
    ("mutate", "attack", "schedule", "first_seed", "steps", "guarantee"),
    [
        (sends_shares_with_its_list, "foresee-coin", "random", 1, 1, "late coin"),
        (has_a_constant_coin, "foresee-coin", "random", 0, 1, "one coin"),
        (tosses_without_the_digests, "foresee-coin", "random", 0, 1, "one coin"),
        (takes_shares_from_one_origin, "foresee-coin", "random", 0, 1, "one coin"),
        (trusts_f_members_for_a_share, "steer-coin", "random", 0, 4, "one coin"),
        (does_not_turn, "aimed-noise", "random", 0, 1, "one sum"),
        (serves_the_piece_of_the_gradients_alone, "no-noise", "random", 0, 1, "exact sum"),
        (never_repeats_its_shares, "steer-coin", "starve-one", 0, 2, "no veto"),
        (forgets_its_shares_in_a_restart, "steer-coin", "power-cut", 6, 2, "no veto"),
        (checks_only_the_proof_of_the_gradient, "false-length", "timely", 0, 2, "bound"),
        (reuses_its_noise, "silent", "random", 0, 1, "fresh noise"),
        (adds_half_the_noise, "silent", "random", 0, 12, "fresh noise"),
        (adds_no_noise_when_idle, "silent", "random", 0, 2, "fresh noise"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_simulator_notices_the_mutant(monkeypatch, mutate, attack, schedule, first_seed, steps, guarantee):
    mutate(monkeypatch)
    found = broken(range(first_seed, first_seed + 20), ((attack,),), (schedule,), steps=steps)
    assert str(found).partition(":")[0] == guarantee, found
