"""Implements one round at one member: a signed echo broadcast of each member's update, and the ballots on them.

A member proposes and echoes nothing until n−f members vouch for its state. So a member with a wrong state has not yet
spent its one proposal when it learns of that. It echoes only valid updates that name this state and are on its disk.
So a certificate proves that an honest member can serve the update, even after a power cut.

A masked update is echoed only after its check. That may fail at some members and pass at others. So an update with a
certificate is valid whatever the member's own check said.
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from p2pnode.protocols.ballots import Votes
from p2pnode.protocols.broadcasts.signed_echo import SignedEchoBroadcast
from p2pnode.protocols.effects import (
    AcceptVector,
    Certificate,
    Effect,
    FetchVector,
    ReportFault,
    Send,
    SendAll,
    UncertifiedHeader,
)
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, PeerId, SignBatch, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.rounds.choosing import RoundBallots
from p2pnode.protocols.rounds.effects import CheckUpdate, RoundEffect, SendRound
from p2pnode.protocols.rounds.gate import OPEN, Gate
from p2pnode.protocols.rounds.messages import Broadcasting, Choice, Choosing, RoundMessage


class Round:
    """One member's part in one round: it gets the members' updates certified, and votes on which of them count.

    Args:
        party: The member that this instance acts as, with the length of this round's updates.
        slot: The round.
        votes: The voting state that the member stored last for this round.
        bases: The digest of the state from which each stored update was computed, by the update's digest. It is None
            for an invalid update. The caller adds to this mapping.
        collusion: The t of secure aggregation if this round's updates are masked, and otherwise 0.
        gate: The member's own conditions on the updates that count.
    """

    def __init__(
        self,
        party: Context,
        slot: Slot,
        votes: Votes[Choice],
        bases: Mapping[Digest, Digest | None],
        collusion: int = 0,
        gate: Gate = OPEN,
    ) -> None:
        self.party = party
        self.slot = slot
        self.certificates: dict[PeerId, Certificate] = {}
        self.ballots = RoundBallots(party, slot, votes, self.certificates, gate)
        self.unchecked: dict[PeerId, Digest] = {}
        """The digest of each origin's announced update, until the update has arrived and is checked."""
        self.checked: dict[PeerId, Digest] = {}
        self.unechoed: dict[PeerId, Digest] = {}
        """The valid updates that wait for `echo`, in the order of their arrival."""
        self.verdicts: dict[tuple[PeerId, Digest], bool | None] = {}
        """The result of checking each masked update, by origin and digest. It is None while the check runs."""
        self.announced: set[PeerId] = set()
        self.faulty: set[PeerId] = set()
        self.proposed = False
        self.listed = False
        self._bases = bases
        self._gate = gate
        self._masked = collusion > 0
        quorum = party.committee.masked_echo_quorum(collusion) if collusion else None
        self._broadcasts = {one: SignedEchoBroadcast(party, slot, one, quorum) for one in party.committee.members}

    @property
    def choice(self) -> Choice | None:
        """Returns the base state and the updates that this round has decided on, or None before the decision."""
        decision = self.ballots.decision
        return None if decision is None else decision.change

    @property
    def here(self) -> set[PeerId]:
        """Returns the members whose updates this member holds, or knows to be certified."""
        return {*self.checked, *self.certificates, *([self.party.me] if self.proposed else [])}

    def propose(self, update: Digest) -> list[RoundEffect]:
        self.proposed = True
        return self._translate(self.party.me, self._broadcasts[self.party.me].start(update))

    def handle(self, sender: PeerId, message: Broadcasting | Choosing) -> list[RoundEffect]:
        if not isinstance(message, Broadcasting):
            return self.ballots.handle(sender, message)
        if message.slot != self.slot or message.origin not in self._broadcasts:
            known = sender in self.faulty
            self.faulty.add(sender)
            return [] if known else [ReportFault(sender, Fault.MALFORMED)]
        if isinstance(message, Certificate) and self._is_settled(message.origin):
            message = UncertifiedHeader(message.signed)  # The header may still prove an equivocation.
        return self._translate(message.origin, self._broadcasts[message.origin].handle(sender, message))

    def retransmit(self, peer: PeerId) -> list[RoundEffect]:
        """Repeats this round's proposals, echoes and votes for a peer that has entered the round or has a new link."""
        out = [e for one in (self.party.me, peer) for e in self._translate(one, self._broadcasts[one].retransmit(peer))]
        return out + self.ballots.retransmit(peer)

    def check_updates(self) -> list[RoundEffect]:
        """Queues each valid update that has arrived for `echo`, and reports the origin of each invalid one.

        A valid update starts from this member's state. A masked update without a certificate must also pass a
        `CheckUpdate` job, which this method requests.
        """
        out: list[RoundEffect] = []
        for origin, digest in list(self.unchecked.items()):
            if self.ballots.base is not None and digest in self._bases and self._gate.admits(self.slot, origin):
                valid = self._bases[digest] == self.ballots.base
                # A certificate outweighs this member's own check, which a Byzantine origin can make fail at some
                # members only.
                if valid and self._masked and origin not in self.certificates:
                    if (origin, digest) not in self.verdicts:
                        out.append(CheckUpdate(self.slot, origin, digest))
                    if (verdict := self.verdicts.setdefault((origin, digest), None)) is None:
                        continue
                    valid = verdict
                del self.unchecked[origin]
                if valid:
                    self.checked[origin] = self.unechoed[origin] = digest
                else:
                    out += self._translate(origin, self._broadcasts[origin].payload_invalid(digest))
        return out

    def echo(self, count: int, sign_batch: SignBatch | None) -> list[RoundEffect]:
        """Echoes the first `count` updates that wait for it, with batch signatures. A certified one needs no echo."""
        due = [(origin, self.unechoed.pop(origin)) for origin in list(self.unechoed)[:count]]
        requests = [one for origin, digest in due for one in self._broadcasts[origin].pending_signatures(digest)]
        if sign_batch is not None:
            sign_batch(requests)
        return [
            effect
            for origin, digest in due
            for effect in self._translate(origin, self._broadcasts[origin].payload_received(digest))
        ]

    def lacking(self, members: AbstractSet[PeerId]) -> set[PeerId]:
        """Returns those of `members` whose updates have no certificate here yet,
        except members that were found faulty.
        """
        return set(members).difference(self.certificates, self.faulty)

    def sign_list(self) -> list[RoundEffect]:
        """Ends the wait for updates, and sends this member's signed list of the certified ones.

        It also sends each header without a certificate to all members, because two different ones prove an
        equivocation.
        """
        self.listed = True
        shown = [e for origin, one in self._broadcasts.items() for e in self._translate(origin, one.finalize())]
        return shown + self.ballots.sign_list()

    def _is_settled(self, origin: PeerId) -> bool:
        """Returns whether a certificate of this origin's update is of no more use, so that its echoes need no check.

        After the decision, it only names the holders of a chosen update that this member lacks.
        """
        return self.choice is not None and dict(self.choice.updates).get(origin) in (None, self.checked.get(origin))

    def _translate(self, origin: PeerId, effects: list[Effect]) -> list[RoundEffect]:
        """Converts the effects of `origin`'s broadcast into effects of the round,
        and records its certificate and faults.

        Requests to send the update's bytes are dropped, because in rounds each peer asks for the bytes that it needs.
        """
        if (certificate := self._broadcasts[origin].certificate) is not None:
            self.certificates[origin] = certificate
        out: list[RoundEffect] = []
        for effect in effects:
            match effect:
                case Send(message=message) | SendAll(message=message):
                    assert isinstance(message, Broadcasting)
                    to = (effect.to,) if isinstance(effect, Send) else None
                    out.append(SendRound(RoundMessage(self.slot, message), to))
                case AcceptVector(header) | FetchVector(header):
                    self.announced.add(origin)
                    self.unchecked[origin] = header.digest
                case ReportFault(peer):
                    self.faulty.add(peer)
                    out.append(effect)
        return out
