"""The commands of `docs/start/lan.md` work as they stand, on five machines of a LAN. `.ci/containers` runs this test.

`P2PNODE_LINK_CUT_S=60 .ci/containers -k lan -s` cuts the link for a minute, and shows what the machines print.
"""

import os
import re
import time

import pytest

from tests.environments.images import ROOT
from tests.environments.lan import lan, wait_until
from tests.test_docs import tokens

PAGE = ROOT / "docs/start/lan.md"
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


def has_finished(status):
    return status["phase"] == "finished"


@pytest.fixture(scope="module")
def machines(engine):
    with lan(ADDRESSES) as running:
        yield running


@pytest.fixture(scope="module")
def name(machines):
    """The name of the network that the machines have founded."""
    founder, *sites = machines.values()
    return found_network(founder, sites)


@pytest.fixture(scope="module")
def honest(machines, name):
    """The honest machines, after a run in which e attacks, b crashes, c loses its link, and d opens its dashboard."""
    a, b, c, d, e = machines.values()
    e.run(ATTACK)
    d.run(f"echo {OPEN_DASHBOARD} >> .env")
    for starting in [machine.start(UP) for machine in machines.values()]:
        starting.ends()
    status_of(b, lambda status: status["step"] >= 3)
    c.set_link("down")
    b.crash()
    time.sleep(LINK_CUT_S)
    c.set_link("up")
    for machine in (a, b, c, d):
        status_of(machine, has_finished)
    return a, b, c, d


@pytest.mark.usefixtures("name")
def test_each_key_is_on_its_own_machine_only(machines):
    keys = [
        [file.read_bytes() for file in machine.folder.glob("storage/volumes/**/key.pem")]
        for machine in machines.values()
    ]
    assert [len(found) for found in keys] == [1] * len(machines)
    assert len({key for (key,) in keys}) == len(machines)


def test_only_its_own_machine_opens_a_dashboard_unless_the_site_says_otherwise(honest):
    a, b, _, d = honest
    closed, opened = (DASHBOARD.replace("localhost", machine.address) for machine in (a, d))
    assert "Connection refused" in b.get(f"{closed}/status")
    assert b.get(f"{opened}/status")["name"] == "d"
    for machine, url in ((a, DASHBOARD), (b, opened)):
        assert "421" in machine.get(f"{url}/status", "rebound.example")


def test_honest_machines_hold_one_model_and_a_proof_also_after_a_reboot(machines, name, honest):
    a, _, c, _ = honest
    a.cut_power()
    a.boot()
    status_of(a, has_finished)
    for machine, typed in [(one, one.start(WATCH + TAKE * (one in (a, c)))) for one in honest]:
        assert "e equivocated" in shown(machine, typed.ends())
        assert machine.get(f"{DASHBOARD}/history")["measured"][-1]["accuracy"] > 0.9
    assert len({(machine.clone / "export/model.safetensors").read_bytes() for machine in (a, c)}) == 1
    verify = "p2pnode verify-model /home/node/export/model.safetensors --genesis /home/node/genesis.json"
    verified = shown(c, c.run(f"docker compose -f compose.lan.yaml exec node {verify}"))
    assert f"of network {name}\nsigned   by 4 of 5 members: a, b, c, d" in verified
    assert [machine.container()["RestartCount"] for machine in machines.values()] == [0, 1, 0, 0, 0]


@pytest.mark.usefixtures("honest")
def test_machine_that_stops_its_node_keeps_its_home(machines):
    machine = machines["e"]
    machine.run(DOWN)
    assert machine.podman("ps", "--all", "--quiet") == ""
    assert machine.podman("volume", "ls", "--quiet").split() == ["p2pnode-lan_home"]
