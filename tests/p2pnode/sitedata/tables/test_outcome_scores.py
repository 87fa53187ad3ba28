"""Rows with equal features get risks with equal bits, so that the AUC and the C-index count them as ties."""

import numpy as np
import pytest
import torch

from p2pnode.config.data_schema import Column, DataSchema
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.model import TableModel, layer_sizes, outputs_by_row
from p2pnode.sitedata.tables.task import table_module
from tests.random_tables import OUTCOMES

KINDS = 4


def by_predict(schema, layers):
    quantities = len(schema.quantities)
    return TableModel(schema, Scaler((0.0,) * quantities, (1.0,) * quantities), layers).predict


def by_module(schema, layers):
    module = table_module(schema).eval().requires_grad_(False)  # as in a trainer's evaluation
    vector = np.concatenate([part.ravel() for layer in layers for part in layer])
    torch.nn.utils.vector_to_parameters(torch.tensor(vector).float(), module.parameters())
    return lambda rows: module(torch.tensor(rows).float()).numpy()


@pytest.mark.long
@pytest.mark.parametrize("predictor", [by_predict, by_module])
@pytest.mark.parametrize("hidden", [(), (64, 64)])
@pytest.mark.parametrize("outcome", [OUTCOMES[0], {"target": Column(name="y", categories=("a", "b", "c"))}])
def test_a_rows_risk_depends_on_neither_its_place_nor_its_batch(predictor, hidden, outcome):
    rng = np.random.default_rng(0)
    for width in (1, 3, 17, 150):
        columns = tuple(Column(name=f"x{i}") for i in range(width))
        schema = DataSchema(columns=columns, **outcome, hidden=hidden, model="mlp" if hidden else "linear")
        layers = [(rng.normal(0, 0.2, (out, into)), rng.normal(size=out)) for into, out in layer_sizes(schema)]
        predict, rows = predictor(schema, layers), rng.normal(size=(KINDS, width))
        alone = np.concatenate([predict(row[None]) for row in rows])
        for count in (2, 7, 33, 301):
            kinds = rng.integers(KINDS, size=count)
            np.testing.assert_array_equal(predict(rows[kinds]), alone[kinds])


def test_a_lone_row_of_very_many_inputs_gets_the_output_that_it_has_in_a_batch():
    rng = np.random.default_rng(0)
    layers, rows = [(rng.normal(size=(1, 20_011)), rng.normal(size=1))], rng.normal(size=(8, 20_011))
    assert outputs_by_row(layers, rows).tolist() == [outputs_by_row(layers, row[None])[0].tolist() for row in rows]


def test_evaluation_computes_the_function_that_training_does():
    schema = DataSchema(columns=(Column(name="x"),), target=Column(name="y"), hidden=(64, 64), model="mlp")
    module, inputs = table_module(schema), torch.linspace(-2, 2, 9)[:, None]
    torch.nn.init.ones_(module[-1].weight)
    trained = module(inputs).detach()
    with torch.no_grad():
        torch.testing.assert_close(module.eval()(inputs), trained)
