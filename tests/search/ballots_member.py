"""Finds all states of one honest member of the ballots, given the quorums that exist in the network.

The member is the real object, with its stored votes and its signer's journal. `ballots_search` explains why the members
can be searched one by one.
"""

from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum
from functools import cache
from typing import NamedTuple

from p2pnode.protocols.ballots import BallotTimer
from p2pnode.protocols.votes import Wish
from tests.ideal import party, sign
from tests.search.ballots_memories import Memories, copy_of
from tests.search.graph import Broken
from tests.search.members import Numbering

DOWN, UNEXPLORED = -1, -2
"""These take the place of a memory's number: the member must restart, or the search does not go on from here."""


class Scope(Enum):
    """How much a search takes on. The docstring of `ballots_search` says what each scope leaves out."""

    NARROW = "narrow"
    NORMAL = "normal"
    WIDE = "wide"


class Vote(NamedTuple):
    """A statement that has left an honest member. Its kind is prepare, commit, decide or stop."""

    kind: str
    ballot: int
    value: bytes | int


@dataclass(frozen=True, eq=False)
class Input:
    """A batch of events. The node handles all of them, then writes, and then sends.

    Args:
        events: pairs of a sender and its message. A local event, such as a timer, has the sender None.
        applies: whether the search gives the input to this protocol object.
        enters: the ballot that the member must enter. After any other input, it must stay in its ballot.
        is_probe: whether the search only checks the member's answer, and does not go on from the next state.
        is_idle: whether the member must answer with no vote.
    """

    label: str
    events: tuple
    applies: Callable = lambda _: True
    enters: int | None = None
    is_probe: bool = False
    is_idle: bool = False


RESTART = Input("restart", ())


@dataclass
class Effects:
    """The effects of some calls, in one form for both protocols. `sent` pairs each message with its receivers."""

    record: object = None
    sent: list = field(default_factory=list)
    timers: list = field(default_factory=list)
    blamed: list = field(default_factory=list)
    decision: object = None


class Status(NamedTuple):
    """What a protocol tells its caller. Only reconfiguration has an `end`, and `waits` for a decision there."""

    done: bool
    end: int | None = None
    waits: bool = False


class Local(NamedTuple):
    """One state of a member.

    Args:
        memory: the number of the protocol object and its running timers.
        stored: the number of the last record that the code asked to store.
        journal: the signer's pairs of key and statement.
        cast: the votes that the member has sent.
        has_lost_votes: whether a crash has kept the journal's write and lost the record's.
    """

    memory: int
    stored: int
    journal: frozenset = frozenset()
    cast: frozenset = frozenset()
    has_lost_votes: bool = False


class Outcome(NamedTuple):
    """The result of one input. It holds for every journal that has the entries `read`.

    `stored` is None if the code asked to store nothing.
    """

    read: tuple
    status: Status
    memory: int
    stored: int | None
    written: frozenset
    cast: frozenset


class Signer:
    """Signs one statement for each key, and notes what the code reads and writes. So one call serves many journals.

    Like the real signer, it need not remember a statement that is not exclusive, or that belongs to an earlier step.
    """

    def __init__(self, me, step):
        self.me, self.step = me, step
        self.load(frozenset())

    def load(self, journal):
        self.journal, self.read, self.written = _as_dict(journal), {}, {}

    def sign(self, request):
        return sign(self.me, request.statement) if self.reserve(request) else None

    def reserve(self, request):
        if not request.exclusive or request.step < self.step:
            return True
        if self.reserved(request.slot_key) is None:
            self.written[request.slot_key] = request.statement
        return self.reserved(request.slot_key) == request.statement

    def reserved(self, slot_key):
        return self.written.get(slot_key) or self.read.setdefault(slot_key, self.journal.get(slot_key))


_as_dict = cache(dict)


