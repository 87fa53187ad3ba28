"""Spreads proofs of equivocation: a proof that one honest member holds reaches every honest member.

    on a proof found here, or the first valid EVIDENCE(proof) against a member: EVIDENCE(proof) → all
    on a new link to a peer: EVIDENCE(each proof held) → that peer

Guarantees for any f < n, if each message between honest members arrives or their link is re-established:

* totality: every honest member eventually holds a proof against each member that one of them can convict;
* integrity: each proof shows anyone with the genesis that the accused signed two headers for one slot, so no honest
  member is convicted;
* boundedness: a member keeps and forwards one proof per accused, at most n. It ignores further proofs against that
  accused, and all proofs from a peer that sent an invalid one. An invalid proof costs two signature checks, once.

Spreading a proof takes one message delay, and at most (n−1)² messages of two headers for each accused member.

Evidence belongs to no slot. A node keeps one pool for its whole life, and its proofs survive restarts.
"""

from collections.abc import Mapping

from p2pnode.protocols import effects
from p2pnode.protocols.effects import Effect, Evidence, ReportFault, Send
from p2pnode.protocols.faults import Equivocation, Fault
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.protocol import Context


class EvidencePool:
    """One member's collection of proofs that members equivocated. It keeps one for each accused member, and spreads it.

    `held` has the proofs from before a restart, by accused member. They are not verified again, so all must be valid.
    """

    def __init__(self, party: Context, held: Mapping[PeerId, Equivocation] | None = None) -> None:
        self.party = party
        self.held = dict(held or {})
        self._ignored: set[PeerId] = set()

    def add(self, proof: Equivocation) -> list[Effect]:
        """Keeps a proof of equivocation and sends it to all members, unless the pool has one against the accused.

        The caller must have verified both headers of the proof.
        """
        if proof.accused in self.held:
            return []
        self.held[proof.accused] = proof
        return [effects.SendAll(Evidence(proof))]

    def handle(self, sender: PeerId, evidence: Evidence) -> list[Effect]:
        """Verifies a peer's proof of equivocation. If it is new and valid, reports the accused and forwards the proof.

        The sender of an invalid proof is reported, and its further proofs are ignored.
        """
        proof = evidence.proof
        if proof.accused in self.held or sender in self._ignored:
            return []
        if not proof.holds(self.party.network, self.party.verify):
            self._ignored.add(sender)
            return [ReportFault(sender, Fault.MALFORMED)]
        return [ReportFault(proof.accused, Fault.EQUIVOCATED, proof), *self.add(proof)]

    def retransmit(self, peer: PeerId) -> list[Effect]:
        """Sends this network's proofs of equivocation to a peer whose link was re-established.

        A proof from before an upgrade stays here. The peer would find it invalid, and report this member.
        """
        proofs = (self.held[accused] for accused in sorted(self.held))
        return [Send(peer, Evidence(proof)) for proof in proofs if proof.first.header.network == self.party.network]
