"""Draws standard normal numbers from a secret stream, with tails that are fine enough for differential privacy.

Each number takes 128 bits of the stream. One bit is the sign. The others give a probability in (0, ½], which the
inverse of the normal distribution function turns into the magnitude. Near 1, float64 resolves probabilities only to
2⁻⁵³, so both tails are computed as the lower tail.

| standard deviations | chance that a number lies beyond | what holds up to there |
| --- | --- | --- |
| 9.9 | 5·10⁻²³ | The probability has all 53 bits of a float64. |
| 12 | 4·10⁻³³ | Neighbouring possible numbers are less than 10⁻⁶ apart. |
| 13.2 | 0 | No number is larger. |

The last bits of a noisy floating-point sum still reveal the value to which the noise was added. The caller must
therefore round the sum to a unit that is far larger than the distances between the possible numbers.
"""

import blake3
import numpy as np
import numpy.typing as npt
import torch

_WORD_BYTES = 8


def words(stream: blake3.blake3, begin: int, count: int) -> npt.NDArray[np.uint64]:
    """Returns `count` pseudorandom 64-bit integers from the output of a BLAKE3 hash, from index `begin` on.

    The call does not advance the stream, so the same arguments always give the same integers.
    """
    return np.frombuffer(stream.digest(length=count * _WORD_BYTES, seek=begin * _WORD_BYTES), "<u8")


def normals(stream: blake3.blake3, begin: int, count: int) -> npt.NDArray[np.float64]:
    """Returns `count` standard normal numbers from the output of a BLAKE3 hash, from index `begin` on.

    The same arguments always give the same numbers. The caller must draw nothing else from this stream, because other
    draws would reuse the bits of these numbers.
    """
    high, low = words(stream, 2 * begin, 2 * count).reshape(count, 2).T
    # The upper 63 bits of `high` and all bits of `low` form the probability. The added half keeps it above 0, where the
    # inverse distribution function is infinite.
    probability = ((high >> np.uint64(1)) + (low + 0.5) * 2.0**-64) * 2.0**-64
    negative: npt.NDArray[np.float64] = torch.special.ndtri(torch.from_numpy(probability)).numpy()
    # The lowest bit of `high` is no part of the probability, so it gives an independent sign.
    return np.where(high & np.uint64(1), -negative, negative)
