"""Lies in the sums of a study. One such member makes any finding in each fit that contains it."""

from collections.abc import Iterable

import numpy as np

from p2pnode.config.newton import regression_of
from p2pnode.node.rounds.replica import Payload
from p2pnode.sitedata.tables.regression import algebra
from p2pnode.sitedata.tables.regression.newton import Record
from p2pnode.sitedata.tables.regression.study import Study

_WEIGHT = 10
"""The liar claims so many times the information of all honest sites."""


class FalseFindings:
    """A member that claims much evidence for an effect of every term, on the side to which the honest rows lean.

    It reads that side from the honest sums for the fit without itself. So it only lacks that one fit for a finding that
    holds. It describes its rows as a copy of an honest site's.

    Args:
        errors: how far beyond the honest estimate its claim lies, in the honest standard errors.
    """

    def __init__(self, study: Study, member: int, errors: float) -> None:
        self._study, self._member, self._errors = study, member, errors
        self._target, self._information = np.zeros(study.statements.size), np.eye(study.statements.size)
        self._site = np.zeros((), study.statements.dtype["site"])

    def answer(self, honest: Iterable[Payload]) -> Payload:
        """Returns the bytes of the liar's statement, given those of the honest members in the same round."""
        study, statement = self._study, np.zeros((), self._study.statements.dtype)
        stated = [one for one in map(study.statements.parse, honest) if one is not None]
        if stated:
            if not self._site["answers"]:  # Another description would make the fits begin anew.
                self._site[...] = max((one["site"] for one in stated), key=lambda site: int(site["rows"]))
            statement["site"] = self._site
            rows = sum(int(one["site"]["rows"]) for one in stated)
            self._aim(np.stack([one["fits"][1 + self._member] for one in stated]), rows)
        for index, fit in study.questions(self._member).items():
            sums, search = statement["fits"][index, ...], fit.search
            way, earlier = self._target - search.trial, self._target - search.anchor
            sums["gradient"], sums["information"] = self._information @ way, algebra.triangle(self._information)
            sums["change"] = (search.trial - search.anchor) @ self._information @ (way + earlier) / 2
        return statement.reshape(1).view(np.uint8)

    def _aim(self, sums: Record, rows: int) -> None:
        """Follows the fit without the liar, as long as that is open. `sums` has each honest site's answer to it."""
        if (fit := self._study.questions(int(not self._member)).get(1 + self._member)) is None:
            return
        information = algebra.symmetric(sums["information"].sum(axis=0))
        # One more row for each term keeps the claim finite where the honest rows have no information.
        information += np.diag(np.where(information.diagonal() > 0, information.diagonal() / max(1, rows), 1))
        covariance = np.linalg.inv(information)
        estimate = fit.search.trial + covariance @ sums["gradient"].sum(axis=0)
        is_linear = regression_of(self._study.statements.schema) == "linear"
        variances = np.abs(covariance.diagonal()) * (sums["spread"][:, 0].sum() / max(1, rows) if is_linear else 1)
        self._target = estimate + np.copysign(self._errors * np.sqrt(variances), estimate)
        self._information = _WEIGHT * information
