"""Common statistics for scaling and imputation, which f members cannot make absurd.

Each site reports the mean and the standard deviation of each column. The common centre is the trimmed mean of the
means. The common scale is the trimmed root mean square of the sites' distances from that centre, so it includes the
differences between sites. Sites count alike: no member has to believe another one's number of samples.

Trimming keeps both within the honest range. That is not enough in two cases:

- The column is constant at some sites. The range then reaches down to zero, and a liar could choose a tiny scale.
- Sites without values abstain, and at most 2f reports are left.

The nodes then take the values nearest to no scaling, centre 0 and scale 1, that the reports allow. So at worst, liars
leave a column unscaled.

All sums are exact before they are rounded, so every machine computes the same bits.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation import trimming
from p2pnode.config.data_schema import MAGNITUDE_MAX, DataSchema
from p2pnode.errors import ConfigError
from p2pnode.protocols.committee import honest_majority_quorum, one_honest_quorum
from p2pnode.sitedata.wording import Doubt, listed

Numbers = NDArray[np.float64]

VALUES_MIN = 3
"""A site abstains with fewer values in a column: mean and deviation would reveal them."""

REPORT = np.dtype([("mean", "<f8"), ("deviation", "<f8")])
"""What a site sends of a column. NaN abstains."""

AGREED = np.dtype([(name, "<f8") for name in ("centre", "scale", "mean", "deviation", "sites")])
"""The result for a column. `mean` and `deviation` are the medians of the `sites` that reported. The
deviation is 0 if no value is usual."""

SCALED_MAX = 100.0
"""A `Scaler` clips at so many scales from the centre. With true statistics, at most one value in 10,000 is beyond."""

_ROUNDING = 1e-12
"""Differences below this share of a mean are errors of rounding."""

_FAINT = 1e-6
"""A deviation below this share of the common scale is lost on a model."""

_FAR, _WIDER = 3.0, 8.0
"""A site is unlike the others if its mean is so many deviations away, or its deviation differs by this factor."""


@dataclass(frozen=True)
class Scaler:
    """The common centre and scale of each column. Call it on features before a model sees them."""

    centre: tuple[float, ...]
    scale: tuple[float, ...]

    def __call__[Features](self, features: Features) -> Features:
        """(x − centre) / scale of a tensor, array or data frame with the columns last, clipped to ±100.

        NaN becomes 0, the centre.
        """
        given: Any = features
        if given.shape[-1] != len(self.centre):
            raise ConfigError(
                f"features: {given.shape[-1]} columns, but the statistics are of {len(self.centre)}",
                remedy="give the columns of the training data",
                code="data.column-count",
            )
        if hasattr(given, "new_tensor"):
            from p2pnode.training.host_copies import uploaded  # Only a caller that has tensors needs torch.

            given = given if given.is_floating_point() else given.float()
            centre, scale = uploaded(given.new_tensor((self.centre, self.scale), device="cpu"), given.device)
            scaled = (given - centre) / scale
            scaled = scaled.masked_fill(scaled.isnan(), 0)
        else:
            scaled = ((given - np.array(self.centre)) / np.array(self.scale)).astype(np.float32)
            scaled[scaled != scaled] = 0
        return cast(Features, scaled.clip(-SCALED_MAX, SCALED_MAX))

    @classmethod
    def of_result(cls, result: bytes) -> Scaler:
        agreed = np.frombuffer(result, AGREED)
        return cls(tuple(agreed["centre"].tolist()), tuple(agreed["scale"].tolist()))

    @classmethod
    def of_schema(cls, schema: DataSchema) -> Scaler:
        columns = schema.quantities
        return cls(tuple(one.centre or 0.0 for one in columns), tuple(one.scale or 1.0 for one in columns))


def report(columns: Sequence[Numbers]) -> bytes:
    """A site's payload for these columns, in which NaN is an empty cell."""
    found = []
    for column in columns:
        values = column[~np.isnan(column)].astype(np.float64)
        found.append((values.mean(), values.std()) if len(values) >= VALUES_MIN else (math.nan, math.nan))
    return np.array(found, REPORT).tobytes()


def combine(payloads: Sequence[bytes], f: int) -> bytes:
    """The common statistics. The payloads are equally long, and up to f of them may hold any bytes."""
    columns = zip(*(np.frombuffer(payload, REPORT).tolist() for payload in payloads), strict=True)
    return np.array([_combined(reports, f) for reports in columns], AGREED).tobytes()


