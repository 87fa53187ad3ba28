"""Under shared noise, f falls only for a proven equivocator. Otherwise each site is told, and its policy may refuse."""

import json
from contextlib import nullcontext
from itertools import combinations

import pytest

from p2pnode.config.changes import ChangeDocument, applies, expulsion, next_genesis
from p2pnode.config.identity.keys import NodeKey, SignatureVerifier
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.findings import Refusal
from p2pnode.node.admission import admit
from p2pnode.node.membership.decisions import enter, successor
from p2pnode.node.membership.equivocators import equivocators
from p2pnode.node.membership.owner import Owner
from p2pnode.node.runtime.build import open_run
from p2pnode.node.runtime.fault_log import FaultLog
from p2pnode.protocols.change import Change, Decision
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import FLOAT32, Header, SignedHeader, Slot
from p2pnode.protocols.votes import commit
from p2pnode.storage.homes.run_changes import take_up
from p2pnode.storage.proposals import Proposal, Proposals, approve, approved, save_proposals
from p2pnode.storage.signer import DurableSigner
from tests.loopback import LogBook, found_network
from tests.raising import raises

MASKS = {"name": "consensus", "secure_aggregation": True}
NOISE = {"task": "digits", "privacy": 8.0, "noise_multiplier": 2.0, "momentum": 0.0, "clip": 0.2}


class Consortium:
    """Real homes and keys, without running nodes. `home` is that of node0, which approves nothing by itself."""

    def __init__(self, folder, n=5, f=1, shared=False, **settings):
        recipe, training = MASKS | {"shared_noise": shared}, NOISE if shared else None
        self.genesis, homes = found_network(folder, n, f, steps=50, recipe=recipe, training=training, **settings)
        self.home, self.keys = homes[0], {home.path.name: NodeKey.load(home.key) for home in homes}
        take_up(self.home, self.genesis)

    def change(self, **values):
        return ChangeDocument(network=self.genesis.network.hex(), **values)

    def decision(self, document):
        change, members = Change(document.encoded, self.genesis.first_step + 1), self.genesis.members
        statement = commit(self.genesis.network, 0, change.digest).statement
        signatures = tuple((peer, self.keys[member.name].sign(statement)) for peer, member in enumerate(members))
        return Decision(0, change, signatures)

    def follow(self, document):
        """Returns the notes with which the home enters the network after this change."""
        self.genesis = enter(self.home, self.genesis, self.decision(document))
        return admit(self.home, NodeConfig.load(self.home.config), self.genesis)

    def sign(self):
        """The node takes part in the network's first step."""
        signer = DurableSigner(self.keys["node0"], self.home.journal, self.genesis.network)
        signer.sign(Header(self.genesis.network, 0, Slot(self.genesis.first_step), FLOAT32, 1, bytes(32)).proposal())
        signer.flush()
        signer.close()

    def convict(self, name, signer=None):
        genesis = self.genesis
        peer = [member.name for member in genesis.members].index(name)
        headers = [Header(genesis.network, peer, Slot(0), FLOAT32, 1, bytes([byte]) * 32) for byte in (0, 1)]
        signed = [SignedHeader(one, self.keys[signer or name].sign(one.proposal().statement)) for one in headers]
        keys = SignatureVerifier([bytes.fromhex(member.public_key) for member in genesis.members])
        faults = FaultLog(self.home, genesis, NodeConfig.load(self.home.config), keys, LogBook())
        faults.record(ReportFault(peer, Fault.EQUIVOCATED, Equivocation.of(*signed)))()


def codes_of(refused):
    return [finding.code for finding in refused.value.findings]


def test_under_shared_noise_f_falls_only_by_as_many_as_are_proven(tmp_path):
    network, leavers = Consortium(tmp_path, 9, 2, shared=True), ("node7", "node8")
    for count in range(3):
        for proven in combinations(leavers, count):
            for f in (0, 1):
                change = network.change(remove=leavers, proven=proven, f=f)
                assert applies(network.genesis, change.encoded) == (2 - f <= count)
    with pytest.raises(ValueError, match="node6 is proven to equivocate, and is not removed"):
        network.change(remove=leavers, proven=("node6",), f=1)


