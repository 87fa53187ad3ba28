"""The recipes and the theorem guard, which rejects what no theorem covers, with numbers and remedies."""

from fractions import Fraction

import pytest

from p2pnode.aggregation.registry import JUDGED_ROTATED, RULES
from p2pnode.config.consensus import JUDGED_RULE
from p2pnode.config.recipe import PRECISION_MAX, Recipe, build_recipe, contraction
from p2pnode.config.recipe_templates import RECIPES, SLICES_MAX
from p2pnode.errors import ConfigError
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.committee import MEMBERS_MAX, Committee
from p2pnode.protocols.steps.plan import Exchange
from tests.raising import raises

MODEL_RULES = [
    name for name, rule in RULES.items() if not rule.wants_centre and name not in (JUDGED_RULE, JUDGED_ROTATED)
]
"""These serve every recipe that exchanges models."""

ASYNCHRONOUS = [name for name, template in RECIPES.items() if not template.consensus]


def error_of(*args, **kwargs):
    with pytest.raises(ConfigError) as caught:
        build_recipe(*args, **kwargs)
    return str(caught.value)


def rounds_of(*args, **kwargs):
    return [exchange.rounds for exchange in build_recipe(*args, **kwargs).exchanges]


def whats(recipe):
    return [exchange.what for exchange in recipe.exchanges]


# The theorem guard.


def test_error_names_the_bound_and_the_remedies():
    assert error_of("trimmed", Committee(8, 2)) == (
        "f = 2: judged-trimmed-mean over signed-echo needs n ≥ 4f+1: n=8 tolerates f=1; f=2 needs n ≥ 9. "
        "Remedy: use n ≥ 9 nodes, or choose f=1"
    )
    assert error_of("dsgd", Committee(1000, 1)) == (
        "f = 1: mean over plain needs f = 0: n=1000 tolerates f=0. Remedy: choose f=0, or choose another rule"
    )


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "broadcast", "rule", "f", "least", "bound"),
    [
        ("trimmed", None, None, 1, 5, "n ≥ 4f+1"),
        ("trimmed", None, None, 100, 401, "n ≥ 4f+1"),
        ("trimmed", "plain", None, 1, 6, "n ≥ 5f+1"),
        ("trimmed", None, "cwmed", 2, 9, "n ≥ 3f+3"),
        ("monna", None, None, 1, 6, "n ≥ 5f+1"),
        ("monna", "plain", None, 2, 22, "n ≥ 11f"),
        ("trimmed", "reliable", None, 1, 4, "n ≥ 3f+1"),
        ("trimmed", "reliable", "median", 1, 6, "n ≥ 3f+3"),
        ("monna", "reliable", None, 2, 11, "n ≥ 5f+1"),
        ("jungle-rb", None, None, 1, 4, "n ≥ 3f+1"),
        ("jungle-rb", "signed-echo", None, 2, 9, "n ≥ 4f+1"),
        ("jungle-rb", "plain", None, 1, 6, "n ≥ 5f+1"),
        ("jungle-mda", None, None, 1, 7, "n ≥ 6f+1"),
        ("jungle-mda", "reliable", None, 2, 13, "n ≥ 6f+1"),
        ("trimmed", None, "mda", 3, 19, "n ≥ 6f+1"),
        ("dsgd", None, "median", 1, 6, "n ≥ 3f+3"),
        ("dsgd", "signed-echo", "trimmed_mean", 1, 5, "n ≥ 4f+1"),
        ("learn", None, None, 1, 6, "n ≥ 3f+3"),
        ("resam", None, None, 1, 5, "n ≥ 4f+1"),
        ("distributed-momentum", None, None, 1, 6, "n ≥ 3f+3"),
        ("distributed-momentum", None, None, 2, 9, "n ≥ 3f+3"),
        ("distributed-momentum", None, None, 3, 13, "n ≥ 4f+1"),
        ("multi-krum", None, None, 1, 6, "n ≥ 3f+3"),
        ("bulyan", None, None, 1, 8, "n ≥ 5f+3"),
        ("multi-bulyan", None, None, 2, 13, "n ≥ 5f+3"),
        ("guanyu", None, None, 1, 6, "n ≥ 3f+3"),
        ("ce", None, None, 1, 4, "n ≥ 3f+1"),
        ("p2p-cge", None, None, 1, 4, "n ≥ 3f+1"),
        ("redundant", None, None, 1, 5, "n ≥ 4f+1"),
    ],
)
def test_smallest_proven_network_is_accepted_and_one_node_less_is_rejected(name, broadcast, rule, f, least, bound):
    """Of several exchanges, the strictest sets the bound."""
    assert build_recipe(name, Committee(least, f), broadcast, rule).name == name
    message = error_of(name, Committee(least - 1, f), broadcast, rule)
    assert f"needs {bound}: n={least - 1} tolerates f={f - 1}; f={f} needs n ≥ {least}." in message
    assert message.endswith(f"Remedy: use n ≥ {least} nodes, or choose f={f - 1}")


