"""Runs all rounds of one member: it announces its state, takes part in the round, and applies what the round decided.

A member *vouches* for a state by announcing its round and the state's digest. Its *worker* holds the state and trains.

Guarantees, for n ≥ 3f+1 over authenticated links:

* one history: honest members apply the same updates to the same state in each round, under any schedule and crashes.
  `docs/specification/proofs.md` has the proof;
* inclusion: at least n−f updates count, among them each that f+1 honest members listed;
* progress: rounds complete once n−f honest members run, and the delay between them has a bound.

A member gets the messages of a round only after it has vouched for that round, and bytes only if it asks. So nothing
waits for a later round, and memory depends on n alone. A peer in an earlier round gets that round's decision.

- **Phases.** `p2pnode.protocols.rounds.phases` has their table, and `Rounds._rules` what the member does in each.
- **Costs.** A peer pays for the time and the bytes that it costs; see `p2pnode.protocols.rounds.transfers.budget`.
- **Start.** A member may first wait for peers that still load; see `p2pnode.protocols.rounds.timing.loading`.
- **Restarts.** The disk has all decisions and updates since the last checkpoint, and the member applies them again.
- **State transfer.** A member fetches a state for which f+1 members vouch if it has none, has computed another one, or
  needs a round that its peers have forgotten.
- **Ties.** A member gives up a state that it has computed only for one that more members hold; see
  `p2pnode.protocols.rounds.standing`.
- **Masks.** With secure aggregation, a member opens only the sum; see `p2pnode.protocols.rounds.unmasking`.
- **Changes.** Honest members bring the last state to the next network; see `p2pnode.protocols.rounds.handover`.
- **Upgrades.** A member may reject sets of updates; see `p2pnode.protocols.rounds.gate` and `Plan.takes_over`.
"""

from collections.abc import Callable
from dataclasses import replace

from p2pnode.protocols.ballots import BallotTimer, Votes
from p2pnode.protocols.effects import Certificate, Proposal, ReportFault
from p2pnode.protocols.faults import Fault
from p2pnode.protocols.header import Digest, PeerId, SignBatch, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.rounds.choosing import BALLOT_S
from p2pnode.protocols.rounds.effects import (
    AdoptState,
    After,
    ApplyChoice,
    Blocked,
    DownloadTimer,
    Forget,
    Hurry,
    InspectState,
    Keep,
    Kept,
    MakeUpdate,
    MasksSummed,
    Notice,
    Outvoted,
    PeerMoved,
    PieceKept,
    Receiving,
    Removed,
    RoundEffect,
    RoundEvent,
    RoundReceived,
    RoundsOver,
    RoundTimer,
    SeedsSealed,
    SendRound,
    StateArrived,
    StateReady,
    Tied,
    UpdateChecked,
    UpdateKept,
    Wait,
)
from p2pnode.protocols.rounds.ending import Ending
from p2pnode.protocols.rounds.gate import OPEN, Gate
from p2pnode.protocols.rounds.messages import (
    BYTES,
    PREFIX_BYTES,
    Begin,
    Body,
    Choice,
    Fetch,
    Lacks,
    ModelCertificate,
    RoundMessage,
    Seal,
    Unmask,
    Vouch,
)
from p2pnode.protocols.rounds.peers import Vouches
from p2pnode.protocols.rounds.phases import BUSY, PHASES, TRAININGS, Cause, Phase, Signal, Training
from p2pnode.protocols.rounds.plan import TRAINING, Plan
from p2pnode.protocols.rounds.round import Round
from p2pnode.protocols.rounds.sealing import Sealing
from p2pnode.protocols.rounds.standing import DISPUTE_S, Standing, standing
from p2pnode.protocols.rounds.timing.echoes import EchoBatches
from p2pnode.protocols.rounds.timing.lagging import Lagging
from p2pnode.protocols.rounds.timing.leaders import Leaders
from p2pnode.protocols.rounds.timing.loading import Loading
from p2pnode.protocols.rounds.timing.patience import Attendance, Patience
from p2pnode.protocols.rounds.timing.waits import Waits
from p2pnode.protocols.rounds.transfers import sources
from p2pnode.protocols.rounds.transfers.budget import RETRY_EVERY
from p2pnode.protocols.rounds.transfers.downloads import STATE, Downloads, Source
from p2pnode.protocols.rounds.transfers.holdings import Holdings
from p2pnode.protocols.rounds.transfers.retention import Retention
from p2pnode.protocols.rounds.transfers.serving import Held, Serving
from p2pnode.protocols.rounds.unmasking import Unmasking

