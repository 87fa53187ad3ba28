"""Collects a quorum's signatures on the final model. An honest member signs one model, so only one is certified."""

from collections import Counter

from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.rounds.effects import Keep, RoundEffect, SendRound
from p2pnode.protocols.rounds.messages import ModelCertificate, RoundMessage, Seal, seal


class Sealing:
    """One member's part in certifying the final model: it signs the model's digest and collects a quorum's signatures.

    `final` is the slot of the network's last state, and `certificate` the one that the member has stored, if any.
    """

    def __init__(self, party: Context, final: Slot, certificate: ModelCertificate | None) -> None:
        self.certificate = certificate
        self.seals: dict[PeerId, Seal] = {}
        self._party = party
        self._final = final
        self._ignored: set[PeerId] = set()

    @property
    def is_split(self) -> bool:
        """Returns whether the members have signed such different models that none can get a quorum any more.

        Byzantine members alone cannot cause this, because the n−f others are a quorum.
        """
        committee, most = self._party.committee, Counter(one.model for one in self.seals.values()).most_common(1)
        return any(equal + committee.n - len(self.seals) < committee.echo_quorum for _, equal in most)

    def is_over(self, model: Digest, *, confirmed: bool) -> bool:
        """Returns whether a member whose final model has this digest may stop waiting for a certificate.

        It may if that model is certified. It also may if n−f members hold its state (`confirmed`), and another model is
        certified or none can be.
        """
        if self.certificate is None:
            return confirmed and self.is_split
        return confirmed or self.certificate.model == model

    def sign(self, model: Digest) -> list[RoundEffect]:
        """Signs the digest of the final model and sends the signature to all, unless a model is signed or certified."""
        party = self._party
        if self.certificate is not None or party.me in self.seals:
            return []
        signature = party.signer.sign(seal(party.network, self._final.step, model))
        if signature is None:
            return []
        own = Seal(model, signature)
        return [SendRound(RoundMessage(self._final, own)), *self._count(party.me, own)]

    def handle(self, sender: PeerId, message: Seal | ModelCertificate) -> list[RoundEffect]:
        """Verifies and counts a peer's signature on the final model, or adopts a complete certificate.

        A peer that sends an invalid one is reported, and its further ones are ignored.
        """
        party, steps = self._party, self._final.step
        if self.certificate is not None or sender in self._ignored:
            return []
        if isinstance(message, ModelCertificate):
            if message.holds(party.network, steps, party.committee, party.verify):
                return self._certified(message)
        elif sender in self.seals:
            return []
        elif party.verify(sender, seal(party.network, steps, message.model).statement, message.signature):
            return self._count(sender, message)
        self._ignored.add(sender)
        return [ReportFault(sender, Fault.MALFORMED)]

    def retransmit(self, peer: PeerId) -> list[RoundEffect]:
        latest = self.certificate or self.seals.get(self._party.me)
        return [] if latest is None else [SendRound(RoundMessage(self._final, latest), (peer,))]

    def _count(self, member: PeerId, new: Seal) -> list[RoundEffect]:
        self.seals[member] = new
        signatures = sorted((signer, one.signature) for signer, one in self.seals.items() if one.model == new.model)
        if len(signatures) < self._party.committee.echo_quorum:
            return []
        return self._certified(ModelCertificate(new.model, tuple(signatures)))

    def _certified(self, certificate: ModelCertificate) -> list[RoundEffect]:
        self.certificate = certificate
        return [Keep(self._final, certificate), SendRound(RoundMessage(self._final, certificate))]
