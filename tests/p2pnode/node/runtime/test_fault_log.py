"""What a node records of faults."""

import shlex

from p2pnode.config.changes import next_genesis
from p2pnode.config.identity.keys import NodeKey, SignatureVerifier
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.node.runtime.fault_log import FaultLog
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import FLOAT32, Header, PeerId, SignedHeader, Slot
from tests.loopback import LogBook, found_network
from tests.p2pnode.config.test_changes import change


def test_proof_against_the_node_itself_is_reported_as_a_second_use_of_its_key(tmp_path):
    genesis, homes = found_network(tmp_path, 2)
    log = LogBook()
    keys = SignatureVerifier([bytes.fromhex(member.public_key) for member in genesis.members])
    faults = FaultLog(homes[1], genesis, NodeConfig.load(homes[1].config), keys, log)
    for peer, errors in ((0, 0), (1, 1)):
        faults.record(ReportFault(PeerId(peer), Fault.EQUIVOCATED))
        assert len(log.of("another process signs with this node's key")) == errors


def test_proof_can_be_verified_after_the_network_changed(call, tmp_path):
    genesis, homes = found_network(tmp_path, 5)
    key = NodeKey.load(homes[4].key)

    def signed(digest):
        header = Header(genesis.network, PeerId(4), Slot(7, 0, 0), FLOAT32, 10, digest)
        return SignedHeader(header, key.sign(header.proposal().statement))

    keys = SignatureVerifier([bytes.fromhex(member.public_key) for member in genesis.members])
    faults = FaultLog(homes[0], genesis, NodeConfig.load(homes[0].config), keys, LogBook())
    proof = Equivocation.of(signed(bytes(32)), signed(bytes(31) + b"\x01"))
    save = faults.record(ReportFault(PeerId(4), Fault.EQUIVOCATED, proof))
    save()
    expelled = genesis.members[4].name
    following = next_genesis(genesis, change(genesis, remove=[expelled], f=0), 3)
    following.save(homes[0].genesis)

    def proofs_after_a_restart():
        return FaultLog(homes[0], following, NodeConfig.load(homes[0].config), keys, LogBook()).evidence()

    [before], [after] = faults.evidence(), proofs_after_a_restart()
    assert (before["expelled"], after) == (False, before | {"expelled": True})
    _, *command = shlex.split(after["check"])
    code, out, _ = call(*command)
    assert (code, out.split()[0]) == (0, expelled)
    assert "Remedy: name that network's genesis" in call(*command[:-1], homes[0].genesis)[2]
    homes[0].proof(expelled).write_bytes(homes[0].proof(expelled).read_bytes()[:-1] + b"?")
    assert proofs_after_a_restart() == [], "a damaged file accuses nobody"
