"""Seeded tables of study designs: two that get a note, and their nearest neighbours that must get none.

Each function returns a table with the target `y`, and the hints with which its owner would draft a network.
`python -m tests.study_designs FIRST LAST` counts the notes for these seeds.
"""

import re
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd
from scipy.special import expit

from benchmarks.estimates.tables import draw
from p2pnode.errors import ConfigError
from p2pnode.sitedata.tables.rows import load_table
from p2pnode.sitedata.tables.schema.inference import Hints, infer_schema


def _size(rng, low, high):
    return int(np.exp(rng.uniform(np.log(low), np.log(high))))


def _grid(rng, least):
    """All combinations of some columns of codes, of which there are at least so many."""
    levels = []
    while np.prod(levels) < least:
        levels.append(rng.choice([2, 2, 3, 4, 6, 12, 40]))
    return pd.DataFrame([*np.ndindex(*levels)]).add_prefix("x")


def _predictor(rng, table):
    scaled = ((table - table.mean()) / table.std()).fillna(0).to_numpy()
    return scaled @ rng.normal(0, 0.5, table.shape[1]) + rng.choice([0, -1, -2.5])


def _event(rng, predictor):
    return 1 * (rng.random(len(predictor)) < expit(predictor))


def _measurements(rng, rows):
    kinds = [
        lambda: rng.integers(2, size=rows),
        lambda: rng.integers(4, size=rows),
        lambda: rng.integers(30, 90, rows),
        lambda: rng.poisson(3, rows),
        lambda: rng.normal(25, 4, rows).round(rng.integers(3)),
    ]
    return pd.DataFrame({f"m{at}": kinds[rng.integers(len(kinds))]() for at in range(rng.integers(1, 6))})


def _maybe_shuffled(rng, table):
    return table.sample(frac=1, random_state=rng) if rng.random() < 0.5 else table


def frequencies(rng):
    """The count has a name that says nothing. Zeros may be omitted, and a row number may be added."""
    grid, kind = _grid(rng, _size(rng, 16, 100)), rng.choice(["two", "two", "classes", "cox", "counts"])
    people = grid.loc[grid.index.repeat(rng.poisson(_size(rng, 30, 500) * rng.uniform(0.3, 2, len(grid))))]
    predictor, hints = _predictor(rng, people), {}
    people = people.assign(y=_event(rng, predictor))
    if kind == "classes":
        people["y"] += _event(rng, predictor)
    elif kind == "cox":
        people["months"], hints = rng.integers(1, 6, len(people)), {"time": "months"}
    elif kind == "counts":
        people["y"], hints = rng.poisson(2 * expit(predictor)), {"counts": True}
    counts = people.value_counts(sort=False)
    if rng.random() < 0.5:
        counts = counts.unstack("y", fill_value=0).stack()
    table = _maybe_shuffled(rng, counts.rename("k").reset_index())
    table = table.assign(row=range(len(table))) if rng.random() < 0.3 else table
    return table, hints | ({"ignore": ["k"]} if rng.random() < 0.3 else {})


def matched(rng):
    """Each set has a fixed or a varying number of controls, and a few rows may be lost."""
    sets, controls = _size(rng, 25, 600), rng.choice([1, 1, 2, 4])
    sizes = 1 + (rng.integers(1, controls + 1, sets) if rng.random() < 0.3 else np.full(sets, controls))
    of_rows = np.repeat(np.arange(sets), sizes)
    is_case = np.diff(of_rows, prepend=-1) > 0
    labels = [np.arange(sets) + 1, rng.permutation(10 * sets) + 10**6, np.char.add("S", np.arange(sets).astype(str))]
    table = _measurements(rng, len(of_rows)).assign(
        k=labels[rng.integers(3)][of_rows],
        age=rng.integers(40, 80, sets)[of_rows],
        exposed=_event(rng, rng.normal(0, 1.5, sets)[of_rows] + is_case),
        y=is_case ^ (rng.random() < 0.2),
    )
    table = _maybe_shuffled(rng, table[rng.random(len(table)) >= rng.choice([0, 0, 0.03])])
    return table, [{}, {"group": "k"}, {"group": "none"}, {"ignore": ["k"]}][rng.integers(4)]


