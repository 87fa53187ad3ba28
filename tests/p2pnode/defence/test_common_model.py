import os
import re
import subprocess
import sys
import tracemalloc
from pathlib import Path

import blake3
import numpy as np
import pytest

from p2pnode.aggregation.gradient_sizes import Statements
from p2pnode.arrays import scratch
from p2pnode.config.consensus import RULES
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.config.round_settings import Consensus
from p2pnode.defence.common_model import CommonModel
from p2pnode.defence.stages.outer_step import Chunks
from p2pnode.defence.stages.support import FIRST_ROUNDS
from p2pnode.node.rounds.first_model import first_model, plain_rule
from p2pnode.protocols.committee import Committee
from p2pnode.training.gradient_weighting.sizes import SizeFormat
from p2pnode.updates.kernels import CHUNK, SPAN
from p2pnode.updates.payload import Claim
from tests.p2pnode.aggregation import oracle

DIGEST = "2b5dcc43084fdb10 35e1e87759f7c3fb d30f0e4bc93e1fb4 87939ec389bc3453"
"""If it changes, nodes of this release and of the last one compute different models from one genesis."""


def common(length, momentum=0.9, steps=100, average_samples=None, **options):
    training = Training(steps=steps, local_batch=1, momentum=momentum, lr=1.0, average_samples=average_samples)
    recipe = build_recipe("consensus", Committee(5, 1), **options)
    return first_model(np.zeros(length, np.float32), recipe, training, 1)


def without_priors(used):
    """Only the views read the priors."""
    return re.sub(", prior=[^)]*", "", repr(used)).encode()


def advance(model, step, numbers, claims=None):
    rows = (np.full(len(model.vector), number, np.float32) for number in numbers)
    return model.advance(step, dict(enumerate(map(model.format.encode, rows, claims or [Claim()] * 5))))


def digest_of_rounds():
    digest, length = blake3.blake3(), CHUNK + 200
    for options in (
        {"rule": "huber-mean"},
        {"codec": "sparse", "average_samples": 3.0},
        {"codec": "int8", "rule": "arc+nnm+trimmed-mean"},
        {"codec": "float32", "rule": "arc+geometric-median", "outer_momentum": 0.0},
    ):
        model = common(length, steps=4, **options)
        for step in range(4):
            bits = np.frombuffer(digest.digest(20 * length), np.uint32).reshape(5, -1) & 0x81FF_FFFF | 0x3E00_0000
            updates = {i: model.format.encode(row, Claim(1, i)) for i, row in enumerate(bits.view(np.float32))}
            for payload in updates.values():
                payload[16:24].view(np.uint32)[:] = 5  # subnormal, as a number and as a scale
            used = model.advance(step, updates)
            if "trimmed" in options.get("rule", ""):  # its shares are estimates
                used = {member: one._replace(share=None) for member, one in used.items()}
            digest.update(without_priors(used))
            digest.update(model.vector.tobytes() + model.momentum.tobytes())
    return " ".join([digest.hexdigest(8), digest_of_groups(), digest_of_accounts(), digest_of_sizes()])


def digest_of_accounts():
    digest, training = blake3.blake3(), Training(steps=9, local_batch=1, momentum=0.9, lr=1.0)
    for n, f in ((5, 1), (7, 2), (40, 13)):
        recipe = build_recipe("consensus", Committee(n, f))
        model = first_model(np.zeros(200, np.float32), recipe, training, f)
        for step in range(9):
            rows = np.frombuffer(digest.digest(200 * n), np.int8).reshape(n, -1).astype(np.float32)
            rows[:f] = -rows[f:].sum(axis=0) if step < 4 else -9 * model.momentum[:200]
            opinions = np.frombuffer(digest.digest(n * n), np.uint8).reshape(n, n) >> 3 * (np.arange(n) >= f)
            updates = {i: model.format.encode(row, Claim()) for i, row in enumerate(rows)}
            model.advance(step, updates, None, dict(enumerate(opinions.astype(np.uint8))))
            digest.update(model.vector.tobytes() + model.accounts.table.tobytes())
        assert set(model.accounts.lowered()) >= set(range(f))
    return digest.hexdigest(8)


def digest_of_sizes():
    digest, training = blake3.blake3(), Training(steps=12, local_batch=1, momentum=0.9, lr=1.0)
    form = SizeFormat([(40, 50), (50,)])
    for n, f, before in ((5, 1, ""), (7, 2, "clip=9000+"), (40, 13, "")):
        recipe = build_recipe("consensus", Committee(n, f), rule=f"{before}judged-huber-mean")
        model = first_model(np.zeros(2050, np.float32), recipe, training, f)
        for step in range(12):
            rows = np.frombuffer(digest.digest(2050 * n), np.int8).reshape(n, -1).astype(np.float32)
            codes = np.frombuffer(digest.digest(form.nbytes * n), np.uint8).reshape(n, -1) // 2
            rows[:f, -50:], codes[:, -50:] = 400, 180
            updates = {i: model.format.encode(row, Claim()) for i, row in enumerate(rows)}
            model.advance(step, updates, Statements(form.parts, dict(enumerate(codes))))
            digest.update(model.vector.tobytes())
    return digest.hexdigest(8)