@pytest.mark.long
@pytest.mark.parametrize("name", ["trimmed", "jungle-rb"])
def test_accepted_recipes_are_live(name):
    """They have an echo quorum, gather enough vectors for the rule, and contract."""
    for n in range(1, 21):
        for f in range(n):
            for broadcast in BROADCASTS:
                for rule in {*MODEL_RULES, RECIPES[name].rule}:
                    committee = Committee(n, f)
                    try:
                        recipe = build_recipe(name, committee, broadcast, rule)
                    except ConfigError:
                        assert f > 0
                        continue
                    assert committee.gather_quorum >= committee.echo_quorum
                    assert committee.gather_quorum >= RULES[rule].inputs_min(f)
                    assert all(rounds >= 1 for exchange in recipe.exchanges for rounds in exchange.rounds)


@pytest.mark.nightly
@pytest.mark.parametrize("broadcast", BROADCASTS)
@pytest.mark.parametrize("rule", MODEL_RULES)
def test_sub_rounds_of_the_largest_network_fit_two_bytes(broadcast, rule):
    """With the largest f the contraction is nearest to 1."""
    largest = Committee(MEMBERS_MAX, RULES[rule].bound_over(broadcast).tolerated(MEMBERS_MAX))
    for rounds in rounds_of("jungle-rb", largest, broadcast, rule, guarded=False):
        assert max(rounds) == rounds[-1] <= 2**16


@pytest.mark.long
def test_disabled_guard_accepts_what_no_theorem_covers():
    assert rounds_of("trimmed", Committee(4, 1), guarded=False) == [(1,)]
    for name in ASYNCHRONOUS:
        for n, f in ((1, 0), (2, 1), (3, 1), (4, 3)):
            for broadcast in BROADCASTS:
                for rule in MODEL_RULES:
                    rounds = rounds_of(name, Committee(n, f), broadcast, rule, guarded=False)
                    assert all(each >= 1 for exchange in rounds for each in exchange)
    assert "no such recipe" in error_of("trimed", Committee(4, 1), guarded=False)


@pytest.mark.long
def test_following_a_remedy_is_accepted():
    for n in range(1, 30):
        for f in range(1, n):
            try:
                build_recipe("monna", Committee(n, f))
            except ConfigError as error:
                remedy = str(error).split("Remedy: ")[1].replace("f=", "")
                least, tolerated = (int(word) for word in remedy.split() if word.isdigit())
                assert build_recipe("monna", Committee(least, f))
                assert build_recipe("monna", Committee(n, tolerated))


def test_rule_that_takes_too_long_is_rejected():
    """It would try C(26, 5) subsets, where a node may gather all vectors, but only C(21, 5) otherwise."""
    assert build_recipe("trimmed", Committee(26, 5), rule="smea")
    assert "65780 subsets, more than 30000. Remedy: " in error_of("trimmed", Committee(26, 5), "reliable", "smea")
    message = error_of("trimmed", Committee(26, 5), rule="multi-krum=20")
    assert "m=20 of 21 vectors with f=5. Remedy: choose m from 1 to 14" in message


def test_rule_that_measures_from_the_last_model_is_rejected_for_gradients():
    for guarded in (True, False):
        message = error_of("multi-krum", Committee(6, 1), rule="ce", guarded=guarded)
        assert "measures from the last model, but this recipe aggregates gradients" in message
        recipe = build_recipe("trimmed", Committee(6, 1), rule="ce", guarded=guarded)
        assert recipe.exchanges[0].rule == "comparative-elimination"


# Sub-rounds.