def cohort(rng):
    """One column is a measurement with the name of a frequency."""
    table = _measurements(rng, _size(rng, 20, 3000))
    table["count"] = rng.poisson(rng.choice([2, 20, 200]), len(table))
    return table.assign(y=_event(rng, _predictor(rng, table))), {}


def repeated_measures(rng):
    """The target is an event, or a measurement that grows with each visit."""
    patients, visits = _size(rng, 15, 400), rng.choice([2, 2, 3, 6, 12])
    of_rows, visit = np.divmod(np.arange(patients * visits), visits)
    table = _measurements(rng, patients).iloc[of_rows].assign(visit=visit, pulse=rng.poisson(70, len(visit)))
    own = rng.normal(0, rng.choice([0, 1, 3]), patients)[of_rows]
    y = _event(rng, _predictor(rng, table) + own) if rng.random() < 0.7 else rng.normal(own + 3 * visit).round()
    return table.assign(patient=of_rows + 1, y=y), {"group": rng.choice(["patient", "none"])}


def visits_until_an_event(rng):
    """Most patients have exactly one event, since their rows end with it."""
    ends, last = rng.geometric(rng.uniform(0.1, 0.4), _size(rng, 30, 400)), rng.choice([5, 10, 40])
    of_rows = np.repeat(np.arange(len(ends)), np.minimum(ends, last))
    table = _measurements(rng, len(ends)).iloc[of_rows].assign(patient=of_rows + 1).reset_index(drop=True)
    table["visit"] = table.groupby("patient").cumcount() + 1
    return table.assign(y=1 * (table.visit == ends[of_rows])), {}


def rates(rng):
    """Each combination has one row with its events and its population, which suits a Poisson model."""
    table = _grid(rng, _size(rng, 12, 200))
    people = rng.poisson(_size(rng, 10, 5000) * rng.uniform(0.3, 2, len(table))) + 1
    table = table.assign(y=rng.poisson(0.1 * people * expit(_predictor(rng, table))), n=people)
    return table, [{}, {"counts": True}, {"exposure": "n"}][rng.integers(3)]


def experiment(rng):
    """Each combination of factors has the same few units."""
    grid = _grid(rng, _size(rng, 8, 60))
    table = grid.loc[grid.index.repeat(rng.choice([1, 2, 2, 3]))]
    predictor = _predictor(rng, table)
    y = [_event(rng, predictor), rng.poisson(8 * expit(predictor)), rng.normal(predictor).round(1)][rng.integers(3)]
    return table.assign(mass=rng.poisson(40, len(table)), y=y), {}


def benchmark_site(rng):
    """The first site of a table with which the estimates are compared with other programs."""
    site = draw(int(rng.integers(10**6)), 1500).of_sites()[0]
    table = pd.DataFrame(site.rows, columns=[column.name for column in site.schema.row_columns])
    hints = {name: name for name in ("time", "exposure") if name in table} | {"counts": site.kind == "poisson"}
    return (table if site.patients is None else table.assign(patient=site.patients)), hints


EXPECTED = {
    frequencies: "frequencies k",
    matched: "matched k",
    **dict.fromkeys([cohort, repeated_measures, visits_until_an_event, rates, experiment, benchmark_site], "none"),
}


def design_notes(path, table, target="y", **hints):
    """Drafts a schema from the table, and returns the site's notes on its design."""
    table.to_csv(path, index=False)
    schema, _ = infer_schema([path], Hints(target, **({"decimal": "point"} | hints)))
    return [note for note in load_table(schema, path, None, "point").notes if ": this looks like a " in note]


def verdict(path, table, **hints):
    """Returns the design and the column that the note names, "none" without a note, or "refused"."""
    try:
        notes = design_notes(path, table, **hints)
    except ConfigError:
        return "refused"
    return " ".join(re.search("(frequencies|matched) ?[^']*'([^']*)'", notes[0]).groups()) if notes else "none"


def search(design, seeds, path):
    """Counts the verdicts on the tables of these seeds."""
    drawn = (design(np.random.default_rng([5, seed])) for seed in seeds)
    return Counter(verdict(path, table, **hints) for table, hints in drawn)


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        for each in EXPECTED:
            found = search(each, range(*map(int, sys.argv[1:])), Path(folder, "site.csv"))
            sys.stdout.write(f"{each.__name__}: {dict(found)}\n")
