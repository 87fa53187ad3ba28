"""Runs a temporary network of real nodes: as a testnet, in forks of this process, or within this process."""

import asyncio
import json
import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import structlog
import torch

from p2pnode.config.site.home import Home
from p2pnode.node.membership.network_creation import MemberSpec, create_network
from p2pnode.outputs.history import HistoryJson, as_history
from p2pnode.outputs.result import ResultJson
from p2pnode.outputs.summary import SummaryJson
from p2pnode.testbed.testnet.testnet import Testnet, TestnetConfig, Watcher, free_ports
from p2pnode.training.tasks.task import build

NO_LOG = structlog.wrap_logger(None, wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))

_STALL_S = 600.0
"""Long, because a stalled network gives no result, and a busy machine may be slow."""

_POLL_S = 1.0
"""Rare status requests, because each takes some of the node's time."""


def run_testnet(
    values: dict[str, Any],
    nodes: int,
    data_dir: Path | str | None,
    kind: type[Testnet] = Testnet,
    watch: Watcher = lambda _: None,
    **config: Any,  # noqa: ANN401  fields of `TestnetConfig`
) -> tuple[SummaryJson, list[tuple[ResultJson, HistoryJson]]]:
    """Runs a testnet that evaluates only at its end. Returns its summary, and the files of each honest finisher."""
    data = None if data_dir is None else str(Path(data_dir).resolve())
    with TemporaryDirectory(prefix="p2pnode-") as folder:
        plan = TestnetConfig(Path(folder, "net"), values, nodes, 0, (), data, _STALL_S, evaluations=0, poll_s=_POLL_S)
        net = kind(replace(plan, **config), time.time(), watch)
        summary = asyncio.run(net.run())
        finished = ((node.result, node.home.history) for node in net.honest if node.result is not None)
        return summary, [(result, as_history(json.loads(file.read_bytes()))) for result, file in finished]


@contextmanager
def temporary_homes(
    values: Mapping[str, Any], sites: Sequence[Mapping[str, object]], start: bytes | None = None
) -> Iterator[list[Home]]:
    """Creates the network of these genesis values on loopback. `sites` has the `node.toml` of each member."""
    members = [MemberSpec(f"node{i}", f"127.0.0.1:{port}", sites[i]) for i, port in enumerate(free_ports(len(sites)))]
    with TemporaryDirectory(prefix="p2pnode-") as folder:
        create_network(Path(folder), members, values, start)
        yield [Home(Path(folder, member.name)) for member in members]


def in_forks[Item](
    run: Callable[[Home], Item], values: Mapping[str, Any], nodes: int, data_dir: Path | None, **settings: object
) -> list[Item]:
    """Creates the network of these genesis values, and calls `run` for each home in a fork of this process."""
    data = None if data_dir is None else data_dir.resolve()
    sites = [{"threads": 1, "data_dir": data and str(data), **settings}] * nodes
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # a thread pool does not survive a fork
    try:
        build(values["training"]["task"], data)  # for all nodes to share
        with temporary_homes(values, sites) as homes, ProcessPoolExecutor(nodes, get_context("fork")) as pool:
            return list(pool.map(run, homes))
    finally:
        torch.set_num_threads(threads)