@pytest.mark.parametrize(
    ("n", "f", "broadcast", "rounds"),
    [
        (5, 0, None, 1),
        (5, 1, None, 1),  # 1/2
        (9, 2, None, 2),  # 2/3, 4/9
        (13, 3, None, 3),  # 3/4, 9/16, 27/64
        (11, 2, "plain", 4),  # 4/5, …, 256/625
        (4, 1, "reliable", 1),  # 1/2
        (10, 3, "reliable", 3),  # 3/4, 9/16, 27/64
    ],
)
def test_sub_rounds_are_the_fewest_that_halve_the_honest_spread(n, f, broadcast, rounds):
    assert rounds_of("trimmed", Committee(n, f), broadcast) == [(rounds,)]


@pytest.mark.parametrize(
    ("name", "n", "f", "options", "rounds"),
    [
        ("monna", 16, 3, {}, [(1,)]),
        ("trimmed", 9, 2, {"rule": "median"}, [(1,)]),  # no known rate
        ("jungle-rb", 6, 1, {"rule": "median"}, [(1,), (1,)]),
        ("trimmed", 7, 1, {"rule": "mda"}, [(4,)]),  # 4/5, …, 256/625
        ("trimmed", 9, 2, {"rounds": 7}, [(7,)]),
        ("jungle-mda", 7, 1, {"rounds": 3}, [(3,), (3,)]),  # a chosen number does not grow
        ("ce", 6, 1, {"rounds": 4}, [(4,)]),
        ("multi-krum", 6, 1, {"rounds": 4}, [(1,), (4,)]),  # the gradients' exchange is no agreement
        ("learn", 6, 1, {"rounds": 4}, [(4,), (4,)]),
        ("redundant", 7, 1, {"redundancy": 2}, [(1,), (2,)]),  # 2/3, 4/9
    ],
)
def test_sub_rounds_depend_on_rule_and_choice(name, n, f, options, rounds):
    assert rounds_of(name, Committee(n, f), **options) == rounds


@pytest.mark.parametrize(
    ("name", "n", "f", "rounds"),
    [
        ("jungle-rb", 4, 1, (2, 3, 4, 5, 6)),  # 2·(1/2)^T ≤ 2^−N: T = N+1
        ("jungle-rb", 7, 2, (4, 6, 7)),  # 2·(2/3)^T: 32/81; 128/729; 256/2187
        ("jungle-rb", 3, 0, (1, 1, 1)),
        ("jungle-mda", 7, 1, (4, 7, 10, 13)),  # (4/5)^T: .410; .210; .107; .055
    ],
)
def test_sub_rounds_of_avg_n_halve_the_diameter_n_times(name, n, f, rounds):
    gradient, model = rounds_of(name, Committee(n, f))
    assert gradient[: len(rounds)] == rounds
    assert len(gradient) == PRECISION_MAX
    assert model == gradient[:1]


@pytest.mark.parametrize(
    ("name", "n", "f"), [("jungle-rb", 4, 1), ("jungle-rb", 7, 2), ("jungle-rb", 40, 9), ("jungle-mda", 31, 5)]
)
def test_sub_rounds_of_avg_n_are_the_fewest(name, n, f):
    committee = Committee(n, f)
    exchange = build_recipe(name, committee).exchanges[0]
    left = contraction(committee, exchange.broadcast, exchange.rule)
    spread = committee.distortion if exchange.rule == "trimmed-mean" else 1
    for precision, rounds in enumerate(exchange.rounds, 1):
        assert spread * left**rounds <= Fraction(1, 2**precision) < spread * left ** (rounds - 1)


def test_sub_rounds_grow_with_the_step():
    gradient, model = build_recipe("jungle-rb", Committee(4, 1)).exchanges
    # N = ⌈log2 t⌉ for t = step+1, at least 1; and N+1 sub-rounds.
    assert [gradient.sub_rounds(step) for step in range(10)] == [2, 2, 3, 3, 4, 4, 4, 4, 5, 5]
    assert gradient.sub_rounds(2**63 - 1) == gradient.sub_rounds(2**200) == 64
    assert {model.sub_rounds(step) for step in (0, 1, 2, 99, 2**63 - 1)} == {2}
    assert [Exchange("model", "plain", "mean", (1, 5)).sub_rounds(step) for step in range(6)] == [1, 1, 5, 5, 5, 5]
    gradient, model = build_recipe("learn", Committee(6, 1)).exchanges
    assert [gradient.sub_rounds(step) for step in (1, 2, 3, 4, 7, 8, 15, 16)] == [2, 3, 3, 4, 4, 5, 5, 6]
    assert [model.sub_rounds(step) for step in (0, 100)] == [1, 1]


