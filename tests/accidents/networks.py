"""Runs the network of a draw with real nodes in threads, and leads it through its accident.

No site goes on by a timer. Each round waits for all members that are connected, and the sites wait for each other
before a stop and after an absence.
"""

import json
import threading
import time
from concurrent.futures import FIRST_EXCEPTION, wait
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial

from typer.testing import CliRunner

from p2pnode.cli import app
from p2pnode.loop.background import node_thread
from p2pnode.monitoring.log import read_log
from p2pnode.training.parameters import weights
from tests.accidents import entries, parts
from tests.accidents.draws import ABSENCE, ADDED_ROUNDS, CALLBACKS, LOCAL_STEPS, ROUNDS, ROUNDS_AWAY
from tests.accidents.traces import StopError, Trace
from tests.full_rounds import never_hurried
from tests.loopback import PATIENCE_S, found_network
from tests.loops import started

COOLDOWN = 0.5
"""The built-in SGD of a new network of `trimmed` lowers its rate to zero during this last share of the run."""


@dataclass(frozen=True)
class Run:
    """Holds the trace of each site, and what `members propose` has printed."""

    traces: list[Trace]
    proposal: str = ""


def cooldown(draw):
    return COOLDOWN if draw.optimizer is None and draw.recipe == "trimmed" else 0.0


def events_of(home):
    """Returns the lines of a node's log, without one that the node is still writing."""
    return [json.loads(line) for line in read_log(home.log) if line.rstrip().endswith("}")]


def run(draw, folder):
    """Runs the draw in new homes. A change of the length comes after the run's last round, and starts all again."""
    traces = [Trace(draw, site, home) for site, home in enumerate(_homes(draw, folder))]
    for trace in traces:
        trace.planned = trace.length = ROUNDS * LOCAL_STEPS
    with never_hurried():
        Network(draw, traces).run()
        if draw.kind != "length" or any(trace.error for trace in traces):
            return Run(traces)
        proposal, *_ = [_propose(trace.home) for trace in traces]
        for trace in traces:
            trace.planned += ADDED_ROUNDS * LOCAL_STEPS
            trace.length = trace.planned if draw.accident == "longer, corrected" else trace.length
            trace.result = None
        Network(draw, traces).run()
    return Run(traces, proposal)


def _homes(draw, folder):
    model = parts.Model(draw)
    training = {
        "task": "own" if draw.is_task else "script",
        "model": asdict(weights.fingerprint(model, parts.personal(draw))),
        "local_batch": parts.BATCH,
        "lr": parts.BUILT_IN_RATE,
        "momentum": parts.MOMENTUM,
        "lr_cooldown": cooldown(draw),
        "loop_rounds": ROUNDS if draw.states_steps else None,
    }
    return found_network(
        folder,
        *draw.committee,
        steps=ROUNDS,
        recipe={"name": draw.recipe, "local_steps": LOCAL_STEPS, "patience": PATIENCE_S},
        training=training,
        start=weights.to_safetensors(model, {}),
        start_wait_s=PATIENCE_S,
        reconnect_s=0.05,
        evaluate_every=4,
        compare=False,  # The trace would take the short training at home for steps of the run.
    )[1]


def _propose(home):
    ended = CliRunner().invoke(app, ["members", "propose", str(home.path), "--steps", f"+{ADDED_ROUNDS}"])
    assert ended.exit_code == 0, (ended.output, ended.exception)
    return " ".join(ended.output.split())


class Network:
    """Runs all sites to the end of the run, and starts each again that the accident stops."""

    def __init__(self, draw, traces):
        self._draw, self._traces = draw, traces
        self._before_stop = threading.Barrier(len(traces), timeout=PATIENCE_S)
        self._before_return = threading.Barrier(len(traces), timeout=PATIENCE_S)
        self._has_failed = False

    def run(self):
        futures = [started(self._run_site, trace) for trace in self._traces]
        _, running = wait(futures, PATIENCE_S, FIRST_EXCEPTION)
        if running:  # The other sites would wait for the failed one forever.
            self._stop_all()
            assert not wait(running, PATIENCE_S).not_done, "a site does not stop"
            if not any(trace.error for trace in self._traces):
                self._traces[0].error = TimeoutError(f"the network has not finished in {PATIENCE_S:g} s")

    def _run_site(self, trace):
        trace.at_round = partial(self._hold, trace)
        try:
            self._start(trace)
            if trace.result is None and not self._has_failed:
                if self._draw.accident == ABSENCE or self._draw.accident == "restart of all":
                    self._before_return.wait()
                self._start(trace)
        except Exception as error:
            trace.error = None if self._has_failed else error
            raise

    def _start(self, trace):
        entry = entries.run_task if self._draw.is_task else entries.run_script
        if self._draw.entry in CALLBACKS and trace.site == 0:
            from tests.accidents.trainers import RUNS  # The libraries need seconds to load.

            entry = RUNS[self._draw.entry]
        trace.begin()
        with suppress(StopError):
            entry(trace)

    def _hold(self, trace, round_):
        """Lets all sites reach the round of a stop together, and lets the peers wait for an absent site's return."""
        draw = self._draw
        if draw.kind in ("restart", "absence") and round_ == draw.round and not trace.start:
            self._before_stop.wait()
        if draw.accident == ABSENCE and trace.site and round_ == draw.round + ROUNDS_AWAY:
            links = _links_to_first(trace.home)
            self._before_return.wait()
            while _links_to_first(trace.home) == links and not self._has_failed:
                time.sleep(0.02)

    def _stop_all(self):
        self._has_failed = True
        self._before_stop.abort()
        self._before_return.abort()
        for trace in self._traces:
            with suppress(RuntimeError):  # The task's event loop has closed.
                trace.cancel()
        node_thread._stop_all()


def _links_to_first(home):
    return sum(event["event"] == "connected" and event.get("peer") == "node0" for event in events_of(home))
