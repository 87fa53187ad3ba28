import asyncio
import ssl
import subprocess
from ipaddress import ip_address
from pathlib import Path

import pytest

from p2pnode.cli.operate.doctor import examine
from p2pnode.cli.operate.doctor_network import judge
from p2pnode.config.relay_url import RelayUrl
from p2pnode.config.settings import split_address
from p2pnode.config.site.home import Home
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.monitoring.situation.state import PeerState, RunState, Situation
from p2pnode.network.diagnosis.probe import ProbeResult
from p2pnode.network.diagnosis.survey import Survey
from p2pnode.network.health.connectivity import Connectivity
from p2pnode.network.listener import listen
from p2pnode.network.own_address import ForeignAddress
from p2pnode.network.relay.failures import Cause, Failure, Way
from p2pnode.network.relay.server import Relay
from p2pnode.node.membership.network_creation import MemberSpec, build_genesis, create_network
from tests.loopback import found_network, free_ports

pytestmark = pytest.mark.long


VALUES = {
    "f": 1,
    "recipe": {"name": "consensus"},
    "training": {"steps": 5, "local_batch": 8, "momentum": 0.0, "lr": 0.1},
}
RELAY = RelayUrl("192.0.2.9:443", "T" * 22)
OF_B = RelayUrl("192.0.2.2:7000", "T" * 22)


def judged(places, causes, run=RunState.WAITING, **seen):
    """The findings at `a`, by verdict. A cause of None is an answer."""
    specs = [
        MemberSpec(name, None, {}, relays=(place.text,))
        if isinstance(place, RelayUrl)
        else MemberSpec(name, place or f"192.0.2.{i + 1}:7000", {})
        for i, (name, place) in enumerate(zip("abcd", places, strict=True))
    ]
    answers = {}
    for peer, cause in enumerate(causes, 1):
        way = Way(places[peer].address, places[peer]) if specs[peer].relays else Way(specs[peer].address)
        failed = cause and ProbeResult(None, failures=(Failure(way, cause, "it fails"),))
        answers[peer] = failed or ProbeResult(peer, way=way)
    config = NodeConfig(name="a", listen="0.0.0.0:7000")
    known = Situation(run, {name: PeerState(name) for name in "bcd"}, 1)
    found = judge(build_genesis(specs, VALUES)[0], config, Survey(0, answers, **seen), known)
    return {
        verdict: "\n".join(f"{one.check}: {one.message}" for one in found if one.verdict == verdict)
        for verdict in ("good", "note", "bad")
    }


DIRECT, SILENT, CLOSED = [None] * 4, Cause.SILENT, Cause.CLOSED


@pytest.mark.parametrize(
    ("causes", "own_trouble", "can"),
    [
        ([CLOSED] * 3, None, True),  # nobody has started
        ([None, SILENT, SILENT], None, True),  # two open ports
        ([None, None, SILENT], "no answer", True),
        ([SILENT] * 3, None, False),  # one open port, this site's
        ([None, SILENT, SILENT], "no answer", False),  # one open port, another site's
        ([SILENT] * 3, "no answer", False),
    ],
)
def test_node_can_take_part_only_if_a_quorum_with_it_can_link(causes, own_trouble, can):
    found = judged(DIRECT, causes, own_trouble=own_trouble)
    assert found["bad"].startswith("quorum: a step needs 3 members") if not can else not found["bad"]
    assert ("open the port" in found["note"]) == (SILENT in causes)


def test_peers_that_dialled_this_node_count_unless_they_lack_links_to_each_other():
    linked = judged(DIRECT, [SILENT] * 3, views={0: Connectivity.of({1: (), 2: (), 3: ()})})
    assert not linked["bad"]
    assert "0 reached" not in linked["note"]
    star = judged(DIRECT, [SILENT] * 3, views={0: Connectivity.of({1: (2, 3), 2: (1, 3), 3: (1, 2)})})
    assert star["bad"].startswith("quorum")
    assert "b and c both run, but have no link" in star["note"]


