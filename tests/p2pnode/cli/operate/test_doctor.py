import asyncio
import json
import socket
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from p2pnode.cli.operate import doctor
from p2pnode.cli.operate.doctor import examine
from p2pnode.config.identity import keys
from p2pnode.config.site.home import Home, load_member
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.network import mesh
from p2pnode.network.diagnosis import probe
from p2pnode.network.health import liveness
from p2pnode.network.mesh import Mesh
from p2pnode.network.versions import WireVersions
from p2pnode.storage.checkpoint import Checkpoint, save_checkpoint
from p2pnode.storage.vector_store import Admission
from p2pnode.system.network_name import network_name
from tests.loopback import LogBook, found_network, free_ports, until
from tests.p2pnode.node.rounds.certified.test_closing import certifying

pytestmark = pytest.mark.long


@pytest.fixture
def network(tmp_path):
    return found_network(tmp_path / "net", 5, 1)


def examined(home):
    return examine(home, patience_s=5.0)


def bad(findings):
    return {finding.check: finding.message for finding in findings if finding.verdict == "bad"}


def tree(folder):
    return {path: path.read_bytes() if path.is_file() else None for path in sorted(folder.rglob("*"))}


def test_valid_home_passes_and_is_not_changed(network):
    genesis, homes = network
    before = tree(homes[0].path)
    findings = examined(homes[0])
    assert tree(homes[0].path) == before
    assert bad(findings) == {}
    found = {finding.check: finding for finding in findings}
    assert network_name(genesis.network) in found["genesis"].message
    assert found["task"].message == "4,810 parameters"
    for peer in range(1, 5):
        assert found[f"peer node{peer}"].verdict == "note"
        assert "Connection refused" in found[f"peer node{peer}"].message
    assert "when 3 are connected" in found["peers"].message


def edit(path, old, new):
    text = path.read_text()
    assert old in text
    path.write_text(text.replace(old, new))


def another_genesis(home, tmp_path):
    other, _ = found_network(tmp_path / "other", 5, 1)
    other.save(home.genesis)


def beyond_the_theorem(home, tmp_path):
    charter = json.loads(home.genesis.read_text())
    home.genesis.write_text(json.dumps({**charter, "f": 2}))


def in_use(home, tmp_path):
    host, port = NodeConfig.load(home.config).listen.split(":")
    return socket.create_server((host, int(port)))


