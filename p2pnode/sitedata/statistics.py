"""Common statistics for scaling and imputation, which f members cannot move outside the honest range.

Each site reports the mean and the standard deviation of each column. The common centre is the trimmed mean of the
means. The common scale is the trimmed root mean square of the sites' distances from that centre, so it includes the
differences between sites. Sites count alike: no member has to believe another one's number of samples.

A site without values in a column abstains. If only Byzantine members abstain, the guarantee holds: of 2f+1−a reports
at most f−a are false, and at least as many are trimmed at each end. If honest ones do, 2f+1 reports are needed.

All sums are exact before they are rounded, so every machine computes the same bits.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias, TypeVar, cast

import numpy as np
from numpy.typing import NDArray

from p2pnode.config.data_schema import MAGNITUDE_MAX, DataSchema
from p2pnode.errors import ConfigError
from p2pnode.sitedata.wording import listed

Numbers: TypeAlias = NDArray[np.float64]
Features = TypeVar("Features")

VALUES_MIN = 3
"""A site abstains with fewer values in a column: mean and deviation would reveal them."""

REPORT = np.dtype([("mean", "<f8"), ("deviation", "<f8")])
"""What a site sends of a column. NaN abstains."""

AGREED = np.dtype([(name, "<f8") for name in ("centre", "scale", "mean", "deviation", "sites")])
"""The result for a column. `mean` and `deviation` are the medians of the `sites` that reported."""

_FAR, _WIDER = 3.0, 8.0
"""A site is unlike the others if its mean is so many deviations away, or its deviation differs by this factor."""


@dataclass(frozen=True)
class Scaler:
    """The common centre and scale of each column. Call it on features before a model sees them."""

    centre: tuple[float, ...]
    scale: tuple[float, ...]

    def __call__(self, features: Features) -> Features:
        """(x − centre) / scale of a tensor, array or data frame with the columns last. NaN becomes 0, the centre."""
        given: Any = features
        if given.shape[-1] != len(self.centre):
            raise ConfigError(
                f"features: {given.shape[-1]} columns, but the statistics are of {len(self.centre)}. Remedy: give the "
                "columns of the training data"
            )
        if hasattr(given, "new_tensor"):
            given = given if given.is_floating_point() else given.float()
            scaled = (given - given.new_tensor(self.centre)) / given.new_tensor(self.scale)
        else:
            scaled = ((given - np.array(self.centre)) / np.array(self.scale)).astype(np.float32)
        scaled[scaled != scaled] = 0
        return cast(Features, scaled)

    @classmethod
    def of_result(cls, result: bytes) -> "Scaler":
        agreed = np.frombuffer(result, AGREED)
        return cls(tuple(agreed["centre"].tolist()), tuple(agreed["scale"].tolist()))

    @classmethod
    def of_schema(cls, schema: DataSchema) -> "Scaler":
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


def _combined(reports: Sequence[tuple[float, float]], f: int) -> tuple[float, ...]:
    valid = [(mean, spread) for mean, spread in reports if abs(mean) <= MAGNITUDE_MAX and 0 <= spread <= MAGNITUDE_MAX]
    if not valid:
        return 0.0, 1.0, 0.0, 0.0, 0
    means, spreads = zip(*valid, strict=True)
    centre = _trimmed_mean(means, f)
    scale = math.sqrt(_trimmed_mean([spread * spread + (mean - centre) * (mean - centre) for mean, spread in valid], f))
    if scale <= max(1e-12 * abs(centre), 1 / MAGNITUDE_MAX):  # a constant, but for rounding
        scale = 1.0
    return centre, scale, _trimmed_mean(means, len(valid)), _trimmed_mean(spreads, len(valid)), len(valid)


def _trimmed_mean(values: Sequence[float], f: int) -> float:
    """Without the f smallest and the f largest; the median of 2f or fewer."""
    cut = min(f, (len(values) - 1) // 2)
    kept = sorted(values)[cut : len(values) - cut]
    return min(max(math.fsum(kept) / len(kept), kept[0]), kept[-1])


def doubts(names: Sequence[str], payload: bytes, result: bytes, f: int) -> list[str]:
    """What the site that sent this payload should know of the result."""
    own, agreed = np.frombuffer(payload, REPORT), np.frombuffer(result, AGREED)
    usual, spread = agreed["deviation"], own["deviation"]
    far = np.abs(own["mean"] - agreed["mean"]) > _FAR * usual
    unlike = (usual > 0) & (far | (spread > _WIDER * usual) | ((spread > 0) & (_WIDER * spread < usual)))
    found = [
        f"column {names[i]!r} is {own['mean'][i]:.4g} ± {spread[i]:.3g} here, but {agreed['mean'][i]:.4g} ± "
        f"{usual[i]:.3g} at the median site. Remedy: check its unit, and whether a number stands for missing values"
        for i in np.flatnonzero(unlike)[:20]
    ]
    if rare := [names[i] for i in np.flatnonzero(agreed["sites"] <= 2 * f).tolist()]:
        found.append(
            f"fewer than {2 * f + 1} sites have values in {listed(rare)}, so their statistics may be false. Remedy: "
            "leave these columns out, or take the statistics from the schema"
        )
    return found
