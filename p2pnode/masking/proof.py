"""Computes the polynomials with which a sender proves the squared norms of its masked vector without revealing it.

Let x be the sender's integer vector, r_T the mask of a set T of t members, and y = x − Σ r_T the masked vector. Let
c_T(z) be the product of (z − k) over the members k of T, and ρ_T a pseudorandom polynomial from T's seed. Each of the
two parts of x has one proof:

    v(z) = y·z^t + Σ c_T(z)·r_T        N(z) = ⟨v(z), v(z)⟩ + Σ c_T(z)·ρ_T(z)   modulo `PRIME`

N has degree 2t, and its leading coefficient is the part's squared norm. Member j can compute N(j), because c_T(j) = 0
for every seed that it lacks. A false N agrees with the true one at 2t points at most, so 2t+1 honest checks prove the
norm. The terms with ρ_T keep the other coefficients from revealing anything about x.

The sender and its peers evaluate N by the same code. The sender interpolates N from its values, and a peer compares the
stated N with its own value.
"""

import math
from collections.abc import Callable, Sequence

from p2pnode.masking.kernels import Rows
from p2pnode.masking.scheme import LOW_BYTES, Scheme, chunks
from p2pnode.masking.seeds import Mask

PRIME = 2**255 - 19
"""The prime p modulo which the proofs are computed.

It is far above the squared norm of any vector that a payload can express, so a norm that is right modulo p is right.
"""


def evaluate(
    scheme: Scheme, masks: Sequence[Mask], points: Sequence[int], load_y: Callable[[Rows, slice], None]
) -> list[list[int]]:
    """Evaluates the polynomials N that prove a masked vector's squared norms, at these points, modulo `PRIME`.

    Returns one list for each of the two `scheme.parts`, with one value for each point.

    Args:
        scheme: the parameters of secure aggregation.
        masks: the payload's masks. The mask of a set that contains all the points may be missing, since its factor is
            zero at each of them.
        points: the members' indices at which the polynomials are evaluated.
        load_y: a function that writes a chunk of the masked vector y into row 0 of the `Rows`. When it is called, the
            other rows hold that chunk of the masks.
    """
    rows = Rows(scheme, len(masks))
    streams = [(mask.low(), mask.high()) for mask in masks]
    c = [[math.prod(z - k for k in scheme.sets[mask.index]) for mask in masks] for z in points]
    factors = [[z**scheme.t, *c_at_z] for z, c_at_z in zip(points, c, strict=True)]
    results = []
    for number, part in enumerate(scheme.parts):
        rhos = [mask.rho(number, scheme.t) for mask in masks]
        values = [
            sum(c_t * value_at(rho, z) for c_t, rho in zip(c_at_z, rhos, strict=True))
            for z, c_at_z in zip(points, c, strict=True)
        ]
        for chunk in chunks(part.entries, rows.size):
            entries = chunk.stop - chunk.start
            for row, (low, high) in enumerate(streams, 1):
                low.fill(rows.low[row, : LOW_BYTES * entries])
                high.fill(rows.high[row, : scheme.high_bytes * entries])
            load_y(rows, chunk)
            for point, of_rows in enumerate(factors):
                values[point] += rows.squared_length(of_rows, entries)
        results.append([value % PRIME for value in values])
    return results


def value_at(coefficients: Sequence[int], z: int) -> int:
    """Returns the value at z of the polynomial with these coefficients, lowest first, modulo `PRIME`."""
    return sum(coefficient * pow(z, power, PRIME) for power, coefficient in enumerate(coefficients)) % PRIME


def interpolate(points: Sequence[int], values: Sequence[int], leading: int) -> list[int]:
    """Finds the polynomial of degree k that has the given `leading` coefficient and takes these `values` at k `points`.

    Returns its k other coefficients, lowest first, modulo `PRIME`.
    """
    total = [0] * len(points)
    for z, value in zip(points, values, strict=True):
        basis = [1]
        for other in points:
            if other != z:
                basis = [shifted - other * same for shifted, same in zip([0, *basis], [*basis, 0], strict=True)]
        factor = (value - leading * z ** len(points)) * pow(value_at(basis, z), -1, PRIME)
        total = [(before + factor * term) % PRIME for before, term in zip(total, basis, strict=True)]
    return total
