"""Secure aggregation keeps its guarantees under attacks and faults, and the simulator notices when it does not."""

from dataclasses import replace

import pytest

from p2pnode.masking.payload import Payload
from p2pnode.masking.scheme import KEY_BYTES, Scheme
from p2pnode.masking.seeds import Sender
from p2pnode.node.rounds.masked import member
from p2pnode.node.rounds.masked.work import MaskedWork
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.rounds.unmasking import Unmasking
from p2pnode.testbed.simulation.rounds.masks import MaskChecker
from p2pnode.testbed.simulation.schedules import SCHEDULES, TIMELY_SCHEDULE
from p2pnode.testbed.simulation.sweep import MASK_ATTACKS_IN_TURN, PARAMETERS_IN_TURN, Sweep, run_one

OF_MASKS = MASK_ATTACKS_IN_TURN[:10]
ALL_SCHEDULES = (*SCHEDULES, TIMELY_SCHEDULE)


def broken(seeds, attacks=OF_MASKS, schedules=ALL_SCHEDULES, nodes=5, f=1, steps=2, **drawn):
    """The first broken guarantee. Each run checks the opened sums against the plain ones, bit for bit."""
    sweep = Sweep(nodes, f, f, "consensus", attacks, schedules, steps, options=(("secure_aggregation", True),), **drawn)
    return next((one.found for seed in seeds for one in run_one(sweep.checked(), seed).broken), None)


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "f", "seeds"), [(3, 0, range(6)), (5, 1, range(0, 100, 3)), (9, 2, [6, 10])])
def test_one_exact_and_bounded_sum_is_opened_under_attacks_and_faults(nodes, f, seeds):
    assert broken(seeds, nodes=nodes, f=f, parameters=PARAMETERS_IN_TURN) is None


@pytest.mark.long
def test_simulated_attacker_sends_real_bytes_for_a_nominal_model():
    options = (("secure_aggregation", True),)
    sweep = Sweep(
        5, 1, 1, "consensus", (("huge", "false-piece"),), ("random",), 1, options=options, parameters=(10**6,)
    )
    assert 0 < run_one(sweep, 0).sent_bytes < 10**6


@pytest.mark.long
def test_next_network_opens_its_sums_with_its_own_indices():
    assert broken([0], (("false-seeds", "false-piece"),), changes=("replace",)) is None


def takes_one_signature_too_few(patch):
    patch.setattr(Committee, "masked_echo_quorum", lambda committee, t: committee.f + 2 * t)


def sums_with_one_signature_too_few(patch):
    takes_one_signature_too_few(patch)
    patch.setattr(MaskChecker, "said", lambda *_: None)


def checks_only_its_seeds(patch):
    patch.setattr(Payload, "check", lambda payload, me, seeds: len(seeds) == len(payload.scheme.held_by(me)))


def echoes_without_any_true_seed(patch):
    check = Payload.check
    patch.setattr(Payload, "check", lambda payload, me, seeds: not seeds or check(payload, me, seeds))


def passes_on_all_its_seeds(patch):
    def seal(payload, seeds, asker, public_key, random):
        sender, content = Sender(random(KEY_BYTES), payload.place), b"".join(bytes([k]) + seeds[k] for k in seeds)
        return sender.public_key + sender.box("answer", content, asker, public_key)

    patch.setattr(Payload, "seal", seal)


def opens_the_sum_without_its_own_update(patch):
    sum_masks = MaskedWork._sum_masks

    def of_the_others(work, job):
        others = tuple(one for one in job.choice.updates if one[0] != work.member.me)
        return sum_masks(work, replace(job, choice=replace(job.choice, updates=others)))

    patch.setattr(MaskedWork, "_sum_masks", of_the_others)


def trusts_one_member_for_a_piece(patch):
    wanted = Unmasking.wanted

    def on_one_word(unmasking):
        unmasking._committee = Committee(5, 0)
        return wanted(unmasking)

    patch.setattr(Unmasking, "wanted", on_one_word)


def reuses_its_masks(patch):
    mask = member.mask

    def as_in_round_zero(scheme, place, x, keys, random, out):
        return mask(scheme, place, x, keys, random=bytes, out=out)

    patch.setattr(member, "mask", as_in_round_zero)
    patch.setattr("p2pnode.masking.scheme.Place.__bytes__", lambda place: bytes([place.origin]))


def opens_any_two_updates(patch):
    patch.setattr(Scheme, "least_summed", 2)
    take = member.MaskingMember.masked
    patch.setattr(member.MaskingMember, "masked", lambda one, step, u, *rest: take(one, step, u * (one.me < 2), *rest))


@pytest.mark.parametrize(
    ("mutate", "attack", "guarantees"),
    [
        (takes_one_signature_too_few, "false-length", "quorum"),
        (sums_with_one_signature_too_few, "false-length", "bound"),
        (checks_only_its_seeds, "out-of-range", "bound"),
        (echoes_without_any_true_seed, "false-seeds", "no veto"),
        (passes_on_all_its_seeds, "two-sums", "secrecy"),
        (opens_the_sum_without_its_own_update, "two-sums", "one sum"),
        (trusts_one_member_for_a_piece, "false-piece", "exact sum"),
        (reuses_its_masks, "silent", "fresh masks"),
        (opens_any_two_updates, "silent", "one sum"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_simulator_notices_the_mutant(monkeypatch, mutate, attack, guarantees):
    mutate(monkeypatch)
    found = broken(range(20), (tuple(attack.split(",")),))
    assert str(found).partition(":")[0] in guarantees.split("|"), found
