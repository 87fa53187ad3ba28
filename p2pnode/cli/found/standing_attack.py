"""Keeps the attack that a machine's settings name from passing unasked into the machine's next network.

`compose.lan.yaml` starts its node with the attack of a line in the file `.env`, and that line outlasts the network.
"""

import os

from p2pnode.config.genesis import Genesis
from p2pnode.config.site.home import Home
from p2pnode.errors import ConfigError
from p2pnode.storage.homes.run_files import genesis_in
from p2pnode.system.files import exists

VARIABLE = "P2PNODE_ATTACK"
"""This variable holds the attack with which a container's node starts. It is empty for an honest node."""


def attack_rows(home: Home, offered: Genesis) -> list[tuple[str, str]]:
    """Returns the row that shows the machine's attack in the offer of the home's first network.

    Raises:
        ConfigError: if the machine has an attack, and the home would leave another network for this one.
    """
    if not (attack := os.environ.get(VARIABLE)):
        return []
    if exists(home.genesis) and genesis_in(home.genesis) != offered:
        raise ConfigError(
            f"{VARIABLE}={attack}: this machine would also attack the new network",
            remedy=f"remove the line {VARIABLE} or ATTACK from the file .env. To attack the new network too, "
            "give the attack again when you start its node",
            code="consent.attack-left-over",
        )
    return [("attack", f"this machine will attack the network with {attack}, as its file .env says")]
