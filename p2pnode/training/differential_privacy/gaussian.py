"""Draws normal numbers from a secret stream, with tails that are fine enough for differential privacy.

Each number takes 128 bits: a sign, and a probability in (0, ½] that the inverse distribution function turns into a
size. Near 1, float64 resolves probabilities only to 2⁻⁵³, so both tails are computed as the lower one.

| deviations | chance to lie beyond | up to there |
| --- | --- | --- |
| 9.9 | 5·10⁻²³ | the probability has all 53 bits of a float64 |
| 12 | 4·10⁻³³ | the numbers are less than 10⁻⁶ apart |
| 13.2 | 0 | |

A sum with such a number still shows the summand in its last bits. Round it to a unit far above these distances.
"""

import blake3
import numpy as np
import numpy.typing as npt
import torch

_WORD_BYTES = 8


def words(stream: blake3.blake3, begin: int, count: int) -> npt.NDArray[np.uint64]:
    """Some 64-bit numbers of a stream, from this one on."""
    return np.frombuffer(stream.digest(length=count * _WORD_BYTES, seek=begin * _WORD_BYTES), "<u8")


def normals(stream: blake3.blake3, begin: int, count: int) -> npt.NDArray[np.float64]:
    """Some standard normal numbers of a stream, from this one on. Draw nothing else from the same stream."""
    high, low = words(stream, 2 * begin, 2 * count).reshape(count, 2).T
    probability = ((high >> np.uint64(1)) + (low + 0.5) * 2.0**-64) * 2.0**-64
    negative: npt.NDArray[np.float64] = torch.special.ndtri(torch.from_numpy(probability)).numpy()
    return np.where(high & np.uint64(1), -negative, negative)