def test_liar_whose_key_stays_under_another_name_lowers_no_f(tmp_path):
    network = Consortium(tmp_path, shared=True)
    liar = network.genesis.members[4]
    for where, name in (("add", "newcomer"), ("replace", "node3")):
        card = {
            where: (liar.model_copy(update={"name": name, "certificate": network.keys["node4"].certificate(name)}),)
        }
        with raises("change.needs-consent", match="proven equivocator"):
            next_genesis(network.genesis, network.change(remove=("node4",), proven=("node4",), f=0, **card), 1)


def test_only_a_change_that_names_a_proof_has_a_new_version(tmp_path):
    for shared in (False, True):
        change = expulsion(Consortium(tmp_path / str(shared), shared=shared).genesis, "node4")
        assert json.loads(change.encoded).keys() - {"network", "remove", "f"} == (
            {"proven", "version"} if shared else set()
        )
        assert ChangeDocument.decode(change.encoded, "a test") == change


def test_node_approves_a_claim_of_equivocation_only_with_its_own_proof(tmp_path):
    network = Consortium(tmp_path, shared=True)
    change = expulsion(network.genesis, "node4")
    approve(network.home, change)
    owner = Owner(network.home, network.genesis, LogBook())
    assert owner.new_approvals([]) == owner.new_approvals([3]) == []
    assert owner.new_approvals([3, 4]) == [change.encoded]


@pytest.mark.long
def test_commands_lower_f_under_shared_noise_only_with_a_valid_proof(call, tmp_path):
    network = Consortium(tmp_path, shared=True)
    home, change = network.home, expulsion(network.genesis, "node4")
    save_proposals(home, Proposals(step=3, proposals=(Proposal(change=change, approved=("node1",)),)))
    propose = "members", "propose", home.path, "--remove", "node4"
    network.convict("node4", signer="node3")
    assert "--f 0" not in call(*propose)[2]
    assert "f falls only for a proven equivocator" in call(*propose, "--f", "0")[2]
    assert "holds no proof" in call("members", "approve", home.path, change.digest.hex())[2]
    assert not approved(home, pytest.fail)
    network.convict("node4")
    assert "give --f 0" in call(*propose)[2]
    assert "node4 leaves, as it is proven to equivocate" in call(*propose, "--f", "0")[1]
    assert list(approved(home, pytest.fail).values()) == [change]


@pytest.mark.long
def test_site_does_not_follow_a_quorum_that_weakens_its_shared_noise(tmp_path):
    """Members with an earlier release can decide that. Their certificates stay valid."""
    network = Consortium(tmp_path, shared=True)
    first, change = network.genesis, network.change(remove=("node4",), f=0)
    with raises("change.needs-consent", match="proven equivocator"):
        next_genesis(first, change, 1)
    assert successor(first, network.decision(change)).f == 0
    with pytest.raises(Refusal) as refused:
        network.follow(change)
    assert codes_of(refused) == ["privacy.lower-f"]
    first.save(network.home.genesis)  # as after a crash before the next genesis was written
    with pytest.raises(Refusal):
        open_run(network.home, NodeConfig.load(network.home.config), LogBook())


@pytest.mark.long
@pytest.mark.parametrize("copied", [False, True], ids=["by its decision", "by a copied genesis"])
def test_second_change_does_not_hide_a_lower_f(tmp_path, copied):
    network = Consortium(tmp_path, 6, shared=True)
    with pytest.raises(Refusal):
        network.follow(network.change(remove=("node5",), f=0))
    decision = network.decision(network.change(lr=0.01))
    third = successor(network.genesis, decision) if copied else enter(network.home, network.genesis, decision)
    third.save(network.home.genesis)
    with pytest.raises(Refusal) as refused:
        admit(network.home, NodeConfig.load(network.home.config), third)
    assert codes_of(refused) == ["privacy.lower-f"]


