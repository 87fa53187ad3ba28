"""Merges follow-up times that differ only by rounding errors, so that they count as ties.

A time that is the difference of two ages may be 1.9999999999999929 for one patient and 2 for another. The rule is that
of `aeqSurv` in R's package survival, which `coxph` and `concordance` apply by default (`timefix`).

R takes its mean over the times of all strata, but a site has only its own. So the two can disagree on a gap that is
close to the tolerance. The rounding errors of float64 are millions of times smaller.
"""

import numpy as np

from p2pnode.sitedata.statistics import Numbers

_TOLERANCE = 2.0**-26
"""This is the square root of float64's precision, about 1.5e-8."""


def merge_near_ties(times: Numbers) -> Numbers:
    """Returns the times, with each run of nearly equal ones replaced by its earliest. All others keep their bits.

    Two neighbouring times are nearly equal if their gap is within the tolerance, either as it is or as a share of the
    mean of the distinct times. The times must be finite, and must not be ranks or have passed through float32.
    """
    distinct, places = np.unique(times, return_inverse=True)
    if len(distinct) < 2:
        return times
    begins_run = np.append(True, np.diff(distinct) / max(1.0, np.abs(distinct).mean()) > _TOLERANCE)
    return np.asarray(distinct[begins_run][begins_run.cumsum() - 1][places])
