"""The environment variables by which commands instruct a training script. Standard library only."""

from p2pnode.config.site.threads import THREADS, script_threads

HOME = "P2PNODE_HOME"
"""The node's folder."""

INDEX = "P2PNODE_INDEX"
"""The position of this member in a testnet, from 0."""

NODES = "P2PNODE_NODES"
"""The number of members of a testnet."""

ALPHA = "P2PNODE_ALPHA"
"""A testnet's `--alpha`; empty without it."""

SEED = "P2PNODE_SEED"
"""A testnet's `--seed`."""

TESTNET = "P2PNODE_TESTNET"
"""JSON: a testnet's `attacks` for this member, all its `liars`, and the folder for `tensorboard`."""

PROBE = "P2PNODE_PROBE"
"""A number of optimizer steps. The script takes these alone, describes itself in the folder `HOME`, and ends."""

PUBLIC = "P2PNODE_PUBLIC_WEIGHTS"
"""With `PROBE`: not empty for `--public-weights`."""


def of_shared_machine(nodes: int) -> dict[str, str]:
    """The variable that gives each of so many scripts its part of the cores, unless the user has set it."""
    return {THREADS: str(script_threads(nodes))}


def of_shard(index: int, nodes: int, seed: int, alpha: float | None) -> dict[str, str]:
    """The variables by which a member of a testnet finds its part of the data."""
    return {INDEX: str(index), NODES: str(nodes), SEED: str(seed), ALPHA: "" if alpha is None else str(alpha)}