def test_slots_of_a_step_are_those_of_all_exchanges():
    recipe = build_recipe("jungle-rb", Committee(4, 1))
    assert [recipe.slots(step) for step in (0, 1, 2, 4, 100)] == [4, 4, 5, 6, 10]


@pytest.mark.parametrize(
    ("n", "f", "broadcast", "rule", "left"),
    [
        (7, 2, "reliable", "trimmed-mean", Fraction(2, 3)),
        (9, 2, "signed-echo", "trimmed-mean", Fraction(2, 3)),
        (11, 2, "plain", "trimmed-mean", Fraction(4, 5)),
        (5, 0, "plain", "trimmed-mean", Fraction(0)),
        (8, 2, "signed-echo", "trimmed-mean", None),  # 2/2
        (3, 1, "plain", "trimmed-mean", None),  # trims every vector
        (7, 1, "plain", "minimum-diameter", Fraction(4, 5)),
        (7, 1, "reliable", "minimum-diameter", Fraction(4, 5)),
        (6, 1, "plain", "minimum-diameter", None),
        (6, 1, "signed-echo", "nearest-neighbour", Fraction(3, 4)),
        (6, 1, "reliable", "nearest-neighbour", Fraction(3, 4)),
        (11, 1, "plain", "nearest-neighbour", Fraction(5, 9)),
        (7, 1, "plain", "nearest-neighbour", None),
        (100, 1, "reliable", "mean", None),
        (100, 1, "reliable", "median", None),
    ],
)
def test_contraction_depends_on_rule_and_broadcast(n, f, broadcast, rule, left):
    assert contraction(Committee(n, f), broadcast, rule) == left


# Exchanges.


def test_every_recipe_has_the_exchanges_of_its_template():
    for name, template in RECIPES.items():
        exchanges = build_recipe(name, Committee(3, 0)).exchanges
        assert [exchange.what for exchange in exchanges] == [part.what for part in template.parts]
        assert {exchange.broadcast for exchange in exchanges} == {template.broadcast}
        assert [exchange.rule for exchange in exchanges] == [part.rule or template.rule for part in template.parts]


def test_recipe_is_total_if_any_broadcast_is():
    assert build_recipe("jungle-rb", Committee(4, 1)).total
    assert not build_recipe("jungle-mda", Committee(7, 1)).total
    plain, reliable = (Exchange("model", kind, "mean", (1,)) for kind in ("plain", "reliable"))
    assert Recipe("test", (plain, reliable)).total


def test_chosen_rule_replaces_the_recipes_own_under_its_full_name():
    assert build_recipe("monna", Committee(6, 1), rule="NNA") == build_recipe("monna", Committee(6, 1))
    guanyu = build_recipe("guanyu", Committee(6, 1), rule="mda")
    assert [exchange.rule for exchange in guanyu.exchanges] == ["median", "minimum-diameter", "median"]
    pipeline = build_recipe("trimmed", Committee(9, 2), rule="ARC + NNM + trmean")
    assert pipeline.exchanges[0].rule == "arc+nnm+trimmed-mean"
    message = error_of("trimmed", Committee(10, 2), rule="bucketing+trmean")
    assert "bucketing+trimmed-mean over signed-echo needs n ≥ 5f+1" in message


def test_nodes_that_wait_for_all_exchange_models_unless_they_simulate_a_server():
    recipe = build_recipe("distributed-momentum", Committee(6, 0), gather="all")
    assert (whats(recipe), recipe.exchanges[0].stragglers_allowed) == (["gradient", "model"], 0)
    assert recipe.exchanges[0].quorum(Committee(6, 0)) == 6
    assert whats(build_recipe("guanyu", Committee(6, 1), gather="all", guarded=False)) == ["gradient"]
    assert recipe.with_gradients_only().needs_checkpoint(1, 100, 50), "no exchange would repair an older model"
    assert whats(build_recipe("monna", Committee(6, 0), gather="all")) == ["model"]


