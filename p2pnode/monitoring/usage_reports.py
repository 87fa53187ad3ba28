"""Sends a node's usage reports to its peers, and logs the warnings that follow from a `UsageBook`."""

import math
from collections.abc import Callable, Sequence

from p2pnode.monitoring.log import Log, code_of
from p2pnode.monitoring.usage import Usage, UsageBook
from p2pnode.protocols.header import PeerId

_REPORT_EVERY_S = 5.0
_WARN_EVERY_S = 3600.0


class UsageReporter:
    """Reports at intervals, and whenever the steps have doubled, so that short runs get reports, too."""

    def __init__(self, book: UsageBook, names: Sequence[str], send: Callable[[PeerId, Usage], None], log: Log) -> None:
        self._book = book
        self._names = names
        self._send = send
        self._log = log
        self._reported, self._reported_at = 0, -math.inf
        self._warned_at: dict[str | PeerId, float] = {}

    def report_to(self, peer: PeerId) -> Usage:
        report = self._book.report_for(peer)
        if report.steps:
            self._send(peer, report)
        return report

    def update(self, now: float, *, final: bool = False) -> None:
        """Report and warn if it is time. Otherwise the call is cheap."""
        recorded, timed = self._book.recorded, final or now - self._reported_at >= _REPORT_EVERY_S
        if not final and (recorded == self._reported or not (timed or recorded >= 2 * self._reported)):
            return
        self._reported, self._reported_at = recorded, now
        for peer in self._book.peers:
            if (report := self.report_to(peer)).shut_out and timed and self._may_warn(peer, now):
                self._log.warning(
                    "peer rarely counts",
                    peer=self._names[peer],
                    reason=f"its vector came in time for {report.counted} of {report.steps} steps, so the model is "
                    "trained almost without it. Remedy: if it is not running, start it. If it runs but is slow, let "
                    "the network wait with --patience",
                )
        summary = self._book.summary()
        if summary["problem"] and timed and self._may_warn(summary["problem"], now):
            problem = summary["problem"]
            self._log.warning(f"this site is {problem}", code=code_of("usage", problem), reason=summary["warning"])

    def _may_warn(self, subject: str | PeerId, now: float) -> bool:
        if due := now - self._warned_at.get(subject, -math.inf) >= _WARN_EVERY_S:
            self._warned_at[subject] = now
        return due
