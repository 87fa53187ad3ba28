"""One honest member in a search of a broadcast: the real protocol object, its inputs, and the checks of one call.

A *life* is all that the member has between two restarts. A *fact* is something that it did, and that no restart takes
back: a vote, a message, a delivery. Sets of facts and sets of inputs are integers with one bit for each.
"""

from typing import NamedTuple

from p2pnode.protocols.committee import Committee
from p2pnode.protocols.effects import (
    AcceptVector,
    Certificate,
    Deliver,
    FetchVector,
    HeaderEcho,
    Proposal,
    Ready,
    ReportFault,
    Send,
    SendAll,
    SendVector,
    UncertifiedHeader,
)
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import FLOAT32
from p2pnode.protocols.protocol import Context
from tests.ideal import FIRST, NETWORK, A, B
from tests.search.broadcast_liar import sign
from tests.search.graph import Broken
from tests.search.members import Bits, LocalStates

NAMES = {A: "A", B: "B"}

LIVES_MAX = 40_000
"""A member with more lives has state that grows with the traffic, and its search would never end."""


class Input(NamedTuple):
    """A call of the protocol's method with this name, or a restart."""

    method: str
    arguments: tuple = ()

    def __str__(self):
        return f"{self.method}({', '.join(map(describe, self.arguments))})"


RESTART = Input("restart")


class Fact(NamedTuple):
    """The member made a "proposal", "echo", "ready" or "delivery" of a digest, or "lost" its own vector.

    With the kind "sent", it sent the message `what` to the honest member `to`. With the kind "certificate", it sent
    that member a valid certificate for the digest `what`.
    """

    kind: str
    what: object
    to: int | None = None


class Step(NamedTuple):
    """The result of an input.

    Args:
        following: the number of the next life.
        facts: what the member did in this call.
        sent: (receiver, message or effect about a vector) pairs, in order.
    """

    following: int
    facts: int = 0
    sent: tuple = ()


class Life:
    """The protocol object, the signer's disk, and what the protocol's caller knows since the last restart."""

    def __init__(self, protocol, disk, may_start, has_proposed):
        self.protocol = protocol
        self.disk = disk
        self.may_start = may_start
        self.has_proposed = has_proposed
        """Whether the origin has started in this life or an earlier one."""
        self.awaited = self.held = frozenset()
        """The vectors that the protocol waits for, and those that it was given."""
        self.fetches = self.delivered = self.accused = False


class Signer:
    """Signs with the disk of the life that is being called, and notes what that call writes and signs."""

    def __init__(self, me):
        self.me = me
        self.begin({})

    def begin(self, disk):
        self.disk, self.asked, self.signed = disk, [], []
        self.disks_before_writes = []

    def sign(self, request):
        self.asked.append(request.statement)
        if not self.reserve(request):
            return None
        self.signed.append(request.statement)
        return sign(self.me, request.statement)

    def reserve(self, request):
        if request.slot_key not in self.disk and request.exclusive:
            self.disks_before_writes.append(dict(self.disk))
            self.disk[request.slot_key] = request.statement
        return self.disk.get(request.slot_key, request.statement) == request.statement

    def reserved(self, slot_key):
        return self.disk.get(slot_key)


