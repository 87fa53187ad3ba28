"""All rounds of one member: it vouches for its state, takes part in the round, and applies what the round decided.

Guarantees, for n ≥ 3f+1 over authenticated links:

* one history: honest members apply the same updates to the same state in each round, under any schedule and crashes;
* inclusion: at least n−f updates count, among them each that f+1 honest members listed;
* progress: rounds complete once n−f honest members run, and the delay between them has a bound.

A member gets the messages of a round only after it has vouched for that round, and bytes only if it asks. So nothing
waits for a later round, and memory depends on n alone. A peer in an earlier round gets that round's decision.

- **Restarts.** The disk has all decisions and updates since the last checkpoint, and the member applies them again.
- **State transfer.** A member fetches a state for which f+1 members vouch if it has none, has computed another one, or
  needs a round that its peers have forgotten.
- **Changes.** Honest members bring the last state to the next network; see `p2pnode.protocols.rounds.handover`.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace

from p2pnode.protocols.ballots import BallotTimer, Votes
from p2pnode.protocols.effects import ReportFault
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.rounds.downloads import STATE, Downloads, Source
from p2pnode.protocols.rounds.effects import (
    AdoptState,
    After,
    ApplyChoice,
    DownloadTimer,
    Forget,
    Hurry,
    InspectState,
    Keep,
    Kept,
    MakeUpdate,
    Notice,
    PeerMoved,
    Receiving,
    Removed,
    RoundEffect,
    RoundEvent,
    RoundReceived,
    RoundsOver,
    RoundTimer,
    SendRound,
    SendState,
    SendUpdate,
    StateArrived,
    StateReady,
    UpdateKept,
    Wait,
)
from p2pnode.protocols.rounds.messages import (
    BYTES,
    PREFIX_BYTES,
    Body,
    Fetch,
    Lacks,
    Members,
    ModelCertificate,
    RoundMessage,
    Seal,
    Vouch,
)
from p2pnode.protocols.rounds.peers import Attendance, Vouches
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.protocols.rounds.retention import Retention
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.rounds.sealing import Sealing

START_PATIENCES = 4
"""A new network waits so many times its patience for members that have not started."""

STUCK_S = 5.0
"""Seconds after which a member gives up a round that its peers have left, if none of them sends it anything."""

HURRY_MIN_S = 0.25
"""A member that is later than n−f others by less than this is not slow: its machine was busy."""

ANSWERS_MAX = 4
"""Times that a peer gets the same bytes on one link."""


class Rounds:
    """One member's state over all rounds. Inputs only take note; `proceed` then returns all effects.

    Args:
        party: the member it acts as.
        position: the round of the worker's state.
        kept: what the disk has.
        offset: as in `Downloads`.
    """

    def __init__(
        self, party: Context, plan: Plan, position: Slot, kept: Kept, offset: Callable[[Digest, PeerId], int]
    ) -> None:
        self.party = party
        self.plan = plan
        self.retention = Retention.of(plan, party.committee)
        self.position = max(position, plan.first)
        self.state: Digest | None = None
        """None while the worker changes the state, and if it has none of this network."""
        self.round: Round | None = None
        self.busy = True
        """Whether the worker is about to report a state."""
        self.training = False
        self.finished = False
        self.vouches = Vouches(party.committee)
        self.handover = self.vouches.handover
        self.attendance = Attendance(party.me)
        self.downloads = Downloads(party.committee, offset)
        self.sealing = Sealing(party, plan.final, kept.certificate)
        self._bases: dict[Slot, dict[Digest, Digest | None]] = {slot: {**of} for slot, of in kept.updates.items()}
        self._own = dict(kept.own)
        self._votes = dict(kept.votes)
        self._unsigned = kept.unsigned
        self._saved = position
        self._forgotten = 0
        self._model: Digest | None = None
        self._vouch: RoundMessage | None = None
        self._serial = 0
        self._end, self._end_decided = plan.steps, True
        self._removed = False
        self._answers = Counter[tuple[PeerId, Slot, Digest]]()
        self._waits: dict[Wait, bool] = {}
        """The waits of this round, and whether each is over."""
        self._told: set[RoundEffect] = set()
        self._entered_at = 0.0
        self._out: list[RoundEffect] = []

    @property
    def latest_step(self) -> int:
        """The last step in which the member may have taken part, also before a restart."""
        return max(self.position.step, self._unsigned - 1)

    @property
    def held(self) -> tuple[Slot, Digest] | None:
        """The round and the state for which the member vouches."""
        return None if self.state is None else (self.position, self.state)

    @property
    def missing(self) -> Members:
        """The peers whose vouch, update, list or seal the member lacks, whichever it needs next."""
        if self.finished or self.busy or self.training:
            return ()
        if not self._confirmed or self._at_end:
            here = self.vouches.holders(self.position, self.state)
        elif self.round is None:
            here = set(self.sealing.seals)
        else:
            here = set(self.round.ballots.lists if self.round.listed else self.round.certificates)
        return tuple(peer for peer in self.party.committee.receivers(self.party.me) if peer not in here)

    @property
    def memory_use(self) -> int:
        """The number of rounds of which anything is kept."""
        return len({*self._bases, *self._own, *self._votes, *(slot for _, slot, _ in self._answers)})

    # Inputs.

    def start(self) -> None:
        """Begin, once. Other inputs may come before."""
        self._out.append(InspectState())
        if self.position == self.plan.first and TRAINING in self.plan.update_bytes:
            self.attendance.starting = set(self.party.committee.receivers(self.party.me)) - self.attendance.connected
            seconds = self.plan.patience_s * (1 if self.plan.first_step else START_PATIENCES)
            self._out.append(After(RoundTimer(self.position, Wait.START), seconds))

    def connected(self, peer: PeerId) -> None:
        self.disconnected(peer)
        self.attendance.connected.add(peer)
        self.attendance.starting.discard(peer)
        if self._vouch is not None:
            self._out.append(SendRound(self._vouch, (peer,)))

    def disconnected(self, peer: PeerId) -> None:
        self.attendance.connected.discard(peer)
        self.vouches.link_ended(peer)
        self.downloads.interrupted(peer)
        self._answers = Counter({key: times for key, times in self._answers.items() if key[0] != peer})

    def ends(self, step: int, *, decided: bool) -> None:
        """Propose nothing from this step on. If that is `decided`, the next network begins there."""
        self._end, self._end_decided = step, decided

    def take(self, event: RoundEvent, now: float) -> None:
        match event:
            case RoundReceived(sender, RoundMessage(slot, body)):
                self._receive(sender, slot, body)
            case Receiving(peer, digest, filled):
                self.downloads.progressed(peer, digest, filled)
            case UpdateKept(slot, digest, base, own) if slot.step >= self._forgotten:
                self._bases.setdefault(slot, {})[digest] = base
                if own:
                    self._own[slot], self.training = digest, False
            case StateReady():
                self._enter(event, now)
            case StateArrived(slot, digest, payload) if slot >= self.position and digest != self.state:
                if (reason := self._needs_state()) is not None:
                    self._once(Notice("state fetched", reason))
                    self._change_state(AdoptState(slot, digest, payload))
            case RoundTimer(slot, what):
                self._expire(slot, what)
            case PeerMoved(peer, held):
                self.handover.moved.add(peer)
                if held is not None and self.plan.has(held[0]):
                    self.vouches.left(peer, *held)
            case Removed():
                self._removed = True

    def _receive(self, sender: PeerId, slot: Slot, body: Body) -> None:
        if not self.plan.has(slot):
            self._once(ReportFault(sender, Fault.OUT_OF_TURN))
            return
        match body:
            case Vouch():
                if self.vouches.take(sender, slot, body):
                    self._welcome(sender, slot)
            case Fetch(digest, offset):
                self._serve(sender, slot, digest, offset)
            case Lacks(digest):
                self.downloads.refused(sender, digest)
            case Seal() | ModelCertificate():
                self._emit(self.sealing.handle(sender, body))
            case _ if self.round is not None and slot == self.round.slot:
                self._emit(self.round.handle(sender, body))

    def _welcome(self, peer: PeerId, slot: Slot) -> None:
        """Send a peer what it needs in the round that it has entered."""
        if slot == self.plan.final:
            self._emit(self.sealing.retransmit(peer))
        elif slot in self._votes and (decision := self._votes[slot].decision) is not None:
            self._out.append(SendRound(RoundMessage(slot, decision), (peer,)))
        elif self.round is not None and slot == self.round.slot:
            self._emit(self.round.retransmit(peer))

    def _serve(self, peer: PeerId, slot: Slot, digest: Digest, offset: int) -> None:
        is_state = (slot, digest) == (self.position, self.state)
        here = is_state or self._bases.get(slot, {}).get(digest) is not None
        if here and self._answers[peer, slot, digest] < ANSWERS_MAX:
            self._answers[peer, slot, digest] += 1
            self._out.append((SendState if is_state else SendUpdate)(peer, slot, digest, offset))
        else:
            self._out.append(SendRound(RoundMessage(slot, Lacks(digest)), (peer,)))

    def _expire(self, slot: Slot, what: Wait | BallotTimer | DownloadTimer) -> None:
        match what:
            case Wait.START:
                self.attendance.starting.clear()
            case DownloadTimer():
                self._emit(self.downloads.expired(what))
            case Wait() if slot == self.position and what in self._waits:
                self._waits[what] = True
            case BallotTimer() if self.round is not None and slot == self.round.slot:
                self.round.ballots.expired(what)

    def _enter(self, ready: StateReady, now: float) -> None:
        self.busy = self.training = False
        slot = ready.slot
        if not self.plan.has(slot):
            return
        if slot != self.position:
            self.round, self._waits = None, {}
            self.attendance.starting.clear()
        self.position, self.state, self._saved, self._model = slot, ready.digest, ready.saved, ready.model
        self._entered_at, self._told = now, set()
        self._serial += 1
        self._vouch = RoundMessage(slot, Vouch(ready.digest, self._serial))
        self.vouches.note(self.party.me, slot, ready.digest)
        self._out.append(SendRound(self._vouch, tuple(sorted(self.attendance.connected))))
        if self.round is None and slot != self.plan.final:
            party = replace(self.party, dtype=BYTES, length=PREFIX_BYTES + self.plan.update_bytes[slot.exchange])
            self.round = Round(party, slot, self._votes.get(slot, Votes()), self._bases.setdefault(slot, {}))
            if slot.step < self._unsigned and self.round.ballots.abstain_if_votes_are_lost():
                self._once(Notice("votes lost", "the disk lost votes of this round, so the node casts no more in it"))
        self._forget(min(self._saved.step, slot.step - self.retention.rounds))

    def _forget(self, step: int) -> None:
        if step < self._forgotten + self.retention.batch:
            return
        self._forgotten = step
        for table in (self._bases, self._own, self._votes):
            for slot in [slot for slot in table if slot.step < step]:
                del table[slot]
        self._answers = Counter({key: times for key, times in self._answers.items() if key[1].step >= step})
        self._out.append(Forget(step))

    # Rules: each acts once when its condition holds.

    def proceed(self, now: float) -> list[RoundEffect]:
        """All that follows from the inputs since the last call."""
        if self.round is not None and not (self.busy or self.finished):
            if self.round.choice is None:
                self._contribute(self.round)
                self._list(self.round, now)
            self._emit(self.round.ballots.proceed(self._able_to_lead(self.round)))
            self._apply(self.round)
        if not (self.busy or self.finished) and self._is_over():
            self.finished = True
            self._out += [Hurry(), RoundsOver()]
        self._emit(self.downloads.want({} if self.busy or self.finished else self._wanted()))
        out, self._out = self._out, []
        return out

    def _contribute(self, current: Round) -> None:
        """Echo the peers' updates, and train and propose unless the round is decided elsewhere."""
        assert self.state is not None
        slot = current.slot
        if current.ballots.base != self.state:
            current.ballots.base = self.state if self._confirmed else None
        self._emit(current.check_updates())
        if current.proposed or self.training or self._at_end or self.vouches.frontier > slot:
            return
        if slot not in self._own or self._bases[slot][self._own[slot]] != self.state:
            self.training = True
            self._out.append(MakeUpdate(slot, self.state))
        elif current.ballots.base is not None:
            self._emit(current.propose(self._own[slot]))

    def _list(self, current: Round, now: float) -> None:
        """With n−f certificates, wait for the other members as long as the patience lasts."""
        if current.listed or len(current.certificates) < self.party.committee.gather_quorum:
            return
        quorum_s = now - self._entered_at
        patience_s = self.plan.patience(quorum_s)
        if self.training and self._waited(Wait.OWN_UPDATE, min(max(quorum_s, HURRY_MIN_S), patience_s / 2)):
            self._once(Hurry())
        lacking = current.lacking(self.attendance.awaited(current.slot, current.announced))
        if lacking & self.attendance.starting or (lacking and not self._waited(Wait.PATIENCE, patience_s)):
            return
        self.attendance.missed(lacking, current.announced)
        self._emit(current.sign_list())

    def _able_to_lead(self, current: Round) -> set[PeerId]:
        """The others are passed over while the members still train, so a leader that is down costs no time."""
        if current.ballots.base is None:  # the links may be just opening
            return set(self.party.committee.members)
        able = self.attendance.awaited(current.slot, current.announced)
        return able.intersection(current.certificates) if current.listed else able

    def _apply(self, current: Round) -> None:
        choice, slot = current.choice, current.slot
        if choice is None:
            return
        if self.training:
            self._once(Hurry())
        if choice.base != self.state or any(self._bases[slot].get(digest) is None for _, digest in choice.updates):
            return
        if self._far_behind and STATE in self.downloads.asking:  # else a peer could interrupt it with old rounds
            return
        self.attendance.counted(choice.origins)
        following = self.plan.after(slot)
        save = following.step >= min(self._end, self._saved.step + self.retention.unsaved)
        self._change_state(ApplyChoice(slot, choice, save))

    def _change_state(self, job: ApplyChoice | AdoptState) -> None:
        if self.training:
            self._once(Hurry())
        self.busy, self.state = True, None
        self._out.append(job)

    def _is_over(self) -> bool:
        committee, handover = self.party.committee, self.handover
        if handover.has_begun:
            return True
        if not self._removed or 1 + len(self.attendance.connected) >= committee.gather_quorum:
            self._waits.pop(Wait.QUORUM, None)
        elif self._waited(Wait.QUORUM, STUCK_S):
            return True
        if self.state is None or not self._end_decided or not (self._at_end or self._model is not None):
            return self._sealing_is_over() and self._end_decided
        there = self.vouches.holders(self.position, self.state) | handover.moved
        if not (self._at_end or handover.moved) or not handover.may_begin(there):
            return self._sealing_is_over()
        return there >= self.attendance.connected or self._waited(Wait.PATIENCE, self.plan.patience_s)

    def _sealing_is_over(self) -> bool:
        """Sign the final model, once n−f members have its state. Returns whether a quorum has signed one, or cannot."""
        if self._model is None:
            return False
        if self._confirmed:
            self._emit(self.sealing.sign(self._model))
        certificate = self.sealing.certificate
        if certificate is None:
            return self._confirmed and self.sealing.is_split
        return self._confirmed or certificate.model == self._model

    def _wanted(self) -> dict[bytes, list[Source]]:
        """The missing bytes and their sources. Until an update counts, only its origin is asked."""
        wanted: dict[bytes, list[Source]] = {}
        me, n = self.party.me, self.party.committee.n
        peers = sorted(self.attendance.connected, key=lambda peer: (peer - me) % n)
        if (current := self.round) is not None:
            choice, slot = current.choice, current.slot
            for origin, digest in current.unchecked.items() if choice is None else choice.updates:
                if digest not in self._bases[slot]:
                    holders = [peer for peer in peers if peer == origin or choice is not None]
                    holders.sort(key=origin.__ne__)
                    sources = [Source(peer, slot, digest, current.party.length) for peer in holders]
                    wanted[digest] = list(dict.fromkeys([*wanted.get(digest, ()), *sources]))
        if self._needs_state() is not None:
            vouched = {
                slot: self.vouches.vouched(slot) for slot in set(self.vouches.at.values()) if slot >= self.position
            }
            wanted[STATE] = [
                Source(peer, slot, state, PREFIX_BYTES + self.plan.state_bytes)
                for slot, state in sorted(vouched.items(), reverse=True)
                if state is not None and state != self.state
                for peer in peers
                if self.vouches.at.get(peer) == slot
            ]
        return wanted

    def _needs_state(self) -> str | None:
        """Why the member needs a peer's state, if it does."""
        if self.busy or self.finished:
            return None
        if self.state is None:
            return "the node had no state of this network"
        if self._diverged():
            return "the node had another state than its peers. If this recurs, check its hardware and its release"
        if self.vouches.frontier <= self.position:
            return None
        stuck = self._waited(Wait.DECISION, STUCK_S) and self.downloads.asking <= {STATE}
        return "the node was too far behind" if stuck or self._far_behind else None

    def _diverged(self) -> bool:
        if self.round is not None and self.round.choice is not None:
            return self.round.choice.base != self.state
        if self._confirmed or (known := len(self.vouches.states(self.position))) < self.party.committee.gather_quorum:
            return False
        vouched = self.vouches.vouched(self.position)
        if vouched is None and known == self.party.committee.n:
            self._once(Notice("states differ", "too few members have the same state. Check that all start alike"))
        return vouched not in (None, self.state)

    # Parts of the rules.

    @property
    def _confirmed(self) -> bool:
        """Whether n−f members vouch for this member's state."""
        if self.round is not None and self.state is not None and self.round.ballots.base == self.state:
            return True
        return len(self.vouches.holders(self.position, self.state)) >= self.party.committee.gather_quorum

    @property
    def _at_end(self) -> bool:
        """Whether the member has reached a step that may belong to the next network."""
        return self._end <= self.position.step and self._end < self.plan.steps

    @property
    def _far_behind(self) -> bool:
        return self.vouches.frontier.step - self.position.step >= self.retention.rounds

    def _waited(self, wait: Wait, seconds: float) -> bool:
        """Whether so many seconds have passed since the first call in this round."""
        if wait not in self._waits:
            self._waits[wait] = False
            self._out.append(After(RoundTimer(self.position, wait), seconds))
        return self._waits[wait]

    def _once(self, effect: RoundEffect) -> None:
        """Give an effect once for each state."""
        if effect not in self._told:
            self._told.add(effect)
            self._out.append(effect)

    def _emit(self, effects: list[RoundEffect]) -> None:
        for effect in effects:
            if isinstance(effect, Keep) and isinstance(effect.record, Votes):
                self._votes[effect.slot] = effect.record
            if isinstance(effect, SendRound) and effect.to is None:
                self._out.append(SendRound(effect.message, self.vouches.present(effect.message.slot)))
            else:
                self._out.append(effect)
