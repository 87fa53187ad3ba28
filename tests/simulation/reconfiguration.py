"""Whole networks that decide how they end, at virtual time, against liars that know every signature.

There are no vectors or sockets, only `Reconfiguration`, and members that take steps. The seed of a run determines its
network, faults and lies. After `HEAL_AT` nobody crashes, messages are fast, and all honest owners approve one document.

`scripts/soak reconfiguration` runs this module: --help
"""

import argparse
import time
from collections import Counter
from dataclasses import replace
from heapq import heappop, heappush
from random import Random

from p2pnode.protocols import change
from p2pnode.protocols.ballots import StartTimer
from p2pnode.protocols.change import (
    STOP_SPREAD,
    STOP_SPREAD_MAX,
    Approval,
    Carried,
    Change,
    Commit,
    Decision,
    Offer,
    Prepared,
    Renewal,
    Stop,
)
from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.reconfiguration import (
    BALLOT_S,
    STOP_MARGIN,
    Decided,
    Memory,
    Reconfiguration,
    Remember,
    SendChange,
)
from p2pnode.protocols.votes import Prepare, Wish, commit, prepare, verify_decision
from p2pnode.testbed.simulation.invariants import Violation
from tests.ideal import JUNK, NETWORK, Signer, party, sign, verify

HEAL_AT = 40.0
"""Virtual seconds of faults."""

DELAY_MAX = BALLOT_S / 13
"""Virtual seconds that a message takes at most after that."""

PATIENCE = 400.0
"""Virtual seconds until all must have decided."""

STEPS = 1000
"""After which the network ends in any case."""

DOCUMENTS = [b"add e", b"remove d", b"more steps"]
LAST = b"what all want"
UNACCEPTABLE = b"remove everybody"


class Journal(Signer):
    """A crash loses what was not flushed."""

    def __init__(self, me):
        super().__init__(me)
        self.durable = {}

    def flush(self):
        self.durable = dict(self.signed)

    def crash(self):
        self.signed = dict(self.durable)


class Member:
    """An honest member. Its signer's journal, memory, owner's approvals and last step outlast crashes."""

    def __init__(self, world, me):
        self.world, self.me = world, me
        self.journal, self.memory, self.approved = Journal(me), Memory(), []
        self.step = 0
        """The last step in which it took part."""
        self.life = 0
        """Counts its crashes. Timers and messages of an earlier life are void."""
        self.begin()

    def begin(self):
        context = party(self.me, self.world.committee.n, self.world.committee.f, self.journal)
        self.it = Reconfiguration(
            context, STEPS, lambda: self.step, lambda document: document != UNACCEPTABLE, self.memory
        )

    def restart(self):
        self.begin()
        self.perform(self.it.start())
        for document in self.approved:
            self.repeat(document)

    def approve(self, document):
        self.approved.append(document)
        self.repeat(document)

    def repeat(self, document):
        if self.it is not None:
            self.perform(self.it.approve(document))

    def perform(self, effects):
        """Flush the journal, then perform the effects in order. A crash may come before any of them."""
        last = len(effects) + 1
        if effects and self.world.crashes(self.me):
            last = self.world.random.randrange(last)
        if last:
            self.journal.flush()
            for effect in effects[: last - 1]:
                self.perform_one(effect)
        if last <= len(effects):
            self.world.crash(self.me)

    def perform_one(self, effect):
        match effect:
            case SendChange(message, to):
                self.world.said(self.me, message)
                for peer in self.world.honest if to is None else (to,):
                    self.world.send(self.me, peer, message)
            case Remember(memory):
                self.memory = memory
            case StartTimer(timer, seconds):
                self.world.at(seconds * self.world.random.uniform(0.98, 1.02), self.expire, self.life, timer)
            case Decided(decision):
                self.world.decided(decision)
            case ReportFault(peer, fault):
                self.world.require(
                    peer in self.world.liars and fault is Fault.MALFORMED, "innocence", f"{self.me} accuses {peer}"
                )

    def expire(self, life, timer):
        if life == self.life and self.it is not None:
            self.perform(self.it.expired(timer))

    def train(self, pace):
        """Complete steps in which n−f members take part, and enter the next ones, as far as that is allowed."""
        world = self.world
        if world.now > HEAL_AT:
            pace = 0.3
        for _ in range(10 if world.now > HEAL_AT else 1):
            here = sum(member.step >= self.step for member in world.members.values()) + len(world.liars)
            if self.it is None or self.step >= self.it.end or here < world.committee.n - world.committee.f:
                break
            world.completed(self.step)
            self.step += self.step + 1 < self.it.end
        world.at(world.random.uniform(0.5, 1.5) * pace, self.train, pace)


