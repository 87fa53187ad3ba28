import numpy as np
import pytest

from p2pnode.aggregation.gradient_sizes import CODE_OF_ONE, SIZES, UNSTATED, Statements, WeightSizes, median_codes
from p2pnode.training.gradient_weighting import sizes
from p2pnode.training.gradient_weighting.sizes import SizeFormat


def whole(parts, codes):
    tensors = []
    for part in (one for one in parts if one.length):
        sizes = np.outer(SIZES[codes[part.rows]], SIZES[codes[part.columns]] if part.has_columns else np.float32(1))
        tensors.append(np.broadcast_to(sizes, (part.length // part.width, part.width)).ravel())
    return np.concatenate(tensors)


def test_scale_is_that_of_the_specification():
    assert SIZES.tolist() == [float(np.float32(2 ** ((code - 176) / 8))) for code in range(256)]


@pytest.mark.parametrize("room", [1000, 20, 1])
def test_any_span_of_any_tensors_has_the_products_of_rows_and_columns(monkeypatch, room):
    monkeypatch.setattr(sizes, "SMALL_BYTES", room)
    random = np.random.default_rng(room)
    for _ in range(100):
        form = SizeFormat([*(random.integers(7, size=random.integers(4)).tolist() for _ in range(4)), (3, 2)])
        codes = random.integers(256, size=form.nbytes, dtype=np.uint8)
        expected = whole(form.parts, codes)
        start, stop = sorted(random.integers(len(expected) + 1, size=2).tolist())
        WeightSizes(form.parts, codes).read(slice(start, stop), out := np.full(stop - start + 2, np.nan, np.float32))
        assert out.tolist() == [*expected[start:stop], 0, 0]


@pytest.mark.parametrize(("honest", "f"), [(2, 1), (3, 1), (4, 1), (3, 2), (4, 2), (9, 4)])
def test_liars_leave_each_code_between_two_honest_ones(honest, f):
    random = np.random.default_rng(0)
    true = random.integers(100, 250, (honest, 500), np.uint8)
    median = median_codes([*random.choice(np.uint8([UNSTATED, 1, 255]), (f, 500)), *true])
    assert ((true.min(axis=0) <= median) & (median <= true.max(axis=0))).all()


def test_liar_among_sites_that_state_nothing_chooses_no_size():
    form = SizeFormat([(3, 2)])
    codes = {member: np.full(form.nbytes, 0 if member < 2 else CODE_OF_ONE + 9, np.uint8) for member in range(4)}
    assert Statements(form.parts, codes).median([0, 1, 2]) is None
    assert Statements(form.parts, codes).median([1, 2, 3]) is not None
