"""Searches the real `Reconfiguration`.

`ballots_search` describes the states, the moves and the checks of the ballots. This module adds:

* owners decide: a member stops for and prepares only a document that a quorum approved, and that applies;
* the step is agreed: a member prepares no end S if a quorum can take part in step S. That counts the liar, and each
  honest member whose stop is after S. A member's `end` is the stop that it sent, also after each restart, until it
  decides. Then its `end` is S;
* no late end: a member stops `MARGIN` steps after its present step. It prepares no end beyond the documented spread;
* progress: all honest members decide if all honest owners approve. They also decide if one of them has sent its stop,
  and no owner approves anything after that.

Each search fixes the step in which each honest member learns of the change, and these steps differ. A member that has
signed its stop is in the last step before it from then on. So the honest stops are known, and the search lets each
arrive before it was signed. The same holds for approvals. This only adds behaviour.

The search leaves out:

* other steps than those of its `Training`, and the training itself: it trusts that the engine obeys `end`;
* most steps for the liar's stop. The liar takes the earliest and the latest that give a fit offer. Others are probes;
* the order of single approvals, and the bounds on open and new documents.
"""

from dataclasses import replace
from itertools import combinations
from typing import NamedTuple

from p2pnode.protocols.ballots import BallotTimer, StartTimer
from p2pnode.protocols.change import STOP_KEY, Approval, Carried, Offer, Stop, approval, step_of_stop, stop
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.reconfiguration import BALLOT_S, Decided, Memory, Reconfiguration, Remember, SendChange
from tests.ideal import JUNK, NETWORK, sign
from tests.search.ballots_inputs import QUORUM, F, Inputs, damaged, leader, with_strangers
from tests.search.ballots_member import Input, Scope, Status, Vote
from tests.search.ballots_search import BallotSearch
from tests.search.graph import Broken

MARGIN, SPREAD, WIDE_SPREAD = 16, 16, 160
"""The steps that the documentation promises. They are not imported, so a change of the code's constants shows."""

OTHER_NETWORK = bytes(32)

APPROVED, CARRIED, UNAPPROVED, UNACCEPTABLE = b"approved", b"carried", b"unapproved", b"unacceptable"
"""All honest owners approve the first document. Two approve the second, which the liar can carry. One approves the
third. The fourth does not apply to the network."""


class Training(NamedTuple):
    """Where the training stands when the members learn of a change.

    Args:
        present: the step of each honest member, in increasing order.
        steps: the step at which the network ends in any case.
    """

    present: tuple[int, int, int]
    steps: int
    skips_steps: bool = False


LAGGING = Training((0, 100, 116), 1000)
"""One member lags. The first is as far ahead of the second as a network allows that skips no steps."""
NEAR_THE_END = Training((80, 100, 110), 120)
SKIPPING = Training((0, 100, 260), 1000, skips_steps=True)
"""The honest stops are so far apart that only a ballot with the wide spread can decide without the liar."""


