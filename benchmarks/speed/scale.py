"""The cost of one node as n and d grow: bytes, messages, signatures, memory and time per step.

The node runs in a process of its own, with the usual runtime, TLS links, files, signatures and rule. Only its model is
artificial: d parameters, and a gradient of one pass over them. A second process emulates the n − 1 peers
(`benchmarks.support.emulated_peers`) and keeps their vectors in the memory of one. A node among 32 can so be measured
on a machine that could not run 32. The peers behave like equally fast nodes: they propose in a slot when the node does.
With a lead, they propose earlier, as fast peers of a slow node do.

Bytes, messages, signatures and memory are those of the node alone. The time of a step includes the emulated peers,
which share the machine.
"""

import asyncio
import json
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.app import READY, AsJson, BenchFailed, Quick, app, report, run_length, running, tracked
from benchmarks.support.link_endpoints import HOST
from benchmarks.support.memory import available
from p2pnode.config.genesis import RecipeSettings
from p2pnode.config.recipe import Recipe
from p2pnode.node.membership.network_creation import MemberSpec, create_network
from p2pnode.protocols.committee import Committee
from p2pnode.testbed.simulation.cost import Cost, fault_free_cost
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.testbed.testnet.testnet import free_ports

MIB = 2**20

BASE_MIB = 300
"""Memory of a node besides vectors: torch and other libraries, compiled rules, buffers."""

ROOM_BYTES = 2**30
"""Memory that must stay free for other processes."""


@dataclass(frozen=True, slots=True)
class Point:
    """One measured network, which runs the recipe `trimmed`.

    Args:
        broadcast: `signed-echo` or `reliable`.
        n, d: members and parameters.
        sub_rounds: per step.
        lead: slots by which the peers are ahead of the node.
        slices: of the model; a step exchanges one.
    """

    broadcast: str
    n: int
    d: int
    sub_rounds: int = 1
    lead: int = 0
    slices: int = 1

    @property
    def f(self) -> int:
        """The most Byzantine nodes that trimmed mean tolerates over this broadcast."""
        return (self.n - 1) // (4 if self.broadcast == "signed-echo" else 3)

    @property
    def recipe(self) -> dict[str, Any]:
        return {"name": "trimmed", "broadcast": self.broadcast, "sub_rounds": self.sub_rounds, "slices": self.slices}

    @property
    def resolved(self) -> Recipe:
        return RecipeSettings(**self.recipe).recipe(Committee(self.n, self.f))

    @property
    def length(self) -> int:
        """Of the vector that a node sends in a slot."""
        return self.resolved.slice_length(self.d)

    @property
    def bound_bytes(self) -> int:
        """Limit of the node's memory: the vectors of two slots, and four as long as the model."""
        return 4 * (2 * self.n * self.length + 4 * self.d) + BASE_MIB * MIB

    @property
    def needs_bytes(self) -> int:
        """Free memory that the measurement needs: the node's, and one outgoing vector per emulated peer."""
        return self.bound_bytes + (self.n + 1) * 4 * self.length + ROOM_BYTES

    def __str__(self) -> str:
        more = f" K={self.sub_rounds}" * (self.sub_rounds > 1) + f" lead={self.lead}" * (self.lead > 0)
        more += f" slices={self.slices}" * (self.slices > 1)
        return f"{self.broadcast} n={self.n} f={self.f} d={self.d:.0e}{more}".replace("e+0", "e")


POINTS = (
    *(Point("signed-echo", n, d) for d in (10**5, 10**6, 10**7) for n in (4, 7, 10, 16, 25, 32)),
    *(Point("signed-echo", n, 10**8) for n in (4, 7, 10, 16, 32)),
    *(Point("signed-echo", n, 10**7, lead=1) for n in (7, 16)),
    Point("signed-echo", 7, 10**7, sub_rounds=3),
    Point("signed-echo", 32, 10**7, slices=16),
    *(Point("reliable", n, d) for d in (10**6, 10**7) for n in (4, 10)),
)
QUICK_D = 5 * 10**4
QUICK_POINTS = (Point("signed-echo", 5, QUICK_D), Point("reliable", 4, QUICK_D, slices=2))

STEPS = {QUICK_D: 4, 10**5: 68, 10**6: 20, 10**7: 5, 10**8: 4}
"""By d. The first step does not count. Memory reaches its peak after the steps that a node retains."""


@dataclass(frozen=True, slots=True)
class Row:
    """Figures of one node and one step at one `Point`; `note` gives the reason if there are none.

    Args:
        bytes_sent, bytes_received: of messages and vectors, without TLS.
        messages_sent, messages_received: of the protocol, without vectors.
        bytes_by_formula, messages_by_formula: that a node sends and receives in a network without faults.
        signed, checked: statements, several of which may share one signature.
        seconds: the median.
        peak_mib: peak memory of the process.
        own_mib: of that, without the code and tables of libraries, which the kernel shares between processes.
        above_idle_mib: peak memory, without the memory of a loaded node before it has a model.
        vectors: the same in vectors.
        bound_mib: limit of `own_mib`, see `Point.bound_bytes`.
    """

    broadcast: str
    n: int
    f: int
    d: int
    sub_rounds: int
    lead: int
    slices: int
    bytes_sent: float | None = None
    bytes_received: float | None = None
    bytes_by_formula: float | None = None
    messages_sent: float | None = None
    messages_received: float | None = None
    messages_by_formula: float | None = None
    signed: float | None = None
    checked: float | None = None
    seconds: float | None = None
    peak_mib: float | None = None
    own_mib: float | None = None
    above_idle_mib: float | None = None
    vectors: float | None = None
    bound_mib: float | None = None
    note: str = ""


