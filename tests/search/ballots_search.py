"""Searches the states of real `Ballots` with n = 4 and f = 1. The searches of rounds and reconfiguration share it.

Honest members affect each other only by messages, and the liar may deliver, repeat or withhold all that was ever
signed. So the search has two levels, and never forms the product of the members' memories.

**The network.** A state holds, for each honest member, its votes that count in a quorum. A move completes one more
quorum of prepares or commits: by the liar, and by two honest members that can cast the vote besides their counted ones.

**A member.** For each set of quorums, `ballots_member` finds all states of each member. Such a state is the real
object, its timers, its stored record, its signer's journal, and the votes that it has sent. A move gives it one input
of `ballots_inputs`. If the input causes writes, the member may crash before them, between them, or after them. A
restart keeps only the journal and the last record that the code asked to store.

The two levels lose no behaviour. In any execution, a member needs only votes of quorums that exist, so the lower level
finds its state. The execution's quorums then appear at the upper level, in their order. The levels add behaviour: a
member may get a quorum's votes before that quorum formed, wishes come at any time, and even an honest leader may send
any valid offer. A crash with messages unsent needs no state of its own, since sent messages need never arrive.

**Checks.** In every state:

* agreement: there are no quorums of commits for two changes, so nobody can assemble two valid decisions;
* a member commits only after a quorum of prepares, decides only after a quorum of commits, and keeps its decision;
* it never contradicts itself, and prepares against its lock only after a later quorum of prepares;
* it reports no honest member, and a real peer accepts every message that it sends;
* it enters a ballot if f+1 others wish it, and never on the wishes of the liar and itself alone;
* it wishes to leave a ballot only when the time of that ballot is over, or when it has caught the liar;
* it keeps nothing of an invalid message;
* progress, by the runs of `ballots_progress`. They start from each combination of stored records. Each memory and
  each journal of a member also starts one run, beside some states of the others, and not beside all.

**Reductions that lose behaviour.**

* Only the `remembering` members go on after a write, and only they may write the journal and lose the record. That
  happens once, and the search ends at their next write. A real node writes the record first.
* Any other member restarts after each write. It then takes the wishes for a ballot, and at most two inputs.
* Votes come in batches, from the liar and one fixed peer. The search does not tell apart which members signed a proof.
* A probe is an input whose answer is checked, and whose next state is not searched. The liar's stray votes and unfit
  offers are probes, and so are offers in the two ballots after the searched ones. Valid messages of another ballot
  than the member's are probes too, except for a remembering member in the scope `WIDE`.
* For each stored record, ballot and last input, only the first memory gets the probes and the invalid messages.
* The scope `NARROW` has neither. It also has only one new offer in each ballot. It starts one run from each disk of a
  member, and none from a memory or from each combination of records.

**Left out.** There are no larger committees, no ballots beyond the given number, and no liar that stays active while
the members finish. Signatures are ideal, and messages are not encoded.
"""

from abc import abstractmethod
from itertools import combinations, product, zip_longest

from p2pnode.protocols.votes import Commit, Prepare, Renewal
from tests.ideal import party
from tests.search.ballots_inputs import QUORUM, F, N
from tests.search.ballots_member import DOWN, UNEXPLORED, Effects, Member, Scope, Status, Vote
from tests.search.ballots_progress import Run, check_outages
from tests.search.graph import Broken, Move, Search

DECIDED = "all honest members have decided"


