"""The model of a table, as its exported file holds it: weights, schema and statistics."""

from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np
from safetensors import SafetensorError, safe_open

from p2pnode.config.data_schema import DataSchema
from p2pnode.errors import ConfigError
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
    return list(pairwise((inputs_of(schema), *_HIDDEN[schema.model], len(target_of(schema).classes) or 1)))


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
        if not target_of(self.schema).classes:
            return values * self.scaler.scale[-1] + self.scaler.centre[-1]
        values = np.exp(values - values.max(1, keepdims=True))
        return np.asarray(values / values.sum(1, keepdims=True))
