import ast
import re
from fractions import Fraction
from itertools import combinations, combinations_with_replacement, product
from math import dist, inf
from pathlib import Path
from random import Random

import pytest

from p2pnode.protocols import committee as theorems
from p2pnode.protocols.committee import MEMBERS_MAX, Bound, Committee, halvings_for_step, sub_rounds
from p2pnode.protocols.errors import UsageError

COMMITTEES = [Committee(n, f) for n in range(1, 40) for f in range(n)]


@pytest.mark.parametrize(("n", "f"), [(0, 0), (1, 1), (4, 5), (4, -1), (MEMBERS_MAX + 1, 1)])
def test_impossible_committee_is_refused(n, f):
    with pytest.raises(UsageError, match=f"n={n}, f={f}"):
        Committee(n, f)


def test_each_quorum_is_the_smallest_that_gives_its_guarantee():
    for committee in COMMITTEES:
        n, f = committee.n, committee.f
        assert committee.members == tuple(range(n))
        assert committee.gather_quorum == n - f
        # Two echo quorums share an honest member.
        assert 2 * committee.echo_quorum - n > f >= 2 * (committee.echo_quorum - 1) - n
        # f+1 members include an honest one, and the honest part of a ready quorum makes every member ready.
        assert committee.ready_amplification_quorum == f + 1
        assert committee.ready_quorum - f == committee.ready_amplification_quorum


def test_honest_members_fill_every_quorum_exactly_from_3f_plus_1_members_on():
    for committee in COMMITTEES:
        live = committee.n >= 3 * committee.f + 1
        assert (committee.gather_quorum >= max(committee.echo_quorum, committee.ready_quorum)) == live
        assert theorems.SIGNED_ECHO_BROADCAST.covers(committee) == theorems.RELIABLE_BROADCAST.covers(committee) == live
        if live:  # enough echoers hold the vector, and two members share an honest witness
            assert committee.echo_quorum - committee.f >= committee.ready_amplification_quorum
            assert 2 * committee.gather_quorum - committee.n >= committee.ready_amplification_quorum


@pytest.mark.parametrize(("f", "n", "r"), [(1, 6, 1), (1, 7, 2), (1, 8, 2), (2, 9, 2), (0, 5, 1), (0, 6, 2)])
def test_trimmed_mean_contraction_without_r_values_is_the_worst_possible(f, n, r):
    assert worst_spread(n, f, r) == Committee(n, f).trimmed_mean_contraction(consistent=True, absent=r)


def test_contraction_is_none_where_nothing_is_averaged_or_nothing_is_known():
    assert Committee(9, 1).trimmed_mean_contraction(consistent=False, absent=2) is None
    assert Committee(9, 1).trimmed_mean_contraction(consistent=True, absent=7) is None
    assert Committee(9, 1).trimmed_mean_contraction(consistent=True, absent=0) == 0, "all aggregate the same values"
    for total, least in ((False, 4), (True, 3)):
        assert Committee(least - 1, 1).trimmed_mean_contraction(consistent=True, total=total) is None
        assert Committee(least, 1).trimmed_mean_contraction(consistent=True, total=total) == 1


def test_contractions_by_distance_have_the_closed_forms_of_their_sources():
    for committee in COMMITTEES:
        n, f = committee.n, committee.f
        by_neighbours = [committee.nearest_neighbour_contraction(consistent=consistent) for consistent in (True, False)]
        if n <= 2 * f:
            assert [committee.minimum_diameter_contraction, *by_neighbours] == [None] * 3
            continue
        published = Fraction(n - 6 * f, n + 2 * f)
        assert committee.minimum_diameter_contraction == 1 - 2 * published / (1 + published)
        assert by_neighbours == [Fraction(3 * f, n - 2 * f), Fraction(5 * f, n - 2 * f)]


@pytest.mark.parametrize(
    ("bound", "factor", "contraction"),
    [
        (theorems.TRIMMED_MEAN_OVER_PLAIN, 5, lambda c: c.trimmed_mean_contraction(consistent=False)),
        (theorems.TRIMMED_MEAN_OVER_SIGNED_ECHO, 4, lambda c: c.trimmed_mean_contraction(consistent=True)),
        (theorems.TRIMMED_MEAN_OVER_RELIABLE, 3, lambda c: c.trimmed_mean_contraction(consistent=True, total=True)),
        (theorems.MINIMUM_DIAMETER, 6, lambda c: c.minimum_diameter_contraction),
        (theorems.NEAREST_NEIGHBOUR, 5, lambda c: c.nearest_neighbour_contraction(consistent=True)),
    ],
)
def test_honest_values_contract_exactly_within_the_theorems_bound(bound, factor, contraction):
    for f in range(1, 5):
        assert bound.least(f) == factor * f + 1
        for n in range(f + 1, 15 * f):
            ratio = contraction(Committee(n, f))
            assert (ratio is not None and ratio < 1) == bound.covers(Committee(n, f)) == (n >= factor * f + 1)