def is_plausible(mean: float, deviation: float) -> bool:
    """Whether the column of a table can have these statistics. It cannot have NaN."""
    return abs(mean) <= MAGNITUDE_MAX and 0 <= deviation <= MAGNITUDE_MAX


def _combined(reports: Sequence[tuple[float, float]], f: int) -> tuple[float, ...]:
    valid = [(mean, spread) for mean, spread in reports if is_plausible(mean, spread)]
    if not valid:
        return 0.0, 1.0, 0.0, 0.0, 0
    means, spreads = zip(*valid, strict=True)
    few = len(valid) < honest_majority_quorum(f)
    centre = _cautious(0.0, means, f) if few else _trimmed_mean(means, f)
    squares = [spread * spread + (mean - centre) * (mean - centre) for mean, spread in valid]
    scale, usual = math.sqrt(_trimmed_mean(squares, f)), _trimmed_mean(spreads, len(valid))
    varying = [math.sqrt(square) for square, same in zip(squares, _at_the_constant(valid), strict=True) if not same]
    if few:
        scale = _cautious(1.0, varying, f)
    elif one_honest_quorum(f) <= len(varying) < honest_majority_quorum(f):
        least = _cautious(1.0, varying, f)
        scale, usual = max(scale, least), 0.0 if least > _WIDER * scale else usual
    if scale <= max(_ROUNDING * abs(centre), 1 / MAGNITUDE_MAX):  # a constant
        scale = 1.0
    return centre, scale, _trimmed_mean(means, len(valid)), usual, len(valid)


def _at_the_constant(reports: Sequence[tuple[float, float]]) -> list[bool]:
    """Whether each site has only one value, the same as most such sites."""
    values = [f"{mean + 0.0:.11e}" if spread <= _ROUNDING * abs(mean) else "" for mean, spread in reports]
    counts = Counter(filter(None, values))
    commonest = max(sorted(counts), key=counts.__getitem__, default=None)
    return [value == commonest for value in values]


def _trimmed_mean(values: Sequence[float], f: int) -> float:
    return float(trimming.trimmed_mean(np.array(values)[:, None], f, exact=True)[0])


def _cautious(neutral: float, values: Sequence[float], f: int) -> float:
    return float(trimming.cautious(neutral, np.array([*values, math.nan])[:, None], f)[0])


def doubts(names: Sequence[str], payload: bytes, result: bytes, f: int) -> list[str]:
    """What the site that sent this payload should know of the result. A warning is for the site that stands out."""
    own, agreed = np.frombuffer(payload, REPORT), np.frombuffer(result, AGREED)
    usual, mean, spread = agreed["deviation"], own["mean"], own["deviation"]
    far = np.abs(mean - agreed["mean"]) > _FAR * usual
    few = agreed["sites"] < honest_majority_quorum(f)  # then the median may be a liar's
    unlike = ~few & (usual > 0) & (far | (spread > _WIDER * usual) | ((spread > 0) & (_WIDER * spread < usual)))
    clipped = ~unlike & (np.hypot(mean - agreed["centre"], spread) > SCALED_MAX / _FAR * agreed["scale"])
    faint = ~unlike & (spread > _ROUNDING * np.abs(mean)) & (spread < _FAINT * agreed["scale"])
    found: list[str] = [
        Doubt.about(
            names[i],
            f"column {names[i]!r} is {mean[i]:.4g} ± {spread[i]:.3g} here, but {agreed['mean'][i]:.4g} ± "
            f"{usual[i]:.3g} at the median site. Remedy: check its unit, and whether a number stands for missing "
            "values",
        )
        for i in np.flatnonzero(unlike)[:20].tolist()
    ]
    for columns, text in (
        (
            few,
            f"fewer than {honest_majority_quorum(f)} sites have values in {{}}, "
            "so their statistics may be false. Remedy: leave these "
            "columns out, or take the statistics from the schema",
        ),
        (
            clipped,
            "this site's values in {} lie far outside the common scale, and are clipped. Remedy: check their unit; if "
            "they vary at few sites, take the statistics from the schema",
        ),
        (
            faint,
            "this site's values in {} vary by less than a millionth of the common scale, so they count as constant. "
            "Remedy: none if that is noise; else check their unit",
        ),
    ):
        if columns.any():
            found.append(text.format(listed([names[i] for i in np.flatnonzero(columns).tolist()])))
    return found
