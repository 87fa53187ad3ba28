"""The model of a table, as its exported file holds it: weights, schema and statistics."""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import Literal

import numpy as np
from numpy.typing import ArrayLike
from safetensors import SafetensorError, safe_open

from p2pnode.config.data_schema import DataSchema
from p2pnode.errors import ConfigError
from p2pnode.sitedata.evaluation.comparison import Coefficient
from p2pnode.sitedata.fit_record import ModelOutcome, outcome_in
from p2pnode.sitedata.site import read_metadata
from p2pnode.sitedata.statistics import Numbers, Scaler
from p2pnode.sitedata.tables.outcomes import log_common_rate
from p2pnode.sitedata.tables.regression.terms import Term, model_terms
from p2pnode.sitedata.tables.rows import SCALED_MAX, features, inputs_of, target_of
from p2pnode.system.access import require_access
from p2pnode.system.user_files import require_size

_HIDDEN = {"linear": (), "mlp": (64,)}
_BYTES_MAX = 2**28
_ROWS_AT_ONCE = 8192
_INPUTS_AT_ONCE = 4096
"""`einsum` sums a lone row in another order if it does not fit into NumPy's buffer of 8,192 numbers."""

_REMEDY = "name the file that `p2pnode export HOME FILE` wrote"


def layer_sizes(schema: DataSchema) -> list[tuple[int, int]]:
    """Inputs and outputs of each linear layer. A ReLU lies between two."""
    return list(
        pairwise((inputs_of(schema), *(schema.hidden or _HIDDEN[schema.model]), len(target_of(schema).classes) or 1))
    )


def outputs_by_row(layers: Iterable[tuple[Numbers, Numbers]], inputs: ArrayLike) -> Numbers:
    """Applies pairs of weight and bias, with a ReLU between two, so that equal rows get outputs with equal bits.

    The AUC and the C-index count equal risks as ties. A BLAS breaks these ties, because it rounds a row by its place in
    the batch. `einsum` uses no BLAS, and sums each row of a contiguous array in the same order.
    """
    values = np.ascontiguousarray(inputs, np.float64)
    for i, (weight, bias) in enumerate(layers):
        values, weight = values.clip(min=0) if i else values, np.ascontiguousarray(weight)
        spans = (slice(at, at + _INPUTS_AT_ONCE) for at in range(0, weight.shape[1], _INPUTS_AT_ONCE))
        with np.errstate(invalid="ignore", over="ignore"):  # The callers check for a model that has diverged.
            values = sum((np.einsum("ri,oi->ro", values[:, span], weight[:, span]) for span in spans), bias)
    return values


@dataclass(frozen=True)
class OutputTransform:
    """Turns the last layer's outputs into predictions: activation(outputs · scale + shift).

    `predict`, the coefficients and the ONNX graph all follow it. The activation has the name of its ONNX operator.
    """

    activation: Literal["Identity", "Softmax", "Exp"]
    scale: float = 1.0
    shift: float = 0.0

    @classmethod
    def of(cls, schema: DataSchema, scaler: Scaler) -> OutputTransform:
        if schema.loss is not None:
            return cls("Exp", shift=log_common_rate(schema, scaler) if schema.loss == "poisson" else 0.0)
        return cls("Softmax") if target_of(schema).classes else cls("Identity", scaler.scale[-1], scaler.centre[-1])

    def apply(self, outputs: Numbers) -> Numbers:
        linear = outputs * self.scale + self.shift
        if self.activation == "Identity":
            return linear
        if self.activation == "Exp":
            with np.errstate(over="ignore"):
                return np.exp(linear)
        weights = np.exp(linear - linear.max(1, keepdims=True))
        return np.asarray(weights / weights.sum(1, keepdims=True))


