"""Every rule against its plain definition, and the handling of its inputs."""

import numpy as np
import pytest
import torch

from p2pnode.aggregation import RULES, aggregate, aggregate_with_info, find
from p2pnode.errors import NonFinite, ShapeMismatch
from tests.p2pnode.aggregation.oracle import ORACLES, arc, clip, nnm
from tests.raising import raises

HUGE = torch.finfo(torch.float32).max
KINDS = ("normal", "grid", "duplicates", "far", "mixed scales")
AMBIGUOUS = {"covariance-filter", "smallest-maximum-eigenvalue", "phocas"}
"""Rules whose choice between equal rows depends on eigenvectors or rounding."""

TIES = {(name, kind) for name in AMBIGUOUS for kind in ("grid", "duplicates")}

SEEDS = sorted(ORACLES, key=lambda name: (name == "judged-trimmed-mean", "rotated" in name, "huber" in name))
"""A rule's place is its seed. With some others, Multi-Bulyan meets an exact tie on the grid, which rounding breaks."""

of_each_rule = pytest.mark.parametrize("name", RULES)


def sizes(rule, rng):
    """q ≤ 11 vectors, and an f that the rule accepts."""
    while True:
        q = int(rng.integers(1, 12))
        accepted = [f for f in range(q) if rule.inputs_min(f) <= q]
        if accepted:
            return q, int(rng.choice(accepted))


def vectors(kind, q, f, rng):
    """(q, d) rows; if the kind is "far", the last f are."""
    d = int(rng.integers(1, 5))
    rows = rng.normal(size=(q, d))
    if kind == "grid":
        rows = rng.integers(-3, 4, (q, d)).astype(float)
    elif kind == "duplicates":
        rows = rows[rng.integers(0, (q + 1) // 2, q)]
    elif kind == "far":
        rows[q - f :] *= rng.choice([1e3, -1e6, 1e18], (f, 1))
    elif kind == "mixed scales":
        rows *= 10.0 ** rng.integers(-3, 3, (q, 1))
    return rows


def given(rows, own=0):
    return {"own": own, "centre": torch.zeros_like(rows[0])}


def close(out, wanted, dtype=torch.float64):
    scale = 1 + np.abs(wanted).max(initial=0)
    return np.allclose(out.double().numpy(), wanted, rtol=0, atol=scale * (1e-9 if dtype == torch.float64 else 1e-5))


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "kind"),
    [(name, kind) for name in ORACLES for kind in KINDS if (name, kind) not in TIES],
)
def test_rule_agrees_with_its_definition(name, kind):
    """Some definitions do not order equal rows."""
    drawn_in = "huber" in name and kind == "far"  # exact to 1 / REACH only
    rng = np.random.default_rng([KINDS.index(kind), SEEDS.index(name)])
    for turn in range(20):
        dtype = (torch.float64, torch.float32)[turn % 2]
        q, f = sizes(RULES[name], rng)
        rows = torch.from_numpy(vectors(kind, q, f, rng)).to(dtype)
        own, centre = int(rng.integers(q)), torch.from_numpy(rng.integers(-1, 2, rows.shape[1])).to(dtype)
        vector, kept = ORACLES[name](rows.double().tolist(), f, own=own, centre=centre.double().tolist())
        result = aggregate_with_info(name, rows, f=f, own=own, centre=centre)
        assert close(result.vector, vector, torch.float32 if drawn_in else dtype), (q, f, own)
        assert (result.kept, result.dropped) == (tuple(kept), ())


