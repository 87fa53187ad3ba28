"""Adds to the sites' own comparisons what only a testnet can know: the model of all their data in one place."""

import asyncio
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from p2pnode.config.site.home import load_genesis
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import NonFinite
from p2pnode.export.trained_model import load_from_home
from p2pnode.node.runtime.task_setup import site_task
from p2pnode.outputs.joining import JoinedSiteJson, JoiningJson, PooledAtSiteJson
from p2pnode.sitedata.evaluation.baseline import train_alone
from p2pnode.sitedata.site_task import SiteTask, scaled_as
from p2pnode.testbed.testnet.provider import NodeView


async def worth_joining(nodes: Sequence[NodeView]) -> JoiningJson:
    """The entry `joining` of the summary, for honest nodes whose results have a comparison."""
    cancelled = threading.Event()
    try:
        return await asyncio.to_thread(_worth_joining, nodes, cancelled.is_set)
    finally:
        cancelled.set()


def _worth_joining(nodes: Sequence[NodeView], stopped: Callable[[], bool]) -> JoiningJson:
    configs = [NodeConfig.load(node.home.config) for node in nodes]
    genesis = load_genesis(nodes[0].home, configs[0])
    torch.set_num_threads(configs[0].threads or 1)
    everyone = None
    if genesis.training.is_of_tables:
        from p2pnode.sitedata.tables.pooled import on_all_rows

        trainers = [load_from_home(node.home).trainer for node in nodes]
        tables: list[Any] = [trainer.task for trainer in trainers]
        entries, everyone = on_all_rows(tables, [trainer.module for trainer in trainers], configs[0], stopped)
    else:
        tasks = [site_task(node.home, genesis, config) for node, config in zip(nodes, configs, strict=True)]
        with scaled_as(tasks, tasks):
            pooled = _pooled_model(tasks, configs[0], stopped)
            entries = [
                {"pooled": None if pooled is None else float(task.score(pooled).values.mean())} for task in tasks
            ]
    sites = [_site(node, config, entry) for node, config, entry in zip(nodes, configs, entries, strict=True)]
    return {"measure": sites[0]["comparison"]["measure"], "sites": sites, "all": everyone}


def _site(node: NodeView, config: NodeConfig, pooled: PooledAtSiteJson) -> JoinedSiteJson:
    assert node.result is not None
    assert node.result["comparison"] is not None
    return {
        "name": node.name,
        "table": config.table and Path(config.table).name,
        "samples": node.result["samples"],
        "data_notes": node.result["data_notes"],
        "comparison": node.result["comparison"],
        **pooled,
    }


def _pooled_model(tasks: Sequence[SiteTask], config: NodeConfig, stopped: Callable[[], bool]) -> nn.Module | None:
    """None if it diverges."""
    whole = tasks[0]  # with code, every node of a testnet loads the same data
    try:
        rows = torch.arange(len(whole.train), device="cpu")
        return train_alone(whole, rows, whole.site.genesis, config, stopped, len(tasks))
    except NonFinite:
        return None
