"""Follows the nodes of a testnet through a set: the main run, and the runs that each leave one site out.

A plain node takes all runs in one process. A script ends after each, and the testnet starts it again, as `p2pnode run`
does. The nodes wait for each other at both ends of a run, so that no honest one misses a round. But the testnet knows
what they cannot: which members are Byzantine, and whose process has ended. So it cuts the waits for these short.
"""

import json
import re
import time
from collections.abc import Sequence
from itertools import pairwise

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import EXIT_GOOD
from p2pnode.node.endings.record import read_record
from p2pnode.node.final_weights.preferred_model import record_preferred
from p2pnode.outputs.result import ResultJson, as_result
from p2pnode.outputs.summary import AttackerJson, LeaveOneOutJson, SetRunJson
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.storage.homes.run_index import Index
from p2pnode.storage.homes.run_sets import RunSequence, RunSet
from p2pnode.storage.homes.runs import Runs
from p2pnode.system.files import replace_file, write_all
from p2pnode.testbed.testnet.provider import NodeView

SHORT_WAIT_S = 2.0
"""Once all honest nodes have finished a run, they wait so many seconds for the Byzantine ones. They wait as long at the
start of a run while the process of a Byzantine member has ended."""

_START_WAIT = re.compile(r"^start_wait_s = .*$", re.MULTILINE)


class SavedResult(ResultJson):
    saved_at: float
    """The time of the result's file."""


type RunResults = dict[str | None, dict[str, SavedResult]]
"""The honest nodes' results by their names, for each run by the site that it leaves out, or None."""


def start_wait(stall_s: float) -> float:
    """Returns the seconds for which the nodes of a set wait for each other at a start. That wait is not yet a stall."""
    return stall_s / 2


