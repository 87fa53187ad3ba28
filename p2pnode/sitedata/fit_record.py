"""Keeps the outcome of Newton's method in a home's `fit.json`: whether the model has converged, and the estimates.

All honest members write the same record. The model's file carries its `ModelOutcome`, which has the digest of the
estimates. So the certificate of the model also signs the estimates, although the model's file does not reveal them.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import blake3
from pydantic import Field, SerializerFunctionWrapHandler, model_serializer

from p2pnode.config.genesis import Digest, Genesis, Name
from p2pnode.config.settings import Settings, check
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.legacy.formats import Format
from p2pnode.sitedata.cohort import Cohort
from p2pnode.storage.json_records import load_json, save_json

FIT = Format("fit", 3)
"""Of `fit.json`, and of the entry `fit` in the metadata of a model's file."""

Gap = Literal["no contrast", "collinear", "separation"]
Errors = Literal["model", "sandwich", "cluster"]

GAPS: tuple[Gap | None, ...] = None, "no contrast", "collinear", "separation"

OMITTED = "withheld", "incomplete", "in_doubt"
"""The fields of `StudySite` that count the rows which the estimates lack."""

_DOMAIN = b"p2pnode/estimates/v1\0"

_IF_DAMAGED = "start the node once more, which writes it again"

_Count = Annotated[int, Field(ge=0)]


class StudySite(Settings):
    """The rows of one site that count in the estimates, as the site has stated them.

    Args:
        withheld: the number of its other rows, whose sums would have revealed single patients.
        incomplete: the number of its rows with an empty cell.
        in_doubt: the number of rows that would count if their owner had answered a doubt.
    """

    cohort: Cohort
    withheld: _Count
    patients: _Count
    incomplete: _Count = Field(0, exclude_if=lambda count: not count)
    in_doubt: _Count = Field(0, exclude_if=lambda count: not count)


class StudyFit(Settings):
    """The result of one fit. One without estimates has only `without`, `rounds` and `outlying`.

    Args:
        without: the member that it lacks on purpose, or None for the pooled fit.
        sites, rows: those that it has.
        omitted: the rows that its sites have left out. Only the running study knows them; no file or digest has them.
        freedom: the rows less the coefficients that they determine, with the sites' intercepts.
        estimates, variances: in the columns' own units, by class and then by term. They are 0 at a gap.
        gaps: for each coefficient, why it has no estimate, or None if it has one.
        outlying: the columns whose outliers may be why the fit has no estimates.
    """

    without: Name | None
    rounds: _Count
    sites: list[Name] = Field([])
    rows: _Count = 0
    omitted: _Count = Field(0, exclude=True)
    freedom: _Count = 0
    errors: Errors = "model"
    estimates: list[float] = Field([])
    variances: list[Annotated[float, Field(ge=0)]] = Field([])
    gaps: list[Gap | None] = Field([])
    outlying: list[str] = Field([])


class StudyRecord(Settings):
    """The pooled fit, the fit without each member, and the rows of each member that the pooled fit has."""

    fits: list[StudyFit]
    sites: dict[Name, StudySite]

    @property
    def digest(self) -> str:
        return blake3.blake3(_DOMAIN + json.dumps(self.model_dump(), sort_keys=True).encode()).hexdigest()


class ModelOutcome(Settings):
    """What a reader of the model's coefficients must know.

    Args:
        steps: the Newton steps that the fit has taken.
        rounds: the rounds after which it has converged, or None. Later rounds have not changed the model.
        undetermined: the coefficients that the data do not determine, as indices by class and then by term.
        held: likewise, those that keep the sign which the sites show, although the fit has ended near 0 or beyond.
        estimates: the digest of the study's estimates, or None if the run has none.
    """

    converged: bool = False
    steps: _Count = 0
    rounds: _Count | None = None
    undetermined: list[_Count] = Field([])
    held: list[_Count] = Field([])
    estimates: Digest | None = None

    @property
    def version(self) -> int:
        """Returns the version that a model's metadata state. The members sign it, so it never changes for a model."""
        return 2 if self.held else 1

    @model_serializer(mode="wrap")
    def _write_what_is_used(self, write: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """The members sign these keys, so they stay the same for a model without `held`."""
        return {key: value for key, value in write(self).items() if value or key != "held"}


class FitRecord(Settings):
    """The content of `fit.json`. `network` is the hash with which the run began."""

    network: Digest
    model: ModelOutcome = ModelOutcome()
    study: StudyRecord | None = None


def read_fit(home: Home, genesis: Genesis) -> FitRecord:
    """Returns the record of this run. While the run goes on, it says only that the model has not converged.

    Raises:
        ConfigError: if the file is damaged, or a later release wrote it.
    """
    unfinished = FitRecord(network=genesis.first_network.hex())
    record = load_json(FitRecord, FIT, home.fit, _IF_DAMAGED)
    return record if record is not None and record.network == unfinished.network else unfinished


def write_fit(home: Home, record: FitRecord) -> None:
    save_json(home.fit, FIT, record.model_dump())


def fit_metadata(home: Home, genesis: Genesis) -> dict[str, str]:
    """Returns the entry `fit` for the file of a model that Newton's method has trained, and else no entry."""
    if not genesis.training.newton:
        return {}
    outcome = read_fit(home, genesis).model
    return {"fit": json.dumps({"version": outcome.version, **outcome.model_dump()}, sort_keys=True)}


def outcome_in(metadata: Mapping[str, str], file: Path) -> ModelOutcome | None:
    """Returns the entry `fit` of a model's file, or None if gradient descent has trained the model.

    Raises:
        ConfigError: if it is damaged, or a later release wrote it.
    """
    if "fit" not in metadata:
        return None
    try:
        values = dict(json.loads(metadata["fit"]))
    except (ValueError, TypeError, RecursionError) as error:
        raise ConfigError(
            f"{file}: its record of the fit is damaged", remedy="export it again", code="model.damaged-fit"
        ) from error
    return check(ModelOutcome, FIT.content(values, file), file)
