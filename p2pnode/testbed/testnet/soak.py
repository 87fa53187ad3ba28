"""Compares testnets with random faults to an undisturbed one: do the nodes keep every guarantee, and learn as much?

By default one network of seven runs for minutes, with one Byzantine node. Or many networks of five run for seconds
each, every other one with a Byzantine node. `p2pnode testnet --perturb OUT/seedN/perturb.toml` repeats the faults.

Run as `python -m p2pnode.testbed.testnet.soak`, which `scripts/soak` does.
"""

import asyncio
import resource
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.table import Table

from p2pnode.errors import EXIT_FAILED, EXIT_GOOD, P2PNodeError
from p2pnode.json_text import dump_json
from p2pnode.testbed.testnet import netns
from p2pnode.testbed.testnet.perturbations import draw
from p2pnode.testbed.testnet.perturbed_testnet import PerturbedTestnet, Report, topology
from p2pnode.testbed.testnet.provider import NodeView, TestnetFailed
from p2pnode.testbed.testnet.testnet import Testnet, TestnetConfig
from p2pnode.training import registry

F = 1
ATTACK = "equivocate"

SHORT_NODES, SHORT_STEPS = 5, 400
"""A short network, with enough steps for all that may be drawn."""

LONG_NODES, CALIBRATION_STEPS = 7, 60
"""A long network, and the steps that show how fast this machine runs it."""

FAULTS_PER_MINUTE = 10
"""In the long network. Each fault takes some 4 s until all nodes have resumed."""

ACCURACY_LOSS_MAX = 0.05
"""Largest loss of accuracy against the worst undisturbed node; 360 samples measure it to about 0.01."""

GROWTH_MAX = 1.25
"""Largest growth of a process's memory from the first quarter of a long run to the last."""


@dataclass(slots=True)
class SoakReport:
    """What followed from the faults.

    Args:
        engine: the provider of the nodes.
        undisturbed: the worst accuracy without faults.
        accuracy: the worst accuracy with faults, by seed.
        seconds: times until every healthy node had stepped again, by kind of fault.
        failures: a sentence for each broken guarantee.
    """

    engine: str
    undisturbed: float
    accuracy: dict[int, float] = field(default_factory=dict)
    seconds: dict[str, list[float]] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)

    def add(self, seed: int, summary: dict[str, Any], growth: Sequence[str]) -> None:
        """Judge a network by its summary and the growth of its memory."""
        self.accuracy[seed] = accuracy = summary["accuracy_min"] or 0.0  # None: a model diverged
        for one in summary["perturbations"]:
            if one["outcome"] is not None and one["outcome"]["seconds"] is not None:
                self.seconds.setdefault(one["kind"], []).append(one["outcome"]["seconds"])
        failures = [*summary["failures"], *growth]
        failures += [f"{node['name']} did not finish" for node in summary["honest"] if node["accuracy"] is None]
        if accuracy < self.undisturbed - ACCURACY_LOSS_MAX:
            failures.append(f"a node learned to {accuracy:.4f} only; without faults to {self.undisturbed:.4f}")
        if summary["byzantine"] and not summary["evidence"]:
            failures.append("no node has evidence against the Byzantine node")
        self.failures += [f"seed {seed}: {failure}" for failure in failures]

    def by_kind(self) -> dict[str, dict[str, float]]:
        """Count, median and maximum of `seconds`; last, of all kinds."""
        every = {**self.seconds, "all": [seconds for kind in self.seconds.values() for seconds in kind]}
        return {
            kind: {"count": len(seconds), "median_s": round(statistics.median(seconds), 2), "most_s": max(seconds)}
            for kind, seconds in every.items()
            if seconds
        }

    def table(self) -> Table:
        """The same for people."""
        title = f"{len(self.accuracy)} networks on {self.engine}; worst accuracy "
        title += f"{min(self.accuracy.values(), default=0.0):.4f}, without faults {self.undisturbed:.4f}"
        table = Table("perturbation", "count", "s, median", "s, most", title=title)
        for kind, row in self.by_kind().items():
            table.add_row(kind, *(f"{number:g}" for number in row.values()))
        return table