def digest_of_groups():
    digest, training = blake3.blake3(), Training(steps=4, local_batch=1, momentum=0.9, lr=1.0)
    for n, f in ((7, 2), (40, 13)):
        recipe = build_recipe("consensus", Committee(n, f))
        model = first_model(np.zeros(200, np.float32), recipe, training, f)
        rows = np.frombuffer(digest.digest(200 * n), np.int8).reshape(n, -1).astype(np.float32)
        rows[:f] += rows[-1]
        used = model.advance(0, {i: model.format.encode(row, Claim()) for i, row in enumerate(rows)})
        digest.update(without_priors(used) + model.vector.tobytes())
    return digest.hexdigest(8)


@pytest.mark.long
@pytest.mark.parametrize("flush", [False, True])
def test_bits_are_fixed_even_if_the_user_flushes_subnormal_numbers(flush):
    import torch

    flushes = torch.set_flush_denormal(flush) and flush
    try:
        assert digest_of_rounds() == DIGEST
        assert (np.float32(1e-37) / np.float32(1000) == 0) == flushes
    finally:
        torch.set_flush_denormal(False)


@pytest.mark.long
def test_bits_are_the_same_with_the_oldest_instruction_set_and_other_threads():
    code = (
        "import llvmlite.binding as llvm\n"
        "llvm.get_host_cpu_name, llvm.get_host_cpu_features = lambda: 'generic', llvm.FeatureMap\n"
        "from tests.p2pnode.defence.test_common_model import digest_of_rounds\n"
        "print(digest_of_rounds())"
    )
    newer = " ".join(np.show_config("dicts")["SIMD Extensions"].get("found", ()))
    env = os.environ | {"NPY_DISABLE_CPU_FEATURES": newer, "OMP_NUM_THREADS": "3"}
    assert (
        subprocess.check_output([sys.executable, "-c", code], cwd=Path(__file__).parents[3], env=env, text=True).strip()
        == DIGEST
    )


@pytest.mark.parametrize("options", [{"outer_momentum": 0.0}, {"local_steps": 1}])
def test_without_momentum_the_aggregate_is_just_added(options):
    model = common(3, codec="float32", rule="mean", **options)
    for step in (0, 99):
        advance(model, step, [1, 2, 3, 4, 5])
    assert model.vector.tolist() == [6, 6, 6]


def test_updates_that_nearly_cancel_get_nesterovs_full_momentum():
    model, momentum, expected = common(3, codec="float32", rule="mean"), 0, 0
    for step in range(100):
        advance(model, step, [100, -100, 100, -100, 5])
        momentum = 0.95 * momentum + 1 if step else 0
        expected += 1 if step in (0, 99) else 0.7 * np.interp(step, [50, 100], [1, 0.3]) * (1 + 0.95 * momentum)
    assert model.vector == pytest.approx(expected, rel=1e-5)


@pytest.mark.long
@pytest.mark.parametrize("momentum", [0.9, 0.99])
def test_updates_that_agree_are_not_lengthened_whatever_one_member_sends(momentum):
    model = common(3, momentum, codec="float32")
    for step in range(50):
        advance(model, step, [1, 1, 1, 1, 1e30])
    assert model.vector[0] == pytest.approx(50)


@pytest.mark.long
@pytest.mark.parametrize("attack", [0, 1, -10, 10, 1e30, -1e30])
def test_one_member_can_neither_stop_the_momentum_nor_lengthen_a_step(attack):
    model = common(3, codec="float32")
    for step in range(40):
        before = model.vector.copy()
        rows = np.float32([[1, 10, 0], [1, -10, 0], [1, 0, 10], [1, 0, -10], [0, attack, 0]])
        model.advance(step, {member: model.format.encode(row, Claim()) for member, row in enumerate(rows)})
        assert np.linalg.norm(model.vector - before) < 10.06
    assert model.vector[0] - before[0] > 2


def test_largest_updates_leave_even_the_undefended_model_finite():
    model = common(3, rule="mean", outer_lr=10.0, outer_momentum=0.99)
    for step in range(50):
        advance(model, step, [3e38] * 5)
    assert 1e12 < model.vector[0] < 3e38 / 1e9


