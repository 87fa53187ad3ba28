"""The table of all rules and pre-aggregations, and the parser of their names.

Settings are checked against this table, so it imports no torch, which takes seconds to load. The theorems behind the
bounds are in `p2pnode.protocols.committee`.
"""

import re
from collections.abc import Mapping
from difflib import get_close_matches
from functools import lru_cache
from typing import Any

from p2pnode.aggregation import own, plugins, resilience
from p2pnode.aggregation.rule import (
    BROADCAST_KINDS,
    Inputs,
    Parameter,
    Part,
    PreAggregation,
    Rule,
    with_pre_aggregation,
)
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import is_code_reference
from p2pnode.protocols import committee
from p2pnode.protocols.committee import Bound

MAJORITY = Inputs(2, 1)
"""More honest than Byzantine vectors."""

SCORED = Inputs(2, 3)
"""For Krum's score: the n−f−2 nearest others of any vector include an honest one."""

SCORED_TWICE = Inputs(4, 3)
"""For Bulyan: of the n−2f selected vectors, f of them Byzantine, it averages the middle n−4f."""

ROTATED, JUDGED_ROTATED = "rotated-trimmed-mean", "judged-trimmed-mean"

TRIMMED_MEANS = ("trimmed-mean", ROTATED, JUDGED_ROTATED)
"""The theorems on the trimmed mean hold for these rules, each in its own basis."""

_TRIMMED_MEAN_BOUNDS = {
    "plain": committee.TRIMMED_MEAN_OVER_PLAIN,
    "signed-echo": committee.TRIMMED_MEAN_OVER_SIGNED_ECHO,
    "reliable": committee.TRIMMED_MEAN_OVER_RELIABLE,
}


def _everywhere(bound: Bound) -> dict[str, Bound]:
    return dict.fromkeys(BROADCAST_KINDS, bound)


def _unproven(needs: Inputs, source: str) -> dict[str, Any]:
    """The fields of a rule without a proof of agreement: its bound is that members gather enough vectors."""
    return {"inputs_min": needs, "source": source, "bounds": _everywhere(needs.bound(source))}