START_PATIENCES = 4
"""The longest wait of a new network for members that have not connected yet, as a multiple of `Plan.patience_s`."""

STUCK_S = 5.0
"""The seconds after which a member stops waiting for peers that have left its round, or its network."""

_MISCALCULATED = "the node had another state than its peers"


class Rounds:
    """The state machine that takes one member through all rounds of `consensus`.

    The input methods only record what happened. `proceed` then applies the rules, and returns all effects.

    Args:
        party: The member that this instance acts as.
        plan: The schedule, sizes and timeouts of the rounds.
        position: The round that starts from the worker's present state.
        kept: The records of recent rounds on the member's disk.
        offset: A function that returns from which byte on a peer must send the bytes of a digest, if an interrupted
            transfer has left their beginning.
        sign_batch: Signs several echoes at once. With None, the signer signs each alone.
        gate: The member's own conditions on the updates that count.
    """

    def __init__(
        self,
        party: Context,
        plan: Plan,
        position: Slot,
        kept: Kept,
        offset: Callable[[Digest, PeerId], int],
        sign_batch: SignBatch | None = None,
        gate: Gate = OPEN,
    ) -> None:
        self.party = party
        self.plan = plan
        self.retention = Retention.of(plan, party.committee)
        self.position = max(position, plan.first)
        self.state: Digest | None = None
        """The digest of the member's state. It is None while the worker changes it, or has none of this network."""
        self.round: Round | None = None
        self.phase = Phase.STARTING
        self.vouches = Vouches(party.committee, None if plan.first_step else plan.first)
        self.handover = self.vouches.handover
        self.attendance = Attendance(party.me)
        self.downloads = Downloads(party.committee, offset)
        self.sealing = Sealing(party, plan.final, kept.certificate)
        self._sign_batch = sign_batch
        self._gate = gate
        self._disk = Holdings(kept)
        self.unmasking = Unmasking(party, plan, kept, self._disk, self.attendance.connected)
        self._unsigned = kept.unsigned
        self._summed_before = frozenset(kept.summed)
        self._saved = position
        self._model: Digest | None = None
        self._vouch: RoundMessage | None = None
        self._serial = 0
        self._training = Training.IDLE
        self._told: set[RoundEffect] = set()
        self._out: list[RoundEffect] = []
        self._waits = Waits(self.position, lambda timer: self._out.append(timer))
        self._patience = Patience(plan, self.attendance, self._waits)
        seconds = plan.wait_at_start(self.position, voted=bool(kept.votes))
        self.loading = Loading(party, seconds, self.vouches, self.attendance.convicted, lambda one: self._emit([one]))
        self._lagging = Lagging(self.retention.rounds, self.vouches, self.downloads, self._waits, STUCK_S)
        self._ending = Ending(party.committee, plan, self.vouches, self._waits, STUCK_S)
        self._echoes = EchoBatches(plan, self.attendance, self._waits)
        self._leaders = Leaders(party.committee)
        self._ballot_s = BALLOT_S
        """The time that a ballot may usually take. Unlike its timeout, slow members do not lengthen it."""
        self._serving = Serving(party.committee, plan, self._find)
        self._rules: dict[Phase, tuple[Callable[[float], Cause | None], ...]] = {
            Phase.STATELESS: (self._leave,),
            Phase.COLLECTING: (self._contribute, self._collect, self._vote, self._leave, self._dispute),
            Phase.WAITING: (self._contribute, self._list, self._vote, self._leave),
            Phase.VOTING: (self._contribute, self._vote, self._leave),
            Phase.FETCHING: (self._fetch, self._leave),
            Phase.UNMASKING: (self._unmask, self._leave),
            Phase.SEALING: (self._leave, self._dispute),
        }

    @property
    def busy(self) -> bool:
        """Returns whether the member waits for its worker to report a state that it inspects, computes or adopts."""
        return self.phase in BUSY

    @property
    def training(self) -> bool:
        return self._training is not Training.IDLE

    @property
    def finished(self) -> bool:
        return self.phase is Phase.FINISHED

    @property
    def awaited(self) -> set[PeerId]:
        """Returns the members whose updates this member still waits for, although it already has n−f certified ones."""
        return self._patience.awaited if self.phase is Phase.WAITING else set()

    @property
    def latest_step(self) -> int:
        """Returns the last step in which the member may have taken part, also before a restart."""
        return max(self.position.step, self._unsigned - 1)

    @property
    def held(self) -> tuple[Slot, Digest] | None:
        """Returns the member's present round and the digest of its state, or None while it has no settled state."""
        return None if self.state is None else (self.position, self.state)

    @property
    def memory_use(self) -> int:
        """Returns the number of rounds for which this instance keeps any records in memory."""
        return len({*self._disk.slots, *self.unmasking.slots, *self._serving.slots})

    # The caller gives its inputs to these methods.

    def start(self) -> None:
        """Asks the worker for its state and, in a network's first round, starts the wait for unconnected members.

        Call it once. Other inputs may come before it.
        """
        self._out.append(InspectState())
        if self.position == self.plan.first and TRAINING in self.plan.update_bytes:
            self.attendance.starting = set(self.party.committee.receivers(self.party.me)) - self.attendance.connected
            seconds = self.plan.patience_s * (1 if self.plan.first_step else START_PATIENCES)
            self._out.append(After(RoundTimer(self.position, Wait.START), seconds))

    def connected(self, peer: PeerId) -> None:
        """Records a new link to a peer, and tells the peer this member's round and state."""
        self.disconnected(peer)
        self.attendance.connected.add(peer)
        self.attendance.starting.discard(peer)
        if self._vouch is not None:
            self._out.append(SendRound(self._vouch, (peer,)))
        self.loading.retransmit(peer, self.position)
        self._emit(self.unmasking.ask([peer]))

    def disconnected(self, peer: PeerId) -> None:
        """Records that the link to a peer has ended, and drops the requests that were open on it."""
        self.attendance.connected.discard(peer)
        self.vouches.link_ended(peer)
        self.downloads.interrupted(peer)
        self._serving.link_ended(peer)

    def ends(self, step: int, *, decided: bool) -> None:
        """Sets the step from which on this member proposes no update.

        If it is `decided`, the next network begins there.
        """
        self._ending.step, self._ending.decided = step, decided

    def take(self, event: RoundEvent, now: float) -> None:
        """Records one input, such as a message, a timer or a worker's result. `now` is the time in seconds."""
        match event:
            case RoundReceived(sender, RoundMessage(slot, body)):
                self._receive(sender, slot, body)
            case Receiving(peer, digest, filled):
                self.downloads.progressed(peer, digest, filled, now)
            case UpdateKept(slot, digest, _, own) if slot.step >= self._disk.forgotten:
                self._disk.add(event)
                self.downloads.arrived(digest, now)
                if own:
                    self._patience.trained(now)
                    self._train(Signal.END)
            case UpdateChecked(slot, origin, digest, sound) if self.round is not None and slot == self.round.slot:
                self.round.verdicts[origin, digest] = sound
            case MasksSummed() | SeedsSealed() | PieceKept():
                if isinstance(event, PieceKept):
                    self.downloads.arrived(event.digest, now)
                self._emit(self.unmasking.take(event))
            case StateReady():
                self._enter(event, now)
            case StateArrived(slot, digest, payload) if slot >= self.position and digest != self.state:
                if (reason := self._needs_state(now)) is not None:
                    self._once(Outvoted(self.position) if reason == _MISCALCULATED else Notice("state fetched", reason))
                    self._change_state(AdoptState(slot, digest, payload))
                    self._move(Cause.FETCHED)
            case RoundTimer(slot, what):
                self._expire(slot, what)
            case PeerMoved(peer, held):
                self.handover.moved.add(peer)
                if held is not None and self.plan.has(held[0]):
                    self.vouches.left(peer, *held)
            case Removed():
                self._ending.removed = True

    def _receive(self, sender: PeerId, slot: Slot, body: Body) -> None:
        """Passes a peer's message to the part that handles it. Proposals and votes of other rounds are dropped."""
        current = self.round if self.round is not None and slot == self.round.slot else None
        if current is None and not self.plan.has(slot):
            self._once(ReportFault(sender, Fault.OUT_OF_TURN))
            return
        match body:
            case Vouch():
                if self.vouches.take(sender, slot, body):
                    self._serving.peer_entered(sender, slot)
                    self._welcome(sender, slot)
            case Begin():
                self.loading.asked_to_begin(sender, self.position)
            case Fetch():
                self._emit(self._serving.request(sender, slot, body))
            case Lacks(digest):
                self.downloads.refused(sender, digest)
            case Seal() | ModelCertificate():
                self._emit(self.sealing.handle(sender, body))
            case _ if isinstance(body, Unmask):
                self._emit(self.unmasking.handle(sender, slot, body))
            case _ if current is not None:
                if isinstance(body, Proposal | Certificate) and body.origin == sender:
                    self.loading.proposed(sender)
                self._emit(current.handle(sender, body))

    def _welcome(self, peer: PeerId, slot: Slot) -> None:
        """Sends a peer what it needs in the round that it has just entered.

        That is the decision if this member has one, its messages so far if it is in that round too, or the signatures
        on the final model.
        """
        if slot == self.plan.final:
            self._emit(self.sealing.retransmit(peer))
        elif (decision := self._disk.decision(slot)) is not None:
            self._out += [SendRound(RoundMessage(slot, decision), (peer,)), *self.unmasking.retransmit(peer, slot)]
        elif self.round is not None and slot == self.round.slot:
            self._emit(self.round.retransmit(peer))

    def _tell_decision(self, slot: Slot) -> None:
        """Sends the decision of a round, if this member has it, to the peers that are still in that round."""
        if (decision := self._disk.decision(slot)) is not None and (peers := self.vouches.present(slot)):
            self._out.append(SendRound(RoundMessage(slot, decision), peers))

    def _find(self, peer: PeerId, slot: Slot, digest: Digest) -> Held | None:
        """Returns what kind of data this member can send to `peer` under this digest, or None if it has none."""
        # A state that has only tied with another one must not spread.
        if (slot, digest) == self.held and self.phase is not Phase.TIED and self._standing() is not Standing.TIED:
            return Held.STATE
        return self._disk.find(slot, digest) or self.unmasking.find(peer, slot, digest)

    def _expire(self, slot: Slot, what: Wait | BallotTimer | DownloadTimer) -> None:
        match what:
            case Wait.START:
                self.attendance.starting.clear()
            case Wait.LOADING | Wait.LOADING_NOTICE:
                self.loading.expired(what, self.position)
            case DownloadTimer():
                self._emit(self.downloads.expired(what))
            case Wait.UPDATE_BUDGET | Wait.STATE_BUDGET:
                self._emit(self._serving.expired(what))
            case Wait.UNDECIDED:
                self._tell_decision(slot)
            case Wait():
                self._waits.expired(slot, what)
            case BallotTimer() if self.round is not None and slot == self.round.slot:
                self.round.ballots.expired(what)

    def _enter(self, ready: StateReady, now: float) -> None:
        """Enters the round that starts from the state that the worker has reported,
        and announces that state to the peers.

        It also resumes the round from stored votes, forgets old rounds, and refills the peers' budgets.
        """
        self._train(Signal.END)
        slot, before = ready.slot, self.position
        if not self.plan.has(slot):
            self._move(Cause.NO_STATE)
            return
        self._move(Cause.FINAL_STATE if slot == self.plan.final else Cause.ROUND_STATE)
        if slot != before:
            self.round = None
            self.attendance.starting.clear()
        self.position, self.state, self._saved, self._model = slot, ready.digest, ready.saved, ready.model
        self._told = set()
        self._waits.enter(slot)
        self.unmasking.enter(slot)
        self._patience.enter(now)
        self._echoes = EchoBatches(self.plan, self.attendance, self._waits, self.downloads.round_trip_s)
        self._serial += 1
        self._vouch = RoundMessage(slot, Vouch(ready.digest, self._serial))
        self.vouches.note(self.party.me, slot, ready.digest)
        self._out.append(SendRound(self._vouch, tuple(sorted(self.attendance.connected))))
        if self.round is None and slot != self.plan.final:
            party = replace(self.party, dtype=BYTES, length=PREFIX_BYTES + self.plan.update_bytes[slot.exchange])
            votes, bases = self._disk.votes.get(slot, Votes()), self._disk.bases.setdefault(slot, {})
            collusion = self.plan.collusion if self.plan.masks(slot) else 0
            self.round = Round(party, slot, votes, bases, collusion, self._gate)
            if slot.step < self._unsigned and self.round.ballots.abstain_if_votes_are_lost():
                self._once(Notice("votes lost", "the disk lost votes of this round, so the node casts no more in it"))
        # A takeover skips steps, but peers may need its decision until a later round has confirmed its outcome.
        if not (self.plan.takes_over and before in (slot, self.plan.first)):
            self._forget(min(self._saved.step, slot.step - self.retention.rounds))
        if slot != before:
            self._emit(self._serving.next_round())
        # The refill for late members is divided by f, so that f Byzantine members together earn one unit of delay.
        if slot.step // RETRY_EVERY > before.step // RETRY_EVERY:
            self.attendance.budget.refill(1 / max(1, self.party.committee.f))
            self.downloads.refill()
            self._leaders.refill()

    def _forget(self, step: int) -> None:
        """Drops the records of the rounds before `step`, which it first rounds down to a whole batch of rounds."""
        # A file of the log ends at such a step, also after a restart.
        step -= step % self.retention.batch
        if step > self._disk.forgotten:
            for part in (self._disk, self._serving, self.unmasking):
                part.forget(step)
            self._out.append(Forget(step))

    # Each of these rules acts once, when its condition holds. It may return the cause that ends the phase.

    def proceed(self, now: float) -> list[RoundEffect]:
        """Applies the rules until no phase ends, and returns all effects of the inputs since the last call."""
        while cause := self._apply_rules(now):
            self._move(cause)
        self._emit(self.downloads.want(self._wanted(now) if self.phase in self._rules else {}, now))
        out, self._out = self._out, []
        return out

    def _apply_rules(self, now: float) -> Cause | None:
        for rule in self._rules.get(self.phase, ()):
            if cause := rule(now):
                return cause
        return None

    def _move(self, cause: Cause) -> None:
        assert cause in PHASES[self.phase], f"{self.phase} cannot end with {cause}"
        if self.phase is Phase.WAITING:
            self._patience.settle(self._current)
        self.phase = PHASES[self.phase][cause]

    def _train(self, signal: Signal) -> None:
        before, self._training = self._training, TRAININGS[self._training][signal]
        if self._training is Training.HURRIED and before is Training.RUNNING:
            self._out.append(Hurry())

    def _contribute(self, now: float) -> None:
        """Echoes the peers' updates, and has the member's own update trained and proposed.

        It starts no training and proposes nothing if the peers have left this round, or the network may end before it.
        It also tells a slow member's training to end early.
        """
        current, slot = self._current, self.position
        assert self.state is not None
        if current.choice is not None:
            return
        # The member proposes and echoes nothing until n−f members vouch for its state. Otherwise one with a wrong state
        # would spend its only proposal of the round.
        if current.ballots.base != self.state:
            current.ballots.base = self.state if self.confirmed else None
        self._emit(current.check_updates())
        if not (current.proposed or self.training or self.at_end or self.vouches.have_left(slot) or self._holds(now)):
            if (own := self._disk.own_update(slot, self.state)) is None:
                self._train(Signal.BEGIN)
                self._out.append(MakeUpdate(slot, self.state))
            elif current.ballots.base is not None:
                self._emit(current.propose(own))
        if due := self._echoes.due(current):
            self._emit(current.echo(due, self._sign_batch))
        if self.training and self._patience.must_hurry(slot, now):
            self._train(Signal.HURRY)
        if self.party.me in current.certificates:
            self._patience.certified(slot, now)

    def _holds(self, now: float) -> bool:
        """Returns whether the member still holds back its first update, because it waits for peers that are loading.

        When that wait ends, the round's clock restarts, so that the wait does not lengthen the round's timeouts.
        """
        if not self.loading.is_over:
            if not self.loading.ends(self.plan, self.position, now, confirmed=self.confirmed):
                return True
            if self.phase is Phase.COLLECTING:
                self._patience.enter(now)
        return False

    def _collect(self, now: float) -> Cause | None:
        """Ends the phase of collecting updates once the member holds certificates for n−f of them."""
        if len(self._current.certificates) < self.party.committee.gather_quorum:
            return None
        self._patience.has_quorum(now)
        return Cause.QUORUM

    def _list(self, now: float) -> Cause | None:
        """Sends the member's signed list of certified updates, once its wait for the slow members is over."""
        current = self._current
        if current.choice is None and not current.listed and self._patience.is_over(current, now):
            if (objection := current.ballots.objection) is None:
                self._emit(current.sign_list())
            elif self._waits.is_over(Wait.GATE, STUCK_S):
                cause, remedy, is_final = objection
                self._once(Blocked(cause, remedy) if is_final else Notice("round waits", f"{cause}. Remedy: {remedy}"))
        return Cause.LISTED if current.listed else None

    def _vote(self, now: float) -> Cause | None:
        current = self._current
        if len(current.ballots.lists) >= self.party.committee.gather_quorum and not current.ballots.timed:
            current.ballots.timeout_s = self.downloads.timeout(BALLOT_S)
            self._ballot_s = self.downloads.timeout(BALLOT_S, of_prompt_peers=True)
        self._emit(current.ballots.proceed(self._leaders.able(current, self.attendance), self._ballot_s))
        self._leaders.watch(current.ballots, now, self._ballot_s)
        return None if current.choice is None else Cause.DECIDED

    def _fetch(self, now: float) -> Cause | None:
        """Waits until all decided updates are on disk, and then has them unmasked or applied."""
        self._patience.fetching(now)
        self._train(Signal.HURRY)
        # A member whose state is not the decided base has diverged. It must fetch a state, and not apply the updates.
        if self._choice.base != self.state or not self._disk.has_all(self.position, self._choice):
            return None
        return Cause.MASKED if self.plan.masks(self.position) else self._apply()

    def _unmask(self, now: float) -> Cause | None:
        self._emit(self.unmasking.proceed(self._choice))
        return self._apply() if self.unmasking.is_complete else None

    def _apply(self) -> Cause | None:
        """Asks the worker to compute the next state from the decided updates,
        unless the member awaits a later state.
        """
        choice, slot = self._choice, self.position
        if self._lagging.awaits_state(slot):
            return None
        self.attendance.counted(set(choice.origins) - self._patience.late)
        following = self.plan.after(slot)
        save = following.step >= min(self._ending.step, self._saved.step + self.retention.unsaved)
        self._change_state(ApplyChoice(slot, choice, save, self.unmasking.pieces, self._will_train(following)))
        return Cause.COMPLETE

    def _will_train(self, slot: Slot) -> bool:
        """Returns whether `_contribute` will ask for a training at once in this later round, as far as is known now."""
        is_past = slot in self._disk.own or self._disk.decision(slot) is not None or self.vouches.have_left(slot)
        return slot.exchange == TRAINING and self.loading.is_over and not (is_past or self._ending.is_reached(slot))

    def _change_state(self, job: ApplyChoice | AdoptState) -> None:
        self._train(Signal.HURRY)
        self.state = None
        self._out.append(job)

    def _leave(self, now: float) -> Cause | None:
        if not self._is_over():
            return None
        for slot in sorted(set(self.vouches.at.values())):
            self._tell_decision(slot)
        self._out += [Hurry(), RoundsOver()]
        return Cause.OVER

    def _dispute(self, now: float) -> Cause | None:
        """Stops the member if the states differ, and the members that have not announced theirs cannot settle it."""
        found, slot = self._standing(), self.position
        if found not in (Standing.DISPUTED, Standing.TIED):
            return None
        assert self.state is not None
        if found is Standing.DISPUTED and not self._waits.is_over(Wait.DISPUTE, DISPUTE_S):
            if self._waits.is_over(Wait.DISPUTE_NOTICE, STUCK_S):
                reason = "the members' states differ, and the node waits for those that have not announced theirs"
                self._once(Notice("states differ", reason))
            return None
        others = tuple(member for member, state in self.vouches.states(slot).items() if state != self.state)
        # A peer that has restarted meanwhile must compare its new result with this member's next one.
        self._vouch = None
        self._train(Signal.HURRY)
        self._out.append(Tied(slot, self.state, others, slot == self.vouches.initial))
        return Cause.TIE

    def _is_over(self) -> bool:
        """Returns whether the member's rounds have ended, by a change of the network or with the final model."""
        ending, connected = self._ending, self.attendance.connected
        if ending.must_leave(connected):
            return True
        if self.held is not None and ending.may_hand_over(*self.held):
            return ending.has_waited(self.party.me, *self.held, connected)
        return self._sealing_is_over() and ending.decided

    def _sealing_is_over(self) -> bool:
        """Signs the final model once n−f members hold its state. Returns whether the wait for its certificate is over.

        The wait is over when a quorum has signed one model, or no longer can.
        """
        if self._model is not None and self.confirmed:
            self._emit(self.sealing.sign(self._model))
        return self._model is not None and self.sealing.is_over(self._model, confirmed=self.confirmed)

    # These methods let a member fetch what it lacks.

    def _wanted(self, now: float) -> dict[bytes, list[Source]]:
        """Returns the updates, sums of masks and state that the member must download,
        each with the peers to ask for it.
        """
        wanted = self.unmasking.wanted()
        if self.round is not None:
            wanted |= sources.of_updates(self.round, self._disk.bases[self.position], self.attendance.connected)
        if self._needs_state(now) is not None:
            nbytes = PREFIX_BYTES + self.plan.state_bytes
            wanted[STATE] = sources.of_states(self.vouches, self.party.me, self.position, self.state, nbytes)
        return wanted

    def _needs_state(self, now: float) -> str | None:
        """Returns the reason why the member must fetch the common state from a peer, or None if it need not."""
        if Cause.FETCHED not in PHASES[self.phase]:
            return None
        if self.phase is Phase.STATELESS:
            return "the node had no state of this network"
        if self._diverged():
            is_initial = self.position == self.vouches.initial
            return "the node had other initial weights than its peers" if is_initial else _MISCALCULATED
        if self._replays_masks():
            return None
        return "the node was too far behind" if self._lagging.gives_up(self.position, now) else None

    def _diverged(self) -> bool:
        """Returns whether this member's state differs from the round's decided base, or another state outvotes it."""
        if self.round is not None and self.round.choice is not None:
            self.vouches.decided = self.position, self.round.choice.base
            return self.round.choice.base != self.state
        return self._standing() is Standing.OUTVOTED

    def _standing(self) -> Standing:
        if self.state is None or self.confirmed or (self.round is not None and self.round.choice is not None):
            return Standing.UNCHALLENGED
        return standing(self.vouches, self.party.committee, self.position, self.state)

    def _replays_masks(self) -> bool:
        """Returns whether the member opens a round's sum again after a restart, and awaits only its own worker.

        It must not give up such a round, because it may have restarted in order to compute that round by itself.
        """
        is_replay = self.phase is Phase.UNMASKING and self.position in self._summed_before
        return is_replay and not (self.unmasking.missing or self.unmasking.wanted())

    # The rules share these helpers.

    @property
    def confirmed(self) -> bool:
        """Returns whether n−f members, this one included, have announced this member's state for its present round."""
        if self.round is not None and self.state is not None and self.round.ballots.base == self.state:
            return True
        return len(self.vouches.holders(self.position, self.state)) >= self.party.committee.gather_quorum

    @property
    def at_end(self) -> bool:
        """Returns whether the present round may belong to the next network,
        because a change ends this one before it.
        """
        return self._ending.is_reached(self.position)

    @property
    def _current(self) -> Round:
        assert self.round is not None
        return self.round

    @property
    def _choice(self) -> Choice:
        assert self._current.choice is not None
        return self._current.choice

    def _once(self, effect: RoundEffect) -> None:
        """Queues an effect, unless it was already queued since the worker last reported a state."""
        if effect not in self._told:
            self._told.add(effect)
            self._out.append(effect)

    def _emit(self, effects: list[RoundEffect]) -> None:
        """Queues effects for the caller, and records the votes that they store.

        A message without receivers is addressed to the peers that are in its round.
        """
        for effect in effects:
            if isinstance(effect, Keep) and isinstance(effect.record, Votes):
                self._disk.votes[effect.slot] = effect.record
            if isinstance(effect, SendRound) and effect.to is None:
                self._out.append(SendRound(effect.message, self.vouches.present(effect.message.slot)))
            else:
                self._out.append(effect)