def test_abstentions_do_not_count_and_leave_no_minority_in_charge():
    model = common(3)
    assert advance(model, 0, [1, 1, 1, 9, 9], map(Claim, [0, 0, 0, 0, 1])) == {}
    assert not model.vector.any()
    assert list(advance(model, 0, [1, 1, 1, 9, 9], map(Claim, [1, 1, 0, 0, 1]))) == [0, 1, 4]
    assert 1 < model.vector[0] < 2


@pytest.mark.parametrize(("average", "share"), [(None, 1 / 5), (10.0, 15 / 55)])
def test_stated_samples_count_only_if_the_genesis_says_so(average, share):
    model = common(1, average_samples=average, codec="float32", rule="mean", outer_momentum=0.0)
    advance(model, 0, [1, 0, 0, 0, 0], [Claim(1, samples) for samples in (15, 10, 10, 10, 0)])
    assert model.vector[0] == pytest.approx(share)


def one_round(rule, f, rows, claims):
    """A model that began at zero and has added the aggregate of these updates, and the encoded updates."""
    settings, start = Consensus("float32", outer_lr=1.0, outer_momentum=0.0), np.zeros(rows.shape[1], np.float32)
    model = CommonModel(start, settings, plain_rule(rule), f, steps=1, memory=1.0, average_samples=1.0)
    updates = dict(enumerate(map(model.format.encode, rows, claims)))
    model.advance(0, updates)
    return model, updates


@pytest.mark.parametrize("f", range(1, 6))
def test_f_members_that_overstate_their_samples_together_move_a_third_of_the_model(f):
    """Each member's update is a coordinate of its own, so the model shows the weights."""
    random = np.random.default_rng(f)
    for n in (3 * f + 1, 4 * f + 3):
        samples, liars = random.integers(10**6, 2 * 10**6, n), random.choice(n, f, replace=False)
        samples[liars] = 10**15
        model, updates = one_round("mean", f, np.eye(n), [Claim(1, number) for number in samples.tolist()])
        assert model.vector[liars].sum() == pytest.approx(1 / 3, abs=1e-5)
        kept = [model.kept_of_size(member, updates) for member in range(n)]
        assert kept == pytest.approx(model.vector / (samples / samples.sum()), rel=1e-5)


@pytest.mark.long
@pytest.mark.parametrize("f", range(5))
@pytest.mark.parametrize("rule", [rule for rule in RULES if rule in oracle.ORACLES])
def test_round_follows_the_definition_of_its_rule_for_each_f(rule, f):
    random = np.random.default_rng(f)
    for q in (2 * f + 1, 3 * f + 2):
        rows = random.normal(size=(q, 6)) * random.uniform(1, 9, (q, 1))
        for name, inputs in ((rule, rows.tolist()), (f"arc+nnm+{rule}", oracle.nnm(oracle.arc(rows.tolist(), f), f))):
            expected, _ = oracle.ORACLES[rule](inputs, f)
            assert one_round(name, f, rows, [Claim()] * q)[0].vector == pytest.approx(expected, abs=1e-4)


@pytest.mark.long
@pytest.mark.parametrize("f", range(5))
def test_round_needs_an_honest_member_that_trained_and_an_honest_majority_of_inputs(f):
    for q in range(1, 3 * f + 3):
        for trained in range(q + 1):
            model, _ = one_round("mean", f, np.eye(q), [Claim(int(member >= q - trained)) for member in range(q)])
            inputs = max(trained, 2 * f + 1) if trained > f and q > 2 * f else 0
            assert np.count_nonzero(model.vector) == inputs
            assert not inputs or model.vector[q - trained :].all()


@pytest.mark.parametrize(("step", "share"), [(0, 1 / 2), (FIRST_ROUNDS, 1 / 4)])
def test_no_update_is_decoded_whole(grant, step, share):
    grant(2)
    advance(common(1), step, range(5))  # compiles
    model = common(10 * SPAN)
    updates = dict.fromkeys(range(5), model.format.encode(model.vector + 1, Claim()))
    tracemalloc.start()
    try:
        model.advance(step, updates)
        assert tracemalloc.get_traced_memory()[1] < share * model.vector.nbytes
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("hidden", [0, -1e9])
def test_one_abstention_cannot_cancel_a_round_for_which_an_honest_member_was_late(hidden):
    model = common(3, codec="float32", outer_momentum=0.0)
    assert list(advance(model, 0, [1, hidden, 1], map(Claim, [1, 0, 1]))) == [0, 2]
    assert model.vector == pytest.approx(1)


@pytest.mark.parametrize("idle", [1, 2, 3])
def test_member_that_claims_no_steps_has_no_veto_after_a_loop_has_ended(idle):
    model = common(3, codec="float32", outer_momentum=0.0)
    advance(model, 0, [1, 1] + [0] * idle, map(Claim, [1, 1] + [0] * idle))
    assert model.vector == pytest.approx(1)


