"""Holds one node's part in Newton's method: the common state, the site's rows, and the record in its home."""

from functools import cached_property

import numpy as np

from p2pnode.config.genesis import Genesis
from p2pnode.config.newton import EMPTY_ROUNDS_MAX, NARROWER, too_wide_for_estimates
from p2pnode.sitedata.fit_record import FitRecord, ModelOutcome, write_fit
from p2pnode.sitedata.tables.regression.model_fit import ModelFit
from p2pnode.sitedata.tables.regression.site_model import SiteModel
from p2pnode.sitedata.tables.regression.site_study import SiteStudy
from p2pnode.sitedata.tables.regression.study import Study
from p2pnode.sitedata.tables.regression.undetermined import held_terms, notes_on_model, undetermined_terms
from p2pnode.sitedata.tables.task import TableTask
from p2pnode.training.learner import Learner
from p2pnode.training.trainer import Trainer
from p2pnode.updates.kernels import ieee_arithmetic


class NewtonRun:
    """The sections of Newton's method change the `fit` and the `study`, and then call `keep`.

    The learner takes no steps. It only holds the model, to score it and to save it.

    Attributes:
        study: None if the network computes no estimates.
        converged_after: of shape (1,), the rounds after which the model has converged, or 0. It is common state.
        stop_at: the step at which the network should end, once all has converged and many rounds remain. Thread-safe.
    """

    def __init__(self, genesis: Genesis, learner: Learner) -> None:
        assert isinstance(learner, Trainer)
        assert isinstance(learner.task, TableTask)
        self.genesis, self._task, self._module = genesis, learner.task, learner.module
        self.fit = ModelFit(self._task.schema, learner.vector.numpy(), robust=genesis.f > 0)
        self.study = Study(self._task.schema, len(genesis.members)) if genesis.has_estimates else None
        self.converged_after = np.zeros(1, "<i8")
        self.stop_at: int | None = None
        self._is_recorded_over: bool | None = None
        self._site_model: SiteModel | None = None
        if self.study is None and genesis.left_out is None and not genesis.recipe.secure_aggregation:
            too_wide = too_wide_for_estimates(self._task.schema, len(genesis.members))
            self._task.site.note(f"this run computes no estimates, because {too_wide}. Remedy: {NARROWER}")

    @property
    def site_model(self) -> SiteModel:
        """The site's training rows. They have their common scale only after the opening round.

        A task's `tamper` aims at the present model, so its rows are made anew each time.
        """
        if self._site_model is None or self._task.tamper is not None:
            self._site_model = self._task.site_model(self._module, is_sent=True)
        return self._site_model

    @cached_property
    def site_study(self) -> SiteStudy:
        return self._task.site_study()

    def keep(self, step: int) -> None:
        """Brings the home's record up to the common state after so many rounds. The members sign what it says."""
        left = self.genesis.training.steps - step
        is_over = not left or (self.fit.has_converged and (self.study is None or self.study.is_done))
        if is_over == self._is_recorded_over:
            return
        with ieee_arithmetic():
            record = self._record() if is_over else FitRecord(network=self.genesis.first_network.hex())
        write_fit(self._task.site.home, record)
        self._is_recorded_over = is_over
        if is_over:
            # Any number of steps that has passed ends the run. A member that catches up must propose the same one.
            self.stop_at = max(1, self.genesis.first_step) if left > EMPTY_ROUNDS_MAX else None
            self._tell(record.model)

    def _record(self) -> FitRecord:
        study = None if self.study is None else self.study.record([one.name for one in self.genesis.members])
        schema, scaler = self._task.schema, self._task.scaler
        outcome = ModelOutcome(
            converged=self.fit.has_converged,
            steps=self.fit.steps,
            rounds=int(self.converged_after[0]) or None,
            undetermined=undetermined_terms(schema, scaler, self.fit, study, trusts_pooled=not self.genesis.f),
            held=held_terms(schema, scaler, self.fit),
            estimates=None if study is None else study.digest,
        )
        return FitRecord(network=self.genesis.first_network.hex(), model=outcome, study=study)

    def _tell(self, outcome: ModelOutcome) -> None:
        self._task.site.outcome = outcome
        for note in notes_on_model(self._task.schema, self._task.scaler, outcome):
            self._task.site.note(note)
