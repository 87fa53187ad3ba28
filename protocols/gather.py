"""Implements gather, in which every member broadcasts a value for one slot and waits for a quorum of such values.

The quorum is n−f unless the caller gives another. A broadcast is *total* if all honest members deliver whatever one of
them delivers. Over such a broadcast, a member also waits for a quorum of witnesses.

Guarantees, if the committee is within the broadcast's bound and every honest member starts:

* every honest member outputs once: at least n−f values of distinct members, including its own;
* over a consistent broadcast, no two honest members hold different values of one member;
* over a total broadcast, any two honest members share n−f values, unless one forgets its report in a crash.

The member's own value is missing only if it proposed another vector before a crash and lost it.

A member cannot wait for more than n−f values, since f members may stay silent forever. A quorum of all n models the
synchronous setting: all honest members hold the same values as long as no member is silent. A smaller quorum ignores
stragglers (arXiv 2110.10858).

Witnesses work as follows:

    on n−f delivered values: REPORT(their members) → all
    a member is a witness once every value it reported is delivered here; on n−f witnesses, output all delivered values

Two honest members share n−2f ≥ f+1 witnesses, so at least one honest one, and both hold the n−f values it reported. By
totality, every value that an honest member reports arrives.

Sources: averaging agreement (arXiv 2008.00742) and MoNNA (arXiv 2209.10931) for the waiting step; Abraham, Amit, Dolev,
"Optimal resilience asynchronous approximate agreement", 2004, for the witnesses, which need n ≥ 3f+1.
"""

from collections.abc import Collection
from itertools import pairwise

from p2pnode.protocols import effects
from p2pnode.protocols.broadcasts.broadcast import Broadcast
from p2pnode.protocols.effects import (
    AcceptVector,
    Deliver,
    Effect,
    FetchVector,
    Gathered,
    Message,
    Send,
    WitnessReport,
)
from p2pnode.protocols.errors import UsageError
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, Header, PeerId, SigningRequest, Slot
from p2pnode.protocols.protocol import Context, Protocol


