"""Networks that begin with a trained model."""

import asyncio

import numpy as np

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.runtime.task_setup import site_task
from tests.loopback import free_ports
from tests.running_nodes import run_homes


def add_rows(file, seed, rows, *, shift=0.0, cause="x"):
    """Rows in which one column decides `ill` and `days`. A tenth of `y` is empty."""
    random = np.random.default_rng(seed)
    lines = [] if file.exists() else ["x,y,ward,ill,days"]
    for i, (x, y, noise) in enumerate(random.normal(size=(rows, 3))):
        signal = (x if cause == "x" else y) + noise / 4
        pulse = "" if i % 10 == 0 else f"{70 + 9 * (y + shift):.2f}"
        lines.append(f"{50 + 10 * x:.2f},{pulse},{'ew'[i % 2]},{int(signal > 0)},{20 + 5 * signal:.2f}")
    with file.open("a", encoding="utf-8") as opened:
        opened.write("\n".join(lines) + "\n")
    return file


def places(names="ab"):
    return [f"--address={name}=127.0.0.1:{port}" for name, port in zip(names, free_ports(len(names)), strict=True)]


def homes_in(folder, names="ab"):
    return [Home(folder / name) for name in names]


def train(homes):
    return asyncio.run(run_homes(homes))


def task_of(home):
    return site_task(home, Genesis.load(home.genesis), NodeConfig.load(home.config))


def table_of(home):
    return home.path / NodeConfig.load(home.config).table
