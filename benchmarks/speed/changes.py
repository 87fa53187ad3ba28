"""What it costs a network to change while it learns, measured beside the same network that nothing changes.

Each member is a host in a network namespace, behind a link with a delay. Only documented commands act on the members.
"""

import json
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Self

import typer

from benchmarks.app import AsJson, BenchFailed, Steps, app, report, tracked
from p2pnode.testbed.testnet.netns import NetnsProvider
from p2pnode.testbed.testnet.provider import PORTS

FOUNDERS, LATER = "abcdefgh", "i"
"""The trimmed mean stands two liars among nine members, and one among eight."""

STEPS = 400
SUB_ROUNDS = 2
"""As many as two liars take. Else steps would be longer from the change of f on."""

_PATIENCE_S = 600.0
_POLL_S = 0.5


@dataclass(frozen=True, slots=True)
class Row:
    """One run.

    Args:
        changes: that its members decided.
        members: at the end.
        steps_per_second: from the first evaluation to the last, pauses included.
        accuracy_min: of all members at the end.
        ratio: of the steps per second, to those of the run without changes.
    """

    changes: int
    members: int
    steps: int
    steps_per_second: float
    accuracy_min: float
    ratio: float


@app.command("changes")
def measure_changes(
    link_delay: Annotated[float, typer.Option(min=0, help="One-way delay of each link, in milliseconds.")] = 40,
    steps: Steps = None,
    as_json: AsJson = False,
) -> None:
    """Let members join, leave and get new keys, f rise, and the run grow longer, while the network learns."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that no node is left
    steps = steps or STEPS
    rows: list[Row] = []
    with NetnsProvider(len(FOUNDERS + LATER), delay_s=link_delay / 1000) as hosts:
        for what in tracked(("undisturbed", "changing")):
            with TemporaryDirectory(prefix="p2pnode-") as folder, Consortium(Path(folder), hosts) as consortium:
                changes = _change(consortium, steps) if what == "changing" else _rest(consortium, steps)
                speed, accuracy = consortium.results()
                baseline = rows[0].steps_per_second if rows else speed
                rows.append(Row(changes, len(consortium.nodes), steps, speed, accuracy, speed / baseline))
    report(rows, as_json, "A network that changes while it learns")


def _rest(consortium: Consortium, steps: int) -> int:
    consortium.found(steps)
    return 0


def _change(consortium: Consortium, steps: int) -> int:
    """Decide a change after every eighth of the steps, up to the half. Returns how many there were."""
    extension = steps // 4
    consortium.found(steps - extension)
    changes: list[Callable[[], None]] = [
        lambda: consortium.decide("propose", "a", "--steps", f"+{extension}"),
        lambda: consortium.admit("i", "--add", "--f", "2"),
        lambda: consortium.admit("e", "--replace"),
        lambda: consortium.decide("leave", "d", "--f", "1"),
    ]
    for count, change in enumerate(changes, 1):
        consortium.reach(count * steps // 8)
        change()
    return len(changes)


class Consortium:
    """Members on hosts of their own, and the commands of their owners. Kills the nodes at the end.

    Args:
        folder: for the homes.
        hosts: one for each letter of `FOUNDERS` and `LATER`.
    """

    def __init__(self, folder: Path, hosts: NetnsProvider) -> None:
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}
        """The running nodes of the present members, by name."""
        self._folder = folder
        self._hosts = hosts
        self._homes = {name: folder / name for name in FOUNDERS}
        self._f = 1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        for node in self.nodes.values():
            node.kill()
            node.wait()

    def found(self, steps: int) -> None:
        """Make the founders' homes, and start their nodes."""
        members = [word for name in FOUNDERS for word in ("--address", f"{name}={self._address(name)}")]
        self._call("a", "init", self._folder, *members, "--f", self._f, "--sub-rounds", SUB_ROUNDS, "--steps", steps)
        for name in FOUNDERS:
            self._run(name)

    def admit(self, name: str, how: str, *options: str) -> None:
        """Make a new home for a member, and let the others add it, or replace its old home."""
        home = self._folder / f"{name}-new"
        self._call(name, "keygen", home, "--name", name, "--address", self._address(name))
        shutil.copy(self._homes["a"] / "genesis.json", home)
        joining = self._start(name, "members", "join", home)
        self.decide("propose", "a", how, str(home / "card.json"), *options)
        self._homes[name] = home
        if joining.wait(_PATIENCE_S) != 0:
            raise BenchFailed(f"{name} did not join")
        if name in self.nodes:  # its old key is no member's any more
            self.nodes[name].wait(_PATIENCE_S)
        self._run(name)

    def decide(self, action: str, name: str, *options: str) -> None:
        """Let a member propose something, and others approve it, until the network has changed."""
        genesis = self._homes["a"] / "genesis.json"
        before = genesis.read_bytes()
        proposal = self._call(name, "members", action, self._homes[name], *options)["proposal"]
        quorum = (len(self.nodes) + self._f) // 2 + 1
        for other in [other for other in self.nodes if other != name][: quorum - 1]:
            self._until(partial(self._approves, other, proposal), f"{other} knows the proposal")
        self._until(lambda: genesis.read_bytes() != before, "the network changes")
        self._f = json.loads(genesis.read_text())["f"]
        if action == "leave":
            self.nodes.pop(name).wait(_PATIENCE_S)

    def reach(self, step: int) -> None:
        """Wait until the first member has taken so many steps, up to an evaluation."""
        self._until(lambda: any(one["step"] >= step for one in self._evaluations()), f"step {step}")

    def results(self) -> tuple[float, float]:
        """Wait for the end. Returns the steps per second of the first member, and the worst accuracy of all."""
        for name, node in self.nodes.items():
            if node.wait(_PATIENCE_S) != 0:
                raise BenchFailed(f"{name} failed")
        first, *_, last = self._evaluations()
        times = [datetime.fromisoformat(one["timestamp"]).timestamp() for one in (first, last)]
        found = [json.loads((self._homes[name] / "result.json").read_text()) for name in self.nodes]
        return (last["step"] - first["step"]) / (times[1] - times[0]), min(one["accuracy"] for one in found)

    def _approves(self, name: str, proposal: str) -> bool:
        return self._start(name, "members", "approve", self._homes[name], proposal).wait() == 0

    def _evaluations(self) -> list[dict[str, Any]]:
        log = self._homes["a"] / "log.jsonl"
        lines = log.read_text().splitlines() if log.exists() else ()
        return [json.loads(line) for line in lines if '"event": "evaluated"' in line and line.endswith("}")]

    def _address(self, name: str) -> str:
        return f"{self._hosts.address((FOUNDERS + LATER).index(name))}:{PORTS[0]}"

    def _run(self, name: str) -> None:
        self.nodes[name] = self._start(name, "run", self._homes[name])

    def _call(self, name: str, *words: object) -> Any:  # noqa: ANN401
        """Run a command to its end. Returns the JSON that it prints."""
        command = self._start(name, *words, "--json", stdout=subprocess.PIPE)
        output, _ = command.communicate()
        if command.returncode != 0:
            raise BenchFailed(f"p2pnode {' '.join(map(str, words))}: exit code {command.returncode}")
        return json.loads(output)

    def _start(self, name: str, *words: object, stdout: int = subprocess.DEVNULL) -> subprocess.Popen[bytes]:
        """Start a command on a member's host."""
        enter = ("ip", "netns", "exec", self._hosts.namespace((FOUNDERS + LATER).index(name)))
        with (self._folder / "messages.txt").open("a") as messages:
            return subprocess.Popen(
                [*enter, sys.executable, "-m", "p2pnode", *map(str, words)], stdout=stdout, stderr=messages
            )

    def _until(self, condition: Callable[[], bool], what: str) -> None:
        """Wait for a condition.

        Raises:
            BenchFailed: with what the commands told, if that takes too long.
        """
        end = time.monotonic() + _PATIENCE_S
        while not condition():
            if time.monotonic() > end:
                told = (self._folder / "messages.txt").read_text()[-2000:]
                raise BenchFailed(f"after {_PATIENCE_S:.0f} s not yet: {what}. The commands told:\n{told}")
            time.sleep(_POLL_S)
