"""Derives the secret by which a node's judge chooses what it examines.

The judges' opinions move the model, and they depend on these secrets. So a testnet, whose keys are new each time,
repeats its model only if the secrets follow from its seed.
"""

import os

from p2pnode.config.genesis import Genesis
from p2pnode.config.identity.keys import NodeKey

SEEDED_NETWORK = "P2PNODE_SEEDED_NETWORK"
"""A testnet sets this variable to the public key of one of its members. So no other network's nodes obey it."""

_PURPOSE = "p2pnode account of work"


def judge_secret(genesis: Genesis, name: str, key: NodeKey) -> bytes:
    """Returns the secret of this member for the whole run. Outside a testnet, no peer can know it."""
    if os.environ.get(SEEDED_NETWORK) in {member.public_key for member in genesis.members}:
        return f"{genesis.seed} {name}".encode()
    return key.secret(_PURPOSE, genesis.first_network)
