"""Adds to the sites' own comparisons what only a testnet can know: the model of all their data in one place."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from p2pnode.config.home import load_genesis
from p2pnode.config.node_config import NodeConfig
from p2pnode.errors import NonFinite
from p2pnode.node.task_setup import site_task
from p2pnode.node.trained_model import load_from_home
from p2pnode.sitedata.baseline import train_alone
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.testbed.testnet.provider import NodeView
from p2pnode.training import weights
from p2pnode.training.samples import Samples


def worth_joining(nodes: Sequence[NodeView]) -> dict[str, Any]:
    """The entry `joining` of the summary, for honest nodes whose results have a comparison."""
    configs = [NodeConfig.load(node.home.config) for node in nodes]
    genesis = load_genesis(nodes[0].home, configs[0])
    torch.set_num_threads(configs[0].threads or 1)
    tasks = [site_task(node.home, genesis, config) for node, config in zip(nodes, configs, strict=True)]
    whole = tasks[0]  # with code, every node of a testnet loads the same data
    if whole.is_table:
        parts = [task.train.take(task.rows) for task in tasks]
        whole = replace(whole, train=Samples(tuple(map(torch.cat, zip(*parts, strict=True)))))
    try:
        pooled = train_alone(whole, torch.arange(len(whole.train)), genesis, configs[0], lambda: False, len(nodes))
    except NonFinite:
        pooled = None
    sites: list[dict[str, Any]] = [
        {
            "name": node.name,
            "table": config.table and Path(config.table).name,
            **{key: (node.result or {})[key] for key in ("samples", "data_notes", "comparison")},
            "pooled": _mean(pooled, [task]),
        }
        for node, config, task in zip(nodes, configs, tasks, strict=True)
    ]
    everyone = None
    if whole.is_table:
        for site, node in zip(sites, nodes, strict=True):
            alone = weights.load_weights(whole.model(0), weights.read(node.home.alone)[0], node.home.alone)
            site["alone_on_all"] = _mean(alone, tasks)
        everyone = {
            "samples": sum(len(task.test) for task in tasks),
            "joined": _mean(load_from_home(nodes[0].home).trainer.module, tasks),
            "pooled": _mean(pooled, tasks),
        }
    return {"measure": sites[0]["comparison"]["measure"], "sites": sites, "all": everyone}


def _mean(module: nn.Module | None, tasks: Sequence[SiteTask]) -> float | None:
    return None if module is None else float(np.concatenate([task.score(module).values for task in tasks]).mean())