@pytest.mark.long
def test_site_is_told_of_a_lower_f_until_it_has_taken_part(tmp_path):
    network = Consortium(tmp_path)
    network.sign()
    network.follow(network.change(remove=("node4",), f=0))
    assert [note.code for note in network.follow(network.change(lr=0.01))] == ["weaker.f"]
    network.sign()
    assert network.follow(network.change(lr=0.02)) == []


@pytest.mark.long
def test_site_that_was_away_follows_two_expulsions_under_shared_noise(tmp_path):
    network = Consortium(tmp_path, 9, 2, shared=True, f_min=2)
    for name in ("node8", "node7"):
        assert network.follow(expulsion(network.genesis, name)) == []


def test_site_is_told_of_a_lower_f_if_the_proven_key_stays(tmp_path):
    network = Consortium(tmp_path)
    network.convict("node4")
    certificate = network.keys["node4"].certificate("newcomer")
    card = network.genesis.members[4].model_copy(update={"name": "newcomer", "certificate": certificate})
    notes = network.follow(network.change(remove=("node4",), proven=("node4",), f=0, add=(card,)))
    assert "weaker.f" in [note.code for note in notes]


def test_site_is_told_what_a_lower_f_weakens_before_and_after_the_decision(call, tmp_path):
    network = Consortium(tmp_path)
    change, danger = network.change(remove=("node4",), f=0), "read this site's updates in spite of the masks"
    save_proposals(network.home, Proposals(step=3, proposals=(Proposal(change=change, approved=("node1",)),)))
    assert danger in call("members", "show", network.home.path)[1]
    assert danger in call("members", "approve", network.home.path, change.digest.hex())[2]
    assert [(note.code, danger in note.text) for note in network.follow(change)] == [("weaker.f", True)]


@pytest.mark.long
@pytest.mark.parametrize("has_proof", [False, True])
@pytest.mark.parametrize("shared", [False, True])
def test_site_is_shown_whether_its_policy_will_refuse_an_expulsion(call, tmp_path, shared, has_proof):
    network = Consortium(tmp_path, shared=shared, f_min=1)
    if has_proof:
        network.convict("node4")
    change, refuses = expulsion(network.genesis, "node4"), not (shared or has_proof)
    save_proposals(network.home, Proposals(step=3, proposals=(Proposal(change=change, approved=("node1",)),)))
    shown = call("members", "show", network.home.path)[1]
    assert ("this node would refuse the next network, and exit" in shown) == refuses
    with pytest.raises(Refusal) if refuses else nullcontext():
        network.follow(change)


@pytest.mark.long
def test_policy_refuses_a_lower_f_but_for_each_proven_equivocator_that_left(tmp_path):
    network = Consortium(tmp_path, 9, 2, f_min=2)
    network.convict("node8")
    assert network.follow(expulsion(network.genesis, "node8")) == []
    assert network.follow(network.change(remove=("node7",))) == []
    with raises("policy.f", Refusal, match=r"f ≥ 1.*`f_min`") as refused:
        network.follow(network.change(remove=("node6",), f=0))
    assert codes_of(refused) == ["policy.f"]


def test_proof_against_a_member_that_stays_lowers_no_policy(tmp_path):
    network = Consortium(tmp_path, f_min=1)
    network.convict("node3")
    with raises("policy.f", Refusal, match="f_min"):
        network.follow(network.change(remove=("node4",), f=0))


@pytest.mark.long
def test_liar_does_not_escape_its_expulsion_by_another_change(tmp_path):
    network = Consortium(tmp_path, scoring={"expel": True})
    network.convict("node4")
    network.follow(network.change(lr=0.01))
    owner = Owner(network.home, network.genesis, LogBook())
    assert owner.new_approvals([]) == [expulsion(network.genesis, "node4").encoded]
    network.follow(expulsion(network.genesis, "node4"))
    assert equivocators(network.home, network.genesis) == set()
