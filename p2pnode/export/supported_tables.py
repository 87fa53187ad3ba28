"""Adds the support, or the range of the answers, to the predictions for a table. The module needs no torch."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

import numpy as np
import pyarrow as pa

from p2pnode.errors import ConfigError
from p2pnode.export import set_files
from p2pnode.export.support import SUPPORT_MIN, SupportedClasses, SupportedNumbers, range_of, support_of
from p2pnode.sitedata.statistics import Numbers
from p2pnode.sitedata.tables import predictions
from p2pnode.sitedata.tables.model import TableModel
from p2pnode.sitedata.tables.reading.values import DecimalMark, Values
from p2pnode.sitedata.tables.rows import target_of
from p2pnode.sitedata.wording import counted

_DIGITS = 4


@dataclass(frozen=True)
class TableSet:
    """A TableSet holds the network's model of a table, and the model without each site, by that site's name.

    Each model has its own scaler, because the site that it leaves out has no part in its statistics either.
    """

    main: TableModel
    without: Mapping[str, TableModel]

    @classmethod
    def load(cls, main: TableModel, files: set_files.ModelSet) -> Self:
        """Reads the other models of the set whose main model is loaded already.

        Raises:
            ConfigError: if the set is incomplete, or one of its models is damaged or has other columns.
        """
        if (gap := files.gap) is not None:
            raise gap
        without = {name: TableModel.load(path) for name, path in files.without.items()}
        for name, model in without.items():
            if model.schema != main.schema:
                raise ConfigError(
                    f"{files.without[name]}: it has another schema than {files.main}",
                    remedy=set_files.AGAIN,
                    code="set.wrong-model",
                )
        return cls(main, without)

    def calibrated(self, table: Path, decimal: DecimalMark | None, encoding: str | None) -> Self:
        """Returns the set with each model without a site calibrated by itself. The main model stays as it is."""
        without = {name: predictions.calibrated(one, table, decimal, encoding)[0] for name, one in self.without.items()}
        return replace(self, without=without)

    def answers(self, rows: Numbers, outputs: Numbers) -> SupportedClasses | SupportedNumbers:
        """Returns the answers for these rows, for which the main model has predicted `outputs`."""
        if classes := target_of(self.main.schema).classes:
            return replace(support_of(outputs, self._predictions(rows)), classes=tuple(classes))
        return range_of(outputs[:, 0], (one[:, 0] for _, one in self._predictions(rows)))

    def _predictions(self, rows: Numbers) -> Iterator[tuple[str, Numbers]]:
        """Yields each model's predictions. Hazard ratios are comparable only if all have the main model's reference."""
        schema, centres = self.main.schema, iter(self.main.scaler.centre)
        for_cox = [0.0 if column.classes else next(centres) for column in schema.columns]
        for name, model in self.without.items():
            yield name, model.predict(rows) / (model.predict(np.array([for_cox])) if schema.loss == "cox" else 1.0)

    def addition(self, values: Values, rows: Numbers, outputs: Numbers, rounded: bool) -> predictions.Addition:
        """Returns the columns that `predict` adds for the set, and a note that says how to read them."""
        found, models = self.answers(rows, outputs), f"the {len(self.without)} models that each leave a site out"
        if isinstance(found, SupportedNumbers):
            low, high = (
                predictions.number_columns(self.main, values, end, rounded) for end in (found.lowest, found.highest)
            )
            columns = {f"{end} {name}": one[name] for name in low for end, one in (("lowest", low), ("highest", high))}
            return columns, f"'lowest' and 'highest' give the range of {models}. It is no confidence interval"
        support = found.support
        if rounded:  # The support of an alarm must not be rounded up to the threshold.
            support = np.minimum(support.round(_DIGITS), np.where(found.alarm, round(SUPPORT_MIN - 10**-_DIGITS, 9), 1))
        rests_on = pa.array(found.rests_on.tolist(), pa.string(), mask=~found.alarm)
        columns = {"support": pa.array(support), "alarm": pa.array(found.alarm), "rests on": rests_on}
        return columns, _summary(found, models)


def _summary(found: SupportedClasses, models: str) -> str:
    meaning = f"'support' is the least probability that any of {models} gives the answer. "
    alarms, rows = int(found.alarm.sum()), counted(len(found.alarm), "row")
    if not alarms:
        return f"{meaning}It is at least {SUPPORT_MIN} in {'all ' * (len(found.alarm) > 1)}{rows}, so there is no alarm"
    names, counts = np.unique(found.rests_on[found.alarm], return_counts=True)
    sites = ", ".join(f"{name} in {count:,}" for name, count in zip(names, counts, strict=True))
    return (
        f"{meaning}It is below {SUPPORT_MIN} in {alarms:,} of {rows}, where the answer rests on one site: {sites}. An "
        "alarm accuses nobody, because an honest site may be the only one with such rows"
    )
