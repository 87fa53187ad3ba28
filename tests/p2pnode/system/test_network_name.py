"""People see a network by one name, whatever command they run."""

import re

import pytest

from p2pnode.config.genesis import Genesis
from p2pnode.system.network_name import abridged_name, network_name
from tests.loopback import free_ports

pytestmark = pytest.mark.long


def test_name_stays_the_one_that_sites_have_compared():
    network = bytes(range(32))
    assert network_name(network) == network_name(network.hex()) == "aaaqe-ayeau-daoca-jbifq-ydiob"
    assert abridged_name(network) == "aaaqe-…"


def test_commands_show_the_name_and_no_beginning_of_the_hash(call, forks, tmp_path):
    home, model = tmp_path / "net/a", tmp_path / "model.safetensors"
    address = f"--address=a=127.0.0.1:{free_ports(1)[0]}"
    shown = [call("init", home.parent, address, "--recipe=consensus", "--steps=1")[1]]
    with forks.within(tmp_path) as start:
        start("run", home).ends()
    assert call("export", home, model)[0] == 0
    verify = ("verify-model", model, "--genesis", home / "genesis.json")
    commands = [("genesis", "show", home), ("doctor", home), ("runs", home), ("members", "show", home), verify]
    shown += [call(*command)[1] for command in commands]
    network = Genesis.load(home / "genesis.json").network
    for text in shown:
        assert network_name(network) in text or abridged_name(network) in text
        assert network.hex()[:8] not in re.sub(r"(?m)^hash .*", "", text)
