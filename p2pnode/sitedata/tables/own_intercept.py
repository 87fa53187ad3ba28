"""Fits a model's intercept to one site's patients, and keeps that beside the site's export.

With f ≥ 1, no site counts by all its rows, so the common model can be far too high or too low even at the largest one.
The members have not signed the site's intercept, so it stays outside the model's file.
"""

from dataclasses import replace
from pathlib import Path

import blake3
import numpy as np

from p2pnode.config.settings import Settings
from p2pnode.errors import disk_errors
from p2pnode.legacy.formats import Format
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.sitedata.tables.rows import target_of
from p2pnode.storage.json_records import load_json, save_json
from p2pnode.system.files import exists, following_umask
from p2pnode.system.user_files import RECORD_FILE_BYTES_MAX

INTERCEPT = Format("intercept")

ROWS_MIN = 5
"""The fewest rows of each class, or with a count above 0, to which an intercept is fitted."""

_SCALINGS_MAX = 2000


class OwnIntercept(Settings):
    """What a site adds to the last layer's bias, for the model whose weights have the digest `model`."""

    site: str
    model: str
    shift: list[float]

    def fits(self, model: TableModel) -> bool:
        return self.model == digest_of(model) and len(self.shift) == len(model.layers[-1][1])

    def save(self, path: Path) -> None:
        save_json(path, INTERCEPT, self.model_dump())


def digest_of(model: TableModel) -> str:
    return blake3.blake3(b"".join(part.astype("<f4").tobytes() for layer in model.layers for part in layer)).hexdigest()


def informative_rows(model: TableModel, truth: Numbers) -> np.ndarray:
    """Returns the number of rows of each class, or else that of the rows which tell the level of the target."""
    if classes := target_of(model.schema).classes:
        return np.bincount(truth.astype(int), minlength=len(classes))
    return np.array([np.count_nonzero(truth) if model.schema.loss == "poisson" else len(truth)])


def shift_for(model: TableModel, outputs: Numbers, truth: Numbers) -> Numbers:
    """Returns the change of the last layer's bias that makes these predictions right on average."""
    if model.schema.loss == "poisson":
        return np.array([np.log(truth.mean() / outputs.mean())])
    if not target_of(model.schema).classes:
        return np.array([(truth.mean() - outputs.mean()) / model.scaler.scale[-1]])
    counts, outputs = informative_rows(model, truth), outputs.clip(min=1e-30)
    factors = np.ones(len(counts))
    for _ in range(_SCALINGS_MAX):  # iterative scaling
        factors *= (change := counts / (factors * (outputs.T @ (1 / (outputs @ factors)))))
        if np.abs(change - 1).max() < 1e-6:
            break
    return np.log(factors)


def shifted(model: TableModel, shift: Numbers | list[float]) -> TableModel:
    *hidden, (weight, bias) = model.layers
    return replace(model, layers=[*hidden, (weight, bias + shift)])


def beside(export: Path) -> Path:
    return export.with_name(f"{export.name}.intercept")


def read(path: Path, model: TableModel) -> OwnIntercept | None:
    """Returns the intercept in this file, or None if there is none for this model.

    Raises:
        ConfigError: if the file is damaged.
    """
    found = load_json(OwnIntercept, INTERCEPT, path, "delete it", RECORD_FILE_BYTES_MAX)
    return found if found is not None and found.fits(model) else None


def copy(source: Path, export: Path) -> Path | None:
    """Copies a home's intercept beside the export of its model, and returns that path. It deletes an earlier one."""
    path = beside(export)
    with disk_errors(path), following_umask(path):
        if exists(source) and (found := read(source, TableModel.load(export))) is not None:
            found.save(path)
            return path
        path.unlink(missing_ok=True)
    return None
