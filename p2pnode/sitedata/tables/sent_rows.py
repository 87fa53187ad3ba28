"""Limits all that a site sends in a run of Newton's method without masks to the rows that `sendable` allows."""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from p2pnode.config.data_schema import DataSchema
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.regression.sendable import sendable_rows
from p2pnode.sitedata.tables.regression.site_model import Blur, SiteModel
from p2pnode.sitedata.tables.regression.site_study import SiteStudy
from p2pnode.sitedata.tables.regression.small_cells import Patients
from p2pnode.sitedata.tables.rows import SiteTable, value_hashes
from p2pnode.sitedata.wording import counted, listed


class SentRows:
    """A site's training rows, and then its test rows. Those that only repeat training rows do not count again.

    Args:
        least: the fewest patients in a cell.

    Attributes:
        described: the training rows that the statistics of the columns and any scores cover. These are the model's
            rows. If it has none, no sum can be subtracted from them, so they cover all.
    """

    def __init__(self, schema: DataSchema, table: SiteTable, least: int) -> None:
        self._schema, self._least, self._tests_repeat = schema, least, table.tests_repeat
        is_new = np.ones(len(table.test), bool) if table.copied_tests is None else ~table.copied_tests
        self._copies, self._patients = int((~is_new).sum()), table.train_patients
        self._rows = np.concatenate([table.train, table.test[is_new]])
        if self._patients is not None and table.patients is not None:
            self._patients = np.append(self._patients, table.patients[is_new])
        trains = np.arange(len(self._rows)) < len(table.train)
        self._sendable = sendable_rows(schema, self._rows, self._patients, least, trains)
        self._modelled = self._sendable.model[trains]
        self.described = self._modelled | (not self._modelled.any())

    def with_scored_tests(self, table: SiteTable) -> SiteTable:
        """Returns the table without the test rows that are in no sum, if they are so few that scores would show them.

        The sums of a linear regression give the loss of their rows, which a member can subtract from a score.
        """
        summed = value_hashes(self._rows, self._schema)[self._sendable.study | self._sendable.model]
        kept = np.isin(value_hashes(table.test, self._schema), summed)
        if not kept.any() or not Patients.of(table.patients, len(kept), self._least).is_small(~kept):
            return table
        return table.with_tests(kept)

    def with_described_rows(self, table: SiteTable) -> SiteTable:
        """Returns the table with only the `described` training rows."""
        patients = None if table.train_patients is None else table.train_patients[self.described]
        return replace(table, train=table.train[self.described], train_patients=patients)

    def site_model(self, scaler: Scaler, inputs: NDArray[np.float32], labels: NDArray[np.number]) -> SiteModel:
        """Returns the likelihood of the model's rows, given the inputs and the labels of all training rows."""
        kept, blur = self._sendable.model, None
        inputs, labels = inputs[self._modelled], labels[self._modelled]
        if kept.any():
            patients = Patients.of(None if self._patients is None else self._patients[kept], len(inputs), self._least)
            blur = Blur.of(self._schema, self._rows[kept], patients, inputs)
        return SiteModel(self._schema, scaler, inputs, labels, blur, self._sendable.hidden[kept])

    def site_study(self, *, is_in_doubt: bool) -> SiteStudy:
        return SiteStudy(self._schema, self._rows, self._patients, self._sendable, is_in_doubt)

    def notes(self, *, has_estimates: bool) -> Iterator[str]:
        """Tells the owner which rows do not count, and why."""
        study, _, complete, _, cause = self._sendable
        withheld = {
            "the estimates lack": (complete & ~study).sum() * has_estimates,
            "the model lacks": (~self._modelled).sum(),
        }
        if lacks := [f"{words} {counted(int(count), 'row')}" for words, count in withheld.items() if count]:
            yield (
                f"{' and '.join(lacks)} of this site, as {cause}. Their sums could reveal patients. Remedy: merge rare "
                "categories, ignore columns, or lower cell_patients_min in node.toml if this site may"
            )
        if not has_estimates:
            return
        if not complete.all():
            pairs = zip(self._schema.columns, self._rows.T, strict=False)
            names = [column.name for column, cells in pairs if column.can_be_missing and np.isnan(cells).any()]
            yield f"the estimates lack {counted(int((~complete).sum()), 'row')} with empty cells in {listed(names)}"
        if self._copies and not self._tests_repeat:
            yield f"{self._copies:,} test rows are also training rows, so the estimates count them once"
        elif self._tests_repeat and not self._copies:
            yield (
                "many rows have equal values, so the estimates count the test rows as other patients. Remedy: if they "
                "are copies of training rows, leave out --test-table"
            )
