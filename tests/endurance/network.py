"""Runs five scripts on loopback, lets accidents strike them one at a time, and writes down what they use."""

import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from http.client import HTTPException
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.loop import environment
from p2pnode.outputs.status import StatusJson, as_status
from p2pnode.testbed.testnet.provider import NodeView, StartOrder, free_ports
from p2pnode.testbed.testnet.scripts import script_order
from tests.endurance.accidents import ATTACKER, HONEST, NAMES, WITNESS, Accident
from tests.endurance.growth import Sample, measure
from tests.startup.warm_start import WANTED, Fork

SCRIPT = str(Path(__file__).with_name("script.py"))
ATTACK = "huge"

POLL_S, ANSWER_S = 1.0, 5.0
"""Each status costs its node some milliseconds of CPU, so the driver asks rarely."""

SAMPLES, PROGRESS_S = 200, 30.0
"""The most samples of each node in a run, and the time between two lines of progress."""

BACK_AFTER = 3
"""A node has recovered once so many more of its updates have reached the witness's rule."""

_LOOPBACK = build_opener(ProxyHandler({}))


class RunBroken(Exception):
    """The run cannot reach its end. The message says why."""


class Process:
    """Runs `python WORDS`, as a fork of the warm server if one is given, and appends all that it prints to a file."""

    def __init__(self, words: Sequence[str], variables: Mapping[str, str], output: Path, server: str | None) -> None:
        variables = {name: value for name, value in os.environ.items() if name != WANTED} | dict(variables)
        self._code: int | None = None
        self._process: Fork | subprocess.Popen[bytes]
        with output.open("ab") as file, Path(os.devnull).open("rb") as nothing:
            if server is None:
                self._process = subprocess.Popen(
                    [sys.executable, *words], env=variables, stdin=nothing, stdout=file, stderr=file, process_group=0
                )
            else:
                files = {0: nothing.fileno(), 1: file.fileno(), 2: file.fileno()}
                self._process = Fork(server, list(words), variables, str(Path.cwd()), files, None)
        self.pid: int = self._process.pid

    def poll(self) -> int | None:
        """Returns the exit code, or None while the process runs."""
        if isinstance(self._process, subprocess.Popen):
            return self._process.poll()
        if self._code is None and select.select([self._process.connection], [], [], 0)[0]:
            self._code = self._process.next_number()
            self._process.connection.close()
        return self._code

    def signal(self, number: signal.Signals) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


