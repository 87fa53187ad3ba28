"""Builds the ONNX graph of a table's model, from the cells to the predictions.

The graph repeats `Values.of`, `features` and `TableModel.predict`, in the same precision. ONNX cannot raise an error,
so a row that `predict` would refuse gets NaN.
"""

import json
from collections import Counter
from functools import reduce
from typing import Any

import numpy as np
import onnx
from numpy.typing import ArrayLike
from onnx import TensorProto, helper, numpy_helper

from p2pnode.config.data_schema import MAGNITUDE_MAX, Column
from p2pnode.export.onnx_cells import NO_VALUE, doubtful_patterns, number_texts, spellings
from p2pnode.export.onnx_file import Arrays, Converted
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.sitedata.tables.reading.values import numbers_among
from p2pnode.sitedata.tables.rows import SCALED_MAX, target_of
from p2pnode.sitedata.tables.site_notes import ROWS_PER_UNLISTED

_ML = "ai.onnx.ml"
_OPSETS = (helper.make_opsetid("", 20), helper.make_opsetid(_ML, 2))
"""20 is the first with RegexFullMatch."""

_EMPTY, _UNLISTED = -1, -2
"""The indices of a text that is no category."""

_EXAMPLE_ROWS = 64
_TOLERANCE = 1e-6

_USAGE = (
    "Feed each column by its name, as a vector with one entry for each row; `inputs` describes them. "
    "Feed numbers as float64 in the column's own unit, with NaN for an empty cell. If a cell has a text instead, look "
    "its lower case up in `texts`, where null means NaN. "
    "Feed categories as strings without surrounding spaces. `texts` has the accepted spellings, each with its "
    "category, or with null for an empty cell. If `other` is true, any different text counts as one more category, "
    "unless it may be another spelling of a listed one, or the batch has many such texts and no listed one. "
    "A row that the model cannot read gets NaN, and an empty string as its class. "
    "The columns of `probabilities` follow `classes`."
)


class _Graph:
    """Collects nodes and constants. No value that it names has the name of a column."""

    def __init__(self, columns: tuple[Column, ...]) -> None:
        self.nodes: list[onnx.NodeProto] = []
        self.constants: list[TensorProto] = []
        self._columns = {column.name for column in columns}
        self._counts = Counter[str]()

    def free_name(self, wanted: str) -> str:
        return self.free_name(f"{wanted}_") if wanted in self._columns else wanted

    def _numbered(self, stem: str) -> str:
        self._counts[stem] += 1
        return self.free_name(f"{stem}_{self._counts[stem]}")

    def constant(self, value: ArrayLike) -> str:
        array, name = np.asarray(value), self._numbered("constant")
        self.constants.append(numpy_helper.from_array(array.astype(object) if array.dtype.kind == "U" else array, name))
        return name

    def add(self, operator: str, *inputs: ArrayLike, output: str = "", **attributes: Any) -> str:  # noqa: ANN401
        """Adds a node, and returns the name of its output. A string among the inputs is a name, all else a constant."""
        names = [each if isinstance(each, str) else self.constant(each) for each in inputs]
        output = output or self._numbered(operator)
        self.nodes.append(helper.make_node(operator, names, [output], **attributes))
        return output

    def either(self, conditions: list[str]) -> str:
        return reduce(lambda first, second: self.add("Or", first, second), conditions)

    def as_column(self, vector: str) -> str:
        """(rows,) → (rows, 1)"""
        return self.add("Unsqueeze", vector, [1])

    def as_double(self, value: str) -> str:
        return self.add("Cast", value, to=TensorProto.DOUBLE)


def convert_table(model: TableModel) -> Converted:
    """The graph has an input for each column, and the output `prediction`. Classes add `probabilities`."""
    schema, graph = model.schema, _Graph(model.schema.columns)
    values, refused = _features(graph, model)
    for depth, (weight, bias) in enumerate(model.layers):
        values = graph.add("Relu", values) if depth else values
        values = graph.add("Add", graph.add("MatMul", values, weight.T), bias)
    transform, classes = model.transform, target_of(schema).classes
    values = graph.add("Add", graph.add("Mul", values, transform.scale), transform.shift)
    outputs = _outputs(graph, graph.add(transform.activation, values), refused, classes)
    inputs = [
        helper.make_tensor_value_info(one.name, TensorProto.STRING if one.classes else TensorProto.DOUBLE, ["rows"])
        for one in schema.columns
    ]
    made = helper.make_model_gen_version(
        helper.make_graph(graph.nodes, "table", inputs, outputs, graph.constants), opset_imports=_OPSETS
    )
    metadata = {
        "usage": _USAGE,
        "inputs": json.dumps([_description(column) for column in schema.columns]),
        "target": target_of(schema).name,
        "classes": json.dumps(classes),
        "prediction": model.meaning,
    }
    return Converted(made, [_example(model, outputs[0].name)], _TOLERANCE, metadata)


def _features(graph: _Graph, model: TableModel) -> tuple[str, str]:
    """Returns the (rows, inputs) matrix that the first layer takes, and whether each row is refused."""
    parts, refusals = [], []
    statistics = zip(model.scaler.centre, model.scaler.scale, strict=True)
    for column in model.schema.columns:
        if column.classes:
            encoded, empty, refused = _categories(graph, column)
        else:
            encoded, empty, refused = _numbers(graph, column, *next(statistics))
        parts += [encoded, graph.as_column(graph.as_double(empty))] if column.indicator else [encoded]
        refusals.append(refused)
    rounded = graph.add("Cast", graph.add("Concat", *parts, axis=1), to=TensorProto.FLOAT)  # as in `features`
    return graph.as_double(rounded), graph.either(refusals)


