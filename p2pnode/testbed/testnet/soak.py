"""Compares testnets with random faults to an undisturbed one: do the nodes keep every guarantee, and learn as much?

By default one network of seven runs for minutes, with one Byzantine node. Or many networks of five run for seconds
each, every other one with a Byzantine node. Each network is a run of `p2pnode testnet`, which gets all options that the
soak does not know. `p2pnode testnet --perturb OUT/seedN/perturb.toml` repeats the faults.

Run as `python -m p2pnode.testbed.testnet.soak`, which `scripts/soak` does.
"""

import json
import resource
import signal
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import IO, Annotated

import typer
from rich.console import Console
from rich.table import Table

from p2pnode.config.site.home import Home
from p2pnode.errors import EXIT_FAILED, EXIT_GOOD, EXIT_SETTINGS, ConfigError, P2PNodeError
from p2pnode.outputs.summary import SummaryJson, as_summary
from p2pnode.system.json_text import dump_json
from p2pnode.testbed.attacks.registry import parse
from p2pnode.testbed.testnet import netns
from p2pnode.testbed.testnet.perturbations import RANDOM
from p2pnode.testbed.testnet.perturbed_testnet import Report
from p2pnode.testbed.testnet.provider import TestnetFailed

TESTNET = (sys.executable, "-m", "p2pnode", "testnet")

F = 1
ATTACK = "equivocate"

SHORT_NODES, SHORT_STEPS = 5, 400
"""A short network, with enough steps for all that may be drawn."""

CALIBRATION_STEPS = 60
"""The steps that show how fast this machine runs the long network."""

UNDISTURBED_MINUTES_MAX = 1.0
"""Length of the run to which the long network is compared."""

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
        models: of `consensus`, the digest of the certified file that all honest nodes hold, by seed.
    """

    engine: str
    undisturbed: float
    accuracy: dict[int, float] = field(default_factory=dict)
    seconds: dict[str, list[float]] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    models: dict[int, str] = field(default_factory=dict)

    def add(self, seed: int, summary: SummaryJson, growth: Sequence[str]) -> None:
        """Judge a network by its summary and the growth of its memory."""
        self.accuracy[seed] = accuracy = summary["accuracy_min"] or 0.0  # None: a model diverged
        for one in summary["perturbations"]:
            if one["outcome"] is not None and one["outcome"]["seconds"] is not None:
                self.seconds.setdefault(one["kind"], []).append(one["outcome"]["seconds"])
        failures = [*summary["failures"], *growth]
        failures += [f"{node['name']} did not finish" for node in summary["honest"] if node["accuracy"] is None]
        if accuracy < self.undisturbed - ACCURACY_LOSS_MAX:
            failures.append(f"a node learned to {accuracy:.4f} only; without faults to {self.undisturbed:.4f}")
        attacks = summary["attack"].split(",") if summary["byzantine"] and summary["attack"] else ()
        if any(parse(attack).name == ATTACK for attack in attacks) and not summary["evidence"]:
            failures.append("no node has evidence against the Byzantine node")
        if summary["recipe"] == "consensus":
            failures += self._judge_model(seed, {node["name"]: node["model_file"] for node in summary["honest"]})
        self.failures += [f"seed {seed}: {failure}" for failure in failures]

    def _judge_model(self, seed: int, files: dict[str, str | None]) -> list[str]:
        """All honest nodes must hold one certified file."""
        failures = [f"{name} has no certified model" for name, digest in files.items() if digest is None]
        held = {name: digest for name, digest in files.items() if digest is not None}
        if len(set(held.values())) > 1:
            listed = ", ".join(f"{name} {digest[:8]}" for name, digest in held.items())
            failures.append(f"the files of the certified model differ: {listed}")
        if not failures:
            self.models[seed] = next(iter(held.values()))
        return failures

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
        title += f"; one certified model in {len(self.models)}" if self.models else ""
        table = Table("perturbation", "count", "s, median", "s, most", title=title)
        for kind, row in self.by_kind().items():
            table.add_row(kind, *(f"{number:g}" for number in row.values()))
        return table


class Memory:
    """The memory of each node's process, sampled once a second."""

    def __init__(self) -> None:
        self._samples: dict[str, dict[int, float]] = defaultdict(dict)

    def sample(self, folder: Path) -> None:
        """Take a sample of the nodes that run in a testnet's folder."""
        for home in map(Home, folder.glob("node*")):
            with suppress(OSError, ValueError):  # the node is down, or starts
                if (mib := _resident_mib(int(home.pid.read_bytes()))) is not None:
                    self.note(home.path.name, time.monotonic(), mib)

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