@pytest.mark.long
@pytest.mark.parametrize(
    "pipeline", ["nnm+krum", "nnm+median", "arc+nnm+minimum-diameter", "clip=1.5+krum", "arc+mean"]
)
@pytest.mark.parametrize("d", [3, 200])
def test_pipeline_agrees_with_its_parts_in_order(pipeline, d):
    """With few coordinates distances are measured again, with many they are derived."""
    rng = np.random.default_rng(d)
    for _ in range(10):
        *before, last = pipeline.split("+")
        q, f = sizes(find(pipeline), rng)
        rows = rng.normal(size=(q, d)) * rng.uniform(0.1, 2, (q, 1)) + 1
        expected = rows.tolist()
        for part in before:
            expected = clip(expected, 1.5) if part == "clip=1.5" else {"nnm": nnm, "arc": arc}[part](expected, f)
        assert close(aggregate(pipeline, torch.from_numpy(rows), f=f), ORACLES[last](expected, f)[0])


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("multi-krum=2", {"m": 2}),
        ("centred-clipping=0.5,3", {"tau": 0.5, "steps": 3}),
        ("self-centred-clipping=0.5", {"tau": 0.5}),
    ],
)
def test_numbers_after_a_name_reach_the_rule(name, settings):
    rows = np.random.default_rng(0).normal(size=(7, 3))
    expected, _ = ORACLES[name.split("=")[0]](rows.tolist(), 1, own=2, **settings)
    assert close(aggregate(name, torch.from_numpy(rows), f=1, own=2), expected)


# Tensors.


@pytest.mark.long
@pytest.mark.parametrize("name", [*RULES, "arc+nnm+krum", "bucketing=1+median"])
def test_result_has_the_rows_dtype_and_shares_no_memory_with_them(name):
    for dtype in (torch.float32, torch.float64, torch.bfloat16, torch.float16):
        for rows, f in ((torch.randn(7, 7, dtype=dtype), 1), (torch.ones(1, 3, dtype=dtype), 0)):
            before = rows.clone()
            out = aggregate(name, rows, f=f, **given(rows))
            assert (out.dtype, out.shape) == (dtype, rows[0].shape)
            out.fill_(9)
            assert torch.equal(rows, before)


@pytest.mark.long
@of_each_rule
def test_strided_trainable_and_empty_vectors_are_accepted(name):
    for seed in range(20):  # a sum rounds by the order in memory, which few matrices show
        strided = torch.randn(14, 14, generator=torch.Generator().manual_seed(seed)).requires_grad_().T[::2, ::2]
        out = aggregate(name, strided, f=1, **given(strided))
        same = strided.detach().contiguous()
        assert torch.equal(out, aggregate(name, same, f=1, **given(same)))
        assert not out.requires_grad
    empty = torch.zeros(7, 0)
    assert aggregate(name, empty, f=1, **given(empty)).shape == (0,)


@pytest.mark.long
@pytest.mark.parametrize("name", [*RULES, "nnm+krum"])
def test_equal_rows_give_that_row(name):
    rounding = 1e-7 if name in ("mean-around-median", "phocas", "bulyan", "multi-bulyan") else 0
    for q, f in ((1, 0), (2, 0), (3, 0), (4, 0), (11, 0), (11, 2)):
        rows = torch.full((q, 5), 0.1)
        assert torch.allclose(aggregate(name, rows, f=f, own=0, centre=rows[0]), rows[0], rtol=0, atol=rounding)


# Rows that are not finite.


@pytest.mark.long
@pytest.mark.parametrize("name", [*RULES, "arc+nnm+krum"])
def test_rows_that_are_not_finite_are_dropped_and_reported(name):
    rows = torch.from_numpy(np.random.default_rng(3).normal(size=(13, 3)))
    rest = aggregate_with_info(name, rows, f=1, own=4, centre=rows[0])
    for bad in (torch.nan, torch.inf, -torch.inf):
        spoiled = torch.cat([rows[:2], rows[:1], rows[2:], rows[:1]])
        spoiled[2, 1], spoiled[14, 0], spoiled[14, 2] = bad, bad, -bad
        result = aggregate_with_info(name, spoiled, f=3, own=5, centre=rows[0])
        assert result.dropped == (2, 14)
        assert torch.equal(result.vector, rest.vector)
        assert result.kept == tuple(row + (row > 1) for row in rest.kept)