class Member:
    """Runs the real code of one member, once for each memory and input.

    Args:
        search: the `BallotSearch` that knows the protocol, its inputs and its guarantees.
        remembers: whether the member also goes on after a write. Otherwise it restarts after each one.
    """

    def __init__(self, search, me, remembers):
        self.search, self.me, self.remembers = search, me, remembers
        self.signer = Signer(me, search.signer_step)
        self.party = party(me, signer=self.signer)
        self.records = Numbering()
        self.first = Local(DOWN, self.records.number(search.first_record), search.first_journal(me))
        self.origins = {self.first: None}
        """Each state that was found, with the state and the input that first led to it."""
        self._memories = Memories()
        self._blank = set()
        """The memories that have had no input since their restart, other than wishes."""
        self._situations, self._probed = set(), {}
        self._outcomes, self._effective, self._reached, self._decided = {}, {}, {}, {}
        self._successors = cache(self._successors)

    def states(self, quorums):
        """Returns all states that the member can reach while the votes of these quorums may be delivered."""
        if quorums not in self._reached:
            self._reached[quorums] = self._search(quorums)
        return self._reached[quorums]

    def revive(self, local):
        """Returns a copy of the state's protocol object, and its running timers. The signer gets its journal."""
        self.signer.load(local.journal)
        if local.memory == DOWN:
            effects = Effects()
            return self.search.restart(self.party, self.records[local.stored], effects), effects
        protocol, timers, _ = self._memories[local.memory]
        return copy_of(protocol), Effects(timers=list(timers), decision=protocol.decision)

    def history(self, local):
        """Describes inputs that lead to this state."""
        labels = []
        while (origin := self.origins[local]) is not None:
            (before, given), after = origin, local
            is_torn = after.memory == DOWN and (
                after.has_lost_votes > before.has_lost_votes or after.cast == before.cast
            )
            labels.append(given.label + " (crash while it writes)" * is_torn)
            local = before
        return f"member {self.me} after " + "; ".join(reversed(labels))

    def _search(self, quorums):
        """Extends the states of a smaller set of quorums, if one was searched: more quorums only add inputs."""
        everything = [None, *sorted(quorums)]
        reached, waiting = {self.first: None}, [(self.first, everything)]
        for latest in everything[1:]:
            if (known := self._reached.get(quorums - {latest})) is not None:
                reached, waiting = dict(known), [(local, [latest]) for local in known if local.memory >= 0]
                break
        for local, available in waiting:  # the list grows meanwhile
            for quorum in available:
                for following in self._successors(local, quorum):
                    if following not in reached:
                        reached[following] = None
                        if following.memory != UNEXPLORED:
                            waiting.append((following, everything))
        return reached

    def _successors(self, local, quorum):
        """Returns the states after each input that needs this quorum. None stands for the inputs that need none."""
        if local.memory == DOWN:
            return self._step(local, RESTART) if quorum is None else ()
        key = local.memory, local.stored, local.has_lost_votes, quorum
        if key not in self._effective:
            inputs = self.search.inputs.of(self.me, quorum)
            self._effective[key] = [one for one in inputs if self._applies(local, one) and self._matters(local, one)]
        return [following for given in self._effective[key] for following in self._step(local, given)]

    def _applies(self, local, given):
        protocol = self._memories[local.memory].protocol
        if protocol.done or not given.applies(protocol):
            return False
        if given.is_probe:
            return self.search.scope is not Scope.NARROW and self._is_probed(local)
        return given.enters is None or self._remembers(local) or local.memory in self._blank

    def _remembers(self, local):
        return self.remembers and not local.has_lost_votes

    def _matters(self, local, given):
        """Returns whether the input may change a state with this memory, whatever its journal holds."""
        outcome = self._outcome(local, given)
        return outcome.read or outcome.cast or not (given.is_probe or outcome.memory == local.memory)

    def _step(self, local, given):
        """Returns the states after an input, among them those after a crash at each point of the writes."""
        outcome = self._outcome(local, given)
        stored = local.stored if outcome.stored is None else outcome.stored
        journal, cast = local.journal | outcome.written, local.cast | outcome.cast
        after = Local(outcome.memory, stored, journal, cast, local.has_lost_votes)
        with self._explained(local, given):
            self.search.check_status(outcome.status, cast)
        if given.is_probe or (local.has_lost_votes and given is not RESTART and after[1:] != local[1:]):
            successors = [after._replace(memory=UNEXPLORED)] if cast != local.cast else []
        elif outcome.status.done and given is not RESTART:  # only the decision matters from now on
            decision = frozenset(vote for vote in cast if vote.kind == "decide")
            decided = self.first._replace(stored=stored, cast=decision)
            decided = self._decided.setdefault((decision, self.records[stored].decision), decided)
            successors = [after._replace(memory=UNEXPLORED), decided]
        elif after[1:] != local[1:]:
            successors = self._with_crashes(local, after)
        else:
            goes_on = given is RESTART or self._remembers(local) or local.memory in self._blank
            successors = [after] if goes_on else []
        for following in successors:
            self.origins.setdefault(following, (local, given))
        return successors

    def _with_crashes(self, before, after):
        states = [after, after._replace(memory=DOWN)]
        if after.stored != before.stored and after.journal != before.journal:
            states.append(before._replace(memory=DOWN, stored=after.stored))
            lost = before._replace(memory=DOWN, journal=after.journal, has_lost_votes=True)
            # A member that abstains must be safe even if its disk loses votes that it has sent.
            if self.remembers:
                states.append(lost._replace(cast=after.cast) if self.search.abstains else lost)
        return states

    @contextmanager
    def _explained(self, local, given):
        try:
            yield
        except Broken as broken:
            raise Broken(broken.guarantee, f"{broken.detail}: {self.history(local)}; {given.label}") from None

    def _outcome(self, local, given):
        outcomes = self._outcomes.setdefault((local.memory, local.stored, given), [])
        journal = _as_dict(local.journal)
        for outcome in outcomes:
            if all(journal.get(key) == statement for key, statement in outcome.read):
                return outcome
        with self._explained(local, given):
            outcomes.append(self._run(local, given))
        return outcomes[-1]

    def _run(self, local, given):
        protocol, effects = self.revive(local)
        ballot = protocol.ballot if given.enters is None else given.enters
        for sender, event in given.events:
            if isinstance(event, BallotTimer):
                effects.timers = [one for one in effects.timers if one.timer != event]
            self.search.feed(protocol, sender, event, effects)
        wishes = [message.ballot for message, _ in effects.sent if isinstance(message, Wish)]
        may_leave = (None, BallotTimer(ballot, ends=True)) in given.events or bool(effects.blamed)
        if protocol.ballot != ballot or max(wishes, default=0) > ballot + may_leave:
            detail = f"it belongs in ballot {ballot}, but is in ballot {protocol.ballot} and wishes {wishes}"
            raise Broken("members keep together", detail)
        cast = self.search.votes_in(protocol, effects)
        if given.is_idle and cast:
            raise Broken("a vote needs an offer", "it votes on the offer of another ballot")
        status = self.search.status(protocol)
        read, written = tuple(self.signer.read.items()), frozenset(self.signer.written.items())
        stored = None if effects.record is None else self.records.number(effects.record)
        timers = frozenset(one for one in effects.timers if one.timer.ballot == ballot)
        has_written = bool(written) or stored is not None
        if given is RESTART:
            memory = self._memories.number(protocol, timers)
        elif given.is_probe:
            memory = UNEXPLORED
        elif protocol.done or (has_written and not self.remembers):
            memory = DOWN
        else:
            memory = self._memories.number(protocol, timers, self._memories[local.memory])
        if given is RESTART or (given.enters is not None and local.memory in self._blank):
            self._blank.add(memory)
        return Outcome(read, status, memory, stored, written, cast)

    def _is_probed(self, local):
        """Returns whether the probes apply to this memory. If they do, it also receives all invalid messages, once."""
        if local.memory not in self._probed:
            protocol = self._memories[local.memory].protocol
            situation = local.stored, protocol.ballot, self.origins[local][1]
            self._probed[local.memory] = situation not in self._situations
            self._situations.add(situation)
            if self._probed[local.memory]:
                self._check_invalid(local, protocol)
        return self._probed[local.memory]

    def _check_invalid(self, local, protocol):
        twin, _ = self.revive(local)
        for label, message in self.search.inputs.invalid:
            twin.handle(self.search.liar, message)
            twin._ignored.discard(self.search.liar)  # or the first message would shield the member from all others
            if vars(twin) != vars(protocol):
                raise Broken("nothing invalid is kept", f"it keeps {label}: {self.history(local)}")
