"""Tells a node that works slowly from one that is stuck, and logs what it does meanwhile."""

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from p2pnode.extensions.whereabouts import whereabouts
from p2pnode.monitoring.log import Log
from p2pnode.monitoring.situation.advice import to_start, why_awaited, why_waiting
from p2pnode.monitoring.situation.state import Situation
from p2pnode.outputs.status import ProgressJson, WorkJson
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.rounds.timing.loading import how_to_begin
from p2pnode.system import streams
from p2pnode.system.forced_exit import HUNG_S

REMIND_EVERY_S = 5.0

_PATIENCE_S, _PATIENCE_STEPS = 60.0, 3
"""A wait for connected peers is normal for so many seconds, and for as long as so many steps took."""

_START_PATIENCE_S = 15.0
"""The same before a node's first step, when a wait more likely means that something is set up wrongly."""

_EXPLAINED_MAX = 16
"""Members for which one warning names the cause."""

_NAMED_AFTER_S = 1.0
"""The status says where a computation is once it has lasted so long."""

_HUNG_FACTOR = 3
"""A computation counts as hung once it has taken this many times as long as the longest one before it."""


class Activity:
    """What one of the node's threads does. Any thread may read it.

    Attributes:
        helpers: returns the ids of other threads for whose work this one may wait, such as that of the user's loop.
    """

    def __init__(self) -> None:
        self.helpers: Callable[[], Iterable[int | None]] = tuple
        self.gradients = 0
        """Gradients begun since the node started."""
        self._since: float | None = None
        self._thread: int | None = None
        self._longest_s = 0.0

    @contextmanager
    def computing(self) -> Iterator[None]:
        self._thread, self._since = threading.get_ident(), time.monotonic()
        try:
            yield
        finally:
            self._longest_s, self._since = max(self._longest_s, self._seconds or 0.0), None

    def begin_gradient(self) -> None:
        self.gradients += 1
        if self._since is not None:
            self._longest_s, self._since = max(self._longest_s, self._seconds or 0.0), time.monotonic()

    @property
    def hangs(self) -> bool:
        """Whether the present computation has lasted for `HUNG_S` seconds, and far longer than any before it."""
        return (self._seconds or 0.0) >= max(HUNG_S, _HUNG_FACTOR * self._longest_s)

    def held_up_by(self) -> str | None:
        """Returns where a long computation is; see `whereabouts`."""
        return whereabouts(self._thread, self.helpers()) if (self._seconds or 0.0) >= _NAMED_AFTER_S else None

    def snapshot(self, writes: Activity) -> WorkJson:
        """Returns the threads' part of `/status`. This activity is the worker's, and `writes` that of the journal."""
        return {
            "gradients": self.gradients,
            "computing_seconds": self._seconds,
            "held_up_by": writes.held_up_by() or self.held_up_by(),
            "hangs": writes.hangs or self.hangs,
            "dropped_lines": streams.dropped_lines(),
        }

    @property
    def _seconds(self) -> float | None:
        since = self._since
        return None if since is None else time.monotonic() - since


def incoming(status: ProgressJson) -> tuple[int, int]:
    """The bytes so far and in all of the vectors that a node is receiving."""
    parts = [part for link in status.get("links", ()) if (part := link.get("receiving"))]
    return sum(done for done, _ in parts), sum(whole for _, whole in parts)


def describe_work(status: ProgressJson) -> str | None:
    """What keeps a node busy, for people; None if it only waits."""
    place = status.get("held_up_by")
    if (seconds := status.get("computing_seconds")) is not None:
        begun = f", gradients: {status['gradients']}" if status["gradients"] else ""
        lasted = f" for {seconds:.0f} s" if seconds >= 1 else ""
        return f"computes{lasted}{begun}" + (f"; held up by {place}" if place else "")
    if place:
        return f"is held up by {place}"
    done, whole = incoming(status)
    return f"receives vectors, {done / whole:.0%} of {whole / 2**20:.1f} MiB" if whole else None


def describe_start_wait(status: ProgressJson) -> str | None:
    """How long a node still waits for members that have not started, and how to go on; None if it does not wait."""
    if not (waiting := status["waiting"]) or (seconds := waiting.get("begins_in")) is None:
        return None
    committee = Committee(len(status["links"]) + 1, status["f"])
    missing = [one["peer"] for one in waiting.get("missing", ())]
    stopped = to_start(Situation.of(status), missing)
    start = "start them. To" if stopped == missing else f"start {', '.join(stopped)}. To" if stopped else "to"
    return (
        f"the network begins without the missing members in {seconds:.0f} s. Remedy: {start} begin without them "
        f"sooner, {how_to_begin(committee)}"
    )


