"""Attacks on vectors reach the rule of consensus in every round, and know what it will compute."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from p2pnode.defence.common_model import CommonModel
from p2pnode.testbed.attacks import line_search, vector_attacks
from p2pnode.testbed.attacks.registry import ON_VECTORS, SCOPES
from p2pnode.testbed.attacks.rounds import masks
from p2pnode.testbed.experiments.grid import Options, TrialSettings
from p2pnode.testbed.simulation.trial import perform
from p2pnode.updates.payload import Claim, UpdateFormat

pytestmark = pytest.mark.long


NODES, STEPS = 5, 3
INVALID = {"nan", "inf", "wrong-length"}


def rounds_under(attack, monkeypatch, rule=None, steps=STEPS, **options):
    """The updates that counted in each round, and the change of the model."""
    seen, advance = {}, CommonModel.advance

    def record(model, step, updates, *stated):
        before = model.vector.copy()
        counted = advance(model, step, updates, *stated)
        seen.setdefault(step, (np.stack([model.format.decode(updates[one]) for one in counted]), model.vector - before))
        return counted

    monkeypatch.setattr(CommonModel, "advance", record)
    options = Options(local_steps=1, **options)
    settings = TrialSettings(
        recipe="consensus", nodes=NODES, byzantine=1, attack=attack, rule=rule, steps=steps, options=options
    )
    assert perform(settings.trial()).violations is None
    return list(seen.values())


# The simulator has no sets, and an attacker in rounds knows no layers.
@pytest.mark.parametrize("attack", sorted(set(ON_VECTORS) - {"false-alarms", *SCOPES}))
def test_valid_false_updates_count_in_every_round(attack, monkeypatch):
    assert [len(updates) for updates, _ in rounds_under(attack, monkeypatch)] == [NODES - (attack in INVALID)] * STEPS


def test_search_predicts_the_step_that_the_nodes_take(monkeypatch):
    contexts, search = [], line_search.searched_a_little
    monkeypatch.setattr(line_search, "searched_a_little", lambda context: contexts.append(context) or search(context))
    rounds = rounds_under("alie=search", monkeypatch, codec="float32", rule="huber-mean")
    for context, (updates, change) in zip(contexts, rounds, strict=True):
        predicted = line_search.displacement(context, torch.from_numpy(updates[-1]))
        assert predicted == pytest.approx(np.linalg.norm(change - updates[:-1].mean(0)), rel=1e-3)


def test_attacker_foresees_the_default_rule_with_its_norms_accounts_and_last_round(monkeypatch):
    real, stand_in = [], []

    def attack(context):
        false = -3 * context.honest.mean(dim=0)
        line_search.aggregate_with(context, -false)  # A rehearsal must leave no trace.
        real.append(line_search.aggregate_with(context, false).numpy())
        stand_in.append(line_search.aggregate_with(replace(context, aggregator=None), false).numpy())
        return false

    monkeypatch.setattr(line_search, "searched_a_little", attack)
    changes = np.stack([change for _, change in rounds_under("alie=search", monkeypatch, steps=10, codec="float32")])
    assert abs(real - changes).max() < 1e-6 < 1e-4 < abs(stand_in - changes).max()


@pytest.mark.parametrize(("recipe", "nodes"), [("consensus", 7), ("trimmed", 9)])
def test_colluders_know_their_ranks_and_the_length_of_the_run(recipe, nodes, monkeypatch):
    known = set()
    monkeypatch.setattr(vector_attacks, "Mimic", lambda: lambda one: known.add((one.rank, one.steps)) or -one.honest[0])
    perform(TrialSettings(recipe=recipe, nodes=nodes, byzantine=2, attack="mimic", steps=2).trial())
    assert known == {(0, 2), (1, 2)}


def test_update_that_claims_no_steps_is_valid_and_the_model_still_moves(monkeypatch):
    claims, advance = [], CommonModel.advance

    def record(model, step, updates, *stated):
        before, counted = model.vector.copy(), advance(model, step, updates, *stated)
        claims.append(([model.format.claim(one).steps for one in updates.values()], (model.vector != before).any()))
        return counted

    monkeypatch.setattr(CommonModel, "advance", record)
    options = Options(local_steps=1)
    perform(
        TrialSettings(recipe="consensus", nodes=4, byzantine=1, attack="zero-steps", steps=1, options=options).trial()
    )
    assert claims == [([1, 1, 1, 0], True)] * 4


def private_trial(attack, **options):
    options = Options(local_steps=1, **options)
    settings = TrialSettings(
        recipe="consensus", nodes=NODES, byzantine=1, attack=attack, steps=STEPS, privacy=0.1, options=options
    )
    assert perform(settings.trial()).violations is None


@pytest.mark.parametrize(("attack", "least", "most"), [("label-flip", 0, 0.1), ("false-labels", 0.5, 100)])
def test_private_attacker_sends_no_noise_and_false_labels_take_its_length(attack, least, most, monkeypatch):
    lengths, advance = [], CommonModel.advance

    def record(model, step, updates, *stated):
        lengths.append([np.linalg.norm(model.format.decode(updates[one])) for one in sorted(updates)])
        return advance(model, step, updates, *stated)

    monkeypatch.setattr(CommonModel, "advance", record)
    private_trial(attack)
    assert lengths
    assert all(least < false / np.median(honest) < most for *honest, false in lengths)


def test_masked_false_labels_fill_the_bound_however_long_the_noise_is(monkeypatch):
    sent, rounded = [], masks.rounded

    def record(scheme, vector, bound, random):
        sent.append((np.linalg.norm(vector), bound))
        return rounded(scheme, vector, bound, random)

    monkeypatch.setattr(masks, "rounded", record)
    monkeypatch.setattr(line_search, "BLIND_FACTOR", 1.0)
    private_trial("false-labels", secure_aggregation=True)
    assert len(sent) == STEPS
    assert [length for length, _ in sent[1:]] == pytest.approx([bound for _, bound in sent[1:]], rel=1e-4)


@pytest.mark.parametrize(
    ("recipe", "options", "gathered"),
    [
        ("trimmed", {}, 7),
        ("trimmed", {"patience": 0.0}, 6),
        ("monna", {}, 6),
        ("monna", {"gather": "all"}, 7),
        ("redundant", {"redundancy": 2}, 5),
        ("consensus", {"local_steps": 1}, 7),
    ],
)
def test_searches_aim_at_as_many_vectors_as_the_nodes_await(recipe, options, gathered, monkeypatch):
    known = set()
    monkeypatch.setattr(line_search, "longest_own", lambda one: known.add(one.gathered) or one.own.clone())
    settings = TrialSettings(recipe=recipe, byzantine=1, attack="false-labels", steps=2, beyond_the_bound=True)
    perform(replace(settings.trial(), options=options))
    assert known == {gathered}


def test_false_update_overstates_its_samples_where_the_members_state_any(monkeypatch):
    samples, advance, take = [], CommonModel.advance, UpdateFormat.take

    def record(model, step, updates, *stated):
        samples.append([model.format.claim(updates[one]).samples for one in sorted(updates)])
        return advance(model, step, updates, *stated)

    monkeypatch.setattr(CommonModel, "advance", record)
    monkeypatch.setattr(UpdateFormat, "take", lambda form, update, _, *rest: take(form, update, Claim(1, 9), *rest))
    options = Options(local_steps=1)
    perform(TrialSettings(recipe="consensus", nodes=4, byzantine=1, attack="ipm", steps=1, options=options).trial())
    assert samples[0] == [9, 9, 9, 10**12]
