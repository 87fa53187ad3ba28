"""Lies in the opening round. Undefended, the common scale grows until all honest features look alike."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from p2pnode.errors import ConfigError
from p2pnode.sitedata import class_counts
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.sitedata.statistics import REPORT
from p2pnode.training.extra_round import ExtraRound, Joined
from p2pnode.training.tasks.task import Task


class _Lie:
    """An honest part in the opening round, but for its payload."""

    def __init__(self, honest: ExtraRound, factor: float) -> None:
        self._honest, self._factor = honest, factor
        self.length, self.result_length = honest.length, honest.result_length

    def combine(self, payloads: Sequence[bytes], f: int) -> bytes:
        return self._honest.combine(payloads, f)

    def apply(self, result: bytes) -> None:
        self._honest.apply(result)


class FalseStatistics(_Lie):
    """Reports each mean `factor` deviations too high, and each deviation `factor` times as large."""

    def propose(self) -> bytes:
        report = np.frombuffer(self._honest.propose(), REPORT).copy()
        report["deviation"] = self._factor * np.where(report["deviation"] > 0, report["deviation"], 1)
        report["mean"] = np.nan_to_num(report["mean"]) + report["deviation"]
        return report.tobytes()


class FalseCounts(_Lie):
    """Reports that all its samples are of its rarest class, and that they are `factor` times as many."""

    def propose(self) -> bytes:
        counts = np.trim_zeros(np.frombuffer(self._honest.propose(), class_counts.COUNT), "b")
        return class_counts.report([0] * int(counts.argmin()) + [self._factor * int(counts.sum())])


def lying(task: Task, factor: float) -> Task:
    """The task of a member that lies about its statistics.

    Raises:
        ConfigError: if the network agrees on none.
    """
    if not isinstance(task, SiteTask) or task.opening is None:
        raise ConfigError(
            "false-statistics: this network agrees on no statistics",
            remedy="use --table, --standardize or --balance",
            code="attack.needs-statistics",
        )
    parts = task.opening.parts if isinstance(task.opening, Joined) else [task.opening]
    lies = [
        (FalseCounts if isinstance(one, class_counts.CommonCounts) else FalseStatistics)(one, factor) for one in parts
    ]
    return replace(task, opening=Joined(lies))
