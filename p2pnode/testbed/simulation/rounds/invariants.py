"""Checks the guarantees of rounds during a simulated run. It computes every threshold by itself."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable

import numpy as np

from p2pnode.arrays.vectors import digest_of
from p2pnode.network.codec import encode_kept
from p2pnode.node.rounds.payloads import RoundWork
from p2pnode.protocols.effects import Certificate, Proposal
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.effects import Keep, StateReady
from p2pnode.protocols.rounds.messages import PREFIX_BYTES, Choice, Listing, ModelCertificate, RoundMessage, Seal
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.protocols.votes import Commit, Prepare
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.rounds.machine import SimulatedLog
from p2pnode.testbed.simulation.scenario import Scenario


class RoundChecker:
    """Checks one run. Its methods take what honest nodes do."""

    def __init__(self, scenario: Scenario) -> None:
        self.choices: dict[Slot, Choice] = {}
        self.logs: dict[PeerId, SimulatedLog] = {}
        self.adoptions = 0
        self._scenario = scenario
        self._states: dict[Slot, Digest] = {}
        self._statements: dict[tuple[object, ...], bytes] = {}
        self._lists: dict[Slot, dict[PeerId, set[PeerId]]] = defaultdict(dict)
        """The members that are in every list that a node signed."""
        self._models: dict[PeerId, Digest] = {}
        self._certified: dict[PeerId, Digest] = {}

    def said(self, me: PeerId, message: RoundMessage) -> None:
        """Check that a node never contradicts itself, even after a crash, and signs only what is on its disk."""
        slot = message.slot
        match message.body:
            case Proposal(signed):
                self._once(signed.header.digest, "proposal", me, slot)
                self._require_stored(me, slot, signed.header.digest)
            case Certificate(signed, echoes):
                self._once(signed.header.digest, "certificate", signed.header.origin, slot)
                for member, _ in echoes if slot not in self.choices else ():
                    self._require_stored(member, slot, signed.header.digest)
            case Listing(origins):
                self._lists[slot].setdefault(me, set(origins)).intersection_update(origins)
            case Prepare(ballot, digest):
                self._once(digest, "prepare", me, slot, ballot)
            case Commit(prepared):
                self._once(prepared.change.digest, "commit", me, slot, prepared.ballot)
            case Seal(model):
                self._once(model, "seal", me)

    def kept(self, me: PeerId, kept: Keep) -> None:
        """Check that a power cut would no longer lose a record, now that the node acts on it."""
        if (kept.slot, digest_of(np.frombuffer(encode_kept(kept.record), np.uint8))) not in self.logs[me].durable:
            raise Violation("durability", f"{me} acts on votes that a power cut would lose in {kept.slot}")

    def lists(self, slot: Slot, certificates: Iterable[Certificate]) -> None:
        """Check that honest nodes hold certificates of only one update of each origin, even of a Byzantine one."""
        for header in (certificate.signed.header for certificate in certificates):
            self._once(header.digest, "certificate", header.origin, slot)

    def decided(self, me: PeerId, slot: Slot, choice: Choice) -> None:
        if self.choices.setdefault(slot, choice) != choice:
            raise Violation("one history", f"{me} decides other updates than another node in {slot}")
        if len(choice.updates) < self._scenario.nodes - self._scenario.f:
            raise Violation("quorum", f"only {len(choice.updates)} updates count in {slot}")
        for origin, digest in choice.updates:
            if origin in self.logs and self._statements.setdefault(("proposal", origin, slot), digest) != digest:
                raise Violation("validity", f"an update counts that honest {origin} did not propose in {slot}")

    def applies(self, me: PeerId, slot: Slot, choice: Choice, work: RoundWork) -> None:
        for origin, digest in choice.updates:
            data = work.log.read(slot, digest)
            based = data[:PREFIX_BYTES].tobytes() == self._states.get(slot)
            if not based or not work.replica.is_valid(slot, data[PREFIX_BYTES:]):
                raise Violation("validity", f"{me} applies an invalid update of {origin} in {slot}")

    def adopts(self, me: PeerId, slot: Slot, state: Digest) -> None:
        self.adoptions += 1
        if self._states.get(slot) != state:
            raise Violation("one model", f"{me} adopts a state that no honest node computed for {slot}")

    def holds(self, me: PeerId, ready: StateReady, *, erred: bool) -> None:
        if ready.model is not None:
            self._models[me] = ready.model
        if not erred and self._states.setdefault(ready.slot, ready.digest) != ready.digest:
            raise Violation("one model", f"{me} has another state than another node in {ready.slot}")

    def certified(self, me: PeerId, certificate: ModelCertificate) -> None:
        self._certified[me] = certificate.model
        if 2 * len(certificate.signatures) <= self._scenario.nodes + self._scenario.f:
            raise Violation("quorum", f"{me} takes {len(certificate.signatures)} signatures for a certificate")

    def bounded(self, me: PeerId, rounds: Rounds) -> None:
        updates, retention = len(self.logs[me].durable), rounds.retention
        most = max(retention.rounds, retention.unsaved) + retention.batch + 3
        if rounds.memory_use > most or updates > most * (3 * self._scenario.nodes + 16):
            raise Violation("memory", f"{me} keeps {rounds.memory_use} rounds and {updates} records")

    def ended(self) -> None:
        if self._models != self._certified or len(set(self._models.values())) != 1:
            raise Violation("one model", "the honest nodes do not end with one certified model")

    def included(self, timely: Collection[PeerId], since: Slot) -> None:
        """Check that no update was omitted. These members were in time from this round on."""
        for slot, choice in self.choices.items():
            listed = Counter(origin for origins in self._lists[slot].values() for origin in origins)
            due = {origin for origin, count in listed.items() if count > self._scenario.f}
            if omitted := sorted(due.union(timely if slot >= since else ()).difference(choice.origins)):
                raise Violation("inclusion", f"the updates of {omitted} were in time, and do not count in {slot}")

    def _once(self, statement: bytes, *place: object) -> None:
        if self._statements.setdefault(place, statement) != statement:
            raise Violation("consistency", f"there are two of {place}")

    def _require_stored(self, member: PeerId, slot: Slot, digest: Digest) -> None:
        if member in self.logs and (slot, digest) not in self.logs[member].durable:
            raise Violation("availability", f"{member} signed for an update that is not on its disk in {slot}")
