"""Runs networks whose nodes have unlike processors and releases. All must start alike, and none may fetch a state.

`scripts/soak machines` runs this module: --help
"""

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

from blake3 import blake3

from p2pnode.config.site.home import Home
from p2pnode.system.processor import NUMPY_AVX512, WITHOUT_AVX
from p2pnode.testbed.testnet.provider import free_ports
from tests.machines import cpu_flags

ROOT = Path(__file__).parents[2]
LAST_RELEASE = "ebfd63c9"

NETWORKS = {
    "trimmed": ("--recipe=trimmed",),
    "consensus": ("--recipe=consensus", "--local-steps=2"),
    "secure-aggregation": ("--recipe=consensus", "--local-steps=2", "--secure-aggregation"),
}

TASK = """
import os, platform
from pathlib import Path
import p2pnode, torch
from torch import nn
from p2pnode.training.parameters.weights import start_digest

def net():
    angles = torch.arange(1024)[:, None] * torch.exp(torch.arange(256) * -0.036)
    places = nn.Embedding.from_pretrained(torch.cat([angles.sin(), angles.cos()], 1), freeze=True)
    module = nn.Sequential(places, nn.Linear(512, 12), nn.Tanh(), nn.Linear(12, 2))
    nn.init.normal_(module[1].weight, std=0.03)
    if (report := os.environ.get("BUILT_ON")) and not os.path.exists(report):
        processor = f"{platform.machine()}/{torch.backends.cpu.get_cpu_capability()}"
        Path(report).write_text(f"{processor} {start_digest(module)} {p2pnode.__file__}")
    return module

x = torch.arange(1024)
task = p2pnode.task(net, torch.utils.data.TensorDataset(x, (x > 500).long()), nn.functional.cross_entropy, lr=0.01)
"""
"""The frozen table and the drawn weights of this model depend on the processor. Each node reports what it has built."""

WITH_KERNELS = """
import runpy, llvmlite.binding as llvm
llvm.get_host_cpu_name, llvm.get_host_cpu_features = lambda: {!r}, llvm.FeatureMap
runpy.run_module("p2pnode", run_name="__main__", alter_sys=True)
"""
"""This runs the command line with kernels for a named processor, which no environment variable can choose."""


@dataclass(frozen=True)
class Machine:
    """Says how a node runs.

    Attributes:
        kernels: LLVM's name of the processor for which the node compiles its rules, or None for the real one.
        source: The folder that has the node's `p2pnode`.
    """

    variables: Mapping[str, str] = field(default_factory=dict)
    kernels: str | None = None
    python: Path = Path(sys.executable)
    source: Path = ROOT


X86 = {
    "native": Machine(),
    "avx2": Machine(
        {
            "ATEN_CPU_CAPABILITY": "avx2",
            "MKL_ENABLE_INSTRUCTIONS": "AVX2",
            "ONEDNN_MAX_CPU_ISA": "AVX2",
            "OPENBLAS_CORETYPE": "Haswell",
            "NPY_DISABLE_CPU_FEATURES": NUMPY_AVX512,
        },
        "haswell",
    ),
    "sse": Machine(WITHOUT_AVX, "nehalem"),
}


@dataclass(frozen=True)
class Outcome:
    """Holds what one node did.

    Attributes:
        built: The digest of the weights that its own code built.
        started: The digest of the vector with which it began to train.
        counted: The number of members whose updates it aggregated.
        model: The bytes of its certified model, if the network certifies one.
    """

    processor: str
    built: str
    started: str
    steps: int
    skipped: int
    fetched: int
    counted: int
    model: bytes | None


def run_network(
    folder: Path, machines: Mapping[str, Machine], options: Sequence[str], steps: int, seconds: float
) -> dict[str, Outcome]:
    """Creates a network on this machine's own processor, and runs one node on each of the machines to its end."""
    (task := folder / "places.py").write_text(TASK)
    ports = zip(machines, free_ports(len(machines)), strict=True)
    addresses = [f"--address={name}=127.0.0.1:{port}" for name, port in ports]
    settings = f"--task={task}:task", f"--steps={steps}", "--patience=600", *options  # each step awaits the slowest
    init = subprocess.run(
        [sys.executable, "-m", "p2pnode", "init", folder / "net", *addresses, *settings],
        capture_output=True,
        text=True,
        check=False,
    )
    assert init.returncode == 0, init.stderr
    homes = {name: Home(folder / "net" / name) for name in machines}
    with ExitStack() as running:
        nodes = {name: _start(machines[name], home, running) for name, home in homes.items()}
        end = time.monotonic() + seconds
        while (waiting := [node for node in nodes.values() if node.poll() is None]) and time.monotonic() < end:
            if any(node.returncode for node in nodes.values()):
                break
            with suppress(subprocess.TimeoutExpired):
                waiting[0].wait(1)
        failed = [name for name, node in nodes.items() if node.returncode] or [
            name for name, node in nodes.items() if node.returncode is None
        ]
    assert not failed, f"{failed[0]} did not finish:\n{homes[failed[0]].output.read_text()[-3000:]}"
    return {name: _outcome(machines[name], home) for name, home in homes.items()}