class Memory:
    """The memory of each node's process, sampled once a second."""

    def __init__(self) -> None:
        self._samples: dict[str, dict[int, float]] = defaultdict(dict)

    def sample(self, nodes: Sequence[NodeView]) -> None:
        """Take a sample of the nodes that run: a watcher of `Testnet`."""
        for node in nodes:
            mib = _resident_mib(node.pid) if node.pid is not None else None
            if mib is not None:
                self.note(node.name, time.monotonic(), mib)

    def note(self, name: str, at: float, mib: float) -> None:
        samples = self._samples[name]
        samples[int(at)] = max(mib, samples.get(int(at), 0.0))

    def failures(self) -> list[str]:
        """A sentence for each node whose memory grew beyond `GROWTH_MAX`."""
        found = []
        for name, samples in sorted(self._samples.items()):
            quarter, mib = -(-len(samples) // 4), list(samples.values())
            first, last = max(mib[:quarter]), max(mib[-quarter:])
            if last > first * GROWTH_MAX:
                found.append(f"{name} took {last:.0f} MiB at the end, after {first:.0f} MiB at the start")
        return found


def _resident_mib(pid: int) -> float | None:
    try:
        pages = int(Path(f"/proc/{pid}/statm").read_text(encoding="utf-8").split()[1])
    except (OSError, ValueError):  # the process has just ended
        return None
    return pages * resource.getpagesize() / 2**20


async def soak(plans: Sequence[TestnetConfig], faults: int | None, report: Report) -> SoakReport:
    """Run the first plan undisturbed, and then each plan with random faults.

    Args:
        plans: networks that differ by seed.
        faults: number of faults in each; None draws it.
        report: called with each line of progress.

    Raises:
        TestnetFailed: if the undisturbed network fails.
    """
    summary = await _run(replace(plans[0], out=plans[0].out.with_name("undisturbed")))
    soaked = SoakReport("netns" if netns.available() else "processes", summary["accuracy_min"])
    report(f"accuracy {soaked.undisturbed:.4f} after {summary['steps']} steps without faults; now on {soaked.engine}")
    for plan in plans:
        seed, memory = plan.values["seed"], Memory()
        perturbations = draw(seed, topology(plan, soaked.engine), faults)
        try:
            with netns.NetnsProvider(plan.nodes) if soaked.engine == "netns" else plan.provider as provider:
                placed = replace(plan, provider=provider)
                summary = await PerturbedTestnet(placed, time.time(), memory.sample, perturbations, report).run()
            soaked.add(seed, summary, memory.failures())
        except TestnetFailed as error:
            soaked.failures.append(f"seed {seed}: {error}")
        report(f"seed {seed}: {len(soaked.failures)} broken guarantees so far")
    return soaked


def plan_of(out: Path, seed: int, nodes: int, steps: int, byzantine: int, stall_s: float) -> TestnetConfig:
    """A network that learns the digits, in a folder of its own."""
    task = registry.find("digits")
    training = {"task": task.name, **task.schedule(None, {"steps": steps})}
    values = {"seed": seed, "f": F, "recipe": {"name": "trimmed"}, "training": training}
    return TestnetConfig(out / f"seed{seed}", values, nodes, byzantine, (ATTACK,), None, stall_s)


async def _run(plan: TestnetConfig) -> dict[str, Any]:
    return await Testnet(plan, time.time(), lambda nodes: None).run()


def command(
    minutes: Annotated[float, typer.Option(min=0.1, help="How long to inject faults into one network.")] = 10.0,
    seed: Annotated[int, typer.Option(min=0, help="Seed of the faults and of the training.")] = 0,
    out: Annotated[Path, typer.Option(help="Folder of the networks.")] = Path("runs/soak"),
    stall: Annotated[float, typer.Option(help="Give up after this many seconds without a step.")] = 120.0,
    perturbations: Annotated[
        int, typer.Option(min=0, help="Run this many short networks with random faults, in the place of a long one.")
    ] = 0,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """Inject random faults into testnets, and check that they keep every guarantee.

    One network of seven nodes, or with --perturbations N that many of five, with the seeds from --seed on. Each takes
    some 20 seconds.
    """
    people = Console(stderr=True)
    began = time.monotonic()

    def report(line: str) -> None:
        people.print(f"{time.monotonic() - began:7.1f} s  {line}", markup=False, highlight=False, soft_wrap=True)

    try:
        if perturbations:
            seeds, faults = range(seed, seed + perturbations), None
            plans = [plan_of(out, seed, SHORT_NODES, SHORT_STEPS, seed % 2, stall) for seed in seeds]
        else:
            calibration = plan_of(out / "calibration", seed, LONG_NODES, CALIBRATION_STEPS, F, stall)
            steps = int(asyncio.run(_run(calibration))["steps_per_second"] * 60 * minutes)
            plans = [plan_of(out, seed, LONG_NODES, max(steps, CALIBRATION_STEPS), F, stall)]
            faults = max(1, round(FAULTS_PER_MINUTE * minutes))
        soaked = asyncio.run(soak(plans, faults, report))
    except P2PNodeError as error:
        people.print(str(error), markup=False, highlight=False, soft_wrap=True)
        raise typer.Exit(EXIT_FAILED) from error
    if as_json:
        print(dump_json({**asdict(soaked), "kinds": soaked.by_kind()}, indent=2))
    else:
        Console().print(soaked.table())
    for failure in soaked.failures:
        people.print(failure, markup=False, highlight=False, soft_wrap=True)
    raise typer.Exit(EXIT_FAILED if soaked.failures else EXIT_GOOD)


if __name__ == "__main__":
    typer.run(command)
