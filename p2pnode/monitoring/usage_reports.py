"""Sends a node's usage reports to its peers, and logs the warnings that follow from a `UsageBook`."""

import math
from collections import deque
from collections.abc import Callable, Sequence

from p2pnode.monitoring.log import Log, code_of
from p2pnode.monitoring.situation.advice import why_uncounted
from p2pnode.monitoring.situation.state import Knowledge, RunState
from p2pnode.monitoring.usage import WINDOW_STEPS, UsageBook
from p2pnode.monitoring.usage_message import Usage
from p2pnode.protocols.header import PeerId

_REPORT_EVERY_S = 5.0
_WARN_EVERY_S = 3600.0

_SETTLED_AFTER_S = 300.0
"""A site's weight often rises as the model learns. Before the run's end, a low one must last so long for a warning."""


class UsageReporter:
    """Reports at intervals, and whenever the steps have doubled, so that short runs get reports, too."""

    def __init__(
        self,
        book: UsageBook,
        names: Sequence[str],
        send: Callable[[PeerId, Usage], None],
        log: Log,
        is_connected: Callable[[PeerId], bool],
        knowledge: Knowledge,
    ) -> None:
        self._book = book
        self._names = names
        self._send = send
        self._log = log
        self._reported, self._reported_at = 0, -math.inf
        self._warned_at: dict[str | PeerId, float] = {}
        self._is_connected = is_connected
        self._knowledge = knowledge
        self._noted = book.recorded
        self._unlinked = {peer: deque[bool](maxlen=WINDOW_STEPS) for peer in book.peers}
        """For each of the latest steps, whether the peer had no link."""
        self._trimmed_since = math.inf

    def report_to(self, peer: PeerId) -> Usage:
        report = self._book.report_for(peer)
        if report.steps:
            self._send(peer, report)
        return report

    def update(self, now: float, *, final: bool = False) -> None:
        """Report and warn if it is time. Otherwise the call is cheap."""
        self._note_links()
        recorded, timed = self._book.recorded, final or now - self._reported_at >= _REPORT_EVERY_S
        if not final and (recorded == self._reported or not (timed or recorded >= 2 * self._reported)):
            return
        self._reported, self._reported_at = recorded, now
        for peer in self._book.peers:
            if (report := self.report_to(peer)).shut_out and timed and self._may_warn(peer, now):
                reason = self._why_rare(peer, report, final=final)
                self._log.warning("peer rarely counts", peer=self._names[peer], reason=reason)
        summary = self._book.summary()
        problem, is_trimmed = summary["problem"], summary["problem"] == "trimmed away"
        self._trimmed_since = min(self._trimmed_since, now) if is_trimmed else math.inf
        is_settled = final or not is_trimmed or now - self._trimmed_since >= _SETTLED_AFTER_S
        if problem and timed and is_settled and self._may_warn(problem, now):
            self._log.warning(f"this site is {problem}", code=code_of("usage", problem), reason=summary["warning"])

    def _note_links(self) -> None:
        if steps := self._book.recorded - self._noted:
            self._noted += steps
            for peer, unlinked in self._unlinked.items():
                unlinked.extend([not self._is_connected(peer)] * steps)

    def _why_rare(self, peer: PeerId, report: Usage, *, final: bool) -> str:
        rare = f"only {report.counted} of the {report.steps} steps before this warning"
        if self._book.abstains(peer):
            return "it has sent no update. Remedy: unless that site only tests, ask it for its warnings"
        if self._book.is_mostly_empty(peer):
            return f"most of its updates were empty, and it counted in {rare}. Remedy: ask that site for its warnings"
        state, run = self._knowledge(peer)
        had_link = 2 * sum(self._unlinked[peer]) < report.uncounted
        why = why_uncounted(state, RunState.FINISHED if final else run, had_link=had_link)
        return f"its vector came in time for {rare}. {why.sentence}"

    def _may_warn(self, subject: str | PeerId, now: float) -> bool:
        if due := now - self._warned_at.get(subject, -math.inf) >= _WARN_EVERY_S:
            self._warned_at[subject] = now
        return due
