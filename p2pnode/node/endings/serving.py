"""Serves a run that is over: its dashboard, its probes, and the peers that have not finished yet.

The node is an ordinary one, with the same protocols and limits, but for its worker. So it also votes on changes of the
network, such as more steps.
"""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import uvloop

from p2pnode.config.identity.keys import PassphrasePrompt
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.legacy.keys import present_history
from p2pnode.monitoring.log import Log
from p2pnode.monitoring.members.words import account_in
from p2pnode.node.endings.attempt import Attempt
from p2pnode.node.endings.final_state import FinalState, needs_model
from p2pnode.node.endings.finished_worker import empty_state, is_servable, resume_finished
from p2pnode.node.endings.record import read_record
from p2pnode.node.events import Action, Leave, ResultReady
from p2pnode.node.runtime.build import node_parts
from p2pnode.node.runtime.event_loop import NodeParts, NodeRuntime
from p2pnode.node.runtime.startup.member import admit_member
from p2pnode.node.runtime.startup.stores import open_stores
from p2pnode.node.runtime.stop_signals import StopSignals
from p2pnode.outputs.history import HistoryJson, as_history
from p2pnode.outputs.result import as_result
from p2pnode.outputs.status import StatusJson
from p2pnode.storage.homes.model_record import as_recorded, ending_of
from p2pnode.storage.homes.run_files import about, step_of

_LOOK_EVERY_S = 1.0

_NO_STATE = (
    "this home lacks the final state that they need, as after a run of an earlier release. Remedy: give a late peer "
    "your export"
)


class ServingNode(NodeRuntime):
    """A node whose run has its result. It shows that result, and leaves it as it is.

    Args:
        stays: whether the node runs until it is stopped. Otherwise it leaves as any finished node does.
        has_state: whether it has the state that late peers need. Otherwise it opens no link.
    """

    def __init__(self, parts: NodeParts, *, stays: bool, has_state: bool) -> None:
        super().__init__(parts)
        self._stays, self._has_state, self._needs_model = stays, has_state, False
        self._set = None  # The home has taken all runs of its set, and stays in the main one.
        self._record = self._status.record = read_record(self.home, self._genesis)
        self._ending, history = ending_of(self.home), about(self.home.history)
        self._stored = as_result(as_recorded(about(self.home.result), self._ending))
        self._measured = as_history(present_history(history)).get("measured") if "steps" in history else None

    def status(self) -> StatusJson:
        result, scores = self._stored, self._stored.get("scores")
        step = self.worker.model_step if self._ending is None else self._ending.round
        return {
            **super().status(),
            "step": self.worker.model_step,
            "phase": "finished",
            "phase_seconds": round(max(0.0, time.time() - (self._record.since or time.time())), 3),
            "finished": True,
            "run_follows": False,
            "waiting": None,
            "waiting_for": [],
            "accuracy": result.get("accuracy"),
            "loss": result.get("loss"),
            "evaluated_step": step,
            "is_kept": step < self.worker.model_step,
            "verdicts": result.get("verdicts", []),
            "scores": None if scores is None else {**scores, "rounds": scores["rounds"][-1:]},
            "privacy": result.get("privacy"),
            "account": account_in(result),
            "lowered": result.get("lowered", []),
            "bytes_sent": result.get("bytes_sent", 0) + self.mesh.bytes_sent,
            "bytes_received": result.get("bytes_received", 0) + self.mesh.bytes_received,
            "phases": result.get("phases", {}),
            "computing_share": result.get("computing_share"),
        }

    def history(self, since: int = 0) -> HistoryJson:
        found = super().history(since)
        # A resumed history lacks the final evaluation, which another node would repeat.
        measured = [one for one in self._measured or found["measured"] if one["step"] >= since]
        return {**found, "measured": measured, "scores": self._stored.get("scores")}

    def not_ready_reason(self) -> str | None:
        return self._record.failure

    async def _join_peers(self) -> None:
        if self._has_state:
            await super()._join_peers()
        elif self._record.state == "finished":
            self._log.warning("late peers not served", reason=_NO_STATE)
        if self._stays:
            self._log.info("node stays", dashboard=f"http://{self._admin.address}")
        # If the need is not new, the user's code has just failed to meet it, and must not be started over and over.
        if not self._has_state and not (self._stays and await asyncio.to_thread(needs_model, self.home)):
            self._threads.spawn(self._wait_for_owner())

    async def _wait_for_owner(self) -> None:
        """Stops a node without links once its owner wants more steps, or at once unless it stays."""
        while self._stays and not self._needs_model:
            await asyncio.sleep(_LOOK_EVERY_S)
            self._needs_model = await asyncio.to_thread(needs_model, self.home)
        self.stop()

    def move_on(self) -> bool:
        return super().move_on() or self._needs_model

    def _perform(self, action: Action) -> None:
        if not (self._stays and isinstance(action, Leave)):
            super()._perform(action)

    async def _conclude(self) -> None:
        await self._changes.wait_for_more_steps()
        self._post(ResultReady())

    def _save_status_job(self) -> Callable[[], None]:
        """The stored status has the scores, which this node lacks."""
        return lambda: None

    def _save_history(self) -> None:
        """The stored history is complete."""

    def _save_tally(self) -> None:
        """The stored tally is complete."""


def build_serving_node(home: Home, config: NodeConfig, log: Log, ask: PassphrasePrompt, *, stays: bool) -> ServingNode:
    """Returns the node that serves the home's present run, which has its result. Raises as `build_node`."""
    member = admit_member(home, config, log, ask)
    stores, genesis = open_stores(member), member.genesis
    final, has_state = FinalState.load(home), True
    checkpoint = None if final is None else stores.checkpoint(member)
    if final is None or checkpoint is None or not is_servable(final, checkpoint, genesis):
        (final, checkpoint), has_state = empty_state(genesis, step_of(home.checkpoint) or genesis.training.steps), False
    length = genesis.resolved_recipe.vector_length(final.parameters)
    resume, thread = partial(resume_finished, final, checkpoint), ThreadPoolExecutor(1, thread_name_prefix="worker")
    parts = node_parts(member, stores, length, resume, thread, asyncio.Event())
    return ServingNode(parts, stays=stays, has_state=has_state)


def serve(
    home: Home, config: NodeConfig, log: Log, ask: PassphrasePrompt, signals: StopSignals, *, stays: bool
) -> bool:
    """Serves the home's present run. Returns True if the user's code is needed again, as for more steps.

    The caller holds the home's lock. Raises as `build_node` and `NodeRuntime.run`.
    """

    async def run(node: ServingNode) -> None:
        signals.call(node.stop)
        await node.run()

    signals.watch(None)
    with Attempt(home):
        signals.watch(node := build_serving_node(home, config, log, ask, stays=stays))
        uvloop.run(run(node))
        return node.move_on() and not signals.received
