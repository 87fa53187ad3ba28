"""How often and how much the peers use this site's vectors.

A node's own aggregates always contain its vector, so only its peers know whether it counts. Each node therefore reports
to each peer how it used that peer. The receiver takes the median of the reports, but never one of the f lowest. So f
Byzantine members cannot cause a warning, and cannot prevent one that the honest peers' reports justify.
"""

import threading
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

from p2pnode.monitoring.situation.state import Advice
from p2pnode.monitoring.usage_message import FULL_WEIGHT, RARELY, STEPS_MIN, Usage
from p2pnode.outputs.insight import UsedByPeersJson
from p2pnode.protocols.committee import one_honest_quorum
from p2pnode.protocols.header import PeerId

WINDOW_STEPS = 200
"""A report covers the latest steps, so that a change shows in a long run."""

LITTLE = 0.33
"""A site with a smaller weight is mostly trimmed away. Sound but unlike sites often keep less than a half."""

SMALLER_BATCHES = "lower `local_batch` in its node.toml"

_EXAMINED_MIN = 3
"""Fewer examined vectors justify no warning."""


@dataclass(frozen=True, slots=True)
class PeerUsage:
    """What a `UsageBook` knows of a peer: whether it counted in the latest steps and with which weight; its report."""

    steps: list[tuple[bool, float | None]]
    report: Usage | None