@app.command()
def scale(quick: Quick = False, as_json: AsJson = False) -> None:
    """Measure what one node sends, receives, signs, checks and holds in a step, as n and d grow."""
    point = "broadcast n f d sub_rounds lead slices"
    report(
        measure(QUICK_POINTS if quick else POINTS),
        as_json,
        "One node in one step of trimmed",
        f"{point} bytes_sent bytes_received messages_sent messages_received signed checked note",
        f"{point} peak_mib own_mib above_idle_mib vectors bound_mib seconds",
    )


def measure(points: Sequence[Point]) -> Iterator[Row]:
    """The rows of all points.

    Raises:
        BenchFailed: if a run failed.
    """
    for point in tracked(points):
        free = available()
        if free is None or point.needs_bytes <= free:
            yield _row(point, asyncio.run(play(point, run_length(STEPS[point.d], point.slices))))
        else:
            note = f"needs {point.needs_bytes / 2**30:.1f} GiB of memory, {free / 2**30:.1f} are free"
            yield Row(**asdict(point), f=point.f, note=note)


def _row(point: Point, account: dict[str, Any]) -> Row:
    tallies = account["tallies"][: STEPS[point.d]]  # without the last pass of slices, which takes no gradient
    first, *_, last = tallies
    spent = {what: (last[what] - first[what]) / (len(tallies) - 1) for what in first if what != "at"}
    formula = _by_formula(point)
    idle, peak = account["idle_bytes"], account["peak_bytes"]
    memory = {}
    if peak is not None:
        memory = {
            "peak_mib": peak / MIB,
            "own_mib": (peak - account["library_bytes"]) / MIB,
            "above_idle_mib": (peak - idle) / MIB,
            "vectors": (peak - idle) / (4 * point.d),
        }
    return Row(
        **asdict(point),
        f=point.f,
        **spent,
        **memory,
        bytes_by_formula=formula.bytes / point.n,
        messages_by_formula=formula.messages / point.n,
        seconds=statistics.median(later["at"] - earlier["at"] for earlier, later in pairwise(tallies)),
        bound_mib=point.bound_bytes / MIB,
    )


def _by_formula(point: Point) -> Cost:
    """Messages and bytes of all nodes in a step without faults."""
    one, two = (
        fault_free_cost(Scenario(point.n, 0, point.f, point.resolved, (), (), "random", steps), point.length)
        for steps in (1, 2)
    )
    return Cost(two.messages - one.messages, two.bytes - one.bytes)


async def play(point: Point, steps: int, **settings: object) -> dict[str, Any]:
    """Run the node among emulated peers; returns what `benchmarks.support.measured_node` prints.

    Args:
        settings: of `node.toml`, for all nodes.

    Raises:
        BenchFailed: if a process failed.
    """
    with TemporaryDirectory(prefix="p2pnode-") as folder:
        create(Path(folder), point, steps, settings)
        home = f"{folder}/node{point.n - 1}"
        async with (
            running("benchmarks.support.measured_node", home, point.d) as (node_output, node_input),
            running("benchmarks.support.emulated_peers", folder, point.d, point.lead) as (peers_output, peers_input),
        ):
            for output in (node_output, peers_output):
                if await output.readline() != READY:
                    raise BenchFailed(f"{point}: a process failed before the start. Its error output is above.")
            node_input.write(b"\n")
            peers_input.write(b"\n")
            account, peers_ended = asyncio.create_task(node_output.read()), asyncio.create_task(peers_output.read())
            await asyncio.wait([account, peers_ended], return_when=asyncio.FIRST_COMPLETED)
            if not account.done():
                raise BenchFailed(f"{point}: the emulated peers failed. Their error output is above.")
        if not account.result():
            raise BenchFailed(f"{point}: the node failed. Its error output is above.")
        result: dict[str, Any] = json.loads(account.result())
        return result


def create(folder: Path, point: Point, steps: int, settings: dict[str, object]) -> None:
    """Create the network, with settings that keep rare events out of the measurement."""
    settings = {
        **settings,
        "handshake_s": 60.0,
        "reconnect_s": 600.0,  # the emulated peers have no links to each other, and would retry them
        "shutdown_grace_s": 0.0,
        "device": "cpu",
    }
    members = [MemberSpec(f"node{i}", f"{HOST}:{port}", settings) for i, port in enumerate(free_ports(point.n))]
    training = {"task": "digits", "steps": steps, "local_batch": 1, "momentum": 0.9, "lr": 0.001}
    create_network(folder, members, {"f": point.f, "recipe": point.recipe, "training": training})
