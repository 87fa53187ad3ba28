"""Seeded tables with times to an event or with counts, and their likelihoods as textbooks write them."""

import numpy as np
import pandas as pd


def partial_likelihood(log_hazards, times, events):
    """Its logarithm, with Efron's correction."""
    hazards, total = np.exp(log_hazards.astype(float)), 0.0
    for time in np.unique(times[events]):
        tied = events & (times == time)
        left = hazards[times >= time].sum() - np.arange(tied.sum()) / tied.sum() * hazards[tied].sum()
        total += log_hazards[tied].sum() - np.log(left).sum()
    return total


def _patients(rng, site, rows):
    table = pd.DataFrame({"age": rng.normal(55 + 10 * site, 10, rows).round(), "arm": rng.choice(["a", "b"], rows)})
    return table, np.exp(0.04 * (table.age - 60) - 0.7 * (table.arm == "b"))


def survival(site=0, rows=160):
    """The older site has the lower baseline hazard, so a model without strata is wrong. Many times are tied."""
    rng = np.random.default_rng(site)
    table, hazards = _patients(rng, site, rows)
    death, end = rng.exponential((15 + 45 * site) / hazards), rng.uniform(20, 40, rows)
    return table.assign(months=np.ceil(np.minimum(death, end)), died=(death <= end).astype(int))


def counts(site=0, rows=160):
    rng = np.random.default_rng(site)
    table, rates = _patients(rng, site, rows)
    years = rng.uniform(0.2, 9, rows).round(1)
    return table.assign(years=years, falls=rng.poisson((0.6 + site) * rates * years))