class Network:
    """One run in the folder `out`. Its nodes have the default settings.

    The witness is a new process, as at a real site. All other nodes and the commands are forks of the warm `server`, so
    that a restart is much shorter than an absence.

    Args:
        rounds: the length with which the run is to end.
        stall_s: the time for a round, for a command, and for a node's end or return.
    """

    def __init__(self, out: Path, seed: int, rounds: int, server: str, stall_s: float) -> None:
        self.out, self.seed, self.rounds, self._server, self._stall_s = out, seed, rounds, server, stall_s
        self.nodes = {name: NodeView(name, Home(out / "homes" / name), name in HONEST, script=True) for name in NAMES}
        self.witness = self.nodes[WITNESS]
        self.samples: list[Sample] = []
        self.attacked: list[tuple[int, int]] = []
        """Rounds of the witness, each with the number of the attacker's updates that had reached its rule by then."""
        self.done: list[tuple[Accident, int]] = []
        """The accidents so far, each with the rounds until the network was seen to have recovered."""
        self.exits: dict[str, list[int]] = {name: [] for name in NAMES}
        self._running: dict[str, Process] = {}
        self._struck: str | None = None
        """The node that is away, or catches up. It gives no samples."""
        self._stopped: Process | None = None
        self._began = self._told_at = time.monotonic()

    def run(self, recipe: str, first_length: int, accidents: Sequence[Accident]) -> None:
        """Founds the network, and runs it to its end. No node outlives this call.

        Raises:
            RunBroken: if the network stalls, a process fails, or a node does not recover.
        """
        try:
            addresses = [f"--address={n}=127.0.0.1:{p}" for n, p in zip(NAMES, free_ports(len(NAMES)), strict=True)]
            options = "--f=1", f"--recipe={recipe}", f"--steps={first_length}", "--local-steps=1", f"--seed={self.seed}"
            self._command("init", str(self.out / "homes"), *addresses, *options, "--", sys.executable, SCRIPT)
            for name in NAMES:
                self._start(name)
            for accident in accidents:
                self._reach(accident.at)
                self._suffer(accident)
            self._reach(self.rounds)
            self._wait("the scripts to end", lambda: not self._running)
        finally:
            for process in self._running.values():
                process.signal(signal.SIGKILL)
        for node in self.nodes.values():
            node.read_result()

    # Accidents.

    def _suffer(self, accident: Accident) -> None:
        name, began = accident.node, self.witness.step
        if name not in self._running or began >= self.rounds:
            raise RunBroken(f"the run ended before {accident}. Give more --rounds, or a smaller --each")
        if accident.kind == "length":
            self._change_length(name, accident.rounds)
        elif accident.kind == "not finite":
            self._poison(name)
        else:
            self._struck, self._stopped = name, self._running[name]
            self._stopped.signal(signal.SIGKILL if accident.kind == "SIGKILL" else signal.SIGTERM)
            self._wait(f"{name} to end", lambda: name not in self._running)
            self._reach(began + accident.rounds)
            self._start(name)
            self._wait(f"{name} to start", lambda: self._ask(self.nodes[name]))
        self._ask(self.witness)
        goal = self._status["aggregated"].get(name, 0) + BACK_AFTER
        self._wait(f"updates of {name} after {accident}", lambda: self._status["aggregated"].get(name, 0) >= goal)
        self._struck = None
        self.done.append((accident, self.witness.step - began))
        self._write("accidents.jsonl", {**asdict(accident), "began": began, "recovered": self.witness.step})
        self._tell(f"{accident.kind} at {name} in round {began}, over by round {self.witness.step}")

    def _poison(self, name: str) -> None:
        """Makes the script put a NaN into its next batch."""
        (order := self.nodes[name].home.path / "poison").touch()
        self._wait(f"{name} to train on a NaN", lambda: not order.exists())

    def _change_length(self, proposer: str, length: int) -> None:
        homes = {name: str(self.nodes[name].home.path) for name in HONEST}
        printed = self._command("members", "propose", homes.pop(proposer), f"--steps={length}", "--json")
        proposal = json.JSONDecoder().raw_decode(printed[printed.index("{") :])[0]["proposal"]
        for home in homes.values():
            self._command("members", "approve", home, proposal)
        self._wait(f"the length {length}", lambda: self._status["steps"] == length)

    # Processes.

    def _start(self, name: str) -> None:
        node = self.nodes[name]
        order: StartOrder = {
            "name": name,
            "home": str(node.home.path),
            "attacks": [] if node.honest else [ATTACK],
            "liars": [ATTACKER],
            "tensorboard": None,
        }
        variables = script_order((), order, NAMES.index(name), Genesis.load(node.home.genesis))["variables"]
        server = None if name == WITNESS else self._server
        self._running[name] = Process([SCRIPT], variables, self.out / f"{name}.txt", server)
        node.pid, node.status = self._running[name].pid, {}

    def _command(self, *words: str) -> str:
        """Runs a command of p2pnode, and returns what it has printed."""
        (output := self.out / "commands.txt").touch()
        before, variables = output.stat().st_size, {environment.SEED: str(self.seed)}
        process = Process(["-m", "p2pnode", *words], variables, output, self._server)
        try:
            self._wait(f"`p2pnode {' '.join(words)}`", lambda: process.poll() is not None)
        finally:
            process.signal(signal.SIGKILL)
        printed = output.read_bytes()[before:].decode()
        if process.poll():
            raise RunBroken(f"`p2pnode {' '.join(words)}` ended with exit code {process.poll()}: {printed}")
        return printed

    def _reap(self) -> None:
        for name, process in list(self._running.items()):
            if (code := process.poll()) is None:
                continue
            del self._running[name]
            self.exits[name].append(code)
            node = self.nodes[name]
            node.read_result()
            if node.result is None and process is not self._stopped:
                raise RunBroken(f"{name} ended with exit code {code} and no result: see {self.out / name}.txt")

    # Watching.

    @property
    def _status(self) -> StatusJson:
        assert self.witness.latest is not None
        return self.witness.latest

    def _reach(self, goal: int) -> None:
        """Waits until the witness has reached this round, or its end."""
        while not (self.witness.latest and self.witness.step >= goal) and WITNESS in self._running:
            step = self.witness.step
            self._wait("the next round", lambda step=step: self.witness.step != step or WITNESS not in self._running)

    def _wait(self, what: str, has_come: Callable[[], bool]) -> None:
        """Watches the nodes until something has come, for at most `stall_s`."""
        deadline = time.monotonic() + self._stall_s
        while not has_come():
            if time.monotonic() > deadline:
                states = "; ".join(map(self._describe, self.nodes.values()))
                raise RunBroken(f"waited {self._stall_s:g} s for {what}: {states}. The logs are in {self.out}")
            time.sleep(POLL_S)
            self._reap()
            if self._ask(self.witness):
                self._sample()

    def _ask(self, node: NodeView) -> bool:
        """Renews the node's status, and returns whether it has answered."""
        if node.name not in self._running:
            return False
        try:
            with _LOOPBACK.open(node.url("status"), timeout=ANSWER_S) as answer:
                node.status = as_status(json.load(answer))
        except OSError, ValueError, HTTPException:  # it starts or ends
            return False
        return True

    def _describe(self, node: NodeView) -> str:
        if not self._ask(node):
            return f"{node.name} {'does not answer' if node.name in self._running else 'does not run'}"
        return f"{node.name} is in round {node.step} and waits for {', '.join(node.waiting_for) or 'nobody'}"

    def _sample(self) -> None:
        step, now = self.witness.step, time.monotonic()
        if step - (self.attacked[-1][0] if self.attacked else 0) < self.rounds / SAMPLES or step >= self.rounds:
            return
        self.attacked.append((step, self._status["aggregated"].get(ATTACKER, 0)))
        self._write("attacker.jsonl", {"round": step, "aggregated": self.attacked[-1][1]})
        for node in (self.nodes[name] for name in HONEST):
            takes_part = node is self.witness or (node.name != self._struck and self._ask(node))
            if takes_part and (sample := measure(node, round(now - self._began, 2))):
                self.samples.append(sample)
                self._write("samples.jsonl", asdict(sample))
        if now - self._told_at > PROGRESS_S:
            self._told_at = now
            score = "" if (accuracy := self._status["accuracy"]) is None else f", accuracy {accuracy:.4f}"
            self._tell(f"round {step} of {self._status['steps']}{score}")

    def _write(self, name: str, record: Mapping[str, object]) -> None:
        with (self.out / name).open("a", encoding="utf-8") as file:
            print(json.dumps(record), file=file)

    def _tell(self, line: str) -> None:
        print(f"{time.monotonic() - self._began:7.0f} s  {line}", file=sys.stderr, flush=True)
