"""Whole networks keep range and contraction in the basis of the rotated trimmed mean."""

import pytest

from p2pnode.aggregation.registry import ROTATED
from p2pnode.config.recipe import build_recipe
from p2pnode.protocols.committee import Committee
from p2pnode.testbed.simulation import learners
from p2pnode.testbed.simulation.schedules import SCHEDULES
from p2pnode.testbed.simulation.sweep import Sweep, run_one
from p2pnode.testbed.simulation.trial import Trial, perform
from tests.raising import raises

ATTACKS = (("rotated=alie=10", "equivocate"), ("huge=3e38",), ("last-layer=rotated=fang",))


def broken(seeds, recipe="trimmed", nodes=5, f=1, **options):
    sweep = Sweep(nodes, f, f, recipe, ATTACKS, tuple(SCHEDULES), 4, rule=ROTATED, options=tuple(options.items()))
    return [str(one.found) for seed in seeds for one in run_one(sweep.checked(), seed).broken]


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 22), marks=pytest.mark.nightly)], ids=str)
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"slices": 3},
        {"slices": 2, "wire": "int8"},
        {"nodes": 9, "f": 2},
        {"recipe": "resam"},
        {"recipe": "circles", "nodes": 11, "circle": 8},
    ],
    ids=str,
)
def test_network_keeps_every_guarantee(settings, seeds):
    assert broken(seeds, **settings) == []


@pytest.mark.parametrize(("mutant", "guarantee"), [("trims the values", "validity"), ("keeps its own", "agreement")])
def test_simulator_notices_a_wrong_rule(monkeypatch, mutant, guarantee):
    right = learners.aggregate_received

    def wrong(rule, rows, f, own, *rest):
        return (rows[own], (own,)) if mutant == "keeps its own" else right("trimmed-mean", rows, f, own, *rest)

    monkeypatch.setattr(learners, "aggregate_received", wrong)
    assert guarantee in broken([0])[0]


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"slices": 3, "wire": "bfloat16"}], ids=str)
def test_real_models_are_aggregated_in_the_basis_of_their_layers(options):
    trial = Trial("digits", "trimmed", 5, 1, 1, ("last-layer=rotated=fang",), rule=ROTATED, options=options, steps=6)
    assert perform(trial).violations is None


@pytest.mark.parametrize(("recipe", "n", "f"), [("trimmed", 21, 5), ("jungle-rb", 7, 2)])
def test_both_trimmed_means_take_equally_many_sub_rounds(recipe, n, f):
    plain, rotated = (build_recipe(recipe, Committee(n, f), rule=rule) for rule in ("trimmed-mean", ROTATED))
    assert plain.slots(9) == rotated.slots(9) > 2


def test_consensus_refuses_the_rule():
    with raises("rule.not-reproducible"):
        build_recipe("consensus", Committee(5, 1), rule=ROTATED)


@pytest.mark.long
def test_model_is_rotated_apart_from_its_pre_conditioner(tmp_path):
    (tmp_path / "job.py").write_text(
        "import torch, p2pnode\n"
        "x = torch.randn(500, 70, generator=torch.Generator().manual_seed(0))\n"
        "data = x, x[:, :1]\n"
        "def wide(): return torch.nn.Linear(70, 1)\n"
        "task = p2pnode.task(wide, data, torch.nn.functional.mse_loss, test=data)\n"
    )
    assert (
        perform(Trial(f"{tmp_path}/job.py:task", "ipg", 5, 1, 1, ("rotated",), rule=ROTATED, steps=3)).violations
        is None
    )
