"""The effect of a flood on honest nodes: their steps per second during it, compared with the same network without.

Member 0 of a network of five floods one of the four honest nodes, which run with the default settings, bans included.
Floods and pauses alternate. Each flood is compared with the two pauses around it, and the median of the ratios counts.

The flooder runs at the lowest priority, because a real one has a machine of its own. On few cores it still slows the
others. The processor time of the victim is therefore reported too.
"""

import asyncio
import statistics
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from benchmarks.app import AsJson, Quick, app, processor_seconds, report, running, tracked
from benchmarks.speed.rounds import HonestTestnet, Network, settings_of
from benchmarks.support.flood_client import FLOODS, OFF, ON
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.outputs.summary import SummaryJson, as_summary
from p2pnode.testbed.testnet.testnet import Ask, TestnetConfig

NODES, VICTIM = 5, 1
REPEATS, QUICK_REPEATS = 4, 1
SECONDS, QUICK_SECONDS = 4.0, 0.5
QUICK_FLOODS = ("tiny frames", "half open links")

_STEPS = 10**6
"""More than any run takes: the benchmark ends it."""

_FIRST_STEPS = 3
_POLL_S = 0.05
_STALL_S = 60.0


@dataclass(frozen=True, slots=True)
class Row:
    """One flood.

    Args:
        steps_per_second: of the slowest honest node during the flood.
        ratio: of that to the same without a flood.
        victim_cores: processor time that the flood adds at the victim, in cores; None without Linux.
        megabytes_per_second: sent by the flooder.
        banned: whether the victim banned the flooder.
    """

    flood: str
    steps_per_second: float
    ratio: float
    victim_cores: float | None
    megabytes_per_second: float
    banned: bool


@dataclass(frozen=True, slots=True)
class Period:
    """One flood or pause: steps per second of the slowest honest node, and cores that the victim used."""

    seconds: float
    steps: float
    cores: float


@app.command("flood")
def flood_(
    flood: Annotated[list[str] | None, typer.Option(help="Name of a flood; may be repeated.")] = None,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """Count steps of honest nodes while a member floods one of them, and while it does not."""
    names = flood or (QUICK_FLOODS if quick else tuple(FLOODS))
    if unknown := [name for name in names if name not in FLOODS]:
        raise ConfigError(f"--flood {unknown[0]!r}: no such flood. Remedy: choose from {', '.join(FLOODS)}")
    rows = measure(names, *((QUICK_REPEATS, QUICK_SECONDS) if quick else (REPEATS, SECONDS)))
    report(rows, as_json, f"{len(names)} floods of one of {NODES - 1} honest nodes")


def measure(names: Sequence[str], repeats: int, seconds: float) -> Iterator[Row]:
    """The rows of these `FLOODS`, each repeated for so many seconds.

    Raises:
        TestnetFailed: if the honest nodes failed or took no step in a minute.
    """
    for name in tracked(names):
        with TemporaryDirectory(prefix="p2pnode-") as folder:
            yield asyncio.run(_measure(Path(folder) / "net", name, repeats, seconds))


async def _measure(out: Path, name: str, repeats: int, seconds: float) -> Row:
    net = FloodedTestnet(out, name, repeats, seconds)
    await net.run()
    return net.row()


class FloodedTestnet(HonestTestnet):
    """A testnet whose first member is a flooder; the run ends after the last flood."""

    def __init__(self, out: Path, flood: str, repeats: int, seconds: float) -> None:
        values = settings_of(Network("trimmed", NODES, 1), None, _STEPS)
        ban_s = NodeConfig.model_fields["ban_s"].default
        plan = TestnetConfig(out, values, NODES, 0, (), None, _STALL_S, evaluations=0, ban_s=ban_s)
        super().__init__(plan, time.time(), lambda _: None)
        self.nodes[0].honest = False
        self._flood = flood
        self._repeats = repeats
        self._seconds = seconds
        self._pauses: list[Period] = []
        self._floods: list[Period] = []
        self._bytes_sent = 0

    def row(self) -> Row:
        """The result, after the run."""
        ratios, cores = [], []
        for before, flooded, after in zip(self._pauses, self._floods, self._pauses[1:], strict=False):
            ratios.append(2 * flooded.steps / (before.steps + after.steps))
            # Fewer steps take less time, which would hide the cost of the flood.
            cores.append(flooded.cores - (before.cores + after.cores) / 2 * ratios[-1])
        status = self.nodes[VICTIM].latest
        assert status is not None, "the victim has taken steps, so it has answered"
        return Row(
            self._flood,
            statistics.median(flooded.steps for flooded in self._floods),
            statistics.median(ratios),
            statistics.median(cores) if Path("/proc").exists() else None,
            self._bytes_sent / sum(flooded.seconds for flooded in self._floods) / 1e6,
            "node0" in status["banned"],
        )

    async def _until_finished(self) -> None:
        self._moved = (0, time.monotonic())
        client = running("benchmarks.support.flood_client", self.nodes[0].home.path, VICTIM, self._flood)
        async with client as (output, commands), self._asking() as ask:
            while min(node.step for node in self.honest) < _FIRST_STEPS:
                await self._poll(ask)
            self._pauses.append(await self._observe(ask))
            for _ in range(self._repeats):
                commands.write(ON)
                if not self._floods:  # the flooder may still be loading
                    await asyncio.wait_for(output.readline(), _STALL_S)
                self._floods.append(await self._observe(ask))
                commands.write(OFF)
                self._bytes_sent += int(await output.readline())
                self._pauses.append(await self._observe(ask))

    async def _observe(self, ask: Ask) -> Period:
        """Watch for the configured time, and until the slowest honest node took a step."""
        await self._poll(ask)
        victim = int(self.nodes[VICTIM].home.pid.read_text())
        began, used = time.monotonic(), _processor_seconds(victim)
        before, steps = {node.name: node.step for node in self.honest}, 0
        while not steps:
            await asyncio.sleep(self._seconds)
            await self._poll(ask)
            steps = min(node.step - before[node.name] for node in self.honest)
        seconds = time.monotonic() - began
        return Period(seconds, steps / seconds, (_processor_seconds(victim) - used) / seconds)

    async def _poll(self, ask: Ask) -> None:
        await asyncio.gather(ask(), asyncio.sleep(_POLL_S))
        self._check()

    def _sum_up(self) -> SummaryJson:
        return as_summary({})  # no node has finished, and `row` has the result


def _processor_seconds(pid: int) -> float:
    """Processor time of a process; 0 without Linux."""
    try:
        return processor_seconds(pid)
    except OSError:
        return 0.0
