"""Builds and runs complete nodes for tests."""

import asyncio
from contextlib import closing

from safetensors.numpy import load_file

from p2pnode.config.identity.keys import NodeKey
from p2pnode.node.runtime.build import build_node
from p2pnode.node.runtime.private_run import private_sums
from p2pnode.protocols.header import FLOAT32, Header, Slot
from p2pnode.storage.signer import DurableSigner
from tests.loopback import PATIENCE_S, LogBook

RUN_S = PATIENCE_S


def make(home, tamper=None):
    return build_node(home, LogBook(), tamper)


async def run_all(*drivers):
    """The results, in the order of the nodes."""
    return await asyncio.wait_for(asyncio.gather(*(driver.run() for driver in drivers)), RUN_S)


def take_steps(home, genesis, steps):
    """As its node would: plan the noise, and sign for the first steps."""
    key = NodeKey.load(home.key)
    with closing(DurableSigner(key, home.journal, genesis.network)) as signer:
        private_sums(home, genesis, key, signer.unsigned_steps, 50, 200)
        for step in range(steps):
            signer.sign(Header(genesis.network, 0, Slot(step), FLOAT32, 1, bytes(32)).proposal())
        signer.flush()


def model(home):
    return load_file(home.checkpoint)["model"]


async def run_homes(homes):
    return await run_all(*(make(home) for home in homes))
