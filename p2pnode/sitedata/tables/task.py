"""The task of a table: a linear model or an MLP on a site's file."""

from functools import partial
from pathlib import Path

import blake3
import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pnode.config.data_schema import TABLE_TASK, DataSchema
from p2pnode.config.genesis import Genesis
from p2pnode.config.home import Home
from p2pnode.config.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.sitedata.site import Counts, Site, scale
from p2pnode.sitedata.site_task import SiteTask
from p2pnode.sitedata.statistics import Scaler
from p2pnode.sitedata.tables.model import layer_sizes
from p2pnode.sitedata.tables.rows import features, inputs_of, labels, load_table, quantities, target_of
from p2pnode.training.samples import Samples
from p2pnode.training.task import Task


def table_module(schema: DataSchema) -> nn.Module:
    """Its weights follow from integers of torch's generator, so they have the same bits on every machine.

    The last layer starts at zero: an input that a site never saw then has no say in its linear model.
    """
    *hidden, last = (nn.Linear(*sizes) for sizes in layer_sizes(schema))
    with torch.no_grad():
        for layer in (*hidden, last):
            layer.bias.zero_()
            layer.weight.copy_(torch.randint(-1024, 1025, layer.weight.shape) * ((3 / layer.in_features) ** 0.5 / 1024))
        last.weight.zero_()
    return nn.Sequential(*(part for layer in hidden for part in (layer, nn.ReLU())), last)


def explained_variance(outputs: Tensor, truth: Tensor) -> Tensor:
    """R²"""
    return 1 - functional.mse_loss(outputs, truth) / truth.var(correction=0)


def table_task(home: Home, genesis: Genesis, config: NodeConfig) -> SiteTask:
    """Read and check the table of a home.

    Raises:
        ConfigError: if there is none, or it does not fit the schema.
    """
    schema = genesis.training.data
    assert schema is not None
    if config.table is None:
        raise ConfigError(f'{home.config}: the network trains on tables. Remedy: add table = "FILE" with this site\'s')
    test_file = None if config.test_table is None else home.path / Path(config.test_table).expanduser()
    table = load_table(schema, home.path / Path(config.table).expanduser(), test_file, config.decimal)
    classes, parts = target_of(schema).classes, (table.train, table.test)
    tensors = [
        (torch.empty(n, inputs_of(schema)), torch.empty(n, dtype=torch.int64) if classes else torch.empty(n, 1))
        for n in map(len, parts)
    ]

    def use(scaler: Scaler) -> None:
        for rows, (inputs, outputs) in zip(parts, tensors, strict=True):
            inputs.copy_(torch.from_numpy(features(rows, schema, scaler)))
            outputs.copy_(torch.from_numpy(labels(rows, schema, scaler)))

    opening = scale(home, genesis, [one.name for one in schema.quantities], quantities(table.train, schema), use)
    digest = blake3.blake3(np.ascontiguousarray(table.train).view(np.uint8).data).hexdigest(16)
    site = Site(home, genesis, Counts(table.samples, len(table.train), len(table.test)), digest, table.notes, opening)
    task = Task(
        TABLE_TASK,
        partial(table_module, schema),
        functional.cross_entropy if classes else functional.mse_loss,
        None if classes else explained_variance,
        Samples(tensors[0]),
        Samples(tensors[1], "test"),
        shared=False,
    )
    return SiteTask.of(task, site, torch.arange(len(table.train)), classes)