def test_redundancy_lowers_the_quorum_and_raises_the_bound():
    """n−r−2f honest values are kept, of which two members differ in r: n ≥ 2f+2r+1."""
    recipe = build_recipe("redundant", Committee(7, 1), redundancy=2)
    assert [exchange.quorum(Committee(7, 1)) for exchange in recipe.exchanges] == [5, 5]
    message = error_of("redundant", Committee(6, 1), redundancy=2)
    assert "trimmed-mean over signed-echo needs n ≥ 2f+5: n=6 tolerates f=0; f=1 needs n ≥ 7" in message
    assert build_recipe("redundant", Committee(9, 2), redundancy=2) == build_recipe("redundant", Committee(9, 2))
    assert "needs f = 0" in error_of("monna", Committee(20, 1), redundancy=2)


# Options.


@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_gradient_may_be_stale_with_one_gradient_and_one_model_exchange_a_step(name):
    committee = Committee(20, 0 if name == "dsgd" else 1)
    if name in ("dsgd", "trimmed", "circles", "monna"):
        assert build_recipe(name, committee, staleness=1).staleness == 1
    else:
        message = error_of(name, committee, staleness=1)
        assert message.startswith(f"--staleness 1: {name} ")
        assert "Remedy: choose " in message
    assert build_recipe(name, committee, staleness=0) == build_recipe(name, committee)


@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_all_but_a_preconditioner_may_be_sent_in_integers(name):
    committee = Committee(20, 0 if name == "dsgd" else 1)
    if name == "ipg":
        assert error_of(name, committee, wire="int8").startswith("--wire int8: ipg exchanges a model and its pre")
    else:
        assert build_recipe(name, committee, wire="int8").wire_dtype == "int8"


@pytest.mark.parametrize("name", ASYNCHRONOUS)
def test_only_a_single_exchange_of_models_may_be_sliced(name):
    committee = Committee(20, 0 if name == "dsgd" else 1)
    assert build_recipe(name, committee, slices=1) == build_recipe(name, committee)
    if name in ("dsgd", "trimmed", "circles", "monna", "ce"):
        assert build_recipe(name, committee, slices=4).slices == 4
    else:
        message = error_of(name, committee, slices=4)
        assert message.startswith(f"--slices 4: a step of {name} exchanges other vectors than the model")
        assert "Remedy: choose --recipe trimmed, monna, ce or dsgd, or leave --slices out" in message


@pytest.mark.long
def test_any_r_steps_in_a_row_exchange_the_whole_model_in_equal_slices():
    for elements in range(1, 40):
        for slices in range(1, min(elements, SLICES_MAX) + 1):
            recipe = build_recipe("dsgd", Committee(2, 0), slices=slices)
            length = recipe.vector_length(elements)
            assert slices * length - elements < slices, "no longer than needed"
            for first in (0, 1, 2 * slices - 1):
                steps = [range(elements)[recipe.slice_at(step, elements)] for step in range(first, first + slices)]
                assert {len(one) for one in steps} == {length}
                assert set().union(*steps) == set(range(elements))


def test_last_r_steps_take_no_gradient():
    whole, sliced = (build_recipe("dsgd", Committee(2, 0), slices=slices) for slices in (1, 4))
    assert (whole.gradient_steps(4), sliced.gradient_steps(5)) == (4, 1)
    with raises("recipe.more-slices-than-steps", match="run of 4"):
        sliced.gradient_steps(4)


def test_model_is_also_saved_before_the_last_pass():
    whole, sliced = (build_recipe("dsgd", Committee(2, 0), slices=slices) for slices in (1, 3))
    saved = [[taken for taken in range(1, 11) if one.needs_checkpoint(taken, 10, 3)] for one in (whole, sliced)]
    assert saved == [[3, 6, 9], [3, 6, 7, 9]]
    assert not sliced.needs_checkpoint(9, 10, 0)


def test_model_has_at_least_one_parameter_a_slice():
    sliced = build_recipe("dsgd", Committee(2, 0), slices=3)
    assert sliced.vector_length(3) == 1
    with raises("recipe.more-slices-than-parameters", match="2 parameters"):
        sliced.vector_length(2)


def test_options_replace_the_defaults():
    assert build_recipe("ce", Committee(4, 1)).local_steps == 3
    assert build_recipe("ce", Committee(4, 1), local_steps=7).local_steps == 7
    assert build_recipe("ce", Committee(4, 1), staleness=1, local_steps=1).staleness == 1
    assert build_recipe("resam", Committee(5, 1), placement="update").momentum_placement == "update"
    assert build_recipe("learn", Committee(6, 1)).momentum_placement == "update"
    dtypes = [build_recipe("monna", Committee(6, 1), wire=wire).dtype for wire in (None, "bfloat16", "float16")]
    assert dtypes == [1, 2, 3]