FAULTS = {
    "no home": (lambda home, _: home.path.rename(home.path.with_name("away")), "home", "p2pnode keygen"),
    "no key": (lambda home, _: home.key.unlink(), "key", "p2pnode keygen"),
    "key readable by others": (lambda home, _: home.key.chmod(0o644), "key file", "chmod 600"),
    "misspelt setting": (lambda home, _: edit(home.config, "listen", "lissen"), "settings", "write listen"),
    "no genesis": (lambda home, _: home.genesis.unlink(), "genesis", "make one with"),
    "f beyond the theorem": (beyond_the_theorem, "genesis", "use n ≥ 9 nodes"),
    "genesis of another network": (another_genesis, "member", "copy the right one"),
    "unknown member name": (lambda home, _: edit(home.config, "node0", "nobody"), "member", "correct the name"),
    "damaged journal": (lambda home, _: home.journal.write_bytes(b"\0" * 40), "journal", "Remedy"),
    "no journal": (lambda home, _: home.journal.unlink(), "journal", "Remedy"),
    "used port": (in_use, "ports", "change `listen`"),
    "missing GPU": (
        lambda home, _: edit(home.config, 'device = "cpu"', 'device = "cuda:9"'),
        "device",
        "choose one of",
    ),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_each_problem_is_found_with_its_remedy(network, tmp_path, fault):
    plant, check, remedy = FAULTS[fault]
    home = network[1][0]
    held = plant(home, tmp_path)
    try:
        found = bad(examined(home))
    finally:
        if isinstance(held, socket.socket):
            held.close()
    assert set(found) == {check}
    assert remedy in found[check]


def test_damaged_file_that_only_the_gate_reads_is_found(network):
    home = network[1][0]
    home.privacy.write_text("{", encoding="utf-8")
    assert set(bad(examined(home))) == {"history"}


def test_missing_data_is_found(tmp_path):
    genesis, homes = found_network(tmp_path, 5, 1, data_dir=str(tmp_path / "nowhere"))
    training = genesis.training.model_copy(update={"task": "mnist"})
    genesis.model_copy(update={"training": training}).save(homes[0].genesis)
    assert "nowhere" in bad(examined(homes[0]))["task"]


@pytest.mark.parametrize(("what", "check"), [("disk", "disk"), ("descriptors", "limits")])
def test_too_few_resources_are_found(network, monkeypatch, what, check):
    if what == "disk":
        monkeypatch.setattr(doctor.shutil, "disk_usage", lambda _: SimpleNamespace(free=1000))
    else:
        monkeypatch.setattr(doctor.resource, "getrlimit", lambda _: (70, 70))
    assert "Remedy" in bad(examined(network[1][0]))[check]


def test_reliable_broadcast_needs_disk_for_peers_vectors(tmp_path, monkeypatch):
    free = SimpleNamespace(free=doctor._DISK_SPARE_BYTES + 4 * 4810 * (4 + 5 + 4 * 4) - 1)
    monkeypatch.setattr(doctor.shutil, "disk_usage", lambda _: free)
    for name, broadcast in (("echoed", "signed-echo"), ("total", "reliable")):
        (tmp_path / name).mkdir()
        _, homes = found_network(tmp_path / name, 5, 1, recipe={"name": "trimmed", "broadcast": broadcast})
        assert ("disk" in bad(examined(homes[0]))) == (broadcast == "reliable")


def test_closing_round_needs_disk_for_the_models_of_all_members(network, monkeypatch):
    free = SimpleNamespace(free=doctor._DISK_SPARE_BYTES + 4 * 4810 * (4 + 5))
    monkeypatch.setattr(doctor.shutil, "disk_usage", lambda _: free)
    assert "disk" not in bad(examined(network[1][0]))
    certifying(network[1])
    assert "disk" in bad(examined(network[1][0]))


def test_damaged_checkpoint_is_only_a_note(network):
    genesis, homes = network
    save_checkpoint(homes[0].checkpoint, genesis.network, Checkpoint(7, {}))
    found = {finding.check: finding for finding in examined(homes[0])}
    assert (found["checkpoint"].verdict, found["checkpoint"].message) == ("good", "of step 7")
    data = bytearray(homes[0].checkpoint.read_bytes())
    data[len(data) // 2] ^= 1
    homes[0].checkpoint.write_bytes(data)
    found = {finding.check: finding for finding in examined(homes[0])}
    assert found["checkpoint"].verdict == "note"
    assert "restarts from the first model" in found["checkpoint"].message


def test_running_nodes_port_is_not_a_problem(network):
    home = network[1][0]
    with home.lock(), in_use(home, None):
        findings = examined(home)
        assert bad(findings) == {}
        assert "its node runs as process" in findings[0].message
        assert Home(home.path).lock_owner_pid() is not None
    assert home.lock_owner_pid() is None


class Peer:
    """A mesh without a node."""

    def __init__(self, genesis, home):
        self.config = NodeConfig.load(home.config)
        me, _ = load_member(home, genesis, self.config.name)
        self.mesh = Mesh(me, home, genesis, self.config, self, LogBook())

    def received(self, peer, message): ...
    def vector(self, peer, digest, vector): ...
    def retransmission_needed(self, peer, digest): ...
    def connected(self, peer): ...
    def disconnected(self, peer, reason): ...
    def in_other_network(self, peer, network): ...
    def last_vouch(self, network): ...
    def decision_after(self, network): ...

    def admit_vector(self, peer, slot, digest, nbytes):
        return Admission.REFUSE

    def is_allowed(self, peer):
        return True


@asynccontextmanager
async def running(genesis, *homes):
    peers = [Peer(genesis, home) for home in homes]
    for peer in peers:
        await peer.mesh.start()
    try:
        yield peers
    finally:
        for peer in peers:
            await peer.mesh.stop()


def test_reachable_peers_and_clock_differences_are_reported(network, monkeypatch):
    genesis, homes = network

    async def work():
        async with running(genesis, homes[1], homes[4]):
            return await asyncio.to_thread(examined, homes[2])

    found = {finding.check: finding for finding in asyncio.run(work())}
    assert [found[f"peer node{peer}"].verdict for peer in (0, 1, 3, 4)] == ["note", "good", "note", "good"]
    assert found["peers"].message.startswith("2 reached")
    monkeypatch.setattr(probe, "time", SimpleNamespace(time=lambda: 1e9))
    found = {finding.check: finding for finding in asyncio.run(work())}
    assert found["peer node1"].verdict == "note"
    assert "NTP" in found["peer node1"].message


def test_closed_own_port_and_pairs_that_cannot_connect_are_named(network, monkeypatch):
    monkeypatch.setattr(liveness, "HEARTBEAT_S", 0.02)
    monkeypatch.setattr(mesh, "_DEAD_LINKS_EVERY_S", 0.02)
    genesis, homes = network
    for index, port in zip((2, 3, 4), free_ports(3), strict=True):
        edit(homes[index].config, genesis.members[index].address, f"127.0.0.1:{port}")

    async def work():
        async with running(genesis, homes[1], homes[3], homes[4]) as peers:
            await until(lambda: peers[0].mesh._connectivity().apart, "the heartbeats")
            return [await asyncio.to_thread(examined, homes[index]) for index in (0, 2)]

    reachable, closed = (
        [
            (one.verdict, one.message[:15] if one.check == "pairs" else "")
            for one in found
            if one.check in ("address", "pairs")
        ]
        for found in asyncio.run(work())
    )
    assert reachable == [("good", ""), ("note", "node3 and node4")]
    assert closed == [("note", ""), ("note", "node3 and node4"), ("bad", "node2 and node3"), ("bad", "node2 and node4")]


def test_wrong_peer_and_other_genesis_are_reported(network, tmp_path):
    genesis, homes = network
    swapped = list(genesis.members)
    swapped[1], swapped[4] = (
        swapped[1].model_copy(update={"address": swapped[4].address}),
        swapped[4].model_copy(update={"address": swapped[1].address}),
    )
    taken = {member.address for member in genesis.members}
    drawn = (found_network(tmp_path / f"other{attempt}", 5, 1) for attempt in range(20))  # ports may be drawn again
    foreign, foreign_homes = next(one for one in drawn if taken.isdisjoint(m.address for m in one[0].members))
    strange = genesis.members[3].model_copy(update={"address": foreign.members[0].address})
    swapped[3] = strange
    genesis.model_copy(update={"members": tuple(swapped)}).save(homes[0].genesis)

    async def work():
        async with running(genesis, homes[1], homes[4]), running(foreign, foreign_homes[0]):
            return await asyncio.to_thread(examined, homes[0])

    found = bad(asyncio.run(work()))
    assert set(found) == {"peer node1", "peer node3", "peer node4"}
    assert "node4 answers" in found["peer node1"]
    assert "same genesis" in found["peer node3"]


def test_peer_with_another_genesis_of_the_same_members_is_reported(network):
    genesis, homes = network
    changed = genesis.model_copy(update={"seed": genesis.seed + 1})

    async def work():
        async with running(changed, homes[1]), running(genesis, homes[2]):
            return await asyncio.to_thread(examined, homes[0])

    found = bad(asyncio.run(work()))
    assert set(found) == {"peer node1"}
    theirs, ours = network_name(changed.network), network_name(genesis.network)
    assert f"in network {theirs}, this node in {ours}" in found["peer node1"]


def test_peer_without_a_common_wire_version_is_reported(network, monkeypatch):
    genesis, homes = network
    monkeypatch.setattr(mesh, "WIRE_VERSIONS", WireVersions(10, 10))

    async def work():
        async with running(genesis, homes[1]):
            return await asyncio.to_thread(examined, homes[0])

    found = bad(asyncio.run(work()))
    assert set(found) == {"peer node1"}
    assert "the peer has wire version 10, this node 9," in found["peer node1"]
    assert found["peer node1"].endswith("Remedy: upgrade p2pnode on this node")


def test_encrypted_key_needs_the_passphrase(network, monkeypatch):
    monkeypatch.setattr(keys, "SEAL_MEMORY_BYTES", 8192)
    home = network[1][0]
    keys.NodeKey.load(home.key).resave(home.key, b"right")
    assert bad(examine(home, 0.2, lambda: b"right")) == {}
    assert "wrong passphrase" in bad(examine(home, 0.2, lambda: b"wrong"))["key"]


def test_error_of_the_users_data_is_a_finding_with_its_notes(tmp_path, monkeypatch):
    def unreadable(*_, **__):
        (error := ValueError("corrupt record")).add_note("p2pnode was reading sample 137")
        raise error

    monkeypatch.setattr("p2pnode.cli.operate.doctor.site_task", unreadable)
    assert "sample 137" in bad(examined(found_network(tmp_path, 1)[1][0]))["task"]
