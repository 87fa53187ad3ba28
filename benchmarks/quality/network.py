"""Trains a workload at real nodes through `p2pnode testnet`."""

import json
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from hashlib import sha256
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

from safetensors import deserialize

from benchmarks.app import BenchFailed
from benchmarks.overhead.loops import testnet
from benchmarks.quality.results import ROOT, Result
from benchmarks.quality.script import SCORE
from benchmarks.quality.workloads import SITES
from p2pnode.config.site.home import Home
from p2pnode.config.site.threads import THREADS
from p2pnode.protocols.committee import SIGNED_ECHO_BROADCAST

LOCAL_STEPS = 10

UNWEIGHTED = "--no-gradient-weighting"


def together(
    name: str, data: Path, seed: int, steps: int, options: str = "", sites: int = SITES, local_steps: int = LOCAL_STEPS
) -> Result:
    """Trains a workload for `steps` optimizer steps at real nodes, with the largest f and these options of `testnet`.

    The nodes wait long for each other, so the result does not depend on the machine's load.
    """
    script = [sys.executable, "-m", "benchmarks.quality.script", *map(str, (name, data.absolute(), seed, sites, steps))]
    options += f" --local-steps {local_steps}"
    with TemporaryDirectory() as folder:
        home = complete_testnet(Path(folder), sites, steps // local_steps, options, script)[0]
        score, loss = map(float, (home.path / SCORE).read_text(encoding="utf-8").split())
        return Result(score, tensor_digest(home.model), loss=loss)


def complete_testnet(out: Path, sites: int, rounds: int, options: str, script: list[str]) -> list[Home]:
    """Runs a script at nodes with one thread each, and returns the honest homes. The `options` override all others.

    Raises:
        BenchFailed: A node has failed, or a round lacks an update. Such a run is not comparable with others.
    """
    common = f"--nodes {sites} --byzantine 0 --steps {rounds} --local-steps {LOCAL_STEPS}"
    if f := SIGNED_ECHO_BROADCAST.tolerated(sites):  # with f = 0, every node waits for all others anyway
        common += f" --f {f} --patience 60"
    with for_scripts():
        summary = testnet(out, f"{common} {options}", script)
    homes = [Home(out / node["name"]) for node in summary["honest"]]
    for node, home in zip(summary["honest"], homes, strict=True):
        require_complete(node, home, sites * rounds)
    return homes


def require_complete(node: Mapping[str, Any], home: Home, updates: int) -> None:
    """Raises `BenchFailed` unless this node of a testnet's summary has ended well, and has counted so many updates."""
    if node["exit"] or not node["certified"]:
        said = home.output.read_text(encoding="utf-8", errors="replace").splitlines()[-15:]
        raise BenchFailed("\n".join([f"{node['name']} ended with code {node['exit']}:", *said]))
    if sum((counted := json.loads(home.result.read_bytes())["aggregated"]).values()) != updates:
        raise BenchFailed(f"not all updates counted: {counted}", remedy="use an idle machine")


def tensor_digest(file: Path) -> str:
    """Returns a digest of the tensors in a safetensors file. It leaves out the metadata, which name the network."""
    digest = sha256()
    for name, tensor in sorted(deserialize(file.read_bytes())):  # type: ignore[no-untyped-call]
        digest.update(f"{name} {tensor['dtype']} {tensor['shape']}".encode())
        digest.update(tensor["data"])
    return digest.hexdigest()


@contextmanager
def warm_starts() -> Iterator[None]:
    """Makes each new Python process a fork of one that has imported torch and p2pnode, as in the tests.

    Imports would otherwise take most of a run's CPU time. A fork computes the same bits as a new process, but shares
    memory. Outside Linux, and where processes already start warm, this does nothing.
    """
    start = import_module("tests.startup.warm_start")
    with ExitStack() as stack:
        if sys.platform == "linux" and start.WANTED not in os.environ:
            stack.enter_context(for_scripts(ROOT / "tests" / "startup"))
            server = import_module("tests.startup.warm_server").serving("benchmarks.quality.training")
            os.environ.update({start.SERVER: stack.enter_context(server), start.WANTED: start.fingerprint()})
        yield


@contextmanager
def for_scripts(*folders: Path) -> Iterator[None]:
    """Gives each new process one thread, and lets it import the benchmarks and the modules in these folders."""
    path = os.pathsep.join(filter(None, (*map(str, (ROOT, *folders)), os.environ.get("PYTHONPATH"))))
    with patch.dict(os.environ, {THREADS: "1", "PYTHONPATH": path}):
        yield