def test_site_without_a_route_out_is_told_to_set_a_proxy():
    found = judged(DIRECT, [Cause.PROXY_NEEDED] * 3)
    assert "HTTPS_PROXY" in found["bad"]


def test_loopback_address_is_a_fault_only_among_remote_ones():
    assert "address: 127.0.0.1:7000 is a loopback" in judged(["127.0.0.1:7000", *DIRECT[1:]], [CLOSED] * 3)["bad"]
    assert "peer b: localhost:1 is a loopback" in judged([None, "localhost:1", None, None], [CLOSED] * 3)["bad"]
    assert not judged([f"127.0.0.1:{port}" for port in range(1, 5)], [CLOSED] * 3)["bad"]


def test_relay_that_is_down_is_a_fault_unless_its_member_has_not_started():
    up = judged([RELAY] * 4, [Cause.ABSENT] * 3, relays={RELAY: None})
    assert not up["bad"]
    assert "training stops without the relay at 192.0.2.9:443" in up["note"]
    down = judged([RELAY] * 4, [CLOSED] * 3, relays={RELAY: Failure(Way(RELAY.address, RELAY), CLOSED, "refused")})
    assert "relay: relay ws://192.0.2.9:443: refused" in down["bad"]
    stopped = {OF_B: Failure(Way(OF_B.address, OF_B), CLOSED, "refused")}
    assert not judged([OF_B, None, OF_B, OF_B], [CLOSED] * 3, relays=stopped)["bad"]
    assert judged([OF_B, None, OF_B, OF_B], [None, CLOSED, CLOSED], relays=stopped)["bad"]


def bad_checks(home):
    return {one.check: one.message for one in examine(home, 5.0) if one.verdict == "bad"}


def test_firewall_that_inspects_tls_is_named(tmp_path):
    genesis, homes = found_network(tmp_path / "net", 2, training={"task": "regression"})
    new = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=firewall -keyout key -out certificate"
    subprocess.run(["openssl", *new.split()], cwd=tmp_path, check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "certificate", tmp_path / "key")

    async def work():
        place = split_address(genesis.members[1].address)
        async with await asyncio.get_running_loop().create_server(asyncio.Protocol, *place, ssl=tls):
            return await asyncio.to_thread(bad_checks, homes[0])

    message = asyncio.run(work())["peer node1"]
    assert "inspects TLS" in message
    assert "genesis" not in message


@pytest.mark.parametrize("token", ["T" * 22, "W" * 22])
def test_relay_that_refuses_the_token_is_named(tmp_path, token):
    url = RelayUrl(f"127.0.0.1:{free_ports(1)[0]}", token)
    values = VALUES | {"training": VALUES["training"] | {"task": "regression", "local_batch": 1}}
    create_network(tmp_path, [MemberSpec(name, None, {}, relays=(url.text,)) for name in "abcd"], values)

    async def work():
        serving = asyncio.create_task(Relay("T" * 22).serve(listen(url.address)))
        try:
            return await asyncio.to_thread(bad_checks, Home(tmp_path / "a"))
        finally:
            serving.cancel()

    found = asyncio.run(work())
    assert "refuses the token" in found["relay"] if token[0] == "W" else not found
    assert token not in str(found)


@pytest.mark.parametrize("run", [RunState.TRAINING, RunState.FINISHED])
def test_lost_address_is_named_with_its_command_also_between_two_runs(run):
    lacked = ForeignAddress("192.0.2.1:7000", ip_address("192.0.2.21"))
    found = judged(DIRECT, [None] * 3, run, own_trouble="no answer", lacked=lacked, home=Path("/my home"))
    assert "this machine has 192.0.2.21" in found["note"]
    assert "`p2pnode members address '/my home' a=192.0.2.21:7000`" in found["note"]


@pytest.mark.parametrize("views", [{}, {0: Connectivity(linked=(1, 2), apart=())}])
def test_silent_peer_may_have_moved_and_one_that_has_not_started_has_not(views):
    note = judged(DIRECT, [None, SILENT, CLOSED], views=views, home=Path("a"))["note"]
    assert [name for name in "bcd" if f"`p2pnode members address a {name}=HOST:PORT`" in note] == ["c"]
