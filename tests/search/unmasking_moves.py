"""The states of one honest member and its moves. `tests.search.unmasking` explains both."""

from enum import Enum, auto
from functools import cache
from typing import NamedTuple

from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import SealSeeds, SendRound, SumMasks
from p2pnode.protocols.rounds.messages import CoinShares, Pieces, RoundMessage, Seeds, WantSeeds
from tests.search import unmasking_member as calls
from tests.search.graph import Broken, Move
from tests.search.unmasking_checks import Checks
from tests.search.unmasking_messages import FALSE, Inbox, Scope
from tests.search.unmasking_rounds import EARLIER, LATER


class Phase(Enum):
    UNDECIDED = auto()
    UNMASKING = auto()
    OPENED = auto()


class State(NamedTuple):
    """One member's real objects, and what the search knows about the member. A restart resets all from `phase` on."""

    member: MemberMoves
    core: int
    worker: int
    slot: Slot
    decided: frozenset = frozenset()
    """The rounds whose decision the member has learned."""
    fetched: tuple = ()
    """The round and the digest of each piece that has arrived."""
    forgotten: bool = False
    """Whether the member has forgotten the earlier round."""
    announced: frozenset = frozenset()
    """The round and the kind of the votes that it has sent to all. A restart keeps only rounds with `Pieces`."""
    phase: Phase = Phase.UNDECIDED
    jobs: tuple = ()
    heard: frozenset = frozenset()
    """The positions in `Inbox.votes` of the messages that have arrived, and that their senders need not repeat."""
    asked: frozenset = frozenset()
    """The helpers that owe the member seeds on their present link."""
    owed: frozenset = frozenset()
    """The rounds in which the member owes the victim seeds."""
    sealed: frozenset = frozenset()
    """The peer, the round and the origin of each answer that it has begun to encrypt."""
    download: tuple | None = None
    """The round and the digest of the last piece that it requested."""


