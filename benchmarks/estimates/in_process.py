"""Fits a table by the classes that nodes use, in one process and without a network."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from benchmarks.estimates.tables import Table
from p2pnode.config.newton import CELL_PATIENTS_MIN, ROUNDS
from p2pnode.outputs.estimates import FitJson, TermJson
from p2pnode.sitedata.fit_record import ModelOutcome, StudyRecord
from p2pnode.sitedata.statistics import Scaler, combine, report
from p2pnode.sitedata.tables.model import TableModel, layer_sizes
from p2pnode.sitedata.tables.regression.estimates import EstimatesTable
from p2pnode.sitedata.tables.regression.model_fit import fit_in_one_place
from p2pnode.sitedata.tables.regression.sendable import sendable_rows
from p2pnode.sitedata.tables.regression.site_model import Blur, SiteModel
from p2pnode.sitedata.tables.regression.site_study import SiteStudy
from p2pnode.sitedata.tables.regression.small_cells import Patients
from p2pnode.sitedata.tables.regression.study import Study
from p2pnode.sitedata.tables.regression.undetermined import undetermined_terms
from p2pnode.sitedata.tables.rows import features, labels, quantities
from p2pnode.testbed.attacks.false_findings import FalseFindings
from p2pnode.testbed.attacks.registry import FALSE_FINDINGS, PARAMETERS


@dataclass(frozen=True, eq=False)
class Results:
    """What a run gives its users. `rounds` are those of the model. A run without estimates has no terms and no fits."""

    model: TableModel
    rounds: int
    terms: Sequence[TermJson] = ()
    fits: Sequence[FitJson] = ()


def scaler_of(table: Table, f: int = 0) -> Scaler:
    return Scaler.of_result(combine([report(quantities(one.rows, table.schema)) for one in table.of_sites()], f))


def site_study(site: Table, least: int = CELL_PATIENTS_MIN) -> SiteStudy:
    """Returns the part in the study of a site with these rows, which sends no sums for a model."""
    return SiteStudy(site.schema, site.rows, site.patients, sendable_rows(site.schema, site.rows, site.patients, least))


def statements_of(study: Study, sites: Sequence[SiteStudy]) -> dict[int, np.ndarray]:
    """Returns the bytes with which each site answers the study's next round."""
    parts = {member: np.zeros(study.statements.dtype.itemsize, np.uint8) for member in range(len(sites))}
    for member, site in enumerate(sites):
        site.answer(study, member, parts[member])
    return parts


def study_of(table: Table, least: int = CELL_PATIENTS_MIN, *, lies: bool = False) -> StudyRecord:
    """Runs the study for at most the rounds of a new network. If it `lies`, the last site runs `false-findings`."""
    members = len(table.members)
    sites = [site_study(one, least) for one in table.of_sites()[: members - lies]]
    study = Study(table.schema, members)
    liar = FalseFindings(study, members - 1, float(PARAMETERS[FALSE_FINDINGS].default)) if lies else None
    for _ in range(ROUNDS):
        if not study.is_done:
            parts = statements_of(study, sites)
            study.receive(parts if liar is None else parts | {members - 1: liar.answer(parts.values())})
    return study.record([f"node{member}" for member in table.members])


class _CountedSite(SiteModel):
    rounds = 0

    def gradient(self, trial: np.ndarray, anchor: np.ndarray) -> tuple[np.ndarray, float]:
        self.rounds += 1
        return super().gradient(trial, anchor)


def results_of(table: Table, least: int = CELL_PATIENTS_MIN) -> Results:
    """Returns the results of a network with f = 0 that trains on all rows."""
    schema, scaler, sites = table.schema, scaler_of(table), []
    for one in table.of_sites():
        inputs = features(one.rows, schema, scaler)
        blur = Blur.of(schema, one.rows, Patients.of(one.patients, len(inputs), least), inputs)
        sites.append(_CountedSite(schema, scaler, inputs, labels(one.rows, schema, scaler), blur))
    ((width, outputs),) = layer_sizes(schema)
    weights = np.zeros(outputs * (width + 1), np.float32)
    fit, study = fit_in_one_place(schema, sites, weights), study_of(table, least)
    undetermined = undetermined_terms(schema, scaler, fit, study, trusts_pooled=True)
    outcome = ModelOutcome(converged=fit.has_converged, steps=fit.steps, undetermined=undetermined)
    layer = weights[:-outputs].reshape(outputs, width).astype(float), weights[-outputs:].astype(float)
    estimates = EstimatesTable(schema, study)
    return Results(TableModel(schema, scaler, [layer], outcome), sites[0].rounds, estimates.terms(), estimates.fits())