def causes_of_waiting(status: ProgressJson) -> dict[str, str]:
    """For each member that is unconnected or awaited, what a node knows of why. The unconnected ones come first."""
    situation, waiting = Situation.of(status), status["waiting"]
    parts = dict.fromkeys(status["waiting_for"], "vector")
    parts |= {one["peer"]: one["missing_part"] for one in waiting.get("missing", ())} if waiting else {}
    peers = sorted(situation.peers.values(), key=lambda peer: (peer.linked, not peer.unlinked))
    return {peer.name: str(why) for peer in peers if (why := why_awaited(peer, situation, parts.get(peer.name)))}


class ProgressLog:
    """Logs a node's status at intervals. It warns only if the node neither computes nor receives what it needs."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._step: int | None = None
        self._has_stepped = False
        self._received: dict[str, int] = {}
        self._links = 0
        """The most links that the node has had. Many nodes on one machine need minutes to open them all."""
        self._step_began = self._step_s = self._busy_at = self._warned_after_s = self._reminded_after_s = 0.0
        self._causes: dict[str, str] = {}

    def note(self, status: ProgressJson) -> None:
        step, now, awaited = status["step"], status["seconds"], status["waiting_for"]
        before, self._received = self._received, {link["peer"]: link["bulk_received"] for link in status["links"]}
        arriving = any(self._received.get(peer, 0) > before.get(peer, 0) for peer in awaited)
        opening, self._links = len(status["connected"]) > self._links, max(self._links, len(status["connected"]))
        if step != self._step:
            self._has_stepped = step > status.get("first_step", 0)
            self._step, self._step_began, self._step_s = step, now, now - self._step_began
            self._log.info("step", step=step, of=status["steps"])
        elif arriving or status["computing_seconds"] is not None or status.get("held_up_by"):
            self._log.info("working", step=step, doing=describe_work(status) or "receives vectors")
        elif opening:
            self._log.info("working", step=step, doing="opens its links")
        else:
            if (step < status["steps"] or awaited) and not status["finished"]:
                self._note_wait(status, now - self._busy_at)
            return
        self._busy_at, self._warned_after_s, self._reminded_after_s, self._causes = now, 0.0, 0.0, {}

    def _note_wait(self, status: ProgressJson, seconds: float) -> None:
        """Warn at once if needed peers are away, else after an unusual time; again whenever the wait has doubled.

        The cause for each member is logged when it changes. The bounded wait at the start has a warning of its own.
        """
        waiting = status["waiting"]
        needed = waiting["needed"] if waiting else len(status["links"]) + 1 - status["f"]
        usual = max(_PATIENCE_S, _PATIENCE_STEPS * max(self._step_s, self._busy_at - self._step_began))
        usual = usual if self._has_stepped else _START_PATIENCE_S
        start_wait = describe_start_wait(status)
        if 1 + len(status["connected"]) >= needed and (start_wait or seconds < usual):
            if seconds >= 2 * self._reminded_after_s:
                self._reminded_after_s = seconds
                why = {"reason": start_wait} if start_wait else {}
                self._log.info("waiting", step=status["step"], waiting_for=status["waiting_for"], **why)
        elif seconds >= 2 * self._warned_after_s:
            self._warned_after_s = seconds
            self._log.warning(
                "no progress",
                reason=str(why_waiting(Situation.of(status))),
                step=status["step"],
                phase=status["phase"],
                waiting_for=status["waiting_for"],
            )
            known, self._causes = self._causes, dict(list(causes_of_waiting(status).items())[:_EXPLAINED_MAX])
            for peer, cause in self._causes.items():
                if cause != known.get(peer):
                    self._log.warning("waits for member", peer=peer, reason=cause)


@contextmanager
def reminding(remind: Callable[[int], object]) -> Iterator[None]:
    """While the block runs, call `remind` at intervals with the seconds so far, in a thread of its own."""
    over, began = threading.Event(), time.monotonic()

    def run() -> None:
        while not over.wait(REMIND_EVERY_S):
            remind(round(time.monotonic() - began))

    thread = threading.Thread(target=run, name="reminder", daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