def test_nearest_neighbour_bound_without_consistency_is_more_than_contraction_needs():
    for f in range(1, 5):
        assert theorems.NEAREST_NEIGHBOUR_OVER_PLAIN.least(f) == 11 * f
        assert Committee(11 * f, f).nearest_neighbour_contraction(consistent=False) < 1


THEOREMS = {name: bound for name, bound in vars(theorems).items() if isinstance(bound, Bound)}


def test_every_theorem_has_its_bound_and_its_source():
    assert {name: str(bound) for name, bound in THEOREMS.items()} == {
        "MEAN": "f = 0",
        "PLAIN_BROADCAST": "n ≥ f+1",
        "SIGNED_ECHO_BROADCAST": "n ≥ 3f+1",
        "RELIABLE_BROADCAST": "n ≥ 3f+1",
        "RECONFIGURATION": "n ≥ 3f+1",
        "MEDIAN": "n ≥ 3f+3",
        "TRIMMED_MEAN_OVER_PLAIN": "n ≥ 5f+1",
        "TRIMMED_MEAN_OVER_SIGNED_ECHO": "n ≥ 4f+1",
        "TRIMMED_MEAN_OVER_RELIABLE": "n ≥ 3f+1",
        "MINIMUM_DIAMETER": "n ≥ 6f+1",
        "NEAREST_NEIGHBOUR_OVER_PLAIN": "n ≥ 11f",
        "NEAREST_NEIGHBOUR": "n ≥ 5f+1",
    }
    assert all(bound.source for bound in THEOREMS.values())


@pytest.mark.parametrize("bound", THEOREMS.values(), ids=THEOREMS)
def test_bound_covers_every_f_up_to_the_one_it_tolerates(bound):
    assert bound.least(0) == 1
    for n in range(1, 40):
        covered = [f for f in range(n) if bound.covers(Committee(n, f))]
        assert covered == list(range(bound.tolerated(n) + 1))
        assert covered == [f for f in range(n) if bound.least(f) is not None and bound.least(f) <= n]


def test_stricter_bound_is_the_widest_that_implies_both():
    bounds = [Bound(a, b, str((a, b))) for a in range(1, 5) for b in range(-2, 4)] + [Bound(None, 0, "none")]
    for one, other in product(bounds, repeat=2):
        both = one.stricter(other)
        assert both.source == one.source
        for committee in COMMITTEES:
            if committee.f and both.covers(committee):
                assert one.covers(committee)
                assert other.covers(committee)
        if one.factor is not None and other.factor is not None:
            assert both.factor == max(one.factor, other.factor)
            assert both.least(1) == max(one.least(1), other.least(1))


@pytest.mark.parametrize("honest", [2, 3, 4, 7])
def test_box_around_honest_points_is_no_wider_than_the_distortion_times_their_diameter(honest):
    distortion = Committee(honest, 0).distortion
    assert (distortion - 1) ** 2 < honest - 1 <= distortion**2
    random = Random(honest)
    for dimensions, scale in product((1, 2, 5, 30), (0, 1, 5)):
        points = [[random.gauss(0, 2 ** -(scale * i)) for i in range(dimensions)] for _ in range(honest)]
        diameter = max(dist(one, other) for one, other in combinations(points, 2))
        columns = list(zip(*points, strict=True))
        assert dist(list(map(min, columns)), list(map(max, columns))) <= distortion * diameter * (1 + 1e-9)


def test_halvings_are_the_binary_logarithm_of_the_steps_number_rounded_up_and_at_least_one():
    for step in [*range(5000), 2**62 - 1, 2**62, 2**63 - 1]:
        assert halvings_for_step(step) == next(number for number in range(1, 65) if 2**number >= step + 1)


def test_sub_rounds_are_the_fewest_that_reach_the_wanted_spread():
    for committee, consistent, wanted in product(COMMITTEES, (True, False), (Fraction(1, 2), Fraction(1, 100))):
        contraction = committee.trimmed_mean_contraction(consistent=consistent)
        if contraction is not None and contraction < Fraction(19, 20):
            rounds = sub_rounds(contraction, wanted)
            assert contraction**rounds <= wanted
            assert rounds == 1 or contraction ** (rounds - 1) > wanted


@pytest.mark.parametrize(("contraction", "wanted"), [(1, 0.5), (-1, 0.5), (0.5, 0), (0.5, 1)])
def test_impossible_contraction_or_spread_is_refused(contraction, wanted):
    with pytest.raises(UsageError, match="contraction < 1"):
        sub_rounds(Fraction(contraction), Fraction(wanted))