@pytest.mark.parametrize(
    ("name", "options", "reason"),
    [
        ("trimed", {}, "recipe = 'trimed': no such recipe. Remedy: did you mean 'trimmed'? choose one of dsgd,"),
        ("monna", {"broadcast": "signed_echo"}, "no such broadcast. Remedy: did you mean 'signed-echo'?"),
        (
            "monna",
            {"broadcast": ""},
            "broadcast = '': no such broadcast. Remedy: choose one of plain, shown, signed-echo",
        ),
        ("monna", {"rule": "trimed-mean"}, "'trimed-mean' (did you mean 'trimmed-mean'?)"),
        ("monna", {"rule": ""}, "unknown aggregation rule ''"),
        ("monna", {"wire": "float61"}, "Remedy: choose one of float32, bfloat16, float16, int8"),
        ("monna", {"gather": "all"}, "waits for 8 of 8 members waits forever if f are silent"),
        ("monna", {"gather": "all", "redundancy": 1}, "--gather all waits for every member"),
        ("monna", {"redundancy": 0}, "waits for 8 of 8 members waits forever"),
        ("monna", {"redundancy": 8}, "redundancy = 8: a node must wait for at least one of 8 members"),
        ("monna", {"placement": "update"}, "monna agrees on no direction"),
        ("resam", {"placement": ""}, "choose worker or update"),
        ("resam", {"local_steps": 2}, "resam exchanges gradients, one a step"),
        ("ce", {"local_steps": 0}, "local_steps = '0'"),
        ("ce", {"staleness": 1}, "takes 3 gradients a step"),
        ("trimmed", {"staleness": 1, "local_steps": 2}, "takes 2 gradients a step"),
        ("trimmed", {"staleness": 2}, "staleness = '2'"),
        ("trimmed", {"slices": 0}, "slices = '0': it must be at least 1"),
        ("trimmed", {"slices": 65}, "slices = '65': it must be at most 64"),
    ],
)
def test_mistake_is_rejected_with_reason_and_remedy(name, options, reason):
    assert reason in error_of(name, Committee(8, 1), **options)


# Circles.


def test_circle_trims_and_waits_by_its_own_size():
    everyone = Committee(1000, 55)
    recipe = build_recipe("circles", everyone)
    assert recipe.exchanging(everyone) == recipe.circle == Committee(65, 11)
    assert recipe.exchanges[0].quorum(recipe.circle) == 54
    assert recipe.exchanges[0].rounds == (1,)


def test_network_that_fits_into_one_circle_has_none():
    assert build_recipe("circles", Committee(65, 5)).circle is None
    assert build_recipe("circles", Committee(66, 5)).circle is not None


def test_members_of_a_circle_change_with_each_pass_over_the_slices():
    everyone = Committee(100, 1)
    recipe = build_recipe("circles", everyone, circle=8, slices=3)
    circles = [recipe.circle_of(0, everyone, b"network", step).members for step in range(9)]
    assert circles == [one for deal in circles[::3] for one in [deal] * 3]
    assert len(set(circles)) == 3


@pytest.mark.parametrize(
    ("name", "f", "options", "wanted"),
    [
        ("circles", 56, {}, "f = 56: circles of 64 among 1000 nodes tolerate f=55. Remedy: choose f=55, or a larger"),
        ("circles", 1, {"circle": 9}, "settings: circle = '9': it must be a multiple of 2"),
        ("circles", 1, {"circle": 6}, "settings: circle = '6': it must be at least 8"),
        ("trimmed", 1, {"circle": 8}, "circle = 8: its bound is for one exchange of models by trimmed-mean over a"),
        ("circles", 1, {"rule": "median"}, "circle = 64: its bound is for"),
        ("circles", 1, {"rounds": 2}, "circle = 64: its bound is for"),
        ("monna", 1, {"circle": 64, "broadcast": "shown"}, "circle = 64: its bound is for"),
    ],
)
def test_circles_beyond_their_bounds_are_rejected(name, f, options, wanted):
    assert error_of(name, Committee(1000, f), **options).startswith(wanted)