def test_liar_beside_one_training_site_stays_a_minority():
    model = common(3, codec="float32", outer_momentum=0.0)
    advance(model, 0, [0, 0, 1, 1e9], map(Claim, [0, 0, 1, 1]))
    assert 0 <= model.vector[0] < 3


@pytest.mark.parametrize("rule", ["trimmed-mean", "median", "arc+nnm+trimmed-mean"])
def test_rule_on_coordinates_reports_the_site_that_it_trims_away(rule):
    model = common(2 * CHUNK + 5, rule=rule)
    rows = np.random.default_rng(0).standard_normal((5, len(model.vector)), np.float32)
    rows[4, -2000:] += 50
    used = model.advance(0, {i: model.format.encode(row, Claim()) for i, row in enumerate(rows)})
    *usual, unusual = (one.share for one in used.values())
    assert 0 <= unusual < 0.2 < 0.5 < min(usual) <= max(usual) < 2
    assert {one.share for one in advance(model, 1, [1] * 5).values()} == {None}


LARGE = 4 * SPAN + CHUNK + 200

LARGE_ROUNDS = {
    "int4": ({}, "386b19f54b17e802"),
    "int2": ({"codec": "int2"}, "bc3f96dee81c3686"),
    "trimmed": ({"codec": "int8", "rule": "nnm+trimmed-mean"}, "c5f3217992bc4505"),
    "float32": ({"codec": "float32", "outer_momentum": 0.0}, "40b5cb1424298607"),
}
"""Options, and the digests that the last release computes in one thread."""


def digest_of_large_rounds(options):
    """Round 2 is a jump."""
    model, digest = common(LARGE, steps=5, **options), blake3.blake3()
    noise = (np.frombuffer(digest.digest(4 * LARGE + 80), np.uint32) & 0x81FF_FFFF | 0x3E00_0000).view(np.float32)
    residuals = np.zeros((3, LARGE), np.float32)
    for step, size in enumerate((1, 1, 100, 100)):
        for member, residual in enumerate(residuals):
            residual += size * (noise[3 * step + member :][:LARGE] + noise[-LARGE:])
        used = model.advance(step, {i: model.format.take(each, Claim()) for i, each in enumerate(residuals)})
        digest.update(repr([one.distance for one in used.values()]).encode())
    for array in (model.vector, model.momentum, residuals):
        digest.update(array.tobytes())
    return digest.hexdigest(8)


@pytest.mark.long
@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("name", LARGE_ROUNDS)
def test_any_number_of_threads_gives_the_pinned_bits(name, threads, grant):
    grant(threads)
    options, digest = LARGE_ROUNDS[name]
    assert digest_of_large_rounds(options) == digest


@pytest.mark.long
@pytest.mark.parametrize("rule", ["huber-mean", "median"])
def test_other_rules_have_the_same_bits_with_any_number_of_threads(rule, grant):
    grant(1)
    alone = digest_of_large_rounds({"rule": rule})
    grant(3)
    assert digest_of_large_rounds({"rule": rule}) == alone


@pytest.mark.parametrize("rule", ["mean", "arc+nnm+huber-mean"])
def test_products_from_the_first_pass_move_the_model_as_those_of_the_aggregate_would(rule):
    fused, measured = (common(300, codec="float32", rule=rule) for _ in range(2))
    fused._outer._measure = None  # It needs no pass of its own.
    random = np.random.default_rng(0)
    for step in range(8):
        rows = random.normal(1, 0.7, (5, 300)) * np.c_[[1, 1, 1, 1, 1 if rule == "mean" else 1e9]]
        updates = {member: fused.format.encode(row, Claim()) for member, row in enumerate(rows)}
        measured.move(step, Chunks(fused.preview(step, updates)), np.median(np.linalg.norm(rows, axis=1)))
        fused.advance(step, updates)
    assert fused.vector == pytest.approx(measured.vector, rel=1e-6)


@pytest.mark.long
def test_each_pass_releases_what_it_has_used_of_files(released, tmp_path):
    model = common(length := 16 * SPAN)
    form = model.format
    residual, momentum = (scratch.empty(4 * length, tmp_path).view(np.float32) for _ in range(2))
    model.momentum = model._outer.momentum = momentum
    payload = scratch.empty(form.nbytes, tmp_path)
    assert form.take(residual, Claim(), payload) is payload
    assert released(residual, payload) == [1, 1]
    assert form.is_valid(payload)
    assert released(payload) == [1]
    model.advance(FIRST_ROUNDS, dict.fromkeys(range(3), payload))
    assert released(payload, momentum) == [6, 2]