class MemberMoves:
    """Runs the member `me` against all that its peers may send."""

    def __init__(self, rounds, me, scope):
        self._rounds, self._network, self._me, self._scope = rounds, rounds.network, me, scope
        self._member, self._checks = calls.Member(rounds, me), Checks(rounds, me)
        self._cores, self._workers = self._member.cores, self._member.workers
        self._slots = (EARLIER, LATER) if Scope.TWO_ROUNDS in scope else (LATER,)
        self._inboxes = {slot: Inbox(rounds, me, slot, scope) for slot in self._slots}
        self._helpers = frozenset(self._inboxes[LATER].helpers)
        self._peers = tuple(peer for peer in range(rounds.network.n) if peer != me)
        self._digests = (FALSE, *(digest for slot in self._slots for digest in rounds.truths[slot].pieces))
        self._check_offers, self._check_bytes = cache(self._check_offers), cache(self._check_bytes)

    def first(self):
        return State(self, *self._member.start(self._slots[0]), self._slots[0])

    def is_finished(self, state):
        return state.slot == LATER and self._has_done_its_part(state) and not state.owed

    def _has_done_its_part(self, state):
        due = self._checks.due(state.slot)
        return state.phase is Phase.OPENED and all((state.slot, kind) in state.announced for kind in due)

    def moves(self, state):
        if state.owed and not any(isinstance(job, SealSeeds) for job in state.jobs):
            raise Broken("no veto", f"{self._me} leaves an honest request for seeds without a full answer")
        yield from self._own_moves(state)
        yield from self._transfers(state)
        yield from self._deliveries(state)
        yield from self._failures(state)
        if Scope.TWO_ROUNDS in self._scope:
            yield from self._changes_of_round(state)

    def _own_moves(self, state):
        if state.phase is Phase.UNDECIDED:
            decided = state._replace(phase=Phase.UNMASKING, decided=state.decided | {state.slot})
            yield Move("the member has the decision and its updates", self._step(decided, None), fair=True)
        if state.jobs:
            following = self._work(state._replace(jobs=state.jobs[1:]), calls.compute, state.jobs[0])
            yield Move(f"the worker finishes {type(state.jobs[0]).__name__}", following, fair=True)

    def _transfers(self, state):
        """Peers request all that they can name, and the first piece that the member wants arrives."""
        core, served, wanted = self._check_offers(
            state.core, state.slot, state.announced, state.decided, state.forgotten
        )
        has_some_pieces = self._needs_peers(state) and any(slot == state.slot for slot, _ in state.fetched)
        worker = state.worker if has_some_pieces else self._check_bytes(state.worker, served)
        yield Move("all peers request all pieces", state._replace(core=core, worker=worker), fair=False)
        download, holders = wanted or (state.download, None)
        if download != state.download:
            state = state._replace(download=download)
        if wanted and download not in state.fetched:
            fair = bool(holders & self._helpers) and self._may_expect(state, Pieces)
            yield Move("a piece arrives", self._receive_piece(state), fair)
            if state.slot == EARLIER:
                yield Move("the member skips the round while a piece is on its way", self._enter(state), fair=False)
        elif download and self._may_arrive_late(state):
            yield Move("a piece arrives late", self._receive_piece(state), fair=False)

    def _may_arrive_late(self, state):
        if state.forgotten and state.download[0] == EARLIER:
            return False
        has_no_duplicate = len(set(state.fetched)) == len(state.fetched)
        return state.download not in state.fetched or (Scope.REORDERING in self._scope and has_no_duplicate)

    def _receive_piece(self, state):
        slot, digest = state.download
        data = self._rounds.truths[slot].piece_data[digest]
        state = state._replace(fetched=(*state.fetched, state.download))
        return self._work(state, calls.receive_piece, slot, digest, data)

    def _deliveries(self, state):
        inbox = self._inboxes[state.slot]
        for position, vote in enumerate(inbox.votes):
            if position == len(state.heard) or Scope.REORDERING in self._scope:
                is_due = position not in state.heard and vote.sender in self._helpers
                following = self._deliver(state._replace(heard=state.heard | {position}), vote)
                yield Move(vote, following, is_due and self._may_expect(state, type(vote.body)))
        for answer in inbox.answers:
            following = self._deliver(state._replace(asked=state.asked - {answer.sender}), answer)
            yield Move(answer, following, answer.sender in state.asked and self._needs_peers(state))
        for message in inbox.others:
            yield Move(message, self._deliver(state, message), fair=False)
        for request in inbox.requests:
            is_kept = not (state.forgotten and request.slot == EARLIER)
            owing = state._replace(owed=state.owed | {request.slot}) if is_kept else state
            yield Move(request, self._deliver(owing, request), fair=False)

    def _may_expect(self, state, kind):
        """Returns whether progress may rest on the helpers' votes of this kind. They may be waiting like the member."""
        return (state.slot, kind) in state.announced and self._needs_peers(state)

    def _needs_peers(self, state):
        """With all its pieces, a member must replay the round from its own disk: its peers may have forgotten it."""
        return any((state.slot, digest) not in state.fetched for digest in self._checks.lacked_pieces(state.slot))

    def _failures(self, state):
        if self._me == self._network.victim:
            for peer in self._helpers:
                following = self._step(state._replace(asked=state.asked - {peer}), "ask", (peer,))
                yield Move(f"the link to {peer} breaks and returns", following, fair=False)
        yield Move("the member restarts", self._restart(state), fair=False)

    def _restart(self, state):
        core, worker = self._member.restart(state.worker, state.slot)
        announced = frozenset(vote for vote in state.announced if (vote[0], Pieces) in state.announced)
        state = State(self, core, worker, state.slot, state.decided, state.fetched, state.forgotten, announced)
        return self._forget(state) if state.forgotten else state

    def _changes_of_round(self, state):
        if state.slot == EARLIER:
            yield Move("the member enters the next round", self._enter(state), self._has_done_its_part(state))
            return
        yield Move("the member enters its round again", self._step(state, "enter", LATER), fair=False)
        if not state.forgotten:
            forgotten = self._forget(state)
            yield Move("the member forgets the earlier round", forgotten, fair=False)
            if state.jobs and state.jobs[0].slot == EARLIER:
                computing = forgotten._replace(worker=state.worker, jobs=state.jobs[1:])
                following = self._work(computing, calls.compute, state.jobs[0], LATER.step)
                yield Move("the member forgets the earlier round just before a job of it ends", following, fair=False)

    def _enter(self, state):
        entered = state._replace(slot=LATER, phase=Phase.UNDECIDED, heard=frozenset(), asked=frozenset())
        return self._step(entered, "enter", LATER)

    def _forget(self, state):
        return state._replace(
            core=self._cores.call(state.core, calls.forget_in_core, LATER.step)[0],
            worker=self._workers.call(state.worker, calls.forget_in_worker, LATER.step)[0],
            forgotten=True,
            decided=state.decided - {EARLIER},
            fetched=tuple(piece for piece in state.fetched if piece[0] == LATER),
            announced=frozenset(vote for vote in state.announced if vote[0] == LATER),
            owed=state.owed - {EARLIER},
            sealed=frozenset(answer for answer in state.sealed if answer[1] == LATER),
            download=state.download if state.download and state.download[0] == LATER else None,
        )

    # Calls of the real code, and their effects.

    def _deliver(self, state, message):
        return self._step(state, "handle", message.sender, message.slot, message.body)

    def _work(self, state, function, *arguments):
        worker, (event, written) = self._workers.call(state.worker, function, *arguments)
        self._checks.stored(written)
        state = state._replace(worker=worker)
        return state if event is None else self._step(state, "take", event)

    def _step(self, state, method, *arguments):
        choice = self._rounds.truths[state.slot].choice if state.phase is Phase.UNMASKING else None
        core, (effects, pieces) = self._cores.call(state.core, calls.step, choice, method, *arguments)
        if core != state.core:
            state = state._replace(core=core)
        for effect in effects:
            state = self._perform(state, effect)
        if pieces is None:
            return state
        worker, opened = self._workers.call(state.worker, calls.open_sum, state.slot, choice, pieces)
        self._checks.opened(state.slot, *opened)
        return state._replace(worker=worker, phase=Phase.OPENED)

    def _perform(self, state, effect):
        match effect:
            case ReportFault(peer):
                self._checks.blamed(peer)
                return state
            case SumMasks(slot):
                self._checks.job(effect, state.decided)
                if any(isinstance(job, SumMasks) and job.slot == slot for job in state.jobs):
                    raise Broken("bounded work", f"{self._me} sums the masks of {slot} twice at a time")
                return state._replace(jobs=(*state.jobs, effect))
            case SealSeeds(peer, slot, origin):
                if (peer, slot, origin) in state.sealed or origin >= self._network.n:
                    raise Broken("bounded work", f"{self._me} encrypts more than one answer per member for {peer}")
                return state._replace(jobs=(*state.jobs, effect), sealed=state.sealed | {(peer, slot, origin)})
            case SendRound(RoundMessage(slot, body), to):
                return self._send(state, slot, body, self._peers if to is None else to)
        raise AssertionError(f"the search does not know {effect}")

    def _send(self, state, slot, body, receivers):
        liar, victim = self._network.liar, self._network.victim
        match body:
            case CoinShares() | Pieces():
                self._checks.votes(slot, body, state.decided)
                if set(receivers) >= set(self._peers):
                    return state._replace(announced=state.announced | {(slot, type(body))})
            case WantSeeds(origin, update):
                if (slot, origin, update) == (state.slot, liar, self._rounds.truths[slot].updates[liar]):
                    return state._replace(asked=state.asked | self._helpers.intersection(receivers))
            case Seeds(origin):
                served = [peer for peer in receivers if self._checks.answer(slot, body, peer)]
                if origin == liar and victim in served:
                    return state._replace(owed=state.owed - {slot})
        return state

    def _check_offers(self, core, slot, announced, decided, forgotten):
        """Returns the next core, the requests that it grants, and the first piece that it wants, with its holders."""
        core, offers = self._cores.call(core, calls.offers, self._peers, self._slots, self._digests)
        self._checks.repeated(offers.repeated, announced, decided)
        self._checks.granted(offers.served, announced, decided)
        if forgotten and EARLIER in offers.slots:
            raise Broken("bounded work", f"{self._me} keeps a part of a round that it has forgotten")
        wanted = [((slot, digest), self._checks.wanted(slot, digest, sources)) for digest, sources in offers.wanted]
        return core, offers.served, min(wanted, default=None)

    def _check_bytes(self, worker, served):
        """Lets one peer fetch each piece that the member grants. Returns the next worker."""
        for (slot, digest), peer in {(slot, digest): peer for peer, slot, digest in served}.items():
            worker, data = self._workers.call(worker, calls.send_bytes, peer, slot, digest)
            self._checks.served(slot, digest, data)
        return worker