def test_named_counts_are_the_smallest_that_give_their_guarantees():
    for f in range(12):
        assert theorems.one_honest_quorum(f) == min(count for count in range(40) if count - f >= 1)
        assert theorems.honest_majority_quorum(f) == min(count for count in range(40) if count - f > f)
        live = [one.n for one in COMMITTEES if one.f == f and one.gather_quorum >= one.echo_quorum]
        assert theorems.agreement_members_min(f) == min(live)


def test_every_form_of_the_bound_for_masks_covers_the_same_committees():
    for committee, t in product(COMMITTEES, range(1, 8)):
        n, f = committee.n, committee.f
        covered = n >= 2 * f + 2 * t + 1 and n >= 3 * f + t
        assert (n >= theorems.masked_members_min(f, t)) == (f <= theorems.masked_byzantine_max(n, t)) == covered
        if f:  # A `Bound` covers every committee without Byzantine members.
            assert all(bound.covers(committee) for bound in theorems.masking(t)) == covered
        if n < 16:
            assert (t <= committee.collusion_max) == covered
        if covered:
            assert committee.gather_quorum >= max(committee.masked_echo_quorum(t), theorems.masked_sum_min(f, t))
            assert theorems.hidden_shares(n, f, t) == n - 2 * f - t > 0


def test_handover_quorum_has_enough_honest_holders_exactly_if_enough_members_stay():
    for staying, f, next_f in product(range(1, 20), range(5), range(5)):
        quorum, faulty = theorems.handover_quorum(staying, f, next_f), min(f, next_f)
        assert quorum > next_f
        is_live_and_safe = quorum <= staying - faulty and quorum - faulty > next_f
        assert is_live_and_safe == (staying >= theorems.staying_min(f, next_f))


ROOT = Path(__file__).parents[2]

EXEMPT = {
    "They check or study the protocols, so they must not share the protocols' mistakes.": (
        "p2pnode/testbed/",
        "p2pnode/cli/study/",
    ),
    "A robust rule cuts off or selects values by their rank. That defines the rule, and is no quorum.": (
        "p2pnode/aggregation/",
        *(f"p2pnode/defence/{one}.py" for one in ("stages/judge", "stages/sizes_norm", "pre_aggregation")),
        "p2pnode/defence/stages/support.py SupportedMoves.reader.read",
        "p2pnode/training/local_step.py _median_rule",
        "p2pnode/defence/stages/outward.py OutwardLimit.__init__",
        "p2pnode/defence/stages/growth.py GrowthCap.shortened",
        "p2pnode/training/optimizers/common_epoch.py CommonEpoch.length",
        "p2pnode/node/rounds/scores/claims.py is_better",
        "p2pnode/node/rounds/newton/plain.py PlainNewtonSection._aggregate",
        "p2pnode/sitedata/tables/regression/defence/term_pulls.py shortening",
        "p2pnode/sitedata/tables/regression/defence/clear_effects.py keep_signs",
    ),
    "They bound the length of what f members can add to a sum. That is no count of members.": (
        "p2pnode/masking/opening.py Sum.byzantine_length",
        "p2pnode/monitoring/members/account.py AccountTerms.of",
        "p2pnode/node/rounds/newton/masked.py MaskedNewtonSection._take",
        "p2pnode/sitedata/tables/regression/matrices.py ceiling",
        *(f"p2pnode/sitedata/tables/regression/defence/false_curvature.py Ridge.{one}" for one in ("begin", "follow")),
    ),
    "The probabilistic bounds of circles stay beside their proof, and committee.py points to them.": (
        "protocols/circle.py risk",
    ),
    "In the algebra of masks, t is an exponent, a number of coefficients, or the size of a set.": (
        "p2pnode/masking/proof.py evaluate",
        "p2pnode/masking/seeds.py Mask.rho",
        "protocols/rounds/plan.py Plan.round_bytes",
    ),
    "Timeouts and rate limits grow with f. They affect speed, and never safety.": (
        "protocols/rounds/choosing.py RoundBallots._seconds",
        "protocols/rounds/transfers/serving.py Serving.__init__",
    ),
    "They check the range of a setting, or give it its default.": (
        "p2pnode/config/alternatives.py _recipe",
        "p2pnode/config/genesis.py Genesis.committee",
        "p2pnode/config/recipe.py _stragglers_allowed",
        "p2pnode/config/secure_aggregation.py resolve_collusion",
    ),
}
"""Each reason, with the folders or functions that may compute with f or t for that reason."""

COMMITTEE_NAMES = frozenset(vars(theorems))


