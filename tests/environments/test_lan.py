"""The commands of `docs/how-to/lan.md` work as they stand, on five machines of a LAN. `.ci/containers` runs this test.

`P2PNODE_LINK_CUT_S=60 .ci/containers -k lan -s` cuts the link for a minute, and shows what the machines print.
"""

import os
import re
import time

import pytest

from tests.environments.images import ROOT
from tests.environments.lan import lan, wait_until
from tests.test_docs import tokens

PAGE = ROOT / "docs/how-to/lan.md"
INVITE, ATTACK, UP, WATCH, TAKE, DOWN = (one.content for one in tokens(PAGE) if one.info == "sh")
(JOIN,) = (one.content for one in tokens(PAGE) if one.info == "console")
(OPEN_DASHBOARD,) = re.findall(r"`(ADMIN=\S+)`", PAGE.read_text())
(DASHBOARD,) = re.findall(r"`(http://localhost:\d+)`", PAGE.read_text())

ADDRESSES = dict(re.findall(r"(\w)(?:=| --address )([\d.]+):", INVITE))
LINK_CUT_S = float(os.environ.get("P2PNODE_LINK_CUT_S", "1"))


def shown(machine, text):
    print(f"==== {machine.name}\n{text}")
    return text


def status_of(machine, wanted):
    """Returns the status of the machine's dashboard, once it is as wanted."""

    def found():
        status = machine.get(f"{DASHBOARD}/status")
        return status if isinstance(status, dict) and wanted(status) else None

    return wait_until(found, lambda: machine.podman("logs", machine.container()["Id"]))


def found_network(founder, sites):
    """Every site pastes its line, and agrees at its terminal."""
    inviting = founder.start(INVITE)
    inviting.shows("waiting")
    lines = re.findall(r"(?m)^  (docker .*)$", inviting.text)
    assert JOIN.strip("$ \n") == re.sub(r"(?<=p2pnode1_b_)\w+", "…", lines[0])
    joining = [site.start(line, {"Do you agree?": "y"}) for site, line in zip(sites, lines, strict=True)]
    for one in joining:
        one.shows("Do you agree?")
    texts = [shown(machine, one.ends()) for machine, one in zip((founder, *sites), (inviting, *joining), strict=True)]
    for text in texts:
        assert re.search(r"(?m)^next +(.*\n)", text)[1] == UP
        assert dict(re.findall(r"(?m)^(?:sites)? +(\w)  ([\d.]+):", text)) == ADDRESSES
    (name,) = {re.search(r"(?m)^name +(\S+)", text)[1] for text in texts}
    return name


@pytest.mark.usefixtures("engine")
def test_five_machines_learn_through_an_attack_a_crash_a_cut_link_and_a_reboot():
    with lan(ADDRESSES) as machines:
        a, b, c, d, e = machines.values()
        honest = [a, b, c, d]
        name = found_network(a, [b, c, d, e])
        e.run(ATTACK)
        d.run(f"echo {OPEN_DASHBOARD} >> .env")
        for starting in [machine.start(UP) for machine in machines.values()]:
            starting.ends()

        status_of(b, lambda status: status["step"] >= 3)
        c.set_link("down")
        b.crash()
        time.sleep(LINK_CUT_S)
        c.set_link("up")
        for machine in honest:
            status_of(machine, lambda status: status["phase"] == "finished")

        port = DASHBOARD.rpartition(":")[2]
        assert "Connection refused" in b.get(f"http://{a.address}:{port}/status")
        assert b.get(f"http://{d.address}:{port}/status")["name"] == "d"
        for machine, url in ((a, DASHBOARD), (b, f"http://{d.address}:{port}")):
            assert "421" in machine.get(f"{url}/status", "rebound.example")

        a.cut_power()
        a.boot()
        status_of(a, lambda status: status["phase"] == "finished")
        for machine, typed in [(one, one.start(WATCH + TAKE)) for one in honest]:
            assert "e equivocated" in shown(machine, typed.ends())
            assert machine.get(f"{DASHBOARD}/history")["measured"][-1]["accuracy"] > 0.9
        assert len({(machine.clone / "export/model.safetensors").read_bytes() for machine in honest}) == 1
        verify = "docker compose -f compose.lan.yaml exec node p2pnode verify-model /home/node/export/model.safetensors"
        assert f"of network {name}" in shown(c, c.run(f"{verify} --genesis /home/node/genesis.json"))
        assert [machine.container()["RestartCount"] for machine in machines.values()] == [0, 1, 0, 0, 0]

        d.run(DOWN)
        assert d.podman("ps", "--all", "--quiet") == ""
        assert d.podman("volume", "ls", "--quiet").split() == ["p2pnode-lan_home"]