class Member:
    """Runs the real protocol as the honest member `me`, and makes each call on each life once."""

    def __init__(self, me, search):
        self.me, self.cast, self._search = me, search.cast, search
        self._signer = Signer(me)
        self._party = Context(me, Committee(self.cast.n, 1), NETWORK, FLOAT32, 1, self._signer, self.cast.verify)
        self._votes = {}
        for digest, signed in self.cast.headers.items():
            self._votes[signed.header.proposal().statement] = Fact("proposal", digest)
            self._votes[signed.header.echo().statement] = Fact("echo", digest)
        reports = {(self.cast.liar, fault) for fault in Fault if fault is not Fault.EQUIVOCATED}
        self._standing_reports = reports if search.exposures[me].invalid else set()
        self._forgotten_reports = reports - self._standing_reports
        self.lives, self.inputs, self.facts = LocalStates([self._party]), Bits(), Bits()
        self.first = self._restarted({}, has_proposed=False)
        self._tried, self._steps = {}, {}
        """For each life, the inputs that were tried, and the steps of those that do something."""
        self._effective, self._effective_before = 0, {}
        """The inputs that do something in any life, and for each life those that do so in one that leads to it."""

    def steps(self, life, offered):
        """Returns the steps of each input that does something in this life, by the input's bit.

        The result covers the `offered` inputs, and may have others. The first step of an input is the whole call, and
        any further one is a crash between two of its writes.
        """
        if untried := offered & ~self._tried.get(life, 0):
            self._tried[life] = self._tried.get(life, 0) | untried
            steps = self._steps.setdefault(life, {})
            # An input that did nothing in the life before will hardly do anything here. One comparison of states
            # confirms that for many inputs together.
            unlikely = untried & ~self._effective_before.get(life, untried)
            for batch in (unlikely & ~self._effective, unlikely & self._effective):
                if batch and self._do_nothing(life, batch):
                    untried &= ~batch
            self._try_each(life, untried)
            if len(self.lives) > LIVES_MAX:
                raise Broken("bounded", f"member {self.me} has more than {LIVES_MAX:,} lives")
            for whole, *_ in steps.values():
                self._effective_before.setdefault(whole.following, sum(steps))
        return self._steps[life]

    def step(self, life, bit):
        """Returns the step of one whole call of the input with this bit."""
        steps = self.steps(life, bit)
        return steps[bit][0] if bit in steps else Step(life)

    def _do_nothing(self, number, inputs):
        life = self.lives.copy(number)
        for given in self.inputs.values(inputs):
            if given == RESTART or self._call(life, given) != (0, ()):
                return False
        return self.lives.number(life) == number

    def _try_each(self, number, inputs):
        life = None
        for given in self.inputs.values(inputs):
            if given == RESTART:
                steps = [Step(self._restarted(self.lives[number].disk, self.lives[number].has_proposed))]
            else:
                life = life or self.lives.copy(number)
                facts, sent = self._call(life, given)
                steps = [Step(self.lives.number(life), facts, sent)]
                torn_disks = self._signer.disks_before_writes[1:]
                steps += [Step(self._restarted(disk, life.has_proposed)) for disk in torn_disks]
                life = life if steps[0].following == number else None
            if steps != [Step(number)]:
                bit = self.inputs.bit(given)
                self._steps[number][bit] = steps
                self._effective |= bit

    def _restarted(self, disk, has_proposed):
        self._signer.begin(disk := dict(disk))
        protocol = self._search.make(self._party, FIRST, self.cast.origin)
        protocol._reported_faults |= self._standing_reports
        return self.lives.number(Life(protocol, disk, self.me == self.cast.origin, has_proposed))

    def _call(self, life, given):
        """Changes the life by one input. Returns the facts and the messages of that call."""
        self._signer.begin(life.disk)
        protocol = life.protocol
        first, done, may_start = protocol.signed, protocol.done, life.may_start
        try:
            effects = self._run(life, given)
            facts, sent = self._perform(life, effects)
            if may_start and not life.may_start and given.arguments == (B,):
                facts.append(Fact("lost", A))
            if given.method == "handle" and first is not None and not done and not life.accused:
                self._check_detection(first, given.arguments[1])
            self._search.check_life(life)
        except Broken as broken:
            raise Broken(broken.guarantee, f"in {given}, member {self.me} {broken.detail}") from None
        except Exception as error:
            raise Broken("no exception", f"in {given}, member {self.me} raises {error!r}") from error
        protocol._reported_faults -= self._forgotten_reports
        return self.facts.set_of(facts) if facts else 0, tuple(sent)

    def _run(self, life, given):
        method, arguments = given
        if method == "payload_received":
            return self._hand_over(life, *arguments)
        if method == "start":
            if not life.may_start or (arguments == (B,) and not life.has_proposed):
                return []  # the origin starts once in a life, and the first vector that it proposes is called A
            life.may_start = False
            life.awaited, life.held = life.awaited - set(arguments), life.held | set(arguments)
            life.has_proposed = True
        return getattr(life.protocol, method)(*arguments)

    def _hand_over(self, life, digest):
        """Gives a vector to the protocol. The caller drops one that the protocol neither awaited nor reacted to."""
        protocol, awaited = life.protocol, digest in life.awaited
        before = None if awaited else self.lives.frozen(protocol)
        announced = [request.statement for request in protocol.pending_signatures(digest)]
        effects = protocol.payload_received(digest)
        if self._signer.asked != announced:
            raise Broken("pending signatures", "signs other statements than it announced")
        if awaited or effects or self.lives.frozen(protocol) != before:
            life.awaited, life.held = life.awaited - {digest}, life.held | {digest}
        return effects

    def _perform(self, life, effects):
        facts = [self._votes[statement] for statement in self._signer.signed if statement in self._votes]
        sent = []
        for effect in effects:
            match effect:
                case ReportFault():
                    self._check_report(life, effect)
                case Send(message=message) | SendAll(message=message):
                    receivers = self._receivers((effect.to,) if isinstance(effect, Send) else effect.to)
                    facts += self._facts_of(message, receivers)
                    sent += [(receiver, message) for receiver in receivers]
                case SendVector(_, to):
                    sent += [(receiver, effect) for receiver in self._receivers(None if to is None else (to,))]
                case AcceptVector(header):
                    life.awaited |= {header.digest}
                case FetchVector(header, holders):
                    life.awaited, life.fetches = life.awaited | {header.digest}, True
                    sent += [(holder, FetchVector(header, ())) for holder in sorted(self._receivers(holders))]
                case Deliver(header):
                    self._check_delivery(life, header)
                    facts.append(Fact("delivery", header.digest))
        for kind, digest, _ in facts:
            if kind == "echo" and digest not in life.held:
                raise Broken("availability", f"echoes {describe(digest)} without holding the vector")
        return facts, sent

    def _receivers(self, named):
        return [one for one in self.cast.honest if one != self.me and (named is None or one in named)]

    def _facts_of(self, message, receivers):
        match message:
            case UncertifiedHeader(signed) if signed in self.cast.headers.values():
                return []  # the search offers these at any time
            case Proposal(signed):
                votes = [Fact("proposal", signed.header.digest)]
            case HeaderEcho(signed):
                votes = [Fact("echo", signed.header.digest)]
            case Ready(digest=digest):
                votes = [Fact("ready", digest)]
            case _:
                votes = []
        if message in self._search.liar.certificates:
            return [Fact("certificate", self._search.liar.certificates[message], receiver) for receiver in receivers]
        return votes + [Fact("sent", message, receiver) for receiver in receivers]

    def _check_report(self, life, report):
        if report.peer != self.cast.liar:
            raise Broken("innocence", f"reports the honest member {report.peer} as {report.fault.value}")
        if report.fault is Fault.EQUIVOCATED:
            proof = report.evidence
            if proof is None or proof.accused != report.peer or not proof.holds(NETWORK, self.cast.verify):
                raise Broken("evidence", "reports an equivocation without a valid proof")
            life.accused = True

    def _check_detection(self, first, message):
        """Checks a member that knew the header `first`, and has not reported an equivocation after this message."""
        if not self.cast.origin_lies or type(message) not in self._search.carriers:
            return
        is_valid = message in self._search.liar.certificates or not isinstance(message, Certificate)
        if is_valid and message.signed.header != first.header and message.signed in self.cast.headers.values():
            raise Broken("evidence", "does not report the second header of the origin")

    def _check_delivery(self, life, header):
        if life.delivered:
            raise Broken("integrity", "delivers a second time")
        if header not in [signed.header for signed in self.cast.headers.values()]:
            raise Broken("integrity", "delivers a header of another broadcast")
        if header.digest not in life.held:
            raise Broken("availability", "delivers a vector that it does not hold")
        life.delivered = True


def describe(value):
    """Names an argument or a message in a trace."""
    if isinstance(value, bytes):
        return NAMES.get(value, "?")
    if isinstance(value, int):
        return str(value)
    parts = [NAMES[value.digest]] if isinstance(value, Ready) else []
    if hasattr(value, "signed"):
        header = value.signed.header
        parts.append(NAMES[header.digest])
        if (header.network, header.slot, header.dtype, header.length) != (NETWORK, FIRST, FLOAT32, 1):
            parts.append("from elsewhere")
        is_signed = value.signed.signature == sign(header.origin, header.proposal().statement)
        parts.append(f"{'of' if is_signed else 'not signed by'} {header.origin}")
        for member, signature in getattr(value, "echoes", ()):
            parts.append(f"+{member}" if signature == sign(member, header.echo().statement) else f"+false {member}")
    return f"{type(value).__name__}[{' '.join(parts)}]"