_RULES = (
    Rule(
        name="mean",
        aliases=("average",),
        kernel="coordinate:mean",
        inputs_min=Inputs(0, 1),
        bounds=_everywhere(committee.MEAN),
        source="decentralized SGD, the baseline",
        summary="average of all; tolerates no Byzantine node",
        resilience=resilience.MEAN_LAMBDA,
        kappa=resilience.MEAN_KAPPA,
    ),
    Rule(
        name="median",
        aliases=("coordinate-median", "coordinate-wise-median", "cwmed"),
        kernel="coordinate:median",
        inputs_min=MAJORITY,
        bounds=_everywhere(committee.MEDIAN),
        source="GuanYu, arXiv 1905.03853, steps 1 and 3",
        summary="per coordinate, the middle value",
        resilience=resilience.MEDIAN_LAMBDA,
        kappa=resilience.MEDIAN_KAPPA,
    ),
    Rule(
        name="trimmed-mean",
        aliases=("trmean", "cwtm", "coordinate-wise-trimmed-mean"),
        kernel="coordinate:trimmed_mean",
        arguments=("f",),
        inputs_min=MAJORITY,
        bounds=_TRIMMED_MEAN_BOUNDS,
        source="averaging agreement, arXiv 2008.00742",
        summary="per coordinate, average of all but the f lowest and the f highest",
        resilience=resilience.TRIMMED_MEAN_LAMBDA,
        kappa=resilience.TRIMMED_MEAN_KAPPA,
    ),
    Rule(
        name=ROTATED,
        kernel="rotated:trimmed_mean",
        arguments=("f",),
        inputs_min=MAJORITY,
        bounds=_TRIMMED_MEAN_BOUNDS,
        source="averaging agreement, arXiv 2008.00742, in our own basis",
        summary="trimmed-mean after a fixed rotation of each tensor; keeps more of what only one node learns",
        resilience=resilience.TRIMMED_MEAN_LAMBDA,
        kappa=resilience.TRIMMED_MEAN_KAPPA,
    ),
    Rule(
        name=JUDGED_ROTATED,
        kernel="rotated:trimmed_mean",
        arguments=("f",),
        inputs_min=MAJORITY,
        bounds=_TRIMMED_MEAN_BOUNDS,
        source="averaging agreement, arXiv 2008.00742, in our own basis and with our own judges",
        summary="rotated-trimmed-mean that, in trimmed, limits growth and lowers a member whose pulls can do harm",
        resilience=resilience.TRIMMED_MEAN_LAMBDA,
        kappa=resilience.TRIMMED_MEAN_KAPPA,
    ),
    Rule(
        name="nearest-neighbour",
        aliases=("nna", "monna", "nearest-neighbor", "nearest-neighbour-averaging", "nearest-neighbor-averaging"),
        kernel="elimination:nearest_neighbour",
        arguments=("f", "own"),
        inputs_min=Inputs(1, 1),
        bounds=_everywhere(committee.NEAREST_NEIGHBOUR) | {"plain": committee.NEAREST_NEIGHBOUR_OVER_PLAIN},
        source="MoNNA, arXiv 2209.10931",
        summary="average of all but the f farthest from the node's own",
    ),
    Rule(
        name="minimum-diameter",
        aliases=("mda", "minimum-diameter-averaging", "brute"),
        kernel="subset:minimum_diameter",
        arguments=("f",),
        inputs_min=MAJORITY,
        bounds=_everywhere(committee.MINIMUM_DIAMETER),
        source="averaging agreement, arXiv 2008.00742",
        summary="average of the q − f that lie closest together",
        resilience=resilience.MINIMUM_DIAMETER_LAMBDA,
    ),
    Rule(
        name="mean-around-median",
        aliases=("meamed",),
        kernel="coordinate:mean_around_median",
        arguments=("keep",),
        **_unproven(MAJORITY, "MeaMed, arXiv 1802.10116"),
        summary="per coordinate, average of the q − f nearest to the median",
        resilience=resilience.MEAN_AROUND_MEDIAN_LAMBDA,
    ),
    Rule(
        name="phocas",
        aliases=("mean-around-trimmed-mean",),
        kernel="coordinate:mean_around_trimmed_mean",
        arguments=("f",),
        **_unproven(MAJORITY, "Phocas, arXiv 1805.09682"),
        summary="per coordinate, average of the q − f nearest to the trimmed mean",
    ),
    Rule(
        name="geometric-median",
        aliases=("gm", "geomed", "geometricmedian", "rfa"),
        kernel="clipping:geometric_median",
        **_unproven(MAJORITY, "RFA, arXiv 1912.13445"),
        summary="the point with the least sum of distances",
        resilience=resilience.GEOMETRIC_MEDIAN_LAMBDA,
        kappa=resilience.GEOMETRIC_MEDIAN_KAPPA,
    ),
    Rule(
        name="huber-mean",
        aliases=("huber",),
        kernel="clipping:huber_mean",
        arguments=("f",),
        **_unproven(MAJORITY, "centred clipping, arXiv 2012.10333, with a radius from the vectors"),
        summary="average on which the f farthest pull only as hard as the next",
    ),
    Rule(
        name="judged-huber-mean",
        aliases=("judged-huber",),
        kernel="clipping:floored_huber_mean",
        arguments=("f",),
        **_unproven(MAJORITY, "centred clipping, arXiv 2012.10333, with our own judges in a whitened norm"),
        summary="huber-mean that also limits colluders and, in consensus, lowers the weights of members that do harm",
    ),
    Rule(
        name="krum",
        kernel="krum:krum",
        arguments=("f",),
        **_unproven(SCORED, "Krum, arXiv 1703.02757"),
        summary="the one nearest to its q − f − 2 nearest others",
        resilience=resilience.KRUM_LAMBDA,
        kappa=resilience.KRUM_KAPPA,
    ),
    Rule(
        name="multi-krum",
        aliases=("multikrum",),
        kernel="krum:multi_krum",
        arguments=("f",),
        parameters=(Parameter("m", "how many are averaged, by default q − f − 2", whole=True),),
        **_unproven(SCORED, "Krum, arXiv 1703.02757; arXiv 1905.04374"),
        summary="average of the m nearest to their q − f − 2 nearest others",
        resilience=resilience.KRUM_LAMBDA,
        kappa=resilience.KRUM_KAPPA,
    ),
    Rule(
        name="bulyan",
        kernel="krum:bulyan",
        arguments=("f",),
        **_unproven(SCORED_TWICE, "Bulyan, arXiv 1802.07927"),
        summary="per coordinate, average of the q − 4f nearest to the median of q − 2f selected by krum",
    ),
    Rule(
        name="multi-bulyan",
        aliases=("multibulyan",),
        kernel="krum:multi_bulyan",
        arguments=("f",),
        **_unproven(SCORED_TWICE, "Multi-Bulyan, arXiv 1905.04374"),
        summary="bulyan over averages by multi-krum",
    ),
    Rule(
        name="gradient-elimination",
        aliases=("cge", "comparative-gradient-elimination", "norm-filtering"),
        kernel="elimination:gradient_elimination",
        arguments=("f",),
        **_unproven(MAJORITY, "CGE, arXiv 2101.12316"),
        summary="average of all but the f longest",
    ),
    Rule(
        name="comparative-elimination",
        aliases=("ce",),
        kernel="elimination:comparative_elimination",
        arguments=("f", "centre"),
        **_unproven(MAJORITY, "CE, arXiv 2108.11769"),
        summary="average of all but the f farthest from the model at the start of the round",
    ),
    Rule(
        name="centred-clipping",
        aliases=("cc", "centered-clipping", "centeredclipping", "cclip"),
        kernel="clipping:centred_clipping",
        arguments=("centre",),
        centre_optional=True,
        parameters=(
            Parameter("tau", "the length τ at which differences are clipped", default=100),
            Parameter("steps", "a number of steps", default=1, whole=True),
        ),
        **_unproven(MAJORITY, "Learning from history, arXiv 2012.10333"),
        summary="a centre, moved by the mean of the clipped differences from it",
    ),
    Rule(
        name="self-centred-clipping",
        aliases=("scc", "self-centered-clipping", "clipped-gossip", "clippedgossip"),
        kernel="clipping:self_centred_clipping",
        arguments=("f", "own"),
        parameters=(Parameter("tau", "the length τ at which differences are clipped, by default adaptive"),),
        **_unproven(MAJORITY, "ClippedGossip, arXiv 2202.01545"),
        summary="the node's own vector, moved by the mean of the clipped differences from it",
    ),
    Rule(
        name="covariance-filter",
        aliases=("caf", "covariance-bound-agnostic-filter"),
        kernel="spectral:covariance_filter",
        arguments=("f",),
        **_unproven(MAJORITY, "CAF, Towards trustworthy federated learning with untrusted participants, ICML 2025"),
        summary="average by weights that fall along the direction of largest variance",
    ),
    Rule(
        name="smallest-maximum-eigenvalue",
        aliases=("smea", "smallest-maximum-eigenvalue-averaging"),
        kernel="spectral:smallest_maximum_eigenvalue",
        arguments=("f",),
        **_unproven(MAJORITY, "SMEA, arXiv 2302.04787"),
        summary="average of the q − f whose largest variance in any direction is least",
        kappa=resilience.SMALLEST_EIGENVALUE_KAPPA,
        subsets=True,
    ),
)