def name_of(node):
    """Returns the name of a variable or attribute, without a sign and leading underscores."""
    if isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.USub):
        node = node.operand
    return (getattr(node, "id", None) or getattr(node, "attr", "")).lstrip("_")


def is_threshold(node, names):
    """Returns whether this expression computes with one of the names, indexes by it, or compares a count with it."""

    def is_named(operand):
        return name_of(operand) in names

    def is_count(operand):
        # `f > 0`, `new.f < old.f` and a comparison with a bound of committee.py state no threshold of their own.
        is_bound = isinstance(operand, ast.Call) and name_of(operand.func) in COMMITTEE_NAMES
        return not (isinstance(operand, ast.Constant) or is_named(operand) or is_bound)

    match node:
        case ast.BinOp(left, _, right) | ast.AugAssign(left, _, right):
            return is_named(left) or is_named(right)
        case ast.Subscript(slice=ast.Slice(lower, upper)):
            return is_named(lower) or is_named(upper)
        case ast.Subscript(slice=index):
            return is_named(index)
        case ast.Compare(left, _, others):
            operands = [left, *others]
        case ast.Call(ast.Name("min" | "max"), operands):
            pass
        case _:
            return False
    operands = [one for operand in operands for one in branches(operand)]
    return any(map(is_named, operands)) and any(map(is_count, operands))


def branches(node):
    return [node.body, node.orelse] if isinstance(node, ast.IfExp) else [node]


def thresholds(source, *, masks):
    """Returns the function and the line of each threshold. `t` counts only with `masks`: elsewhere it is a step."""
    names = {"f", "next_f", "collusion", *(["t"] if masks else [])}
    found, pending = set(), [(ast.parse(source), ())]
    while pending:
        node, scope = pending.pop()
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            scope = (*scope, node.name)
        if is_threshold(node, names):
            found.add((".".join(scope), node.lineno))
        pending += [(child, scope) for child in ast.iter_child_nodes(node)]
    return sorted(found)


def test_no_other_module_computes_a_threshold():
    places = [place for group in EXEMPT.values() for place in group]
    folders = tuple(place for place in places if place.endswith(("/", ".py")))
    found = {}
    for file in [*(ROOT / "protocols").rglob("*.py"), *(ROOT / "p2pnode").rglob("*.py")]:
        path = file.relative_to(ROOT).as_posix()
        if path == "protocols/committee.py" or path.startswith(folders):
            continue
        source = file.read_text(encoding="utf-8")
        masks = path.startswith("p2pnode/masking/") or "collu" in source
        # Parsing takes most of the time, and most files never name f.
        if masks or re.search(r"(?<![a-z])f\b(?![\"'])", source):
            found |= {f"{path} {function}": line for function, line in thresholds(source, masks=masks)}
    unexplained = {place: line for place, line in found.items() if place not in places}
    assert not unexplained, "give each of these thresholds a name and a reason in protocols/committee.py"
    assert not set(places) - set(found) - set(folders), "these exemptions are no longer needed"


@pytest.mark.parametrize(
    "planted",
    [
        "enough = 2 * f + 1",
        "enough = len(votes) > self.party.committee.f",
        "enough = self._f < len(votes)",
        "enough = len(votes) > (f if stalled else quorum)",
        "enough = max(f, len(votes) // 2)",
        "enough -= committee.f",
        "honest = sorted(steps)[committee.f]",
        "honest = sorted(steps)[:-f]",
        "text = f'{n - genesis.f} sites'",
        "enough = scheme.t + 2",
        "enough = 2 * plan.collusion",
    ],
)
def test_search_finds_a_planted_threshold(planted):
    assert thresholds(f"class Votes:\n    def count(self):\n        {planted}", masks=True) == [("Votes.count", 3)]


@pytest.mark.parametrize(
    "harmless", ["len(votes) >= one_honest_quorum(f)", "f > 0", "new.f < old.f", "max(1, f)", "next_step = t + 1"]
)
def test_search_passes_what_is_no_threshold(harmless):
    assert thresholds(harmless, masks=False) == []


def trimmed_mean(f, values):
    kept = sorted(values)[f : len(values) - f]
    return Fraction(sum(kept), len(kept))


def worst_spread(n, f, absent):
    """Largest spread of two honest outputs that lack up to `absent` values each, by enumeration of values 0 and 1."""
    worst = Fraction(0)
    missing = [frozenset(some) for size in range(absent + 1) for some in combinations(range(n), size)]
    for ones in range(1, n - f):
        for byzantine in combinations_with_replacement((-inf, 0, 1, inf), f):
            values = [*[1] * ones, *[0] * (n - f - ones), *byzantine]
            means = {some: trimmed_mean(f, [values[i] for i in range(n) if i not in some]) for some in missing}
            worst = max(worst, max(means.values()) - min(means.values()))
    return worst
