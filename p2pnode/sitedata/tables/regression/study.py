"""Computes a study's estimates from the sites' sums: the pooled fit, and in the same rounds the fit without each site.

The fits share no state, and use none of the network's common statistics. So whatever a member states, or withholds, it
has no effect on the fit that lacks it. No rule defends a fit, and that is why an honest one equals the fit of its rows
in one place.
"""

from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from p2pnode.config.data_schema import DataSchema
from p2pnode.sitedata.fit_record import StudyRecord
from p2pnode.sitedata.tables.regression.statements import Statements
from p2pnode.sitedata.tables.regression.study_fit import Fit


class Study:
    """The state of all fits, which all members hold alike. Fit 0 is the pooled one, and fit 1 + i lacks member i.

    Attributes:
        state: the bytes of all that changes. The caller may overwrite them with those of another member.
    """

    def __init__(self, schema: DataSchema, members: int) -> None:
        self.statements = statements = Statements(schema, members)
        records = np.zeros(members + 1, np.dtype(Fit.fields(statements), align=True))
        self.state = records.view(np.uint8)
        self._fits = [
            Fit(records[index, ...], statements, without) for index, without in enumerate([None, *range(members)])
        ]

    @property
    def is_done(self) -> bool:
        return all(fit.is_done for fit in self._fits)

    def reopen(self) -> None:
        """Asks the sites about every fit again, since their rows may have changed."""
        for fit in self._fits:
            fit.reopen()

    def questions(self, member: int) -> dict[int, Fit]:
        """Returns the open fits that have this member, by their numbers."""
        return {index: fit for index, fit in enumerate(self._fits) if fit.without != member and not fit.is_done}

    def receive(self, parts: Mapping[int, NDArray[np.uint8]]) -> None:
        """Advances each open fit by the members' statements, which may hold any bytes."""
        parsed = {member: self.statements.parse(parts[member]) for member in sorted(parts)}
        statements = {member: one for member, one in parsed.items() if one is not None}
        for index, fit in enumerate(self._fits):
            if not fit.is_done:
                with np.errstate(all="ignore"):  # A liar's numbers may overflow. The fit then gets no result.
                    fit.receive({one: (each["site"], each["fits"][index, ...]) for one, each in statements.items()})

    def record(self, names: Sequence[str]) -> StudyRecord:
        """Returns the results so far. `names` are those of the members."""
        sites = ((name, self._fits[0].rows.sites[member, ...]) for member, name in enumerate(names))
        return StudyRecord(
            fits=[fit.result(names) for fit in self._fits],
            sites={name: self.statements.described(site) for name, site in sites if site["answers"]},
        )
