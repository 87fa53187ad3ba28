"""Seeded models of tables with random schemas, and cells for them that are empty, coded, misspelt or extreme."""

import csv

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.model import TableModel, layer_sizes
from p2pnode.sitedata.tables.rows import matrix, open_table

NAMES = ["age", "Body Mass", "größe", "prediction", "probabilities", "Cast_1", "constant_1"]
"""Some are also names inside an ONNX graph."""

OUTCOMES = (
    {"loss": "cox", "target": Column(name="y", categories=("0", "1"), events=("1",)), "time": Column(name="days")},
    {"loss": "poisson", "target": Column(name="y"), "exposure": Column(name="years")},
)


def pick(rng, *options):
    return options[rng.integers(len(options))]


def random_column(rng, name):
    indicator = pick(rng, False, True)
    if rng.random() < 0.5:
        missing, zero = pick(rng, (), ("0",), ("-99.9", "Refused")), pick(rng, (), ("",), ("None", "888"))
        return Column(name=name, missing=missing, zero=zero, indicator=indicator)
    categories = pick(rng, ("yes",), ("1", "2", "3"), ("Male", "unknown", "größer als"))
    aliases, missing = pick(rng, {}, {"m": categories[0]}), pick(rng, (), ("9", "not asked"))
    other = pick(rng, False, True)
    return Column(name=name, categories=categories, aliases=aliases, missing=missing, other=other, indicator=indicator)


def random_model(rng, hidden=()):
    columns = tuple(random_column(rng, str(name)) for name in rng.permutation(NAMES)[: rng.integers(1, 6)])
    target = Column(name="y", **pick(rng, {}, {"above": 0.0}, {"categories": ("a", "b", "c")}))
    outcome = pick(rng, {"target": target}, {"target": target}, *OUTCOMES)
    schema = DataSchema(columns=columns, **outcome, hidden=hidden, model="mlp" if hidden else "linear")
    statistics = [pick(rng, (54.321, 9.87), (2019.4, 1.3), (-0.0123, 0.004), (1.7e9, 3e4)) for _ in schema.quantities]
    scaler = Scaler(tuple(centre for centre, _ in statistics), tuple(scale for _, scale in statistics))
    layers = [(rng.normal(0, 0.4, (out, into)), rng.normal(size=out)) for into, out in layer_sizes(schema)]
    return TableModel(schema, scaler, layers)


def random_cells(rng, model, rows=40):
    """The texts of each column, all of which `predict` accepts."""
    cells, statistics = {}, zip(model.scaler.centre, model.scaler.scale, strict=True)
    for column in model.schema.columns:
        texts = ["", "NA", "?", "unknown", "-", *column.missing, *column.zero]
        if column.categories:
            listed = [*column.categories, *column.aliases]
            texts += [*listed, *listed, *map(str.upper, listed), *(["rare", "Zürich", "17"] if column.other else [])]
        else:
            centre, scale = next(statistics)
            texts += ["0", "1e30", "-1e30", *(f"{x:.12e}" for x in centre + scale * rng.standard_cauchy(20))]
        cells[column.name] = [pick(rng, *texts) for _ in range(rows)]
    return cells


def unrounded_predictions(model, cells, folder):
    """What `predict` computes for a file with these cells."""
    with (path := folder / "cells.csv").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows(
            [["id", *cells], *((i, *row) for i, row in enumerate(zip(*cells.values(), strict=True)))]
        )
    return model.predict(matrix(open_table(path, model.schema, "point"), model.schema.columns))