class UsageBook:
    """How this node used its peers, and the latest report of each of them. Thread-safe."""

    def __init__(self, me: PeerId, n: int, f: int) -> None:
        self._me, self._f = me, f
        self._lock = threading.Lock()
        self._steps: dict[PeerId, deque[tuple[bool, float | None]]] = {
            PeerId(peer): deque(maxlen=WINDOW_STEPS) for peer in range(n) if peer != me
        }
        self.peers = tuple(self._steps)
        self._reports: dict[PeerId, Usage] = {}
        self._first_reports: dict[PeerId, Usage] = {}
        self.recorded = 0
        """Steps recorded so far."""
        self.absence: Callable[[int], int] = lambda _window: 0
        """Of so many latest steps, those for which this site was away, as after a crash. They shut nobody out."""
        self.exclusion: Callable[[], Advice | None] = lambda: None
        """Returns the advice for this site if its peers have refused it, which explains why it has not counted."""
        self.is_mostly_empty: Callable[[PeerId], bool] = lambda _member: False
        """Whether a member's updates came in time, but most were empty. A round does not count such an update."""
        self.abstains: Callable[[PeerId], bool] = lambda _member: False
        """Whether all of them were without a local step, as those of a site that only tests."""
        self.smaller_batches = SMALLER_BATCHES
        """How this site's owner makes its steps faster."""
        self.has_rounds = False
        """Whether the recipe is consensus, which waits for members at its start, and keeps most of unusual data."""

    def record(self, weights: Mapping[PeerId, float | None], eligible: Collection[PeerId] | None = None) -> None:
        """Record a step or round.

        Args:
            weights: of the members that counted: 1 is as much as in a plain mean, None is not measured.
            eligible: the members that could have counted; None for all.
        """
        with self._lock:
            self.recorded += 1
            for peer, steps in self._steps.items():
                if eligible is None or peer in eligible:
                    steps.append((peer in weights, weights.get(peer)))

    def report_for(self, peer: PeerId) -> Usage:
        with self._lock:
            steps = list(self._steps[peer])
        weights = [min(len(self.peers) + 1, max(0.0, weight)) for _, weight in steps if weight is not None]
        mean = min(1.0, fmean(weights)) if weights else 0.0
        return Usage(len(steps), sum(counted for counted, _ in steps), len(weights), round(FULL_WEIGHT * mean))

    def receive(self, peer: PeerId, report: Usage) -> None:
        """Keep a peer's report, unless it is empty or impossible."""
        if report.steps and report.examined <= report.counted <= report.steps:
            with self._lock:
                self._reports[peer] = report
                self._first_reports.setdefault(peer, report)

    def state(self) -> dict[PeerId, PeerUsage]:
        with self._lock:
            return {peer: PeerUsage(list(steps), self._reports.get(peer)) for peer, steps in self._steps.items()}

    def restore(self, state: Mapping[PeerId, PeerUsage]) -> None:
        """Go on from the `state` of an earlier process."""
        for peer in state.keys() & self._steps.keys():
            self._steps[peer].extend(state[peer].steps)
            if (report := state[peer].report) is not None:
                self.receive(peer, report)

    def summary(self) -> UsedByPeersJson:
        """Returns `used_by_peers` of the status and the result."""
        with self._lock:
            reports = list(self._reports.values())
        counted, sure_counted = self._estimate([(one.counted / one.steps, one.steps >= STEPS_MIN) for one in reports])
        when_here, sure_here = self._estimate([self._share_when_here(one) for one in reports])
        shut_out = sure_counted and sure_here and when_here is not None and when_here < RARELY
        weight, sure_weight = self._estimate(
            [
                (one.weight / FULL_WEIGHT, one.steps >= STEPS_MIN and one.examined >= _EXAMINED_MIN)
                for one in reports
                if one.examined
            ]
        )
        problem = warning = None
        if shut_out:
            problem = "shut out"
            used = f"used this site in {counted:.0%} of their steps"
            if counted == 0:
                used = "never used this site, so they trained the model without its data"
            warning = f"the peers {used}: {self._why_shut_out()}"
        elif sure_weight and weight is not None and weight < LITTLE:
            problem = "trimmed away"
            warning = (
                "the peers' rule cuts most of each update of this site, so the model may miss what only "
                "its data show. Remedy: see in `p2pnode status` how its updates differ from the others', and test the "
                "model at this site before you use it here"
            ) + ("" if self.has_rounds else ". Of all recipes, consensus keeps most of a sound but unusual site")
        return {"counted": counted, "weight": weight, "reports": len(reports), "problem": problem, "warning": warning}

    def _why_shut_out(self) -> str:
        """Cause and remedy. A peer reports when the link comes up, so its first report has the steps without a link."""
        if (excluded := self.exclusion()) is not None:
            return str(excluded)
        if self.abstains(self._me):
            return (
                "it has sent no update. Remedy: unless it only tests, see whether another warning says that its "
                "updates were discarded. If none does, it is too slow, so let the network wait with --patience"
            )
        if self.is_mostly_empty(self._me):
            return (
                "most of its updates were empty. Remedy: see whether another warning says that they were discarded, or "
                f"that its loop has ended. If none does, it took no step in time, so {self.smaller_batches}"
            )
        with self._lock:
            late = [2 * self._first_reports[peer].uncounted >= last.uncounted for peer, last in self._reports.items()]
        if 2 * sum(late) <= len(late):
            return (
                f"its vectors come too late. Remedy: {self.smaller_batches}, use a faster machine or link, or let the "
                "network wait with --patience"
            )
        return (
            "they took most steps before they had a link to it. Remedy: start all sites within the time of "
            "start_wait_s, and check their links with `p2pnode doctor`. If it counts no more often with a link, "
            f"{self.smaller_batches}"
        )

    def _share_when_here(self, report: Usage) -> tuple[float, bool]:
        """The share of the steps outside this site's absence in which it counted, and whether these are enough."""
        never_counted = not report.counted and report.steps < WINDOW_STEPS
        steps = report.steps - (0 if never_counted else self.absence(report.steps))
        return report.counted / max(1, steps), steps >= STEPS_MIN

    def _estimate(self, reports: Sequence[tuple[float, bool]]) -> tuple[float | None, bool]:
        """The value of these reports, and whether it rests on those alone that cover enough steps."""
        settled = [value for value, enough in reports if enough]
        needed = one_honest_quorum(self._f)
        sure = len(settled) >= needed
        values = sorted(settled if sure else (value for value, _ in reports))
        return (round(values[max(needed - 1, (len(values) - 1) // 2)], 3) if len(values) >= needed else None), sure
