"""Builds and runs complete nodes for tests."""

import asyncio

from safetensors.numpy import load_file

from p2pnode.node.runtime.build import build_node
from tests.loopback import LogBook

RUN_S = 60.0


def make(home, tamper=None):
    return build_node(home, LogBook(), tamper)


async def run_all(*drivers):
    """The results, in the order of the nodes."""
    return await asyncio.wait_for(asyncio.gather(*(driver.run() for driver in drivers)), RUN_S)


def model(home):
    return load_file(home.checkpoint)["model"]


async def run_homes(homes):
    return await run_all(*(make(home) for home in homes))