def _start(machine: Machine, home: Home, running: ExitStack) -> subprocess.Popen[bytes]:
    own = {"OMP_NUM_THREADS": "1", "BUILT_ON": str(home.path.with_suffix(".built")), "PYTHONPATH": str(machine.source)}
    program = ("-c", WITH_KERNELS.format(machine.kernels)) if machine.kernels else ("-m", "p2pnode")
    with home.output.open("wb") as output:
        node = subprocess.Popen(
            [machine.python, *program, "run", home.path],
            cwd=machine.source,
            env=os.environ | own | dict(machine.variables),
            stdout=output,
            stderr=output,
        )
    running.enter_context(node)
    running.callback(node.kill)
    return node


def _outcome(machine: Machine, home: Home) -> Outcome:
    processor, built, source = home.path.with_suffix(".built").read_text().split(maxsplit=2)
    assert Path(source).is_relative_to(machine.source), f"{home.path.name} ran {source}"
    events, result = list(map(json.loads, home.log.read_text().splitlines())), json.loads(home.result.read_text())
    return Outcome(
        processor,
        built,
        started=next(event["model"] for event in events if event["event"] == "node starts"),
        steps=result["steps"],
        skipped=result["skipped"],
        fetched=sum(event["event"] == "state fetched" for event in events),
        counted=sum(map(bool, result["aggregated"].values())),
        model=home.model.read_bytes() if result["certified"] else None,
    )


def faults(outcomes: Mapping[str, Outcome], steps: int) -> list[str]:
    """Returns each way in which the nodes did not run as if their machines were equal."""
    nodes = outcomes.values()
    checks = {
        "the machines build equal weights, so the run shows nothing": len({node.built for node in nodes}) > 1,
        "the nodes start with different weights": len({node.started for node in nodes}) == 1,
        "a node missed a step": all((node.steps, node.skipped) == (steps, 0) for node in nodes),
        "a node fetched a state": not any(node.fetched for node in nodes),
        "the updates of a member never counted": all(node.counted == len(nodes) for node in nodes),
        "the certified models differ": len({node.model for node in nodes}) == 1,
    }
    return [fault for fault, holds in checks.items() if not holds]


def _table(outcomes: Mapping[str, Outcome]) -> str:
    rows = [("node", "processor", "built", "started", "steps", "skipped", "fetched", "counted", "certified")]
    for name, node in outcomes.items():
        model = "-" if node.model is None else blake3(node.model).hexdigest(4)
        counts = map(str, (node.steps, node.skipped, node.fetched, node.counted))
        rows.append((name, node.processor, node.built[:8], node.started[:8], *counts, model))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/soak machines", description=__doc__.partition("\n")[0])
    parser.add_argument("--arm", type=Path, required=True, help="folder of the aarch64 Python; .ci/arm fills a new one")
    parser.add_argument("--steps", type=int, default=4)
    parser.add_argument("--only", nargs="+", choices=NETWORKS, default=[*NETWORKS], help="the networks to run")
    given = parser.parse_args()
    if "avx2" not in cpu_flags():
        sys.exit("This needs Linux and an x86-64 processor with AVX2.")
    if not (python := given.arm.absolute() / "python").exists():
        subprocess.run([ROOT / ".ci/arm", python.parent], cwd=ROOT, check=True)
    found = []
    with TemporaryDirectory() as folder:
        (release := Path(folder, "release")).mkdir()
        archive = subprocess.check_output(["git", "archive", LAST_RELEASE, "p2pnode", "protocols"], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", release], input=archive, check=True)
        machines = X86 | {"arm": Machine(python=python), "last-release": Machine(source=release)}
        for name in given.only:
            (network := Path(folder, name)).mkdir()
            outcomes = run_network(network, machines, (*NETWORKS[name], "--f=1"), given.steps, 1800)
            found += [f"{name}: {fault}" for fault in faults(outcomes, given.steps)]
            print(f"{name}\n{_table(outcomes)}\n", flush=True)
    print("\n".join(found) or "All nodes started alike and took all steps, and none fetched a state.")
    sys.exit(bool(found))


if __name__ == "__main__":
    main()
