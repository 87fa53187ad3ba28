"""Adds to the sites' own comparisons what only a testnet can know: the model of all their data in one place."""

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from p2pnode.config.home import load_genesis
from p2pnode.config.node_config import NodeConfig
from p2pnode.errors import NonFinite
from p2pnode.node.runtime.task_setup import site_task
from p2pnode.sitedata.baseline import train_alone
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.testbed.testnet.provider import NodeView
from p2pnode.training import weights
from p2pnode.training.samples import Samples


async def worth_joining(nodes: Sequence[NodeView]) -> dict[str, Any]:
    """The entry `joining` of the summary, for honest nodes whose results have a comparison."""
    cancelled = threading.Event()
    try:
        return await asyncio.to_thread(_worth_joining, nodes, cancelled.is_set)
    finally:
        cancelled.set()


def _worth_joining(nodes: Sequence[NodeView], stopped: Callable[[], bool]) -> dict[str, Any]:
    configs = [NodeConfig.load(node.home.config) for node in nodes]
    genesis = load_genesis(nodes[0].home, configs[0])
    torch.set_num_threads(configs[0].threads or 1)
    tasks = [site_task(node.home, genesis, config) for node, config in zip(nodes, configs, strict=True)]
    with _scaled_as(tasks, tasks):
        pooled = _pooled_model(tasks, configs[0], stopped)
        pooled_at, pooled_on_all = [_mean(pooled, [task]) for task in tasks], _mean(pooled, tasks)
    sites: list[dict[str, Any]] = [
        {
            "name": node.name,
            "table": config.table and Path(config.table).name,
            **{key: (node.result or {})[key] for key in ("samples", "data_notes", "comparison")},
            "pooled": quality,
        }
        for node, config, quality in zip(nodes, configs, pooled_at, strict=True)
    ]
    everyone = None
    if tasks[0].is_table:
        for site, task in zip(sites, tasks, strict=True):
            file = task.site.home.alone
            with _scaled_as(tasks, [task]):
                site["alone_on_all"] = _mean(weights.load_weights(task.model(0), weights.read(file)[0], file), tasks)
        samples = [len(task.test) for task in tasks]
        joined = np.average([site["comparison"]["overall"]["joined"] for site in sites], weights=samples)
        everyone = {"samples": sum(samples), "joined": float(joined), "pooled": pooled_on_all}
    return {"measure": sites[0]["comparison"]["measure"], "sites": sites, "all": everyone}


def _pooled_model(tasks: Sequence[SiteTask], config: NodeConfig, stopped: Callable[[], bool]) -> nn.Module | None:
    """None if it diverges."""
    whole = tasks[0]  # with code, every node of a testnet loads the same data
    if whole.is_table:
        parts = [task.train.take(task.rows) for task in tasks]
        whole = replace(whole, train=Samples(tuple(map(torch.cat, zip(*parts, strict=True)))))
    try:
        return train_alone(whole, torch.arange(len(whole.train)), whole.site.genesis, config, stopped, len(tasks))
    except NonFinite:
        return None


@contextmanager
def _scaled_as(tasks: Sequence[SiteTask], those: Sequence[SiteTask]) -> Iterator[None]:
    with ExitStack() as stack:
        for task in tasks:
            stack.enter_context(task.site.scaled_as(*(other.site for other in those)))
        yield


def _mean(module: nn.Module | None, tasks: Sequence[SiteTask]) -> float | None:
    return None if module is None else float(np.concatenate([task.score(module).values for task in tasks]).mean())
