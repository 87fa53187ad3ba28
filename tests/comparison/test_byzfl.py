"""Rules that equal those of ByzFL 0.0.11, if it is installed.

Others differ: its Krum scores by one more neighbour, its geometric median takes three steps only, its centred clipping
starts at zero, and its spectral rules depend on a random power iteration.
"""

import numpy as np
import pytest
import torch

from p2pnode.aggregation import aggregate

pytestmark = pytest.mark.long


byzfl = pytest.importorskip("byzfl")


def inputs():
    """(rows, f, index of the own row) of sizes that every rule accepts. Every second time, f rows are far."""
    rng = np.random.default_rng(0)
    for turn in range(100):
        f = int(rng.integers(1, 4))
        q = 4 * f + 3 + int(rng.integers(0, 3))
        rows = rng.normal(size=(q, int(rng.integers(2, 7)))) + rng.normal()
        if turn % 2:
            rows[:f] += 30 * rng.normal(size=(f, 1))
        yield rows, f, int(rng.integers(q))


EQUAL = {
    "average": lambda rows, f, own: byzfl.Average()(rows),
    "median": lambda rows, f, own: byzfl.Median()(rows),
    "trmean": lambda rows, f, own: byzfl.TrMean(f)(rows),
    "meamed": lambda rows, f, own: byzfl.Meamed(f)(rows),
    "mda": lambda rows, f, own: byzfl.MDA(f)(rows),
    "monna": lambda rows, f, own: byzfl.MoNNA(f, own)(rows),
    "centeredclipping=1.5,3": lambda rows, f, own: byzfl.CenteredClipping(L=3, tau=1.5)(rows),
    "clipping=1.5+average": lambda rows, f, own: byzfl.Clipping(1.5)(rows.copy()).mean(0),
    "arc+average": lambda rows, f, own: byzfl.ARC(f)(rows.copy()).mean(0),
    "nnm+trmean": lambda rows, f, own: byzfl.TrMean(f)(byzfl.NNM(f)(rows)),
    "arc+nnm+median": lambda rows, f, own: byzfl.Median()(byzfl.NNM(f)(byzfl.ARC(f)(rows.copy()))),
    "bucketing=1+median": lambda rows, f, own: byzfl.Median()(byzfl.Bucketing(1)(rows)),
}


@pytest.mark.parametrize("name", EQUAL)
def test_rule_is_equal(name):
    for rows, f, own in inputs():
        zero = torch.zeros(rows.shape[1]).double()  # where ByzFL's centred clipping starts
        ours = aggregate(name, torch.from_numpy(rows), f=f, own=own, centre=zero)
        assert np.allclose(ours, EQUAL[name](rows, f, own), rtol=1e-9, atol=1e-9)
