"""Runs the trials of an experiment in parallel, in processes of this machine.

An engine takes trials and yields their events in order of time. Closing it, after Ctrl-C or an error, ends its workers.
A failed trial or a killed worker does not affect other trials. Nor does any state of the user's code: a trial that has
such code gets a process of its own.
"""

import random
import signal
import time
import traceback
from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess

import numpy as np
import torch

from p2pnode.config.site.cores import usable_cores
from p2pnode.errors import P2PNodeError
from p2pnode.extensions.user_code import describe_error, is_code_reference, user_code_errors
from p2pnode.testbed.experiments.grid import Experiment, key_of
from p2pnode.testbed.experiments.provenance import foreign_code
from p2pnode.testbed.experiments.results import Record, Store
from p2pnode.testbed.simulation.outcome import Outcome
from p2pnode.testbed.simulation.trial import Trial, perform
from p2pnode.testbed.worker_processes import end_with_parent, worker_context

_REPORT_EVERY_S = 0.2

Perform = Callable[[Trial, Callable[[int, int], None] | None], Outcome]
"""(trial, callback for (step, steps)) → outcome. A function of a module, because other processes call it."""


@dataclass(frozen=True, slots=True)
class TrialStarted:
    """A worker started the trial with this index."""

    index: int


@dataclass(frozen=True, slots=True)
class TrialProgress:
    """A trial finished `step` of its steps."""

    index: int
    step: int
    steps: int


@dataclass(frozen=True, slots=True)
class TrialFinished:
    """A trial ended with an outcome, or with an error whose first line is the cause. `died`: its worker ended too."""

    index: int
    outcome: Outcome | None
    error: str | None
    died: bool = False


Event = TrialStarted | TrialProgress | TrialFinished
Engine = Callable[[Sequence[Trial], Perform, int], Generator[Event]]
"""(trials, function that runs one, workers or 0 for one per core) → events."""


def run_trials(
    experiment: Experiment,
    store: Store,
    engine: Engine,
    watch: Callable[[Sequence[Trial], Event], None],
    workers: int = 0,
    perform: Perform = perform,
) -> None:
    """Run all trials that have no outcome in the store, failed ones included, and store their records.

    It calls `watch` with the trials and each event, after the store has its record. 0 workers mean one per core.
    """
    done = {key for key, record in store.records.items() if record.outcome is not None}
    trials = [trial for trial in experiment.trials if key_of(trial) not in done]
    with closing(engine(trials, perform, workers)) as events:
        for event in events:
            if isinstance(event, TrialFinished):
                store.append(Record.of(trials[event.index], event.outcome, event.error))
            watch(trials, event)


@dataclass(slots=True)
class _Worker:
    """A process, and the index of its trial."""

    process: BaseProcess
    index: int


def local(trials: Sequence[Trial], perform: Perform, workers: int = 0) -> Generator[Event]:
    """`Engine`: run the trials in processes of this machine, each with one thread."""
    waiting = deque(range(len(trials)))
    running: dict[Connection, _Worker] = {}
    try:
        while waiting or running:
            while waiting and len(running) < (workers or usable_cores()):
                pipe, worker = _start(waiting.popleft(), trials, perform)
                running[pipe] = worker
                yield TrialStarted(worker.index)
            ready = wait(list(running))
            for pipe in [pipe for pipe in running if pipe in ready]:
                worker = running[pipe]
                event = _receive(pipe, worker)
                if isinstance(event, TrialFinished) and (
                    event.died or not waiting or foreign_code(trials[worker.index]) or foreign_code(trials[waiting[0]])
                ):
                    _stop(pipe, running.pop(pipe))
                yield event
                if isinstance(event, TrialFinished) and pipe in running:
                    worker.index = waiting.popleft()
                    _send(pipe, (worker.index, trials[worker.index]))
                    yield TrialStarted(worker.index)
    finally:
        for pipe, worker in running.items():
            _stop(pipe, worker)


def _start(index: int, trials: Sequence[Trial], perform: Perform) -> tuple[Connection, _Worker]:
    context = worker_context(optimizers=is_code_reference(trials[index].task))
    pipe, worker_pipe = context.Pipe()
    process = context.Process(target=_work, args=(worker_pipe,), daemon=True)
    process.start()
    worker_pipe.close()  # so that the pipe ends with the worker
    _send(pipe, perform)
    _send(pipe, (index, trials[index]))
    return pipe, _Worker(process, index)


def _send(pipe: Connection, message: object) -> None:
    with suppress(OSError):  # a dead worker is noticed by the next receive
        pipe.send(message)


def _receive(pipe: Connection, worker: _Worker) -> Event:
    try:
        event: Event = pipe.recv()
    except EOFError, OSError:
        worker.process.join()
        code = worker.process.exitcode or 0
        cause = signal.Signals(-code).name if code < 0 else f"exit code {code}"
        return TrialFinished(worker.index, None, f"the worker died ({cause})", died=True)
    return event


def _stop(pipe: Connection, worker: _Worker) -> None:
    worker.process.kill()  # it has no state to save
    worker.process.join()
    pipe.close()


def _work(pipe: Connection) -> None:
    """Run trials in a worker until the pipe closes."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches all processes, and the parent ends its workers
    end_with_parent()
    with suppress(EOFError, OSError):
        perform: Perform = pipe.recv()
        while True:
            index, trial = pipe.recv()
            pipe.send(attempt(index, trial, perform, pipe.send))


def attempt(index: int, trial: Trial, perform: Perform, report: Callable[[TrialProgress], None]) -> TrialFinished:
    """Run a trial in this process, and report its progress and any exception.

    It uses one thread, so that sums do not depend on the number of parallel trials. The trial's seed also sets the
    default generators, from which the user's rule or attack may draw.
    """
    torch.set_num_threads(1)
    torch.default_generator.manual_seed(trial.seed)
    np.random.seed(np.random.SeedSequence(trial.seed).generate_state(4))
    random.seed(trial.seed)
    reported = 0.0

    def progress(step: int, steps: int) -> None:
        nonlocal reported
        if time.monotonic() - reported >= _REPORT_EVERY_S:
            reported = time.monotonic()
            report(TrialProgress(index, step, steps))

    try:
        with user_code_errors():
            return TrialFinished(index, perform(trial, progress), None)
    except P2PNodeError as error:
        return TrialFinished(index, None, str(error))
    except Exception as error:  # other trials go on
        return TrialFinished(index, None, f"{describe_error(error)}\n{traceback.format_exc()}")