@dataclass(frozen=True, eq=False)
class TableModel:
    """A trained model. `layers` are pairs of weight and bias. It has an `outcome` if Newton's method has fitted it."""

    schema: DataSchema
    scaler: Scaler
    layers: list[tuple[Numbers, Numbers]]
    outcome: ModelOutcome | None = None

    @classmethod
    def load(cls, path: Path) -> TableModel:
        """Read an exported file.

        Raises:
            ConfigError: if it is damaged, or not the model of a table.
        """
        require_size(path, _BYTES_MAX, _REMEDY)
        if path.is_dir():
            raise ConfigError(
                f"{path}: a folder, and not a model's file", remedy=_REMEDY, code="model.not-a-model-file"
            )
        try:
            with safe_open(path, framework="numpy") as file:
                schema, scaler = read_metadata(file.metadata() or {}, path)
                if schema.target is None:
                    raise ConfigError(
                        f"{path}: not trained by --table",
                        remedy="load its weights into your own model, or give that to `p2pnode.predict`",
                        code="model.not-for-tables",
                    )
                sizes, outcome = layer_sizes(schema), outcome_in(file.metadata() or {}, path)
                layers = [
                    (file.get_tensor(f"{2 * i}.weight").astype(float), file.get_tensor(f"{2 * i}.bias").astype(float))
                    for i in range(len(sizes))
                ]
        except (OSError, SafetensorError, ValueError, TypeError) as error:
            require_access(path, code="file.unreadable")
            raise ConfigError(
                f"{path}: not a model's file ({str(error)[:200]!r})", remedy=_REMEDY, code="model.not-a-model-file"
            ) from error
        if (
            [(weight.shape, bias.shape) for weight, bias in layers] != [((out, into), (out,)) for into, out in sizes]
            or len(scaler.centre) != len(schema.quantities)
            or not all(np.isfinite(part).all() for layer in layers for part in layer)
        ):
            raise ConfigError(
                f"{path}: its numbers do not fit its schema, or are not finite",
                remedy="export it again",
                code="model.invalid-weights",
            )
        return cls(schema, scaler, layers, outcome)

    def predict(self, rows: Numbers) -> Numbers:
        """(rows, classes) probabilities; or (rows, 1) values of the target, rates or hazard ratios."""
        parts = (rows[at : at + _ROWS_AT_ONCE] for at in range(0, len(rows), _ROWS_AT_ONCE))
        return np.concatenate([self.transform.apply(self._outputs(part)) for part in parts])

    @property
    def meaning(self) -> str:
        """What its predictions are, as the name of a column."""
        name, exposure = target_of(self.schema).name, self.schema.exposure
        if self.schema.loss == "cox":
            return f"hazard ratio of {name}"
        return f"predicted {name}" + ("" if exposure is None else f" per unit of {exposure.name}")

    @property
    def has_ratios(self) -> bool:
        """Only a run with estimates learns whether a site's table is in doubt, so no other model has ratios."""
        return self.outcome is not None and self.outcome.estimates is not None

    @cached_property
    def transform(self) -> OutputTransform:
        """Cox's loss leaves the level of the outputs open. So its hazards are relative to `comparison.REFERENCE`."""
        transform = OutputTransform.of(self.schema, self.scaler)
        if self.schema.loss != "cox":
            return transform
        centres = iter(self.scaler.centre)
        reference = np.array([[0.0 if column.classes else next(centres) for column in self.schema.columns]])
        return replace(transform, shift=-float(self._outputs(reference)[0, 0]))

    def _outputs(self, rows: Numbers) -> Numbers:
        return outputs_by_row(self.layers, features(rows, self.schema, self.scaler))

    def coefficients(self) -> list[Coefficient]:
        """Those of a linear model in the columns' own units; none of an MLP. They determine its predictions.

        A category counts against its column's first one. The intercept is for first categories and numbers of 0.
        """
        if len(self.layers) > 1:
            return []
        ((weight, bias),), target = self.layers, target_of(self.schema)
        weight, bias = weight * self.transform.scale, bias * self.transform.scale + self.transform.shift
        if target.classes:
            weight, bias = weight[1:] - weight[0], bias[1:] - bias[0]
        found, terms = [], model_terms(self.schema, self.scaler)
        undetermined = set(() if self.outcome is None else self.outcome.undetermined)
        for output, (of, weights) in enumerate(zip(target.classes[1:] or (target.name,), weight, strict=True)):
            of_terms, intercept = [], float(bias[output])
            for index, term in enumerate(terms):
                one = self._coefficient(term, of, weights, undetermined=output * len(terms) + index in undetermined)
                if not index or terms[index - 1].place != term.place:
                    one = replace(one, missing=term.column.missing, zero=term.column.zero)
                    intercept += _offset(term, weights)
                of_terms.append(one)
            found += [Coefficient("intercept", of, intercept, None), *of_terms]
        return found

    def _coefficient(self, term: Term, of: str, weights: Numbers, *, undetermined: bool) -> Coefficient:
        value, schema = term.effect(weights), self.schema
        # An empty cell without an indicator changes the prediction, but the model has no input to learn that effect.
        has_ratio = self.has_ratios and value < 700 and term.input is not None and not undetermined
        ratio = math.exp(value) if has_ratio else None
        bounds = term.centre - SCALED_MAX * term.scale, term.centre + SCALED_MAX * term.scale
        return Coefficient(
            term.name,
            of,
            value,
            ratio if target_of(schema).classes else None,
            term.column.name,
            clip=bounds if term.is_per_unit else None,
            fill=term.centre if term.is_per_unit else None,
            hazard_ratio=ratio if schema.loss == "cox" else None,
            rate_ratio=ratio if schema.loss == "poisson" else None,
            undetermined=undetermined,
        )


def _offset(term: Term, weights: Numbers) -> float:
    """Returns what the column of which this is the first term adds to the intercept."""
    if term.input is not None and term.is_per_unit:
        return -float(weights[term.input]) * term.centre / term.scale
    return 0.0 if term.reference is None else float(weights[term.reference])