class ChangeInputs(Inputs):
    """Every honest member's approvals and stop are available from the start. The liar stops at any step."""

    def __init__(self, search):
        super().__init__(search, NETWORK, [OTHER_NETWORK])
        self.honest, self.steps = search.honest, search.training.steps
        self.last_stop = max(search.stops.values())
        self.latest = min(self.last_stop + SPREAD, self.steps)
        """The last step for which the liar can stop without spoiling an offer."""
        self.too_late = min(self.latest + 1, self.steps)
        self.documents = (APPROVED, CARRIED)[: search.documents]

    def offers(self, ballot):
        """Returns for each document an offer with the earliest possible end, and one with the latest."""
        first, second, third = self.honest
        ends = ((first, second), self.search.stops[second]), ((second, third), self.latest)
        return [self._offer(ballot, document, *end) for document in self.documents for end in ends]

    def unfit_offers(self, ballot):
        late = [self.last_stop + spread for spread in (SPREAD + 1, WIDE_SPREAD)]
        unfit = [(UNACCEPTABLE, self.latest), *((APPROVED, step) for step in late if step <= self.steps)]
        return [self._offer(ballot, document, self.honest[1:], step) for document, step in unfit]

    def invalid_offers(self, ballot):
        valid = self.offers(ballot)[-1]
        for name, carried in self._false_carried():
            yield name, replace(valid, carried=carried)
        for name, stops in damaged(valid.stops):
            yield f"{name} among its stops", replace(valid, stops=stops)
        for pair in combinations(valid.stops, 2):
            yield "too few stops", replace(valid, stops=pair)
        for name, stops in with_strangers(lambda signers: tuple(self._stop(one, self.latest) for one in signers)):
            yield f"{name} among its stops", replace(valid, stops=stops)
        foreign = tuple(self._stop(member, step, OTHER_NETWORK) for member, step, _ in valid.stops)
        yield "stops of another network", replace(valid, stops=foreign)
        yield "altered stops", replace(valid, stops=tuple((one, 1, signature) for one, _, signature in valid.stops))
        for step in (self.last_stop + WIDE_SPREAD + 1, self.steps + 1):
            yield "a stop that is far away", self._offer(ballot, APPROVED, self.honest[1:], step)

    def neighbours(self, change):
        return [replace(change, document=UNAPPROVED), replace(change, step=change.step - 1)]

    def own_inputs(self, me):
        peer, third = (one for one in self.honest if one != me)
        for document in (APPROVED, CARRIED):
            is_probe = document not in self.documents
            yield Input(f"approvals of {document}", self._approvals(me, document), _trains, is_probe=is_probe)
            news = (self._stop_event(peer, document),)
            yield Input(f"a stop for {document}", news, _trains, is_probe=is_probe or self.search.ballots > 1)
        yield Input("approvals of both", self._approvals(me, CARRIED) + self._approvals(me, APPROVED), is_probe=True)
        yield Input("too few approvals, twice", self._approvals(me, UNAPPROVED) * 2, is_probe=True)
        yield Input("approvals of an unacceptable document", self._approvals(me, UNACCEPTABLE), is_probe=True)
        yield Input("a stop for an unacceptable document", (self._stop_event(self.liar, UNACCEPTABLE),), is_probe=True)
        if any(leader(ballot) == me for ballot in self.ballots):
            honest = self._stop_event(peer, APPROVED), self._stop_event(third, APPROVED)
            yield Input("the honest stops", honest, _leads)
            for step in sorted({0, self.search.stops[self.honest[1]], self.latest, self.too_late, self.steps}):
                events = self._stop_event(self.liar, APPROVED, step), *honest[::-1]
                is_probe = step != self.latest
                yield Input(f"the liar's stop at {step}, and honest ones", events, _leads, is_probe=is_probe)

    def own_invalid(self):
        carried, signature = self._carried(APPROVED), self._stop(self.liar, 1)[-1]
        for name, false in self._false_carried():
            yield f"a stop with {name}", Stop(1, signature, false)
        yield "a stop with a junk signature", Stop(1, JUNK, carried)
        yield "a stop with the signature of another step", Stop(2, signature, carried)
        yield "a stop of another network", Stop(*self._stop(self.liar, 1, OTHER_NETWORK)[1:], carried)
        yield "another member's stop", self._stop_event(self.honest[0], APPROVED)[1]
        yield "a stop after the network's end", self._stop_event(self.liar, APPROVED, self.steps + 1)[1]
        for name, false in (
            ("a junk signature", JUNK),
            ("the signature of another document", self._approval(self.liar, UNAPPROVED)),
            ("the signature of another network", self._approval(self.liar, APPROVED, OTHER_NETWORK)),
            ("another member's signature", self._approval(self.honest[0], APPROVED)),
        ):
            yield f"an approval with {name}", Approval(APPROVED, false)

    def own_strays(self, variant):
        step = (0, self.too_late, self.steps)[variant]
        return [
            Approval(UNAPPROVED, self._approval(self.liar, UNAPPROVED)),
            self._stop_event(self.liar, APPROVED, step)[1],
        ]

    def _false_carried(self):
        """Yields a name and a false proof, for a document that the member may know to be carried, and for another."""
        for document in (APPROVED, UNAPPROVED):
            valid = self._carried(document)
            strangers = with_strangers(lambda signers, document=document: self._carried(document, signers).approvals)
            for name, approvals in (*damaged(valid.approvals), *strangers):
                yield f"{name} among its approvals", Carried(document, approvals)
            yield "approvals of another document", replace(self._carried(CARRIED), document=document)
            yield "approvals of another network", self._carried(document, network=OTHER_NETWORK)

    def _approvals(self, me, document):
        """Returns the approvals of the liar and of the document's honest owners, but no more than a quorum."""
        owners = [self.liar, *self.search.owners[document]][:QUORUM]
        return tuple(
            (None, document) if one == me else (one, Approval(document, self._approval(one, document)))
            for one in owners
            if (one, document) != (me, UNACCEPTABLE)
        )

    def _approval(self, member, document, network=NETWORK):
        return sign(member, approval(network, document).statement)

    def _carried(self, document, signers=None, network=NETWORK):
        signers = signers or sorted((self.liar, *self.honest[: QUORUM - 1]))
        return Carried(document, tuple((one, self._approval(one, document, network)) for one in signers))

    def _stop(self, member, step, network=NETWORK):
        return member, step, sign(member, stop(network, step).statement)

    def _stop_event(self, member, document, step=None):
        step = self.search.stops.get(member, 0) if step is None else step
        return member, Stop(*self._stop(member, step)[1:], self._carried(document))

    def _offer(self, ballot, document, honest, liar_step):
        stops = [self._stop(self.liar, liar_step), *(self._stop(one, self.search.stops[one]) for one in honest)]
        return Offer(ballot, self._carried(document), tuple(sorted(stops)))


