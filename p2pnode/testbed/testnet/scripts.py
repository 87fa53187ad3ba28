"""Members of a testnet that are copies of the user's script."""

import asyncio
import json
import os
import subprocess
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import starmap
from pathlib import Path

from p2pnode.config.genesis import Genesis
from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.loop import environment
from p2pnode.monitoring.log import events_in, finding_of, read_log
from p2pnode.node.final_weights.own_runs import own_runs_due
from p2pnode.testbed.attacks.registry import ASCENT, BACKDOORS, ON_FALSE_LABELS, ON_THE_DATA, parse
from p2pnode.testbed.testnet.placement import script_variables
from p2pnode.testbed.testnet.provider import NodeView, StartOrder, free_ports

BYZANTINE = "p2pnode.testbed.attacks.byzantine_node:byzantine"
"""The name by which a script's node imports the function that makes it Byzantine, if its member has attacks."""


def require_no_attack_on_data(attacks: Iterable[str]) -> None:
    """Raise `ConfigError` for an attack that needs the script's samples."""
    for attack in attacks:
        parsed = parse(attack)
        chooses_samples = parsed.aim is not None and parsed.aim.chooses_samples
        if chooses_samples or parsed.name in ON_THE_DATA.union(ON_FALSE_LABELS, BACKDOORS, [ASCENT]):
            raise ConfigError(
                f"--attack {attack}: it changes the data, which only the script sees",
                remedy="choose another, such as climb, which trains on the script's own data; or let the script "
                f"corrupt its data for some {environment.INDEX}",
                code="attack.needs-script-data",
            )


def script_order(
    command: Sequence[str],
    order: StartOrder,
    index: int,
    genesis: Genesis,
    devices: Sequence[str] = (),
    left_out: str | None = None,
) -> StartOrder:
    """The fork server's order that runs the script in place of this node. The nodes are dealt among `devices`.

    `left_out` is the site that the node's present run leaves out.
    """
    instructions = {"attacks": order["attacks"], "liars": order["liars"]}
    variables = {
        **({environment.LEFT_OUT: left_out or ""} if genesis.leave_one_out else {}),
        **_variables(Path(order["home"]), index, genesis, devices),
        environment.TESTNET: json.dumps({**instructions, "byzantine": BYZANTINE}),
        environment.TENSORBOARD: order["tensorboard"] or "",
    }
    return {**order, "command": list(command), "variables": variables}


def _variables(home: Path, index: int, genesis: Genesis, devices: Sequence[str]) -> dict[str, str]:
    """Returns the environment variables that give a member's script its home, its data and its share of the machine."""
    nodes, [port] = len(genesis.members), free_ports(1)
    return {
        **environment.of_shard(index, nodes, genesis.seed, genesis.training.alpha),
        environment.HOME: str(home.absolute()),
        **environment.of_shared_machine(nodes),
        **script_variables(devices, index),
        "PET_MASTER_PORT": str(port),  # else the torchruns of all members would meet at one port
        "PYTHONUNBUFFERED": "1",
    }


async def compare_scripts(
    command: Sequence[str], nodes: Sequence[NodeView], genesis: Genesis, devices: Sequence[str]
) -> None:
    """Lets each honest member's script train the site's own models, and reads the results again.

    Raises:
        P2PNodeError: A script has failed.
    """

    async def train(index: int, node: NodeView) -> int:
        for kind in own_runs_due(node.home):
            with node.home.output.open("ab") as output, environment.of_own_run(node.home.path, kind) as own:
                variables = os.environ | _variables(node.home.path, index, genesis, devices) | own
                script = await asyncio.create_subprocess_exec(
                    *command, env=variables, stdin=subprocess.DEVNULL, stdout=output, stderr=output
                )
                try:
                    if code := await script.wait():
                        return code
                finally:
                    with suppress(ProcessLookupError):
                        script.terminate()
        node.read_result()
        return 0

    honest = [(index, node) for index, node in enumerate(nodes) if node.honest]
    for (_, node), code in zip(honest, await asyncio.gather(*starmap(train, honest)), strict=True):
        if code:
            raise P2PNodeError(
                f"--compare: the script of {node.name} has failed without the network, and with an empty folder as "
                f"{environment.HOME}",
                remedy=f"see {node.home.output}",
                code="compare.script-failed",
            )


def script_notes(nodes: Iterable[NodeView]) -> list[str]:
    """The nodes' warnings about their script, each once. In a testnet, nobody sees the script's terminal."""
    names: dict[str, list[str]] = {}
    for node in nodes:
        lines = (line for line in events_in(read_log(node.home.log)) if line.get("event") == "not as set up")
        for reason in dict.fromkeys(one.message for one in filter(None, map(finding_of, lines))):
            names.setdefault(reason, []).append(node.name)
    return [f"{', '.join(each)}: {reason}" for reason, each in names.items()]