class BallotSearch(Search):
    """A subclass drives its protocol, and checks the guarantees that only this protocol gives.

    Args:
        ballots: the number of ballots, from ballot 0 on. Member b leads ballot b.
        liar: the Byzantine member.
        remembering: the honest members that also go on after a write. The others restart after each one.
    """

    first_record: object
    """The stored record of a member that has not voted."""
    signer_step: int
    """A signer may forget the statements of earlier steps than this."""
    ballot_seconds: float
    """The time of the first ballot."""
    abstains: bool
    """Whether a member that has lost votes casts no more. It then counts among the f, and need not make progress."""

    def __init__(self, ballots, liar, remembering=(), scope=Scope.NORMAL):
        self.ballots, self.liar, self.remembering, self.scope = ballots, liar, remembering, scope
        self.honest = [one for one in range(N) if one != liar]

    def __str__(self):
        ballots = f"{self.ballots} ballot" + "s" * (self.ballots > 1)
        going_on = f"only {list(self.remembering)} go on" if self.remembering else "all restart"
        return f"n = {N}, {ballots}, member {self.liar} lies, {going_on} after a write, {self.scope.value} scope"

    # The protocol.

    @abstractmethod
    def make_inputs(self):
        """Returns the protocol's `Inputs`."""

    @abstractmethod
    def restart(self, context, record, effects):
        """Returns a started protocol object. This method and the next two add to `effects`."""

    @abstractmethod
    def feed(self, protocol, sender, event, effects):
        """Gives the protocol a message, or a local event whose sender is None."""

    @abstractmethod
    def retransmit(self, protocol, peer, effects):
        """Tells the protocol of a new link."""

    @abstractmethod
    def is_new_offer(self, message):
        """Returns whether the message offers a change that no quorum has prepared."""

    @abstractmethod
    def events_for_progress(self, states, variant):
        """Returns the local events on which progress depends, each with its member. `Run` explains the variant."""

    @abstractmethod
    def describe(self, change):
        """Returns a short name for traces."""

    @abstractmethod
    def check_change(self, change, ballot):
        """Raises `Broken` if this change must not be decided in this ballot."""

    def status(self, protocol):
        return Status(protocol.done)

    def first_journal(self, me):
        return frozenset()

    def first_to_decide(self):
        """Returns the first ballot that can decide without the liar."""
        return 0

    def is_offer(self, message):
        return isinstance(message, Renewal) or self.is_new_offer(message)

    # The search.

    def first(self):
        """Returns the first state, and forgets all earlier searches: a test may have patched the code since."""
        self.changes = {}
        """Each change that was offered, by its digest."""
        self.inputs = self.make_inputs()
        self.members = [Member(self, me, me in self.remembering) for me in self.honest]
        self.runs = 0
        self.decidable = set()
        """The changes that have a quorum of commits in some state."""
        self._casts, self._accepted, self._checked, self._finishing = {}, set(), set(), set()
        return (frozenset(),) * len(self.members)

    def moves(self, state):
        if state == DECIDED:
            return
        quorums = frozenset().union(*state)
        decidable = {self.changes[vote.value] for vote in quorums if vote.kind == "commit"}
        self.decidable |= decidable
        if len(decidable) > 1:
            raise Broken("agreement", "the liar can assemble valid decisions of two changes")
        possible = [self._possible(member, one, quorums) for member, one in zip(self.members, state, strict=True)]
        for voters in combinations(range(len(state)), QUORUM - F):
            for vote in sorted(frozenset.intersection(*(possible[one] for one in voters)) - quorums):
                if vote.kind in ("prepare", "commit") and vote.ballot < self.ballots:
                    following = tuple(
                        counted | {vote} if one in voters else counted for one, counted in enumerate(state)
                    )
                    label = f"members {[self.honest[one] for one in voters]} and the liar {self._name(vote)}"
                    yield Move(label, following, fair=False)
        self.check_progress(state, quorums)
        yield Move("the liar falls silent, and messages arrive", DECIDED, fair=True)

    def is_finished(self, state):
        return state == DECIDED

    @property
    def member_states(self):
        """The number of states of single members that the last search found."""
        return sum(len(member.origins) for member in self.members)

    def _possible(self, member, counted, quorums):
        """Returns the votes that the member can cast in a history in which it also casts the counted ones."""
        return frozenset().union(*(cast for cast in self._casts_of(member, quorums) if counted <= cast))

    def _casts_of(self, member, quorums):
        """Returns and checks each set of votes that the member can cast, with the states from which runs may start."""
        if (member.me, quorums) not in self._casts:
            casts = self._casts[member.me, quorums] = {}
            for local in member.states(quorums):
                if local.cast not in casts:
                    self._check_cast(member, local, quorums)
                    casts[local.cast] = []
                if self._may_start_run(local):
                    casts[local.cast].append(local)
        return self._casts[member.me, quorums]

    def _check_cast(self, member, local, quorums):
        try:
            self.check_votes(local.cast, quorums)
        except Broken as broken:
            raise Broken(broken.guarantee, f"{broken.detail}: {member.history(local)}") from None

    def _may_start_run(self, local):
        if local.has_lost_votes and self.abstains:
            return False
        return local.memory == DOWN if self.scope is Scope.NARROW else local.memory != UNEXPLORED

    # Safety.

    def learn(self, change):
        """Notes a change under its digest, and returns its name."""
        if self.changes.setdefault(change.digest, change) != change:
            raise Broken("agreement", f"{change} has the digest of another change")
        return self.describe(change)

    def votes_in(self, protocol, effects):
        """Returns the votes among the effects of an input. Checks that no honest member is blamed, or would be."""
        me, votes = protocol.party.me, set()
        if blamed := set(effects.blamed).intersection(self.honest):
            raise Broken("no honest member is blamed", f"it reports {blamed}")
        for message, _ in effects.sent:
            if self.is_offer(message):
                self.learn(message.change)
            elif isinstance(message, Prepare):
                votes.add(Vote("prepare", message.ballot, message.digest))
            elif isinstance(message, Commit):
                self.learn(message.prepared.change)
                votes.add(Vote("commit", message.prepared.ballot, message.prepared.change.digest))
            self._check_accepted(me, message)
        if effects.decision is not None:
            self.learn(effects.decision.change)
            votes.add(Vote("decide", effects.decision.ballot, effects.decision.change.digest))
        return frozenset(votes)

    def _check_accepted(self, sender, message):
        if (sender, message) not in self._accepted:
            effects = Effects()
            receiver = self.restart(party(self.inputs.peer(sender)), self.first_record, effects)
            self.feed(receiver, sender, message, effects)
            if effects.blamed:
                raise Broken("no honest member is blamed", f"its peers reject its {type(message).__name__}")
            self._accepted.add((sender, message))

    def check_status(self, status, cast):
        """Raises `Broken` if a running member does not stand by the votes that it has cast."""
        if not status.done and any(vote.kind == "decide" for vote in cast):
            raise Broken("a decision is final", "it has forgotten its decision")

    def check_votes(self, cast, quorums):
        """Raises `Broken` unless the quorums that exist justify all votes of one member."""
        if len({vote[:2] for vote in cast}) < len(cast):
            raise Broken("no honest member contradicts itself", " and ".join(map(self._name, sorted(cast))))
        for vote in sorted(cast):
            if vote.kind == "prepare":
                if vote.value not in self.changes:
                    raise Broken("validity", "it prepares a change that no leader has offered")
                self.check_change(self.changes[vote.value], vote.ballot)
                self.check_lock(vote, cast, quorums)
            needed = {"commit": "prepare", "decide": "commit"}.get(vote.kind)
            if needed is not None and vote._replace(kind=needed) not in quorums:
                raise Broken("a vote needs a quorum", f"without a quorum of {needed}s, it can {self._name(vote)}")

    def check_lock(self, prepare, cast, quorums):
        """After a commit, a member prepares another change only if a quorum prepared that in a ballot in between."""
        for commit in sorted(cast):
            if commit.kind == "commit" and commit.ballot < prepare.ballot and commit.value != prepare.value:
                between = range(commit.ballot + 1, prepare.ballot)
                if not any(prepare._replace(ballot=ballot) in quorums for ballot in between):
                    raise Broken("a lock holds", f"it can {self._name(commit)} and {self._name(prepare)}")

    def _name(self, vote):
        if vote.value not in self.changes:
            return f"{vote.kind} {vote.value!r}"
        return f"{vote.kind} {self.describe(self.changes[vote.value])} in ballot {vote.ballot}"

    # Progress.

    def check_progress(self, state, quorums):
        """Runs from every combination of stored records, and from each state of a single member at least once."""
        if not any(state):
            check_outages(self)
        pairs = zip(self.members, state, strict=True)
        by_record, singles = zip(
            *(self._candidates(member, counted, quorums) for member, counted in pairs), strict=True
        )
        if self.scope is not Scope.NARROW:
            for states in product(*(one.values() for one in by_record)):
                if (records := tuple(local.stored for local in states)) not in self._finishing:
                    self._finishing.add(records)
                    self._run(states, None)
        if all(singles):  # some votes follow only a probe, or the loss of votes
            for untried in zip_longest(*map(self._untried, self.members, singles)):
                states = [local or others[0] for local, others in zip(untried, singles, strict=True)]
                self._run(states, self.runs % len(self.inputs.strays))

    def _candidates(self, member, counted, quorums):
        """Returns the states in which a member has cast these votes: one restart for each record, and all of them."""
        by_record, states, casts = {}, [], self._casts_of(member, quorums)
        for cast in sorted(casts, key=len, reverse=True):  # after more votes, the signer refuses more
            has_decided = any(vote.kind == "decide" for vote in cast)
            for local in casts[cast] if has_decided or counted <= cast else ():
                if local.memory == DOWN:
                    by_record.setdefault("any decision" if has_decided else local.stored, local)
                states.append(local)
        return by_record, states

    def _untried(self, member, states):
        for local in states:
            key = member.me, local if local.memory == DOWN else local.memory
            if key not in self._checked:
                self._checked.add(key)
                yield local

    def _run(self, states, variant):
        self.runs += 1
        Run(self, states, self.ballots, variant).finish()