_PRE_AGGREGATIONS = (
    PreAggregation(
        name="nnm",
        aliases=("nearest-neighbour-mixing", "nearest-neighbor-mixing"),
        kernel="pre_aggregation:nearest_neighbour_mixing",
        arguments=("f",),
        source="NNM, arXiv 2302.01772",
        summary="replaces each vector by the average of the q − f nearest to it",
    ),
    PreAggregation(
        name="bucketing",
        aliases=("buckets",),
        kernel="pre_aggregation:bucketing",
        arguments=("seed",),
        parameters=(Parameter("s", "how many to a bucket", default=2, whole=True),),
        source="Bucketing, arXiv 2006.09365",
        summary="averages of s vectors each, grouped at random by a seed",
        keeps_rows=False,
    ),
    PreAggregation(
        name="clip",
        aliases=("clipping", "static-clipping"),
        kernel="pre_aggregation:clip",
        parameters=(Parameter("c", "the length at which vectors are clipped", default=2),),
        source="gradient clipping",
        summary="shortens each vector to length c at most",
    ),
    PreAggregation(
        name="arc",
        aliases=("adaptive-robust-clipping",),
        kernel="pre_aggregation:adaptive_robust_clip",
        arguments=("f",),
        source="ARC, arXiv 2405.14432",
        summary="shortens the ⌊2f(q−f)/q⌋ longest to the length of the next",
    ),
)