@pytest.mark.long
@pytest.mark.parametrize("bad", [torch.nan, torch.inf, -torch.inf])
@pytest.mark.parametrize("name", [*RULES, "nnm+median", "bucketing+median", "clip+median", "arc+nnm+krum"])
def test_compiled_kernels_drop_rows_that_are_not_finite_at_any_coordinate(name, bad):
    """The last coordinates fill no register and take another path."""
    finite = torch.randn(13, 9001, generator=torch.Generator().manual_seed(1))
    rest = [row for row in range(13) if row not in (5, 11)]
    expected = aggregate_with_info(name, finite[rest], f=0, own=1, centre=finite[1])
    for place in (0, 4711, 9000):
        rows = finite.clone()
        rows[5, place], rows[11, 9000 - place] = bad, -bad
        result = aggregate_with_info(name, rows, f=2, own=1, centre=finite[1])
        assert result.dropped == (5, 11)
        assert set(result.kept) <= set(rest)
        assert torch.equal(result.vector, expected.vector)


@of_each_rule
def test_more_than_f_rows_that_are_not_finite_are_refused(name):
    rows = torch.zeros(7, 4)
    rows[1, 3], rows[4, 0], rows[4, 1] = torch.nan, torch.inf, -torch.inf
    with raises("training.non-finite", NonFinite, match="rows 1, 4 of 7, where f=1"):
        aggregate(name, rows, f=1, **given(rows))


def test_own_row_or_centre_that_is_not_finite_is_refused():
    rows = torch.zeros(5, 2)
    rows[3, 1] = torch.nan
    for name in ("nearest-neighbour", "self-centred-clipping"):
        with raises("training.non-finite", NonFinite, match="own row 3"):
            aggregate(name, rows, f=1, own=3)
    for name in ("comparative-elimination", "centred-clipping"):
        with raises("training.non-finite", NonFinite, match="centre"):
            aggregate(name, rows, f=1, centre=rows[3])


@of_each_rule
def test_finite_rows_whose_sum_overflows_are_not_dropped(name):
    rows = torch.full((7, 64), HUGE / 16)
    result = aggregate_with_info(name, rows, f=1, own=0, centre=rows[0])
    assert result.dropped == ()
    assert torch.equal(result.vector, rows[0])


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name in RULES if name != "mean"])
@pytest.mark.parametrize("value", [1e12, -1e30, HUGE])
def test_far_byzantine_rows_leave_the_result_near_the_honest_rows(name, value):
    honest = torch.randn(9, 40, generator=torch.Generator().manual_seed(0))
    rows = torch.cat([honest[:5], torch.full((1, 40), value), honest[5:], torch.full((1, 40), value / 2)])
    out = aggregate(name, rows, f=2, own=0, centre=honest.mean(0))
    reach = 100 if name == "centred-clipping" else torch.cdist(honest, honest).max()
    assert (out - honest.mean(0)).norm() <= reach


def test_float64_rows_beyond_the_largest_squared_distance_are_ordered_and_only_their_mean_overflows():
    huge = torch.finfo(torch.float64).max
    rows = torch.tensor([[huge], [-huge], [1.0]], dtype=torch.float64)
    with raises("training.non-finite", NonFinite, match=r"mean: .*torch\.float64"):
        aggregate("mean", rows, f=0)
    assert aggregate("trimmed-mean", rows, f=1).tolist() == aggregate("nna", rows, f=2, own=2).tolist() == [1.0]
    rows = torch.tensor([[1e200], [0.0], [1.0], [0.5], [-1e300], [2.0], [0.2]], dtype=torch.float64)
    for name in ("krum", "multi-krum", "minimum-diameter", "covariance-filter", "smallest-maximum-eigenvalue"):
        assert set(aggregate_with_info(name, rows, f=2).kept) <= {1, 2, 3, 5, 6}
    assert 0 <= aggregate("geometric-median", rows, f=2).item() <= 2


# Refused inputs.


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "least"),
    [
        *[(name, 5) for name in RULES if RULES[name].inputs_min(2) == 5],
        *[("nearest-neighbour", 3), ("krum", 7), ("multi-krum", 7), ("bulyan", 11), ("multi-bulyan", 11)],
        *[("nnm+median", 5), ("bucketing+median", 9), ("bucketing=3+krum", 19)],
    ],
)
def test_too_few_rows_are_refused(name, least):
    rows = torch.zeros(least, 3)
    with raises("rule.too-few-vectors", match=rf"f=2 .* {least} vectors.* {least - 1}$"):
        aggregate(name, rows[1:], f=2, **given(rows))
    assert aggregate(name, rows, f=2, **given(rows)).tolist() == [0, 0, 0]
    for none in (rows[:0], []):
        with raises("rule.too-few-vectors", match="got 0"):
            aggregate(name, none, f=0, own=0, centre=rows[0])


