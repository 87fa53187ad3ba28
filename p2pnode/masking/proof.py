"""The polynomials N(z) = ⟨v(z), v(z)⟩ + Σ c_T(z)·ρ_T(z), which prove the two squared lengths of x.

The origin and its peers evaluate N by the same code. The origin interpolates its values; a peer compares its own.
"""

import math
from collections.abc import Callable, Sequence

from p2pnode.masking.kernels import Rows
from p2pnode.masking.scheme import LOW_BYTES, Scheme, chunks
from p2pnode.masking.seeds import Mask

PRIME = 2**255 - 19


def evaluate(
    scheme: Scheme, masks: Sequence[Mask], points: Sequence[int], load_y: Callable[[Rows, slice], None]
) -> list[list[int]]:
    """For each part of x, the value of its N at each point.

    Args:
        masks: of at least those sets that do not contain all the points.
        load_y: writes a chunk of y into row 0, when the other rows hold that chunk of the masks.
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
    """Of the polynomial with these coefficients, lowest first, modulo p."""
    return sum(coefficient * pow(z, power, PRIME) for power, coefficient in enumerate(coefficients)) % PRIME


def interpolate(points: Sequence[int], values: Sequence[int], leading: int) -> list[int]:
    """The k lower coefficients of the polynomial of degree k with this leading coefficient, through k values."""
    total = [0] * len(points)
    for z, value in zip(points, values, strict=True):
        basis = [1]
        for other in points:
            if other != z:
                basis = [shifted - other * same for shifted, same in zip([0, *basis], [*basis, 0], strict=True)]
        factor = (value - leading * z ** len(points)) * pow(value_at(basis, z), -1, PRIME)
        total = [(before + factor * term) % PRIME for before, term in zip(total, basis, strict=True)]
    return total