NAMES_MAX = 256
"""Parsed names to cache: a run looks up a few of them thousands of times."""

RULES: Mapping[str, Rule] = {rule.name: rule for rule in _RULES}
PRE_AGGREGATIONS: Mapping[str, PreAggregation] = {pre.name: pre for pre in _PRE_AGGREGATIONS}


@lru_cache(NAMES_MAX)
def find(name: str) -> Rule:
    """The rule of this name or alias, built in or from a plug-in. Ignores case; `_` and spaces mean `-`.

    `FILE.py:NAME` runs the user's own file. So such a name may come only from the machine's owner.

    Pre-aggregations may precede it, in order: "arc+nnm+krum". Numbers may follow a name: "clip=2+mean",
    "centred-clipping=10,3". The result's own name is the canonical form.

    Raises:
        ConfigError: an unknown or misplaced name, an invalid number, or an invalid plug-in or file.
    """
    key = _key(name)
    *firsts, last = key.split("+")
    before = tuple(_part("pre-aggregation", first, name, PRE_AGGREGATIONS, RULES, "put it last") for first in firsts)
    if is_code_reference(last):
        rule = own.load_own(name.rpartition("+")[2].strip())
    elif "@" in last:
        rule = own.loaded_own(last)
    else:
        rules = _with_plug_in(last.partition("=")[0])
        rule = _part("aggregation rule", last, name, rules, PRE_AGGREGATIONS, f"put a rule after it, as {key}+median")
    if rule.wants_own and not all(pre.keeps_rows for pre in before):
        raise ConfigError(
            f"{name!r}: {rule.name} needs the node's own vector, which buckets average with others",
            remedy="choose nnm, or a rule that treats all vectors alike",
            code="rule.buckets-hide-own-vector",
        )
    return with_pre_aggregation(before, rule)


def _key(name: str) -> str:
    return re.sub(r"\s*([+=,])\s*", r"\1", name.strip().lower()).replace("_", "-").replace(" ", "-")


def plugin_in(name: str | None) -> str | None:
    """The installed plug-in that `find` would import for this name, if any."""
    word = _key(name or "").rpartition("+")[2].partition("=")[0]
    return word if word and word not in names() and word in plugged() else None


def own_rule_file(name: str | None) -> str | None:
    """The `FILE.py:NAME` of a rule that a genesis names `name@digest`; None for all others."""
    return find(name).kernel if name is not None and "@" in name else None


def _with_plug_in(word: str) -> Mapping[str, Rule]:
    """The built-in rules, and the plug-in of this name if there is one."""
    if word in names():
        return RULES
    rule = plugins.plugin_rule(word, names())
    return RULES if rule is None else {**RULES, rule.name: rule}


def plugged() -> list[str]:
    """Names of all plug-in rules, without importing them."""
    return plugins.plugin_names(names())


def names() -> frozenset[str]:
    """All names and aliases of built-in rules and pre-aggregations."""
    return frozenset(_by_any_name(RULES)) | frozenset(_by_any_name(PRE_AGGREGATIONS))


def _part[P: Part](
    what: str, text: str, whole: str, table: Mapping[str, P], others: Mapping[str, Part], place: str
) -> P:
    """The part that "name" or "name=number,…" means. `place` is the remedy for a name of `others`."""
    word, equals, numbers = text.partition("=")
    known = _by_any_name(table)
    if word in known:
        return known[word].set_to(numbers.split(",") if equals else ())
    context = f" in {whole!r}" if "+" in whole or "=" in whole else ""
    if word in _by_any_name(others):
        raise ConfigError(f"{word!r}{context} is no {what}", remedy=place, code="rule.wrong-position")
    near = get_close_matches(word, known, n=1)
    hint = f" (did you mean {near[0]!r}?)" if near else ""
    code = ", or install the plug-in that provides it, or name your own code as FILE.py:NAME"
    install = code if table is not PRE_AGGREGATIONS else ""
    raise ConfigError(
        f"unknown {what} {word!r}{context}{hint}",
        remedy=f"choose one of {', '.join(table)}{install}",
        code="rule.unknown",
    )


def _by_any_name[P: Part](table: Mapping[str, P]) -> dict[str, P]:
    return {name: part for part in table.values() for name in (part.name, *part.aliases)}
