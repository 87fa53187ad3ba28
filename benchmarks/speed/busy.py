"""Measures the share of its time in which a site's GPU trains, beside torch's local SGD.

Each site is a process that runs `benchmarks.support.busy_site` with `p2pnode.attach`, in a network that `p2pnode init`
has created with f = 1 and the defaults. torch takes the same steps, and averages in float16 over gloo, without
encryption or defence. Every process has one thread unless OMP_NUM_THREADS is set. All share this machine's cores, so
sites on machines of their own pause less.

Only middle rounds of a long run count, and the sites are killed after them. All time beyond the steps' own is pause.
"""

import multiprocessing
import os
import shlex
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from importlib import import_module
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Annotated, NamedTuple

import typer

from benchmarks.app import AsJson, BenchFailed, Quick, app, report, tracked
from benchmarks.support.busy_plan import Mark, Optimizer, Tensors, Workload
from p2pnode.config.site.threads import THREADS
from p2pnode.errors import P2PNodeError
from p2pnode.testbed.testnet import netns
from p2pnode.testbed.testnet.provider import PORTS, free_ports

TORCH = "torch"
LINKS = (0.0, 1000.0, 100.0)

ROUNDS = 8
"""`consensus` writes a checkpoint about once in so many rounds."""

_GUARDED_ROUNDS = 3
"""The first rounds of a long run have a guard that costs more, and do not count."""

_TORCH_ROUNDS = 3
"""torch's rounds are all alike after the first, so at most this many are timed."""

_QUICK_MILLIONS, _QUICK_STEP_S, _QUICK_ROUNDS = 0.2, 0.01, 2

_SCRIPT = "benchmarks.support.busy_site"

_STALL_S = 1800.0
"""A run fails if no site completes a round for so long."""

_LOG_CHARACTERS = 1500


@dataclass(frozen=True, slots=True)
class Row:
    """Holds the means of all sites of one system, for one round.

    Args:
        link: This is a rate, "unlimited" between network namespaces, or "loopback".
        device: This is the GPU's name, or "imitated".
        training_share: A site's steps take this share of its time, and `pause_s` is the rest of a round.
        cpu_s: It covers all threads of a site. On a real GPU, that includes the launch of the passes.
        peak_mib: The largest site has had this much resident memory since its start, without the GPU's.
        sent_mb: A site sends this many 10⁶ bytes over TCP. It is None if the system does not count them.
        speed_over_torch: This is the ratio of the training shares. It is None without torch.
    """

    system: str
    link: str
    device: str
    local_steps: float
    training_share: float
    pause_s: float
    cpu_s: float
    peak_mib: float
    sent_mb: float | None
    speed_over_torch: float | None = None


class _Hosts(NamedTuple):
    """Says where the sites run: each one's HOST:PORT and network namespace, and the name of their interface."""

    link: str
    addresses: Sequence[str]
    namespaces: Sequence[str | None]
    interface: str


class _Child(NamedTuple):
    process: BaseProcess
    marks: Connection
    log: Path

    def failure(self) -> BenchFailed:
        """Waits for the process to end, and returns an error with the end of its output."""
        self.process.join()
        output = self.log.read_text(errors="replace")[-_LOG_CHARACTERS:] if self.log.exists() else ""
        return BenchFailed(f"{self.log.stem} ended with exit code {self.process.exitcode}\n{output}")


@app.command("busy")
def busy(
    link_mbit: Annotated[
        list[float] | None,
        typer.Option(min=0, help="10⁶ bits a second, or 0 for no limit. A limit needs root. Default: 0, 1000 and 100."),
    ] = None,
    millions: Annotated[float, typer.Option(min=0.001, help="Weights of the model.")] = 25,
    step: Annotated[float, typer.Option(min=0.001, help="Seconds of an optimizer step.")] = 0.1,
    optimizer: Annotated[Optimizer, typer.Option(help="The script's optimizer.")] = Optimizer.SGD,
    tensors: Annotated[Tensors, typer.Option(help="A million weights in a layer, or 500 tensors.")] = Tensors.LARGE,
    sites: Annotated[int | None, typer.Option(min=2, help="Default: 4 for consensus, else 5.")] = None,
    recipe: Annotated[str, typer.Option(help="The network's recipe.")] = "consensus",
    options: Annotated[str, typer.Option(help='Further options of `p2pnode init`, such as "--local-steps 50".')] = "",
    rounds: Annotated[int, typer.Option(min=1, help="Timed rounds. About every eighth has a checkpoint.")] = ROUNDS,
    with_torch: Annotated[bool, typer.Option("--torch/--no-torch", help="Also run torch's local SGD.")] = True,
    quick: Quick = False,
    as_json: AsJson = False,
) -> None:
    """Measure the share of its time in which a site's GPU trains, beside torch's local SGD.

    Without a GPU, the sites imitate one by its time. With one, they run real passes over a small batch, and wait for
    the rest of the step.
    """
    if quick:
        millions, step, rounds = min(millions, _QUICK_MILLIONS), min(step, _QUICK_STEP_S), min(rounds, _QUICK_ROUNDS)
    workload, count = Workload(millions, step, optimizer, tensors), sites or (4 if recipe == "consensus" else 5)
    settings, system = ["--f", "1", "--recipe", recipe, *shlex.split(options)], f"{recipe} {options}".strip()
    os.environ.setdefault(THREADS, "1")
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"  # Else an import that looks for a GPU bars all forks from it.
    multiprocessing.set_forkserver_preload([__name__, _SCRIPT])
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # Exiting removes the sites and hosts.

    def rows() -> Iterator[Row]:
        for mbit in tracked(link_mbit or (LINKS[:1] if quick else LINKS), _name_of_link):
            with _hosts(count, mbit) as hosts:
                ours = row_of(system, hosts.link, _run_nodes(workload, hosts, settings, rounds), step)
                if not with_torch:
                    yield ours
                    continue
                timed = _run_torch(workload, hosts, round(ours.local_steps), min(rounds, _TORCH_ROUNDS))
            theirs = row_of(TORCH, hosts.link, timed, step)
            for row in (ours, theirs):
                yield replace(row, speed_over_torch=row.training_share / theirs.training_share)

    model = f"{millions:g} million weights in {tensors} tensors"
    report(rows(), as_json, f"One round of {count} sites: {model}, {optimizer}, steps of {step:g} s")


