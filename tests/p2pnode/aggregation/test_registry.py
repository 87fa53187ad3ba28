import subprocess
import sys

import pytest
import torch

from p2pnode.aggregation import PRE_AGGREGATIONS, RULES, aggregate, aggregate_with_info, find
from p2pnode.errors import ConfigError

PARTS = {**RULES, **PRE_AGGREGATIONS}


def test_settings_can_be_checked_without_importing_torch():
    code = (
        "import sys, p2pnode.aggregation as a, p2pnode.testbed.attacks.registry as b;"
        "rule = a.find('nnm+cwtm'); rule.bounds['plain'].least(2); rule.check(9, 2); rule.kappa(9, 2);"
        "b.check_attacks(['alie=search', 'strongest']); sys.exit('torch' in sys.modules or 'numpy' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


# Names.


@pytest.mark.parametrize(
    ("name", "canonical"),
    [
        ("CWMED", "median"),
        ("Trimmed_Mean", "trimmed-mean"),
        (" trmean ", "trimmed-mean"),
        ("nearest neighbour averaging", "nearest-neighbour"),
        ("NNM + Trimmed Mean", "nnm+trimmed-mean"),
        ("ARC+nnm+Krum", "arc+nnm+krum"),
        ("nearest_neighbor_mixing+gm", "nnm+geometric-median"),
        ("clipping = 2.5 + average", "clip=2.5+mean"),
        ("clip=3.0+mean", "clip=3+mean"),
        ("clip=2+mean", "clip+mean"),  # the default
        ("bucketing=1+mean", "bucketing=1+mean"),
        ("bucketing=2+median", "bucketing+median"),
        ("multi-krum=3", "multi-krum=3"),
        ("centred-clipping=1e1", "centred-clipping=10"),
        ("centred-clipping=100,1", "centred-clipping"),
        ("cc=100, 3", "centred-clipping=100,3"),
        ("scc=0.5", "self-centred-clipping=0.5"),
    ],
)
def test_every_spelling_has_one_canonical_name(name, canonical):
    assert find(name).name == canonical
    assert find(canonical) == find(name)


def test_every_alias_names_one_part():
    names = [name for part in PARTS.values() for name in (part.name, *part.aliases)]
    assert len(names) == len(set(names))
    for rule in RULES.values():
        assert all(find(alias.upper().replace("-", "_")) == rule for alias in rule.aliases)


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "wanted"),
    [
        ("trimed-mean", "unknown aggregation rule 'trimed-mean' (did you mean 'trimmed-mean'?). Remedy: choose one of"),
        ("xyzzy", "unknown aggregation rule 'xyzzy'. Remedy: choose one of mean, median, trimmed-mean"),
        ("xyzzy", "smallest-maximum-eigenvalue, or install the plug-in that provides it"),
        ("", "unknown aggregation rule ''. Remedy: "),
        ("nmm+krum", "unknown pre-aggregation 'nmm' in 'nmm+krum' (did you mean 'nnm'?). Remedy: choose one of nnm, b"),
        ("nnm++krum", "unknown pre-aggregation '' in 'nnm++krum'. Remedy: "),
        ("nnm", "'nnm' is no aggregation rule. Remedy: put a rule after it, as nnm+median"),
        ("krum+nnm", "'krum' in 'krum+nnm' is no pre-aggregation. Remedy: put it last"),
        ("median=3", "median=3: it takes no number. Remedy: remove"),
        ("multi-krum=3,4", "multi-krum=3,4: it takes m, how many are averaged"),
        ("multi-krum=2.5", "multi-krum=2.5: not how many are averaged, by default q − f − 2. Remedy: choose a whole"),
        ("multi-krum=", "multi-krum=: not how many"),
        ("clip=0+mean", "clip=0: not the length at which vectors are clipped. Remedy: choose a number above 0"),
        ("clip=-1+mean", "clip=-1: "),
        ("clip=nan+mean", "clip=nan: "),
        ("clip=inf+mean", "clip=inf: "),
        ("clip=1=2+mean", "clip=1=2: "),
        ("centred-clipping=1,2,3", "it takes tau, the length τ at which differences are clipped; steps, a number of"),
        ("bucketing+nna", "'bucketing+nna': nearest-neighbour needs the node's own vector, which buckets average"),
    ],
)
def test_invalid_name_is_refused_with_cause_and_remedy(name, wanted):
    with pytest.raises(ConfigError) as caught:
        find(name)
    assert wanted in str(caught.value)
    assert "Remedy: " in str(caught.value)
    with pytest.raises(ConfigError):
        aggregate(name, torch.zeros(9, 2), f=0, own=0)