class Liars:
    """The Byzantine members. They know all signatures at once, sign anything, and talk to whom they like.

    As leaders they offer different changes to different members. They agree with every vote, but only to some, so that
    one honest member sees a quorum where others do not.
    """

    def __init__(self, world, members):
        self.world, self.members = world, members
        self.talkative = world.random.choice((0.0, 0.5, 0.9))
        self.forges = world.random.random() < 0.2
        documents = (*DOCUMENTS, LAST, UNACCEPTABLE)
        self.approvals = {document: self.votes_of_all(change.approval(NETWORK, document)) for document in documents}
        self.stops = {}
        self.prepares = {}
        """The change, and the signatures by member, of each ballot and digest."""
        self.prepared = []
        self.offered = set()

    def votes_of_all(self, request):
        return {liar: sign(liar, request.statement) for liar in self.members}

    def hear(self, sender, message):
        """Keep what an honest member signed, and answer it."""
        match message:
            case Approval(document, signature):
                self.approvals[document][sender] = signature
            case Stop(step, signature):
                self.stops[sender] = step, signature
            case Offer() | Renewal():
                self.remember_offer(message)
            case Prepare(ballot, digest, signature):
                if (ballot, digest) in self.prepares:
                    self.prepares[ballot, digest][1][sender] = signature
                    self.agree(sender, ballot, digest)
            case Commit(prepared):
                self.prepared.append(prepared)
                self.commit(sender, prepared)

    def remember_offer(self, offer):
        votes = self.votes_of_all(prepare(NETWORK, offer.ballot, offer.change.digest))
        self.prepares.setdefault((offer.ballot, offer.change.digest), (offer.change, votes))

    def tell(self, liar, message, *victims):
        """Send a lie to the victims, or to others; to all once one has decided, to make them decide otherwise."""
        random, honest = self.world.random, self.world.honest
        if message is not None and random.random() < self.talkative:
            chosen = random.choice((victims, victims, honest, random.sample(honest, random.randint(1, len(honest)))))
            chosen = honest if self.world.outcomes else chosen
            for victim in chosen or honest:
                self.world.send(liar, victim, self.forged(message) if self.forges else message)

    def forged(self, message):
        """The message with false signatures, or with one member's signature several times. It silences the liar."""
        random = self.world.random
        match message:
            case Commit(Prepared(ballot, wanted, signatures)) | Decision(ballot, wanted, signatures):
                wanted = replace(wanted, document=random.choice((wanted.document, UNACCEPTABLE)))
                return Decision(ballot, wanted, self.forged_signatures(signatures))
            case Stop(carried=carried):
                return replace(message, carried=Carried(LAST, self.forged_signatures(carried.approvals)))
            case Offer(carried=carried, stops=stops):
                return replace(message, stops=random.choice((stops[-1:] * len(stops), stops[:-1])))
            case Renewal(prepared=prepared):
                false = Change(random.choice(DOCUMENTS), self.a_step())
                return replace(message, prepared=Prepared(prepared.ballot, false, prepared.signatures))
            case Prepare():
                return replace(message, signature=JUNK)
        return message

    def forged_signatures(self, signatures):
        one = sorted(signature for signature in signatures if signature[0] in self.members)[:1]
        return self.world.random.choice(
            (one * len(signatures), signatures[:-1], tuple((name, JUNK) for name, _ in signatures))
        )

    def agree(self, voter, ballot, digest):
        """Prepare what somebody prepared; show one member that a quorum did."""
        offered, votes = self.prepares[ballot, digest]
        if offered in self.world.outcomes:
            return
        for liar in self.members:
            self.tell(liar, Prepare(ballot, digest, votes[liar]), voter)
        quorum = self.world.committee.echo_quorum
        if len(votes) >= quorum:
            prepared = Prepared(ballot, offered, tuple(sorted(votes.items())[:quorum]))
            self.prepared.append(prepared)
            self.commit(self.world.random.choice(self.world.honest), prepared)

    def commit(self, victim, prepared):
        request = commit(NETWORK, prepared.ballot, prepared.change.digest)
        for liar, signature in self.votes_of_all(request).items():
            self.tell(liar, Commit(prepared, signature), victim)

    def scheme(self):
        """Look at the honest members from time to time, and mislead them."""
        world, random = self.world, self.world.random
        for ballot in {member.it.ballot for member in world.members.values() if member.it is not None}:
            leader = ballot % world.committee.n
            if leader in self.members and (ballot, world.now // 2) not in self.offered:
                self.offered.add((ballot, world.now // 2))
                group = random.sample(world.honest, 0 if world.outcomes else random.randint(0, len(world.honest)))
                for victims in (group, [member for member in world.honest if member not in group]):
                    self.tell(leader, self.offer(ballot), *victims)
        for liar in self.members:
            lie = random.choice((self.approve, self.stop, self.wish))
            self.tell(liar, lie(liar), random.choice(world.honest))
        world.at(random.uniform(0.0, 2.0), self.scheme)

    def approve(self, liar):
        document = self.world.random.choice(list(self.approvals))
        return Approval(document, self.approvals[document][liar])

    def a_step(self):
        """Early, late, or as an honest member's."""
        honest = [step for step, _ in self.stops.values()] or [0]
        late = max(honest) + self.world.random.choice((STOP_SPREAD, STOP_SPREAD_MAX))
        return self.world.random.choice((0, min(honest), max(honest), late, STEPS))

    def carried(self):
        quorum = self.world.committee.echo_quorum
        documents = [document for document, signed in self.approvals.items() if len(signed) >= quorum]
        if not documents:
            return None
        document = self.world.random.choice(documents)
        return Carried(document, tuple(sorted(self.approvals[document].items())[:quorum]))

    def stop(self, liar):
        step, carried = self.a_step(), self.carried()
        return carried and Stop(step, sign(liar, change.stop(NETWORK, step).statement), carried)

    def wish(self, liar):
        return Wish(self.world.random.choice((1, 5, 1000 + int(self.world.now))))

    def offer(self, ballot):
        """One that honest members may accept."""
        random, quorum, carried = self.world.random, self.world.committee.gather_quorum, self.carried()
        earlier = [prepared for prepared in self.prepared if prepared.ballot < ballot]
        lies = {liar: self.a_step() for liar in self.members}
        stops = self.stops | {
            liar: (step, sign(liar, change.stop(NETWORK, step).statement)) for liar, step in lies.items()
        }
        if earlier and random.random() < 0.3 and not self.world.outcomes:
            offer = Renewal(ballot, random.choice(earlier))
        elif carried is None or len(stops) < quorum:
            return None
        else:
            chosen = sorted(random.sample(sorted(stops), quorum))
            offer = Offer(ballot, carried, tuple((member, *stops[member]) for member in chosen))
        self.remember_offer(offer)
        return offer


class Consortium:
    """One run."""

    def __init__(self, seed):
        self.random = random = Random(seed)
        f = random.choice((0, 1, 1, 1, 1, 2))
        self.committee = Committee(3 * f + random.choice((1, 1, 1, 2, 3)), f)
        members = list(self.committee.members)
        self.liars = sorted(random.sample(members, f))
        self.honest = [member for member in members if member not in self.liars]
        self.now, self.heap, self.posted = 0.0, [], 0
        self.deliveries, self.outcomes, self.statements = 0, set(), {}
        self.last_completed = -1
        self.crash_rate = random.choice((0.0, 0.0, 0.03, 0.1))
        self.delays = {
            (one, other): random.choice((0.1, 0.3, random.choice((0.3, 10.0)))) for one in members for other in members
        }
        kinds = (Approval, Stop, Wish, Offer, Prepare, Commit, Decision)
        share = random.choice((0.0, 0.2, 0.5))
        self.deaf = {(member, kind) for member in self.honest for kind in kinds if random.random() < share}
        """Who gets no messages of which kind until somebody has decided. They arrive when the network heals."""
        self.lonely = random.random() < 0.5
        """Whether only one member learns of commits, and decides, long before the others."""
        if self.lonely:
            self.deaf = {(member, Commit) for member in self.honest[1:]}
            self.deaf |= {(member, Prepare) for member in self.honest[1:] if random.random() < 0.5}
        self.cut = set()
        self.members = {member: Member(self, member) for member in self.honest}
        self.adversary = Liars(self, self.liars)

    def run(self):
        random = self.random
        pace, hurry = random.choice((0.3, 1.0, 3.0)), 1.0 if self.lonely else HEAL_AT
        for member in self.members.values():
            self.at(0.0, member.train, pace * random.choice((1.0, 1.0, 3.0)))
            for document in random.sample(
                DOCUMENTS, len(DOCUMENTS) if self.lonely else random.randint(0, len(DOCUMENTS))
            ):
                self.at(random.uniform(0.0, hurry), member.approve, document)
        for _ in range(random.choice((0, 0, 1, 3))):
            self.at(random.uniform(0.0, HEAL_AT), self.split, random.uniform(0.0, HEAL_AT))
        self.at(HEAL_AT, self.heal)
        self.at(0.0, self.adversary.scheme)
        while self.heap and not self.finished():
            self.now, _, action, arguments = heappop(self.heap)
            if self.now > PATIENCE:
                raise Violation("liveness", str(self.waiting()))
            action(*arguments)
        return self

    def waiting(self):
        return {name: (member.it.ballot, member.step, member.it.end) for name, member in self.members.items()}

    def finished(self):
        return self.now > HEAL_AT and all(
            member.it is not None and member.it.done and member.step >= member.it.end - 1
            for member in self.members.values()
        )

    def at(self, delay, action, *arguments):
        self.posted += 1
        heappush(self.heap, (self.now + delay, self.posted, action, arguments))

    def require(self, holds, guarantee, detail=""):
        if not holds:
            raise Violation(guarantee, detail)

    # Faults.

    def crashes(self, member):
        return self.now < HEAL_AT and self.random.random() < self.crash_rate

    def crash(self, name):
        member = self.members[name]
        member.journal.crash()
        member.it, member.life = None, member.life + 1
        self.at(self.random.expovariate(0.3), self.restart, name)

    def restart(self, name):
        if self.members[name].it is None:
            self.members[name].restart()
            for peer in self.honest:
                self.link(name, peer)

    def split(self, seconds):
        group = {member for member in self.honest if self.random.random() < 0.5}
        pairs = {(one, other) for one in group for other in self.honest if other not in group}
        self.cut |= pairs
        self.at(seconds, self.mend, pairs)

    def mend(self, pairs):
        for pair in sorted(pairs & self.cut):
            self.cut.discard(pair)
            self.link(*pair)

    def heal(self):
        self.mend(set(self.cut))
        for name in self.honest:
            self.restart(name)
            self.members[name].approve(LAST)

    def link(self, one, other):
        """A new link: both ends repeat what the other may have missed."""
        for me, peer in ((one, other), (other, one)):
            member = self.members[me]
            if me != peer and member.it is not None:
                member.perform(member.it.retransmit(peer))

    # Messages.

    def send(self, sender, to, message):
        if to == sender or to in self.liars or {(sender, to), (to, sender)} & self.cut:
            return
        healed, mean = self.now >= HEAL_AT, self.delays[sender, to]
        delay = self.random.uniform(0.0, DELAY_MAX) if healed else self.random.expovariate(1 / mean)
        if (not self.outcomes and (to, type(message)) in self.deaf) or (self.lonely and isinstance(message, Decision)):
            delay = HEAL_AT
        arrives = min(self.now + delay, max(self.now, HEAL_AT) + DELAY_MAX)
        self.at(arrives - self.now, self.deliver, sender, to, message, self.members[to].life)

    def deliver(self, sender, to, message, life):
        member = self.members[to]
        if member.it is not None and member.life == life and not {(sender, to), (to, sender)} & self.cut:
            self.deliveries += 1
            member.perform(member.it.handle(sender, message))

    # Guarantees.

    def said(self, sender, message):
        """No honest member contradicts itself, over all its lives."""
        key = {
            Stop: lambda: ("stop", message.step),
            Prepare: lambda: (("prepare", message.ballot), message.digest),
            Commit: lambda: (("commit", message.prepared.ballot), message.prepared.change),
        }.get(type(message))
        if key is not None:
            slot, value = key()
            self.require(self.statements.setdefault((sender, slot), value) == value, "honesty", f"{sender} {slot}")
        self.adversary.hear(sender, message)

    def completed(self, step):
        self.last_completed = max(self.last_completed, step)
        self.check_step()

    def decided(self, decision):
        self.require(verify_decision(decision, NETWORK, self.committee, verify), "proof")
        self.outcomes.add(decision.change)
        self.require(len(self.outcomes) == 1, "one history", str(self.outcomes))
        document, step = decision.change.document, decision.change.step
        owners = sum(document in member.approved for member in self.members.values()) + len(self.liars)
        self.require(owners >= self.committee.echo_quorum and document != UNACCEPTABLE, "owners", str(document))
        latest = max(member.step for member in self.members.values())
        self.require(step <= latest + STOP_MARGIN + STOP_SPREAD, "no late end", f"{step} in step {latest}")
        self.check_step()

    def check_step(self):
        for outcome in self.outcomes:
            self.require(self.last_completed < outcome.step, "step", f"{self.last_completed} of {outcome.step}")


def main():
    parser = argparse.ArgumentParser(prog="scripts/soak reconfiguration", description=__doc__.partition("\n")[0])
    parser.add_argument("--seeds", type=int, default=10_000, help="how many runs (default: 10000)")
    parser.add_argument("--first-seed", type=int, default=0, help="of the first run (default: 0)")
    options = parser.parse_args()
    began, happened = time.monotonic(), Counter()
    for seed in range(options.first_seed, options.first_seed + options.seeds):
        try:
            run = Consortium(seed).run()
        except Violation as violation:
            raise SystemExit(f"seed {seed}: {violation}") from violation
        happened["deliveries"] += run.deliveries
        happened["crashes"] += sum(member.life for member in run.members.values())
        happened["decided after the first ballot"] += any(
            member.memory.decision.ballot for member in run.members.values()
        )
        happened["earlier than the last document"] += run.outcomes != {replace(*run.outcomes, document=LAST)}
    print(f"{options.seeds} networks in {time.monotonic() - began:.0f} s: {dict(happened)}")
    print("no two histories, and all honest members decided")


if __name__ == "__main__":
    main()