class Gather(Protocol[Digest, Message]):
    """One member's part in the broadcasts of all n members for one slot. It outputs their digests once it has a quorum.

    Args:
        party: The member that this instance acts as.
        slot: The slot for which each member broadcasts one vector.
        broadcast: The kind of broadcast that carries the vectors.
        quorum: The number of vectors to wait for, the member's own included. The default is n−f.
    """

    def __init__(self, party: Context, slot: Slot, broadcast: type[Broadcast], quorum: int | None = None) -> None:
        super().__init__(party)
        self.slot = slot
        self.quorum = party.committee.gather_quorum if quorum is None else quorum
        self._broadcasts = {origin: broadcast(party, slot, origin) for origin in party.committee.members}
        self._with_witnesses = broadcast.total
        self._awaited: dict[Digest, set[PeerId]] = {}
        """The origins whose broadcasts wait for each digest's vector. A broadcast waits for at most two vectors."""
        self._values: dict[PeerId, Digest] = {}
        self._reports: dict[PeerId, tuple[PeerId, ...]] = {}
        self._witnesses: set[PeerId] = set()
        self._started = False
        self.gathered = False

    @property
    def done(self) -> bool:
        """Returns whether the gather has made its output and all n broadcasts are done, so no peer needs its echoes."""
        all_delivered = self.gathered and len(self._values) == len(self._broadcasts)
        # The member's own value counts before it is delivered, so its own broadcast needs a separate check.
        return all_delivered and self._broadcasts[self.party.me].done

    @property
    def received_from(self) -> Collection[PeerId]:
        """Returns the members whose values have been delivered to this member, before or after the gather's output."""
        return self._values.keys()

    @property
    def values(self) -> Gathered:
        """Returns the origin and digest of every value that has been delivered in this slot so far."""
        return Gathered(self.slot, tuple(sorted(self._values.items())))

    @property
    def missing(self) -> tuple[PeerId, ...]:
        """Returns the members that the gather still waits for.

        At first these are the members whose values have not been delivered. Once this member has sent its witness
        report, they are the members that are not witnesses yet.
        """
        present = self._witnesses if self._reported else self._values
        return tuple(member for member in self._broadcasts if member not in present)

    def start(self, value: Digest) -> list[Effect]:
        if self._started:
            raise UsageError(f"the gather of {self.slot} was started before")
        self._started = True
        own = self._broadcasts[self.party.me]
        proposed = own.start(value)
        # The member's own value counts at once, unless it proposed another one before a crash. Then that one counts,
        # if a peer still has it.
        if own.signed is not None and own.signed.header.digest == value:
            self._values[self.party.me] = value
        return self._collect(proposed) + self._output()

    def replay(self, value: Digest) -> list[Effect]:
        """Repeats a proposal that this member made before a crash.

        The gather then answers peers, but makes no output.
        """
        self.gathered = True
        return self.start(value)

    def handle(self, sender: PeerId, message: Message) -> list[Effect]:
        if self.done:
            return []
        if isinstance(message, WitnessReport):
            return self._report(sender, message)
        broadcast = self._broadcasts.get(message.origin)
        if broadcast is None:
            return self._report_fault(sender, Fault.OUT_OF_TURN)
        return self._collect(broadcast.handle(sender, message))

    def payload_received(self, digest: Digest) -> list[Effect]:
        if self.done:
            return []
        return self._collect([e for broadcast in self._awaiting(digest) for e in broadcast.payload_received(digest)])

    def pending_signatures(self, digest: Digest) -> list[SigningRequest]:
        return [request for broadcast in self._awaiting(digest) for request in broadcast.pending_signatures(digest)]

    def payload_invalid(self, digest: Digest) -> list[Effect]:
        if self.done:
            return []
        return [e for broadcast in self._awaiting(digest) for e in broadcast.payload_invalid(digest)]

    def retransmit(self, peer: PeerId) -> list[Effect]:
        # With f = 0, a READY that is restored after a crash suffices to deliver.
        again = self._collect([e for broadcast in self._broadcasts.values() for e in broadcast.retransmit(peer)])
        if self._reported:
            again.append(Send(peer, WitnessReport(self.slot, self._reports[self.party.me])))
        return again

    def finalize(self) -> list[Effect]:
        return [e for broadcast in self._broadcasts.values() for e in broadcast.finalize()]

    @property
    def _reported(self) -> bool:
        return self.party.me in self._reports

    def _awaiting(self, digest: Digest) -> list[Broadcast]:
        return [self._broadcasts[origin] for origin in sorted(self._awaited.get(digest, ()))]

    def _collect(self, received: list[Effect]) -> list[Effect]:
        """Records the values that the broadcasts deliver.

        Returns their other effects, and the output once it is due.
        """
        out: list[Effect] = []
        for effect in received:
            if isinstance(effect, Deliver):
                assert isinstance(effect.value, Header)
                self._values.setdefault(effect.value.origin, effect.value.digest)
                out += self._output()
                continue
            if isinstance(effect, AcceptVector | FetchVector):
                self._awaited.setdefault(effect.header.digest, set()).add(effect.header.origin)
            out.append(effect)
        return out

    def _output(self) -> list[Effect]:
        """Returns the gather's output once it has a quorum of values, and of witnesses if the broadcast is total.

        Over a total broadcast, the quorum of values also makes the member send its own witness report.
        """
        if not self._started or len(self._values) < self.quorum:
            return []
        if not self._with_witnesses:
            return self._deliver()
        reported = self._make_report()
        return reported + (self._deliver() if self._count_witnesses() >= self.quorum else [])

    def _deliver(self) -> list[Effect]:
        if self.gathered:
            return []
        self.gathered = True
        return [Deliver(self.values)]

    def _make_report(self) -> list[Effect]:
        if self._reported:
            return []
        delivered = tuple(sorted(self._values))
        self._reports[self.party.me] = delivered
        return [effects.SendAll(WitnessReport(self.slot, delivered))]

    def _report(self, sender: PeerId, report: WitnessReport) -> list[Effect]:
        """Checks and records a peer's witness report, which lists the members whose values that peer has delivered.

        A new report replaces the old one, because a member may forget its report in a crash.
        """
        if not self._with_witnesses:
            return self._report_fault(sender, Fault.OUT_OF_TURN)
        if sender in self._witnesses or self._reports.get(sender) == report.delivered:
            return []
        members, committee = report.delivered, self.party.committee
        increasing = all(one < other for one, other in pairwise(members))
        if len(members) < self.quorum or not increasing or members[0] < 0 or members[-1] >= committee.n:
            return self._report_fault(sender, Fault.MALFORMED)
        self._reports[sender] = members
        return self._output()

    def _count_witnesses(self) -> int:
        """Returns the number of witnesses: members whose reported values have all been delivered here too."""
        for member, members in self._reports.items():
            if member not in self._witnesses and all(reported in self._values for reported in members):
                self._witnesses.add(member)
        return len(self._witnesses)
