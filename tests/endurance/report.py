"""Runs a network with its accidents, and sums up what has followed from them."""

import json
import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from unittest.mock import patch

from rich import box
from rich.console import Console
from rich.table import Table

from p2pnode.config.site.threads import THREADS
from p2pnode.monitoring.log import events_in, finding_of, read_log
from tests.endurance.accidents import ATTACKER, HONEST, KINDS, NAMES, WITNESS, draw
from tests.endurance.growth import BOUNDS, QUARTERS, Quarter, by_quarters, growth
from tests.endurance.network import ATTACK, Network, RunBroken
from tests.startup.warm_server import serving

ATTACKED_MIN = 0.8
"""In each quarter, the attacker's update must reach the rule in this share of the rounds. It may be late in some."""

DISCARDED_MAX = 2
"""The updates that one batch with a NaN may cost its site."""

_RESULT = ("steps", "skipped", "discarded", "accuracy", "loss", "certified")
_FIGURES = ("memory MiB", "files", "threads", "home MiB", "log MiB", "CPU ms", "wall ms")


@dataclass(frozen=True, slots=True)
class Report:
    """What a run has shown.

    Args:
        quarters: the figures of each honest node.
        attacked: for each quarter, the share of the witness's rounds in which the attacker's update reached the rule.
        accidents: for each kind, the rounds that each accident lasted until the driver saw the recovery.
        exits: the exit codes of each node's processes.
        results: figures from the result of each honest node that has finished.
        warnings: how often each honest node's log has each finding.
        growth: a sentence for each figure that has not levelled off.
        failures: a sentence for all else that went wrong.
    """

    quarters: dict[str, list[Quarter]]
    attacked: list[float | None]
    accidents: dict[str, list[int]]
    exits: dict[str, list[int]]
    results: dict[str, dict[str, float | None]]
    warnings: dict[str, dict[str, int]]
    growth: list[str]
    failures: list[str]

    def show(self) -> None:
        table = Table("node", "quarter", *_FIGURES, box=box.SIMPLE_HEAD)
        for name, quarters in self.quarters.items():
            for number, figures in enumerate(quarters, 1):
                table.add_row(name, str(number), *(_cell(figures.get(figure)) for figure in _FIGURES))
        ends = Table("node", *_RESULT, "exit codes", box=box.SIMPLE_HEAD)
        for name in NAMES:
            cells = (_cell(self.results.get(name, {}).get(key)) for key in _RESULT)
            ends.add_row(name, *cells, " ".join(map(str, self.exits[name])))
        Console(width=120).print(table, ends)
        print(f"{ATTACKER} ({ATTACK}) reached the rule in these shares of the quarters:", *map(_cell, self.attacked))
        for kind, rounds in self.accidents.items():
            print(
                f"{kind}: {len(rounds)} done" + (f", over in {min(rounds)} to {max(rounds)} rounds" if rounds else "")
            )
        for name, codes in self.warnings.items():
            print(f"{name} has logged:", ", ".join(f"{count} {code}" for code, count in codes.items()) or "no finding")
        bounds = "; ".join(f"{figure} × {factor:g} + {margin:g}" for figure, (factor, margin) in BOUNDS.items())
        print(f"bounds of the last quarter, by the second: {bounds}. Memory is judged at {WITNESS}.")
        print("\n".join(self.growth) or "all figures level off")
        print("\n".join(f"FAILED: {failure}" for failure in self.failures) or "the run has ended well")


def _cell(value: float | None) -> str:
    return "–" if value is None else f"{round(value, 4):.5g}" if isinstance(value, float) else str(value)


def endure(out: Path, recipe: str, rounds: int, seed: int, each: int, stall_s: float) -> Report:
    """Runs `rounds` rounds with `each` accidents of each kind, and writes the report to `out` even if they break."""
    first_length, accidents = draw(seed, rounds, each)
    failures = []
    # A fork keeps the server's number of threads, and five nodes with several each would slow one another down.
    with patch.dict(os.environ, {THREADS: "1"}), serving("torch._dynamo", tables_and_scripts=False) as server:
        network = Network(out, seed, rounds, server, stall_s)
        try:
            network.run(recipe, first_length, accidents)
        except RunBroken as error:
            failures.append(str(error))
        except KeyboardInterrupt:
            failures.append(f"interrupted in round {network.witness.step}")
    report = _sum_up(network, failures)
    (out / "report.json").write_text(json.dumps(asdict(report), indent=2) + "\n", encoding="utf-8")
    return report


def _sum_up(network: Network, broken: Sequence[str]) -> Report:
    rounds, honest = network.rounds, [network.nodes[name] for name in HONEST]
    samples = {name: [one for one in network.samples if one.node == name] for name in HONEST}
    quarters = {name: by_quarters(own, rounds) for name, own in samples.items()}
    attacked = [_share(network.attacked, quarter, rounds) for quarter in range(QUARTERS)]
    return Report(
        quarters,
        attacked,
        {kind: [lasted for accident, lasted in network.done if accident.kind == kind] for kind in KINDS},
        network.exits,
        {node.name: {key: dict(node.result)[key] for key in _RESULT} for node in honest if node.result},
        {node.name: _findings(node.home.log) for node in honest},
        [line for name in HONEST for line in growth(name, quarters[name], forked=name != WITNESS)],
        list(broken) or _failures(network, attacked),
    )


def _share(counts: Sequence[tuple[int, int]], quarter: int, rounds: int) -> float | None:
    within = [(step, count) for step, count in counts if QUARTERS * step // rounds == quarter]
    return (within[-1][1] - within[0][1]) / (within[-1][0] - within[0][0]) if len(within) > 1 else None


def _findings(log: Path) -> dict[str, int]:
    return dict(Counter(finding.code for finding in map(finding_of, events_in(read_log(log))) if finding))


def _failures(network: Network, attacked: Sequence[float | None]) -> list[str]:
    found = [
        f"the attacker reached the rule in less than {ATTACKED_MIN:.0%} of quarter {number}"
        for number, share in enumerate(attacked, 1)
        if share is None or share < ATTACKED_MIN
    ]
    for name in HONEST:
        result, code = network.nodes[name].result, network.exits[name][-1]
        if result is None or code or result["failure"]:
            found.append(f"{name} ended with exit code {code}: {(result and result['failure']) or f'see {name}.txt'}")
        elif (reached := result["steps"] + result["skipped"]) != network.rounds:
            found.append(f"{name} counts {reached} rounds, not {network.rounds}")
        poisoned = sum(accident.kind == "not finite" and accident.node == name for accident, _ in network.done)
        if result is not None and result["discarded"] > DISCARDED_MAX * poisoned:
            found.append(f"{name} discarded {result['discarded']} updates, after {poisoned} batches with a NaN")
    return found