def _is_approval(effect):
    """An approval depends on nothing that is stored, so it may leave first."""
    return isinstance(effect, SendChange) and isinstance(effect.message, Approval)


def _trains(protocol):
    return protocol.memory.carried is None


def _leads(protocol):
    return leader(protocol.ballot) == protocol.party.me


class ChangeSearch(BallotSearch):
    """Calls `Reconfiguration` as `NodeCore` does.

    Args:
        documents: the number of documents that can be decided, 1 or 2.
    """

    first_record, ballot_seconds, abstains = Memory(), BALLOT_S, False

    def __init__(self, ballots, liar, remembering=(), scope=Scope.NORMAL, *, training=LAGGING, documents=1):
        super().__init__(ballots, liar, remembering, scope)
        self.training, self.documents, self.signer_step = training, documents, training.steps
        self.present = dict(zip(self.honest, training.present, strict=True))
        self.stops = {member: min(step + MARGIN, training.steps) for member, step in self.present.items()}
        honest = self.honest
        self.owners = {APPROVED: honest, CARRIED: honest[:2], UNAPPROVED: honest[:1], UNACCEPTABLE: honest}

    def __str__(self):
        present, steps, skips_steps = self.training
        documents = ", two documents" * (self.documents > 1)
        return f"{super().__str__()}{documents}, learned in steps {list(present)} of {steps}" + ", skips" * skips_steps

    def make_inputs(self):
        return ChangeInputs(self)

    def restart(self, context, record, effects):
        def present_step():
            """A member that has signed its stop trains on at once, as far as the stop allows."""
            promised = context.signer.reserved(STOP_KEY)
            return self.present[context.me] if promised is None else step_of_stop(promised) - 1

        steps, skips_steps = self.training.steps, self.training.skips_steps
        protocol = Reconfiguration(context, steps, present_step, UNACCEPTABLE.__ne__, record, skips_steps=skips_steps)
        self._note(protocol.start(), effects)
        return protocol

    def feed(self, protocol, sender, event, effects):
        if isinstance(event, BallotTimer):
            self._note(protocol.expired(event), effects)
        else:
            self._note(protocol.approve(event) if sender is None else protocol.handle(sender, event), effects)

    def retransmit(self, protocol, peer, effects):
        self._note(protocol.retransmit(peer), effects)

    def _note(self, returned, effects):
        for index, effect in enumerate(returned):
            match effect:
                case SendChange(message, receiver):
                    effects.sent.append((message, None if receiver is None else (receiver,)))
                case StartTimer():
                    effects.timers.append(effect)
                case ReportFault(peer):
                    effects.blamed.append(peer)
                case Decided(decision):
                    effects.decision = decision
                case Remember(record):
                    if any(not _is_approval(earlier) for earlier in returned[:index]):
                        raise Broken("votes are durable first", "it sends before it stores")
                    effects.record = record

    def is_new_offer(self, message):
        return isinstance(message, Offer)

    def events_for_progress(self, states, variant):
        """Lets all honest owners approve, unless a member has sent its stop: that alone must lead to a decision."""
        if any(vote.kind == "stop" for local in states for vote in local.cast):
            return []
        # The approvals of other documents, before and after, must exclude nothing.
        return [(self.honest[0], UNAPPROVED), *((me, APPROVED) for me in self.honest), (self.honest[0], CARRIED)]

    def first_to_decide(self):
        return F + 1 if self.training.skips_steps else 0

    def describe(self, change):
        return f"{change.document} from step {change.step}"

    def votes_in(self, protocol, effects):
        stops = [message for message, _ in effects.sent if isinstance(message, Stop)]
        for one in stops:
            self._check_document(one.carried.document, "stops for")
            if one.step != self.stops[protocol.party.me]:
                raise Broken(
                    "a stop keeps the margin", f"in step {self.present[protocol.party.me]}, it stops at {one.step}"
                )
        return super().votes_in(protocol, effects) | {Vote("stop", 0, one.step) for one in stops}

    def status(self, protocol):
        return Status(protocol.done, protocol.end, protocol.waits)

    def check_status(self, status, cast):
        super().check_status(status, cast)
        for vote in cast:
            if vote.kind == "decide" and status != Status(True, self.changes[vote.value].step, waits=False):
                raise Broken("the step is agreed", f"it can {self._name(vote)}, and then has {status}")
            if vote.kind == "stop" and not status.done and status != Status(False, vote.value, waits=True):
                raise Broken("the step is agreed", f"it has sent a stop at {vote.value}, and then has {status}")

    def check_change(self, change, ballot):
        self._check_document(change.document, "prepares")
        if sum(end > change.step for end in self.stops.values()) + F >= QUORUM:
            raise Broken("the step is agreed", f"it prepares step {change.step}, which a quorum can complete")
        spread = WIDE_SPREAD if self.training.skips_steps and ballot > F else SPREAD
        if change.step > min(max(self.present.values()) + MARGIN + spread, self.training.steps):
            raise Broken("no late end", f"it prepares step {change.step} in ballot {ballot}")

    def _check_document(self, document, act):
        if document == UNACCEPTABLE or len(self.owners[document]) + F < QUORUM:
            raise Broken("owners decide", f"it {act} the document {document}")


SMALL = (
    ChangeSearch(1, liar=2, remembering=(0,), training=NEAR_THE_END),
    ChangeSearch(1, liar=0, training=SKIPPING),
    ChangeSearch(1, liar=1, documents=2),
    ChangeSearch(2, liar=0, remembering=(2,), scope=Scope.NARROW),
)
LARGE = (
    ChangeSearch(1, liar=3, remembering=(0, 1), documents=2),
    ChangeSearch(2, liar=1, remembering=(2,)),
    ChangeSearch(2, liar=0, remembering=(1,), training=NEAR_THE_END),
    ChangeSearch(2, liar=3, training=SKIPPING),
    ChangeSearch(3, liar=2, scope=Scope.NARROW, training=SKIPPING),
)