# Bounds.


@pytest.mark.parametrize(
    ("rule", "broadcast", "least_for_two", "text"),
    [
        ("trimmed-mean", "plain", 11, "n ≥ 5f+1"),
        ("trimmed-mean", "signed-echo", 9, "n ≥ 4f+1"),
        ("trimmed-mean", "reliable", 7, "n ≥ 3f+1"),
        ("nna", "plain", 22, "n ≥ 11f"),
        ("nna", "signed-echo", 11, "n ≥ 5f+1"),
        ("nna", "reliable", 11, "n ≥ 5f+1"),
        ("mda", "plain", 13, "n ≥ 6f+1"),
        ("median", "signed-echo", 9, "n ≥ 3f+3"),
        ("mean", "plain", None, "f = 0"),
        ("gm", "plain", 7, "n ≥ 3f+1"),
        ("krum", "signed-echo", 9, "n ≥ 3f+3"),
        ("bulyan", "reliable", 13, "n ≥ 5f+3"),
        ("nnm+trimmed-mean", "signed-echo", 9, "n ≥ 4f+1"),
        ("arc+nnm+krum", "plain", 9, "n ≥ 3f+3"),
        ("clip=2+mean", "plain", None, "f = 0"),
        ("bucketing=2+median", "plain", 11, "n ≥ 5f+1"),
        ("bucketing=3+krum", "plain", 21, "n ≥ 7f+7"),
        ("nnm+nna", "plain", 22, "n ≥ 11f"),
    ],
)
def test_each_rule_has_the_bound_of_its_theorem(rule, broadcast, least_for_two, text):
    bound = find(rule).bounds[broadcast]
    assert (bound.least(0), bound.least(2), str(bound)) == (1, least_for_two, text)


@pytest.mark.long
@pytest.mark.parametrize(
    "name", [*RULES, "nnm+trimmed-mean", "arc+nnm+nna", "bucketing=3+krum", "bucketing=5+bucketing=2+bulyan"]
)
def test_members_within_the_bound_gather_enough_vectors(name):
    rule = find(name)
    for bound in rule.bounds.values():
        for f in range(1, 9) if bound.factor else [0]:
            assert bound.least(f) - f >= rule.inputs_min(f)


@pytest.mark.parametrize("name", ["bucketing=3+krum", "bucketing+median", "bucketing=5+bucketing=2+bulyan"])
def test_bucketing_needs_exactly_the_vectors_that_leave_enough_buckets(name):
    rule = find(name)
    for f in range(1, 4):
        left = rule.inputs_min(f)
        assert aggregate_with_info(name, torch.zeros(left, 1), f=f).vector.tolist() == [0]
        for pre in rule.before:
            left = pre.outputs(left)
        assert left == RULES[name.split("+")[-1]].inputs_min(f)


def test_every_part_names_its_source_and_only_theorems_claim_agreement():
    for rule in RULES.values():
        proven = rule.name in (
            "mean",
            "median",
            "trimmed-mean",
            "rotated-trimmed-mean",
            "judged-trimmed-mean",
            "nearest-neighbour",
            "minimum-diameter",
        )
        assert all(("agreement is not proven" in bound.source) == (not proven) for bound in rule.bounds.values())
    assert "assumed after nnm" in find("nnm+median").bounds["plain"].source
    assert all(part.source and part.summary for part in PARTS.values())