def row_of(system: str, link: str, timed: Sequence[tuple[Mark, Mark]], step_s: float) -> Row:
    """Returns the figures of the sites whose timed rounds lie between these pairs of marks."""

    def per_round(name: str) -> float:
        return fmean(
            (getattr(last, name) - getattr(first, name)) / (last.rounds - first.rounds) for first, last in timed
        )

    steps, seconds, cpu_s, sent_bytes = map(per_round, ("steps", "seconds", "cpu_s", "sent_bytes"))
    training_s, peak_mib = steps * step_s, max(last.peak_bytes for _, last in timed) / 2**20
    share, pause_s = training_s / seconds, seconds - training_s
    return Row(system, link, timed[0][0].device, steps, share, pause_s, cpu_s, peak_mib, sent_bytes / 1e6 or None)


def _name_of_link(mbit: float) -> str:
    return f"{mbit:g} Mbit/s" if mbit else "unlimited"


@contextmanager
def _hosts(count: int, mbit: float) -> Iterator[_Hosts]:
    """Gives each site a link of its own. If this user or system cannot, sites without a limit use loopback."""
    with ExitStack() as made:
        try:
            provider = made.enter_context(netns.NetnsProvider(count, mbit or None))
        except P2PNodeError:
            if mbit:
                raise
            hosts = _Hosts("loopback", [f"127.0.0.1:{port}" for port in free_ports(count)], [None] * count, "lo")
        else:
            addresses = [f"{provider.address(index)}:{PORTS[0]}" for index in range(count)]
            hosts = _Hosts(_name_of_link(mbit), addresses, [*map(provider.namespace, range(count))], "eth0")
        yield hosts


def _run_nodes(workload: Workload, hosts: _Hosts, settings: Sequence[str], rounds: int) -> list[tuple[Mark, Mark]]:
    with TemporaryDirectory(prefix="p2pnode-") as name, ExitStack() as running:
        network, names = Path(name, "net"), [f"site{index}" for index in range(len(hosts.addresses))]
        members = [f"--address={site}={address}" for site, address in zip(names, hosts.addresses, strict=True)]
        arguments = [str(network), *members, *settings]
        with _forked(Path(name, "init.log"), None, "create_network", workload, arguments) as init:
            init.process.join()
            if init.process.exitcode:
                raise init.failure()
        children = []
        for index, (site, namespace) in enumerate(zip(names, hosts.namespaces, strict=True)):
            child = _forked(Path(name, f"{site}.log"), namespace, "train_attached", workload, index, network / site)
            children.append(running.enter_context(child))
        return _time(children, _GUARDED_ROUNDS, rounds)


def _run_torch(workload: Workload, hosts: _Hosts, local_steps: int, rounds: int) -> list[tuple[Mark, Mark]]:
    with TemporaryDirectory(prefix="p2pnode-") as name, ExitStack() as running:
        children, shared = [], (len(hosts.addresses), local_steps, Path(name, "store"), hosts.interface)
        for index, namespace in enumerate(hosts.namespaces):
            child = _forked(Path(name, f"rank{index}.log"), namespace, "train_with_torch", workload, index, *shared)
            children.append(running.enter_context(child))
        return _time(children, 1, rounds)


def _time(children: Sequence[_Child], skipped: int, rounds: int) -> list[tuple[Mark, Mark]]:
    """Returns each site's marks before and after its timed rounds. All sites train until the last one has both."""
    first: dict[_Child, Mark] = {}
    last: dict[_Child, Mark] = {}
    while len(last) < len(children):
        if not (ready := wait([child.marks for child in children], _STALL_S)):
            raise BenchFailed(f"no site has completed a round for {_STALL_S:g} s")
        for child in (each for each in children if each.marks in ready):
            try:
                mark: Mark = child.marks.recv()
            except EOFError:
                raise child.failure() from None
            if mark.rounds >= skipped and mark.rounds >= first.setdefault(child, mark).rounds + rounds:
                last.setdefault(child, mark)
    return [(first[child], last[child]) for child in children]


@contextmanager
def _forked(log: Path, namespace: str | None, function: str, *arguments: object) -> Iterator[_Child]:
    """Calls a function of the script in a new process, and kills that process at the end.

    If the command itself is killed, a site fails when it sends its next mark.
    """
    context = multiprocessing.get_context("forkserver")
    marks, sender = context.Pipe(duplex=False)
    process = context.Process(target=_call, args=(log, namespace, function, sender, *arguments))
    with marks:
        with sender:
            process.start()
        try:
            yield _Child(process, marks, log)
        finally:
            process.kill()
            process.join()


def _call(log: Path, namespace: str | None, function: str, *arguments: object) -> None:
    with log.open("wb") as output:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(output.fileno(), stream.fileno())
    if namespace is not None:
        netns.enter(namespace)
    getattr(import_module(_SCRIPT), function)(*arguments)
