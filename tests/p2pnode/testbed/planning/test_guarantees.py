"""Only what has a proof is called proven, whatever the options."""

import pytest

from p2pnode.aggregation import RULES
from p2pnode.config.consensus import JUDGED_RULE
from p2pnode.config.genesis import Training
from p2pnode.config.recipe import build_recipe
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.protocols.committee import Committee
from p2pnode.testbed.planning.guarantees import guarantees


def status(claim, recipe, n=8, f=1, training=None, **options):
    committee = Committee(n, f)
    found = guarantees(build_recipe(recipe, committee, **options), committee, training)
    kinds = ("proven", "assumed", "measured")
    return "+".join(kind for kind in kinds if claim in [one.name for one in getattr(found, kind)])


def test_three_rules_have_a_proof_of_contraction_and_the_others_still_start():
    rules = RULES.keys() - {"mean", JUDGED_RULE}
    found = {rule: status("contraction", "trimmed", rule=rule) for rule in rules}
    assert {rule for rule in found if found[rule] != "measured"} == {
        "trimmed-mean",
        "rotated-trimmed-mean",
        "judged-trimmed-mean",
        "minimum-diameter",
        "nearest-neighbour",
    }


def test_only_the_published_learner_has_a_proof_of_convergence():
    proven = [name for name in RECIPES if status("convergence", name, f=int(name != "dsgd")) == "proven"]
    assert proven == ["jungle-rb", "jungle-mda"]


@pytest.mark.parametrize(
    ("claim", "recipe", "options", "before", "after"),
    [
        ("contraction", "trimmed", {"rule": "nnm+trimmed-mean"}, "proven", "measured"),
        ("contraction", "circles", {"n": 1000}, "proven", "measured"),
        ("contraction", "ce", {"rule": "trimmed-mean"}, "measured", "proven"),
        ("contraction", "ce", {"rule": "trimmed-mean", "n": 4}, "measured", "measured"),
        ("consistency", "trimmed", {"broadcast": "plain"}, "proven", ""),
        ("convergence", "jungle-rb", {"rounds": 1}, "proven", "measured"),
        ("robustness", "resam", {"rule": "phocas"}, "proven", "measured"),
        ("robustness", "trimmed", {"f": 0}, "proven", ""),
        ("robustness", "consensus", {"rule": "mean"}, "measured", ""),
        ("no false vectors", "consensus", {"rule": "mean"}, "", "assumed"),
        ("small rounding", "trimmed", {"wire": "int8"}, "", "assumed"),
        ("small rounding", "consensus", {"codec": "float32"}, "assumed", ""),
        ("one sub-round suffices", "monna", {"n": 11}, "assumed", ""),
    ],
)
def test_claims_follow_the_options(claim, recipe, options, before, after):
    assert (status(claim, recipe), status(claim, recipe, **options)) == (before, after)


@pytest.mark.parametrize(
    ("claim", "recipe", "options", "setting"),
    [
        *(("convergence", "jungle-rb", {}, name) for name in ("momentum", "clip", "clip_samples", "average_samples")),
        ("robustness", "consensus", {"rule": "nnm+geometric-median"}, "average_samples"),
    ],
)
def test_claims_follow_the_training(claim, recipe, options, setting):
    plain = Training(steps=1, local_batch=1, momentum=0, lr=0.1)
    both = plain, plain.model_copy(update={setting: 0.5})
    assert [status(claim, recipe, training=one, **options) for one in both] == ["proven", "measured"]
