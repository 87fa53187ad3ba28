"""Names the environment variables through which p2pnode's commands instruct a training script.

This module loads nothing but the standard library.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pnode.config.site.threads import THREADS, script_threads

HOME = "P2PNODE_HOME"
"""This variable holds the path of the node's folder."""

INDEX = "P2PNODE_INDEX"
"""This variable holds the index of the script's member in a testnet, counted from 0."""

NODES = "P2PNODE_NODES"
"""This variable holds the number of members of a testnet."""

ALPHA = "P2PNODE_ALPHA"
"""This variable holds a testnet's `--alpha`, which skews the members' labels. It is empty without that option."""

SEED = "P2PNODE_SEED"
"""This variable holds a testnet's `--seed`."""

TESTNET = "P2PNODE_TESTNET"
"""This variable holds a JSON object with a testnet's instructions for the script's node.

`attacks` lists the attacks that this member runs, and `liars` names all Byzantine members. `byzantine` names the
function that applies the attacks to the node, as MODULE:NAME.
"""

TENSORBOARD = "P2PNODE_TENSORBOARD"
"""This variable holds the folder of `--tensorboard` for a script's node, or is empty."""

LEFT_OUT = "P2PNODE_LEFT_OUT"
"""This variable holds the name of the site that the present run leaves out. `p2pnode run` sets it for a script.

It is empty in the main run. A script can read it to give each run its own folder of checkpoints.
"""

ADMIN = "P2PNODE_ADMIN"
"""This variable holds the address that `p2pnode run --admin` gives the dashboard of a script's node."""

ENDED_WELL = "P2PNODE_ENDED_WELL"
"""This variable is not empty if the script has saved its results before, and the node only needs its model again."""

ALONE = "P2PNODE_ALONE"
"""If the user sets this variable to 1, the script trains without a network, and needs no home."""

OWN_MODEL = "P2PNODE_OWN_MODEL"
"""This variable holds `alone` or `tuned` while `--compare` starts a script again; see `of_own_run`."""

PROBE = "P2PNODE_PROBE"
"""This variable makes `attach` describe the script instead of starting a node. It holds a number of optimizer steps.

The script takes these steps alone, writes its description into the folder that `HOME` names, and exits.
"""

PUBLIC = "P2PNODE_PUBLIC_WEIGHTS"
"""This variable is not empty if the command that probes the script was given `--public-weights`."""

START = "P2PNODE_START"
"""This variable holds the file of initial weights that the command which probes the script was given, or is empty."""

SETTINGS = "P2PNODE_SETTINGS"
"""This variable holds a JSON object with each `--setting` of the command that probes the script."""


def home_of_script(named: str | Path | None) -> str | Path | None:
    """Returns the folder of the script's node, or None if it has none.

    A probe, a testnet and a comparison choose it themselves, and must not touch another home that the script names.
    """
    if OWN_MODEL in os.environ:
        return Path(os.environ[HOME]).parents[1]
    if os.environ.keys() & {PROBE, TESTNET}:
        return os.environ[HOME]
    return None if is_alone() else named or os.environ.get(HOME)


def is_alone() -> bool:
    """Returns whether the user has asked for a run without a network, and no command has asked for another."""
    return os.environ.get(ALONE) == "1" and not os.environ.keys() & {PROBE, TESTNET, OWN_MODEL}


@contextmanager
def of_own_run(home: Path, kind: str) -> Iterator[dict[str, str]]:
    """Gives the environment variables with which a script trains this own model for this home.

    Scripts keep their checkpoints below `HOME`, and must neither replace nor resume those of the joint training. So
    that variable names an empty folder, which is deleted afterwards. It has the home's name, and lies two levels below.
    """
    with TemporaryDirectory(prefix=f"{kind}-", dir=home.absolute(), ignore_cleanup_errors=True) as scratch:
        (folder := Path(scratch, home.resolve().name)).mkdir()
        yield {HOME: str(folder), OWN_MODEL: kind}


def of_shared_machine(nodes: int) -> dict[str, str]:
    """Returns the environment variable that limits a script's threads to its share of the machine's cores.

    The machine runs `nodes` scripts. If the user has set the number of threads, that number stays.
    """
    return {THREADS: str(script_threads(nodes))}


def of_shard(index: int, nodes: int, seed: int, alpha: float | None) -> dict[str, str]:
    """Returns the environment variables from which `p2pnode.shard` computes a testnet member's part of the data."""
    return {INDEX: str(index), NODES: str(nodes), SEED: str(seed), ALPHA: "" if alpha is None else str(alpha)}
