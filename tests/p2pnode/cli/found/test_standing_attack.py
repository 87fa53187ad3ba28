"""An attack in a machine's settings is shown before its first network, and passes into no later one."""

import os

import pytest

from p2pnode.cli.found.standing_attack import VARIABLE
from tests.consortium import invitations, short_names
from tests.loopback import free_ports

pytestmark = pytest.mark.long


def test_every_command_that_enters_a_network_shows_or_refuses_the_attack(forks, tmp_path):
    attacking = os.environ | {VARIABLE: "alie"}
    invite = "invite", "a", "--site=b", f"--address=127.0.0.1:{free_ports(1)[0]}"
    with forks.within(tmp_path) as start:

        def refused(*words):
            before = {file: file.read_bytes() for file in tmp_path.glob("?/genesis.json")}
            assert "would also attack the new network" in start(*words, environment=attacking).ends(2).err
            assert {file: file.read_bytes() for file in before} == before

        inviting = start(*invite, "--steps=2", environment=attacking)
        joining = start("join", invitations(inviting)["b"], "--yes", environment=attacking)
        (name,) = short_names(inviting, joining)
        assert all("this machine will attack the network with alie" in one.err for one in (inviting, joining))
        assert short_names(start(*invite, "--steps=2", environment=attacking)) == {name}, (
            "a repeated command changes nothing"
        )

        refused(*invite, "--steps=3")
        refused("next", "propose", "a", "--steps=3")
        proposing = start("next", "propose", "a", "--steps=3")
        refused("next", "approve", "b", "--yes")
        assert short_names(proposing, start("next", "approve", "b", "--yes")) != {name}
        refused("join", invitations(start(*invite, "--steps=4"))["b"], "--yes")