@dataclass(frozen=True, slots=True)
class Network:
    """A run of `p2pnode testnet`."""

    out: Path
    seed: int
    options: tuple[str, ...]

    def run(self, report: Report, watch: Callable[[Path], None] = lambda _: None) -> SummaryJson:
        """Run it, and return its summary. `report` gets each line that it prints, and `watch` its folder every second.

        Raises:
            ConfigError: if the testnet refuses an option.
            TestnetFailed: if it ends without a summary.
        """
        words = [*TESTNET, "--out", str(self.out), "--seed", str(self.seed), "--json", *self.options]
        pipe = subprocess.PIPE
        with (
            subprocess.Popen(words, stdout=pipe, stderr=pipe, encoding="utf-8", errors="replace") as testnet,
            ThreadPoolExecutor(2) as readers,
        ):
            assert testnet.stdout is not None
            assert testnet.stderr is not None
            answer, last_line = readers.submit(testnet.stdout.read), readers.submit(_pass_on, testnet.stderr, report)
            try:
                while wait([answer], timeout=1.0).not_done:
                    watch(self.out)
            except BaseException:
                testnet.terminate()  # it stops its nodes, and removes their namespaces
                raise
        if testnet.returncode == EXIT_SETTINGS:
            raise ConfigError("p2pnode testnet refused the options: see above", code="soak.options-refused")
        if not answer.result():
            raise TestnetFailed(
                last_line.result() or f"the testnet ended with exit code {testnet.returncode}", code="soak.no-summary"
            )
        return as_summary(json.loads(answer.result()))

    def with_options(self, *more: str) -> "Network":
        return replace(self, options=(*self.options, *more))


def _pass_on(lines: IO[str], report: Report) -> str:
    """Report all lines, and return the last one."""
    last = ""
    for line in lines:
        report(last := line.rstrip())
    return last


def soak(undisturbed: Network, networks: Sequence[Network], faults: int | None, report: Report) -> SoakReport:
    """Run one network undisturbed, and then the others with random faults.

    Args:
        networks: they differ by seed.
        faults: number of faults in each; None draws it.
        report: called with each line of progress.

    Raises:
        ConfigError: if the testnet refuses an option.
        TestnetFailed: if the undisturbed network fails.
    """
    summary = replace(undisturbed, out=undisturbed.out.with_name("undisturbed")).run(report)
    if summary["failures"] or summary["accuracy_min"] is None:
        raise TestnetFailed(
            f"without faults: {'; '.join(summary['failures']) or 'no accuracy to compare with'}",
            code="soak.baseline-failed",
        )
    soaked = SoakReport(summary["engine"], summary["accuracy_min"])
    report(f"accuracy {soaked.undisturbed:.4f} after {summary['steps']} steps without faults; now on {soaked.engine}")
    for network in networks:
        memory = Memory()
        perturbed = network.with_options("--perturb", RANDOM if faults is None else f"{RANDOM}={faults}")
        try:
            soaked.add(network.seed, perturbed.run(report, memory.sample), memory.failures())
        except TestnetFailed as error:
            soaked.failures.append(f"seed {network.seed}: {error}")
        report(f"seed {network.seed}: {len(soaked.failures)} broken guarantees so far")
    return soaked


def _refuse(options: Sequence[str], reason: str, *refused: str) -> None:
    for word in options:
        if (option := word.partition("=")[0]) in refused:
            raise ConfigError(f"{option}: {reason}", remedy="leave it out", code="soak.reserved-option")


app = typer.Typer(add_completion=False)


@app.command(context_settings={"allow_extra_args": True, "ignore_unknown_options": True})
def command(
    context: typer.Context,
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
    some 20 seconds. All further options go to `p2pnode testnet`, such as --recipe consensus or --relay.
    """
    people = Console(stderr=True)
    began = time.monotonic()

    def report(line: str) -> None:
        people.print(f"{time.monotonic() - began:7.1f} s  {line}", markup=False, highlight=False, soft_wrap=True)

    def network(seed: int, **defaults: float) -> Network:
        chosen = {"engine": engine, "attack": ATTACK, "stall": stall, **defaults}
        typed = {word.partition("=")[0] for word in context.args}  # a second --attack would add to the first
        words = (f"--{name}={value}" for name, value in chosen.items() if f"--{name}" not in typed)
        return Network(out / f"seed{seed}", seed, (*words, *context.args))

    try:
        _refuse(context.args, "the soak draws its faults by --seed", "--perturb", "--perturb-seed")
        engine = "netns" if netns.available() else "processes"
        if perturbations:
            seeds = range(seed, seed + perturbations)
            short = [network(seed, nodes=SHORT_NODES, f=F, byzantine=seed % 2, steps=SHORT_STEPS) for seed in seeds]
            soaked = soak(short[0], short, None, report)
        else:
            _refuse(context.args, "--minutes sets the length of the network", "--steps")
            calibration = replace(network(seed, byzantine=F, steps=CALIBRATION_STEPS), out=out / "calibration")
            rate = calibration.run(report)["steps_per_second"] or 0.0
            undisturbed, long = (
                network(seed, byzantine=F, steps=max(CALIBRATION_STEPS, int(rate * 60 * length)))
                for length in (min(minutes, UNDISTURBED_MINUTES_MAX), minutes)
            )
            soaked = soak(undisturbed, [long], max(1, round(FAULTS_PER_MINUTE * minutes)), report)
    except P2PNodeError as error:
        people.print(str(error), markup=False, highlight=False, soft_wrap=True)
        raise typer.Exit(EXIT_SETTINGS if isinstance(error, ConfigError) else EXIT_FAILED) from error
    if as_json:
        print(dump_json({**asdict(soaked), "kinds": soaked.by_kind()}, indent=2))
    else:
        Console().print(soaked.table())
    for failure in soaked.failures:
        people.print(failure, markup=False, highlight=False, soft_wrap=True)
    raise typer.Exit(EXIT_FAILED if soaked.failures else EXIT_GOOD)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the testnet ends too
    app()