class SetSupervisor:
    """Keeps the views of the nodes on their present runs, and decides which nodes the testnet must start again.

    Args:
        genesis: the first genesis of the main run.
        stall_s: as in `TestnetConfig`.
    """

    def __init__(self, nodes: Sequence[NodeView], genesis: Genesis, stall_s: float) -> None:
        self._nodes = nodes
        self._usual_wait = self._wait = start_wait(stall_s)
        self._geneses = {node.name: genesis for node in nodes}
        self._runs = {node.name: RunSequence(node.home) for node in nodes}
        self._texts: dict[str, bytes] = {}
        self._finished: tuple[int, float] | None = None
        """The latest run that all honest nodes have finished, and when the testnet saw that."""
        self._stopped: set[str] = set()
        self._began = time.time()
        for node in nodes:
            node.runs = 1 + len(genesis.members)

    def genesis_of(self, node: NodeView) -> Genesis:
        """Returns the genesis of the node's present run, and updates the node's view if that run is a new one."""
        text = node.home.genesis.read_bytes()
        if text != self._texts.get(node.name) and (genesis := genesis_in(node.home.genesis)) is not None:
            self._texts[node.name], self._geneses[node.name] = text, genesis
            node.runs = 1 + len(genesis.members)  # the main run may have expelled a member
            if (place := genesis.left_out_index) is not None and genesis.left_out_name != node.left_out:
                node.run = 1 + place
                node.left_out, node.status, node.result = genesis.left_out_name, {}, None
            elif genesis.left_out is None and (index := Index.load(node.home)) is not None and len(index.runs) > 1:
                found = set_of(node.home)  # The home has returned to the main run: at the end, or for its peers.
                is_through = bool(found.begun) and found.due is None
                node.run, node.left_out = (node.runs - 1, node.left_out) if is_through else (0, None)
        return self._geneses[node.name]

    def follow(self) -> list[NodeView]:
        """Updates all views, and returns the honest nodes that stay in a finished run only for Byzantine ones.

        The caller stops these. A script in the main run is not among them, because it has the rest of its code to run.
        """
        for node in self._nodes:
            self.genesis_of(node)
        honest = [node for node in self._nodes if node.honest]
        members = {member.name for node in honest for member in self._geneses[node.name].members}
        ended = any(not node.honest and node.exit is not None and node.name in members for node in self._nodes)
        self._set_start_wait(min(SHORT_WAIT_S, self._usual_wait) if ended else self._usual_wait)
        run = min(node.run for node in honest)
        staying = [node for node in honest if node.run == run]
        if any(node.result is None for node in staying):
            return []
        if self._finished is None or self._finished[0] != run:
            self._finished = run, time.monotonic()
        answering = (node for node in staying if node.heard_at > self._finished[1] + SHORT_WAIT_S and not node.over)
        found = [node for node in answering if node.name not in self._stopped and (run or not node.script)]
        self._stopped.update(node.name for node in found)
        return found

    def enter(self, node: NodeView) -> None:
        """Moves the home of a node that is about to start to the run that is due."""
        self._stopped.discard(node.name)
        self._runs[node.name].enter()
        self.genesis_of(node)

    def goes_on(self, node: NodeView, code: int) -> bool:
        """Returns whether a node whose process has ended with this exit code must start again, for a later run."""
        runs = self._runs[node.name]
        if node.name in self._stopped:
            return runs.has_due_run
        if not node.script:
            return False
        has_failed_by_itself = code != EXIT_GOOD and node.result is not None and not node.result.get("failure")
        return not has_failed_by_itself and runs.goes_on

    def is_through(self, node: NodeView) -> bool:
        """Returns whether the node has finished the last run of the set."""
        self.genesis_of(node)
        return node.run == node.runs - 1 and read_record(node.home).has_result

    def was_stopped(self, node: NodeView) -> bool:
        """Returns whether `follow` has asked to stop the node's present process."""
        return node.name in self._stopped

    def return_to_main(self) -> None:
        """Makes the main run the present one of each home, and reads its results. All nodes must have ended."""
        for node in self._nodes:
            self._runs[node.name].return_to_main()
            if node.honest:  # The testnet may have stopped the node before it did so, and a script never does.
                record_preferred(node.home)
            node.result = None
            node.read_result()

    def results(self) -> RunResults:
        """Reads the results of all runs that the honest nodes have finished."""
        sets = {node.name: set_of(node.home) for node in self._nodes if node.honest}
        planned = min((found.planned for found in sets.values()), key=len)
        results: RunResults = {left_out: {} for left_out in (None, *planned)}
        for name, found in sets.items():
            for left_out, run in ((None, found.main), *found.begun.items()):
                if run is not None and run.finished:
                    text, saved_at = run.files.result.read_text(encoding="utf-8"), read_record(run.files).since or 0.0
                    results[left_out][name] = {**as_result(json.loads(text)), "saved_at": saved_at}
        return results

    def sum_up(self, results: RunResults) -> LeaveOneOutJson:
        """Returns the entry `leave_one_out` of the summary. A run's seconds include the time between two runs."""
        ends = [self._began]
        for of_run in results.values():
            ends.append(max([ends[-1], *(result["saved_at"] for result in of_run.values())]))
        runs = [
            self._row(left_out, list(of_run.values()), round(end - start, 2))
            for (left_out, of_run), (start, end) in zip(results.items(), pairwise(ends), strict=True)
        ]
        honest = sum(node.honest for node in self._nodes)
        summary: LeaveOneOutJson = {
            "complete": all(run["finished"] == honest for run in runs),
            "certified": all(run["certified"] == honest for run in runs),
            "runs": runs,
        }
        if preferred := {name: result["preferred"] for name, result in results[None].items() if "preferred" in result}:
            summary["preferred"] = preferred
        return summary

    def _row(self, left_out: str | None, results: Sequence[ResultJson], seconds: float) -> SetRunJson:
        accuracies = [result["accuracy"] for result in results if result["accuracy"] is not None]
        return {
            "left_out": left_out,
            "finished": len(results),
            "certified": sum(bool(result["certified"]) for result in results),
            "accuracy_min": min(accuracies, default=None) if len(accuracies) == len(results) else None,
            "aggregated": {node.name: _aggregated(node.name, results) for node in self._nodes if node.name != left_out},
            "seconds": seconds,
        }

    def _set_start_wait(self, seconds: float) -> None:
        """Writes the wait into each `node.toml`, which a node reads at the start of each run."""
        if seconds == self._wait:
            return
        self._wait = seconds
        for node in self._nodes:
            text = _START_WAIT.sub(f"start_wait_s = {seconds!r}", node.home.config.read_text(encoding="utf-8"))
            _replace(node.home, text.encode())


def attacker_in_later_runs(name: str, results: RunResults) -> AttackerJson:
    """Returns the summary's row of an attacker that is honest in the main run, from the runs without another site."""
    runs = [list(of_run.values()) for left_out, of_run in results.items() if of_run and left_out not in (None, name)]
    return {
        "name": name,
        "aggregated": sum(_aggregated(name, run) for run in runs),
        "exchanges": sum(max(result["steps"] for result in run) for run in runs),
        "excluded": None,
        "excluded_usual": None,
    }


def _aggregated(name: str, results: Sequence[ResultJson]) -> int:
    """Returns the number of rounds in which this node's update reached the rule, from the honest results of one run."""
    return max((result["aggregated"].get(name, 0) for result in results), default=0)


def set_of(home: Home) -> RunSet:
    """Returns the set of a home of a testnet with `leave_one_out`."""
    found = RunSet.of(Runs(home), Genesis.load(home.genesis))
    assert found is not None
    return found


def _replace(home: Home, config: bytes) -> None:
    replace_file(home.config, lambda fd: write_all(fd, config))