def test_invalid_shapes_and_numbers_are_refused():
    good = torch.zeros(4, 3)
    for wrong in (good[0], good[None], good.long()):
        with raises("training.shape-mismatch", ShapeMismatch, match=r"\(n, d\)"):
            aggregate("mean", wrong, f=0)
    for wrong in ([good], [good[0].long()]):
        with raises("training.shape-mismatch", ShapeMismatch, match=r"\(d,\)"):
            aggregate("mean", wrong, f=0)
    with raises("training.shape-mismatch", ShapeMismatch, match="every vector"):
        aggregate("mean", [good[0], good[0, 1:]], f=0)
    with raises("rule.negative-f", match="f=-1"):
        aggregate("mean", good, f=-1)
    with raises("rule.selects-too-many", match=r"m=3 of 5 .*f=1.* 1 to 2"):
        aggregate("multi-krum=3", torch.zeros(5, 3), f=1)


def test_own_row_is_given_by_index_or_value_and_ignored_by_other_rules():
    assert [name for name, rule in RULES.items() if rule.wants_own] == ["nearest-neighbour", "self-centred-clipping"]
    rows = torch.arange(12.0).reshape(4, 3)
    assert torch.equal(aggregate("median", rows, f=1, own=99), aggregate("median", rows, f=1))
    for name in ("nna", "clipped-gossip"):
        assert torch.equal(aggregate(name, rows, f=1, own=rows[2].clone()), aggregate(name, rows, f=1, own=2))
        for own in (None, 4, -1, torch.full((3,), 0.5)):
            with raises("rule.needs-own-vector" if own is None else "rule.own-vector-not-found"):
                aggregate(name, rows, f=1, own=own)
        for own in (torch.zeros(2), torch.zeros(3, dtype=torch.float64)):
            with raises("training.shape-mismatch", ShapeMismatch, match="own row"):
                aggregate(name, rows, f=1, own=own)


def test_centre_is_required_by_comparative_elimination_alone():
    assert [name for name, rule in RULES.items() if rule.wants_centre] == ["comparative-elimination"]
    rows = torch.arange(12.0).reshape(4, 3)
    with raises("rule.needs-centre"):
        aggregate("ce", rows, f=1)
    for name in ("ce", "centred-clipping"):
        for centre in (torch.zeros(2), torch.zeros(3, dtype=torch.float64)):
            with raises("training.shape-mismatch", ShapeMismatch, match="centre"):
                aggregate(name, rows, f=1, centre=centre)
    assert torch.equal(aggregate("median", rows, f=1, centre=torch.zeros(1)), aggregate("median", rows, f=1))


def test_excessive_work_is_refused_before_the_vectors_are_read():
    class Unreadable(torch.Tensor):
        def sum(self, *args, **kwargs):
            raise AssertionError("was read")

    rows = torch.zeros(40, 3).as_subclass(Unreadable)
    with raises("rule.search-too-large", match=r"658008 .* 30000\b"):
        aggregate("smea", rows, f=5)
    with pytest.raises(AssertionError, match="was read"):
        aggregate("smea", rows, f=2)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_arrays_aggregate_to_an_array(dtype):
    rows = np.array([[1, 5], [2, np.nan], [3, 3], [4, 1], [9, 9]], dtype)[::-1]
    rows.flags.writeable = False
    options = {"f": 2, "own": 0, "centre": rows[0]}
    wanted = aggregate_with_info("scc", torch.tensor(rows.copy()), f=2, own=0)
    for given in (rows, list(rows)):
        found = aggregate_with_info("scc", given, **options)
        assert (type(found.vector), found.vector.dtype, found[1:]) == (np.ndarray, dtype, wanted[1:])
        assert found.vector.tolist() == aggregate("scc", given, **options).tolist() == wanted.vector.tolist()
    assert aggregate("cc", rows[:1], f=0, centre=rows[0]).tolist() == [9, 9]
