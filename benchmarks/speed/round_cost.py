"""Measures what one round of `consensus` costs a node besides its training, as the number of members grows.

The nodes are forks of this process, and ordinary nodes otherwise. They count CPU time, so they may share few cores.
"""

import gc
import time
from dataclasses import dataclass
from pathlib import Path
from pkgutil import resolve_name
from statistics import fmean
from typing import Annotated
from unittest.mock import patch

import numpy as np
import typer
import uvloop

from benchmarks.app import AsJson, DataDir, app, report, tracked
from benchmarks.speed.rounds import Network, settings_of
from benchmarks.support.networks import in_forks
from p2pnode.config.site.home import Home
from p2pnode.monitoring.log import open_log
from p2pnode.node.runtime.build import build_node

LOCAL_STEPS = 16

_VERIFY = "p2pnode.config.identity.keys.crypto_sign_open"

_DIGITS_BATCH = 16
"""Each of 64 members has so many samples of `digits`."""


@dataclass(frozen=True, slots=True)
class Row:
    """Holds the means of all nodes, for one round. The first and the last round do not count.

    Args:
        cpu_ms: of the whole process.
        outside_training_ms: of all threads but the one that trains and aggregates.
        checked: the Ed25519 signatures that the node has verified.
        control_kb: the messages that it has received, without the updates.
    """

    members: int
    cpu_ms: float
    outside_training_ms: float
    checked: float
    control_kb: float
    seconds: float


@app.command("round-cost")
def round_cost(
    members: Annotated[list[int] | None, typer.Option(min=4, help="Default: 5, 16 and 48.")] = None,
    rounds: Annotated[int, typer.Option(min=1, help="Rounds that count.")] = 4,
    data_dir: DataDir = None,
    as_json: AsJson = False,
) -> None:
    """Count the CPU time, the signature checks and the control bytes of one node's round of consensus."""
    rows = (_measure(n, rounds, data_dir) for n in tracked(members or [5, 16, 48]))
    report(rows, as_json, f"One node's round of consensus with {LOCAL_STEPS} local steps")


def _measure(n: int, rounds: int, data_dir: Path | None) -> Row:
    network = Network("consensus", n, (n - 1) // 3, local_steps=LOCAL_STEPS)
    values = settings_of(network, data_dir, (rounds + 2) * LOCAL_STEPS)
    if data_dir is None:
        values["training"]["local_batch"] = _DIGITS_BATCH
    costs = in_forks(_cost_of_a_round, values, n, data_dir)
    return Row(n, *map(fmean, zip(*costs, strict=True)))


def _cost_of_a_round(home: Home) -> list[float]:
    """Runs the node of a home to its end, and returns the figures of a `Row`."""
    totals: list[list[float]] = []
    checked, verify = 0, resolve_name(_VERIFY)

    def counted(signed: bytes, key: bytes) -> object:
        nonlocal checked
        checked += 1
        return verify(signed, key)

    def note_totals(_: object) -> None:
        """Runs in the thread that trains."""
        cpu_s, training_s = time.process_time(), time.thread_time()
        received = sum(node.mesh.traffic(peer)["control_received"] for peer in node.core.party.committee.members)
        totals.append([1000 * cpu_s, 1000 * (cpu_s - training_s), checked, received / 1000, time.monotonic()])

    node = build_node(home, open_log(home.log, home.path.name), on_step=note_totals)
    gc.freeze()  # A node's process does the same.
    with patch(_VERIFY, counted):
        uvloop.run(node.run())
    return list(np.diff(totals[:-1], axis=0).mean(axis=0))
