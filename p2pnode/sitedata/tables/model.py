"""The model of a table, as its exported file holds it: weights, schema and statistics."""

import math
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np
from safetensors import SafetensorError, safe_open

from p2pnode.config.data_schema import DataSchema
from p2pnode.errors import ConfigError
from p2pnode.sitedata.comparison import Coefficient
from p2pnode.sitedata.site import read_metadata
from p2pnode.sitedata.statistics import Numbers, Scaler
from p2pnode.sitedata.tables.rows import features, inputs_of, target_of
from p2pnode.user_files import require_size

_HIDDEN = {"linear": (), "mlp": (64,)}
_BYTES_MAX = 2**28
_ROWS_AT_ONCE = 8192
_REMEDY = "name the file that `p2pnode export HOME FILE` wrote"


def layer_sizes(schema: DataSchema) -> list[tuple[int, int]]:
    """Inputs and outputs of each linear layer. A ReLU lies between two."""
    return list(
        pairwise((inputs_of(schema), *(schema.hidden or _HIDDEN[schema.model]), len(target_of(schema).classes) or 1))
    )


@dataclass(frozen=True, eq=False)
class TableModel:
    """A trained model. `layers` are pairs of weight and bias."""

    schema: DataSchema
    scaler: Scaler
    layers: list[tuple[Numbers, Numbers]]

    @classmethod
    def load(cls, path: Path) -> "TableModel":
        """Read an exported file.

        Raises:
            ConfigError: if it is damaged, or not the model of a table.
        """
        require_size(path, _BYTES_MAX, _REMEDY)
        try:
            with safe_open(path, framework="numpy") as file:
                schema, scaler = read_metadata(file.metadata() or {}, path)
                if schema.target is None:
                    raise ConfigError(f"{path}: not trained by --table. Remedy: load its weights into your own model")
                sizes = layer_sizes(schema)
                layers = [
                    (file.get_tensor(f"{2 * i}.weight").astype(float), file.get_tensor(f"{2 * i}.bias").astype(float))
                    for i in range(len(sizes))
                ]
        except (OSError, SafetensorError, ValueError, TypeError) as error:
            raise ConfigError(f"{path}: not a model's file ({str(error)[:200]!r}). Remedy: {_REMEDY}") from error
        if (
            [(weight.shape, bias.shape) for weight, bias in layers] != [((out, into), (out,)) for into, out in sizes]
            or len(scaler.centre) != len(schema.quantities)
            or not all(np.isfinite(part).all() for layer in layers for part in layer)
        ):
            raise ConfigError(f"{path}: its numbers do not fit its schema, or are not finite. Remedy: export it again")
        return cls(schema, scaler, layers)

    def predict(self, rows: Numbers) -> Numbers:
        """(rows, classes) probabilities, or (rows, 1) values of the target."""
        return np.concatenate(
            [self._outputs(rows[at : at + _ROWS_AT_ONCE]) for at in range(0, len(rows), _ROWS_AT_ONCE)]
        )

    def _outputs(self, rows: Numbers) -> Numbers:
        values = features(rows, self.schema, self.scaler).astype(np.float64)
        for i, (weight, bias) in enumerate(self.layers):
            values = (values.clip(min=0) if i else values) @ weight.T + bias
        return as_predictions(values, self.schema, self.scaler)

    def coefficients(self) -> list[Coefficient]:
        """Those of a linear model in the columns' own units; none of an MLP.

        A category counts against its column's first one. The intercept is for first categories and numbers of 0.
        """
        if len(self.layers) > 1:
            return []
        ((weight, bias),), target = self.layers, target_of(self.schema)
        if target.classes:
            weight, bias, outcomes = weight[1:] - weight[0], bias[1:] - bias[0], target.classes[1:]
        else:
            weight, bias = weight * self.scaler.scale[-1], bias * self.scaler.scale[-1] + self.scaler.centre[-1]
            outcomes = (target.name,)
        terms, inputs = [], iter(weight.T)
        statistics = zip(self.scaler.centre, self.scaler.scale, strict=True)
        for column in self.schema.columns:
            name, own = column.name, [next(inputs) for _ in range(column.width)]
            base, against = np.zeros_like(bias), "empty"
            if not column.classes:
                centre, scale = next(statistics)
                terms.append((f"{name}, per unit", own[0] / scale))
                bias, against = bias - own[0] * centre / scale, f"{centre:.4g}"
            elif len(column.classes) == 1:
                terms.append((f"{name} = {column.classes[0]}, against empty", own[0]))
            else:
                base, against, bias = own[0], column.classes[0], bias + own[0]
                for category, one in zip(column.classes[1:], own[1:], strict=False):
                    terms.append((f"{name} = {category}, against {against}", one - base))
            if column.indicator:
                terms.append((f"{name} missing, against {against}", own[-1] - base))
        return [
            Coefficient(term, of, float(values[i]), _odds_ratio(values[i]) if target.classes and at else None)
            for i, of in enumerate(outcomes)
            for at, (term, values) in enumerate([("intercept", bias), *terms])
        ]


def _odds_ratio(log_odds: float) -> float | None:
    return math.exp(log_odds) if log_odds < 700 else None


def as_predictions(outputs: Numbers, schema: DataSchema, scaler: Scaler) -> Numbers:
    """The last layer's outputs as probabilities, or in the unit of the target."""
    if not target_of(schema).classes:
        return outputs * scaler.scale[-1] + scaler.centre[-1]
    weights = np.exp(outputs - outputs.max(1, keepdims=True))
    return np.asarray(weights / weights.sum(1, keepdims=True))