def _numbers(graph: _Graph, column: Column, centre: float, scale: float) -> tuple[str, str, str]:
    """Returns the column's scaled numbers as (rows, 1), whether each is missing, and whether each is refused."""
    cells, missing = column.name, numbers_among(column.missing)
    zeros = [graph.add("Equal", cells, code) for code in numbers_among(column.zero)]
    if "" in column.zero:
        zeros.append(graph.add("IsNaN", cells))
        missing.append(NO_VALUE)
    if zeros:
        cells = graph.add("Where", graph.either(zeros), 0.0, cells)
    empty = graph.either([graph.add("IsNaN", cells), *(graph.add("Equal", cells, code) for code in missing)])
    filled = graph.add("Where", empty, centre, cells)
    scaled = graph.add("Div", graph.add("Sub", filled, centre), scale)
    clipped = graph.add("Clip", scaled, -SCALED_MAX, SCALED_MAX)
    return graph.as_column(clipped), empty, graph.add("Greater", graph.add("Abs", filled), MAGNITUDE_MAX)


def _categories(graph: _Graph, column: Column) -> tuple[str, str, str]:
    """Returns the column's one-hot encoding, whether each cell is empty, and whether each is refused."""
    known = spellings(column)
    indices = graph.add(
        "LabelEncoder",
        column.name,
        domain=_ML,
        keys_strings=list(known),
        values_int64s=[_EMPTY if index is None else index for index in known.values()],
        default_int64=_UNLISTED,
    )
    empty, refused = graph.add("Equal", indices, _EMPTY), graph.add("Equal", indices, _UNLISTED)
    if column.other:
        matches = [graph.add("RegexFullMatch", column.name, pattern=pattern) for pattern in doubtful_patterns(column)]
        unlisted, doubtful = refused, graph.either(matches)
        refused = graph.either([graph.add("And", unlisted, doubtful), _recoded(graph, column, unlisted, empty)])
        indices = graph.add("Where", unlisted, len(column.categories), indices)
    one_hot = graph.add("Equal", graph.as_column(indices), np.arange(len(column.classes)))
    return graph.as_double(one_hot), empty, refused


def _recoded(graph: _Graph, column: Column, unlisted: str, empty: str) -> str:
    """Whether each cell is unlisted in a batch that `require_known_categories` would refuse."""
    texts = graph.add("Compress", column.name, unlisted, axis=0)
    listed = graph.add("Compress", column.name, graph.add("Not", graph.either([unlisted, empty])), axis=0)
    rows_needed = graph.add("Mul", graph.add("Size", graph.add("Unique", texts)), ROWS_PER_UNLISTED)
    often = graph.add("GreaterOrEqual", graph.add("Size", texts), rows_needed)
    return graph.add("And", unlisted, graph.add("And", often, graph.add("Equal", graph.add("Size", listed), 0)))


def _outputs(graph: _Graph, predictions: str, refused: str, classes: tuple[str, ...]) -> list[onnx.ValueInfoProto]:
    """The first output has the numbers of `TableModel.predict`."""
    prediction, probabilities = graph.free_name("prediction"), graph.free_name("probabilities")
    if not classes:
        graph.add("Where", refused, np.nan, graph.add("Squeeze", predictions, [1]), output=prediction)
        return [helper.make_tensor_value_info(prediction, TensorProto.DOUBLE, ["rows"])]
    graph.add("Where", graph.as_column(refused), np.nan, predictions, output=probabilities)
    likeliest = graph.add("Where", refused, len(classes), graph.add("ArgMax", predictions, axis=1, keepdims=0))
    graph.add("Gather", [*classes, ""], likeliest, output=prediction)
    return [
        helper.make_tensor_value_info(probabilities, TensorProto.DOUBLE, ["rows", len(classes)]),
        helper.make_tensor_value_info(prediction, TensorProto.STRING, ["rows"]),
    ]


def _description(column: Column) -> dict[str, object]:
    if not column.classes:
        return {"name": column.name, "type": "double", "texts": number_texts(column)}
    texts = {text: None if index is None else column.classes[index] for text, index in spellings(column).items()}
    return {"name": column.name, "type": "string", "texts": texts, "other": column.other}


def _example(model: TableModel, output: str) -> tuple[Arrays, Arrays]:
    """Random rows with empty and clipped cells, and the model's predictions for them."""
    random, inputs, columns = np.random.default_rng(0), {}, []
    statistics = zip(model.scaler.centre, model.scaler.scale, strict=True)
    for column in model.schema.columns:
        if column.classes:
            indices = random.integers(_EMPTY, len(column.classes), _EXAMPLE_ROWS)
            inputs[column.name] = np.array([*column.classes, ""], object)[indices]
            columns.append(np.where(indices == _EMPTY, np.nan, indices))
        else:
            centre, scale = next(statistics)
            numbers = centre + scale * random.standard_cauchy(_EXAMPLE_ROWS)
            if "" not in column.zero:
                numbers[random.random(_EXAMPLE_ROWS) < 0.1] = np.nan
            inputs[column.name] = numbers.clip(-MAGNITUDE_MAX, MAGNITUDE_MAX)
            columns.append(inputs[column.name])
    predictions = model.predict(np.column_stack(columns))
    return inputs, {output: predictions if target_of(model.schema).classes else predictions[:, 0]}
