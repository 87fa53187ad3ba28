"""Runs the real cores and drivers of rounds in virtual time, on the links and with the faults of `SimulatedNetwork`.

Without real models, the seed also decides whether there are opening and closing rounds, and whether one honest node
starts without a state or once computes a wrong one. The protocol then sees the lengths of a nominal model.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from p2pnode.arrays.vectors import WireVector
from p2pnode.config.identity import batch_signatures
from p2pnode.network.peer_scores import PeerScores
from p2pnode.node.assembly import bans_max
from p2pnode.node.core import NodeCore
from p2pnode.node.events import Action, ChangeReceived, Event, SetTimer, VectorSend
from p2pnode.node.rounds.disputes import STAY_S
from p2pnode.node.rounds.learning import LearningReplica
from p2pnode.node.rounds.masked.member import scheme_of
from p2pnode.node.rounds.masked.updates import MaskedUpdates, masked_updates
from p2pnode.node.rounds.masked.work import MaskedWork
from p2pnode.node.rounds.payloads import RoundWork, recover
from p2pnode.node.rounds.replica import Replica
from p2pnode.node.rounds.replica_config import Features, ReplicaConfig, RoundTerms, SiteOptions
from p2pnode.node.rounds.round_engine import RoundEngine
from p2pnode.protocols.change import Change
from p2pnode.protocols.effects import Echo
from p2pnode.protocols.evidence import EvidencePool
from p2pnode.protocols.header import Digest, Header, PeerId, Slot
from p2pnode.protocols.protocol import Context
from p2pnode.protocols.reconfiguration import Reconfiguration
from p2pnode.protocols.rounds.effects import (
    AdoptState,
    ApplyChoice,
    Forget,
    Hurry,
    Keep,
    MakeUpdate,
    MaskJob,
    Outvoted,
    RoundJob,
    RoundReceived,
    RoundTimer,
    SendRound,
    SendState,
    SendUpdate,
    StateReady,
    Tied,
)
from p2pnode.protocols.rounds.handover import Succession
from p2pnode.protocols.rounds.messages import BYTES, PREFIX_BYTES, Listing, ModelCertificate, RoundMessage
from p2pnode.protocols.rounds.plan import CLOSING, OPENING, TRAINING, Plan
from p2pnode.protocols.rounds.sequence import Rounds
from p2pnode.protocols.rounds.transfers.retention import log_room, with_room_for_masks
from p2pnode.storage.checkpoint import Checkpoint
from p2pnode.storage.partial_transfers import PartialTransfers
from p2pnode.testbed.attacks.byzantine_node import round_attacker
from p2pnode.testbed.attacks.rounds.delays import HangUp, LinkAction, Throttle
from p2pnode.testbed.harness.lockstep import seeded_secret
from p2pnode.testbed.simulation.computers import COMPUTE_S, CommittedModel
from p2pnode.testbed.simulation.invariants import Violation
from p2pnode.testbed.simulation.learners import LENGTH, ComputeConfig, SimulatedTrainer
from p2pnode.testbed.simulation.links import Delivery, SteadyDelays
from p2pnode.testbed.simulation.process import SCORE_HALF_LIFE_S, Disk, Learner, Process
from p2pnode.testbed.simulation.rounds.backups import Backups
from p2pnode.testbed.simulation.rounds.invariants import RoundChecker
from p2pnode.testbed.simulation.rounds.machine import STATE_BYTES, HashReplica, RoundDisk, SimulatedFallback
from p2pnode.testbed.simulation.rounds.masks import MaskChecker
from p2pnode.testbed.simulation.rounds.noise import NoiseChecker
from p2pnode.testbed.simulation.rounds.runtime import SimulatedMesh, SimulatedRuntime
from p2pnode.testbed.simulation.rounds.timing import CostChecker
from p2pnode.testbed.simulation.rounds.transfers import PacedNetwork
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.testbed.simulation.schedules import FAULTLESS_SCHEDULES, TIMELY_SCHEDULE
from p2pnode.testbed.simulation.scores import scoreboard
from p2pnode.testbed.simulation.speeds import Speeds, draw_timely
from p2pnode.training.gradient_weighting.tensor_sizes import TensorSizes
from p2pnode.training.gradient_weighting.weighting import Weighting
from p2pnode.updates.payload import UpdateFormat

TIMELY = Speeds(0.001, 0.001, timely=True)
"""So fast that no timer of a round runs out, unless a member is at fault. Real models train at this speed."""

SPEEDS = (TIMELY, Speeds(0.1, 0.1), Speeds(0.3, 0.3), Speeds())

PARAMETER_BYTES = 4
STATE_MODELS = 2
"""A nominal state has the weights and their momentum."""

HANDSHAKE_MESSAGES = 6
"""Message delays that a new link takes, if a node dials at once."""


class RoundNetwork(PacedNetwork):
    """One run of a recipe whose steps are rounds. The arguments are those of `SimulatedNetwork`.

    Attributes:
        runtimes: the drivers of each process since its last start.
    """

    _first_step = 0
    _troubles: tuple[str, ...] = ("", "", "joins", "errs")
    """What may happen to one honest node."""
    _further_rounds: tuple[int, ...] = (OPENING, CLOSING)
    """The kinds of rounds that a run may have beside those of its steps."""
    _optimizer_models: tuple[int, ...] = (0, 2, 3)
    """Nominal sizes of a member's optimizer, in models. The larger it is, the fewer rounds fit on the member's disk."""

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        watch: Callable[[Delivery], None] | None = None,
        machine: ComputeConfig | None = None,
        committed: CommittedModel | None = None,
    ) -> None:
        assert scenario.recipe.consensus is not None
        self.scenario, self.seed = scenario, seed
        self.round_checks = RoundChecker(scenario)
        self.mask_checks: MaskChecker | None = None
        self.runtimes: dict[Process, SimulatedRuntime] = {}
        self._masks_busy: dict[Process, float] = {}
        self._committed = committed
        self._work: dict[Disk, RoundWork] = {}
        self._learners: dict[Disk, Learner] = {}
        self.backups: dict[Disk, Backups] = {}
        self._draws = random = self._stream("rounds")
        self._format = UpdateFormat(scenario.recipe.consensus.codec, LENGTH)
        self._victim = random.choice(scenario.honest)
        trouble = random.choice(self._troubles) if scenario.f and scenario.train is None else ""
        self._joins = trouble == "joins"
        self._errs_in = Slot(random.randrange(scenario.steps), TRAINING) if trouble == "errs" else None
        self._fetches_state = bool(trouble)
        kinds = [kind for kind in self._further_rounds if random.random() < 0.25 and not self._joins]
        lengths = {TRAINING: self._format.nbytes} | {kind: 8 + kind for kind in kinds}
        patience = scenario.recipe.patience_s, scenario.recipe.patience_max_s
        self._plan = Plan(self._first_step, scenario.steps, lengths, STATE_BYTES, *patience)
        self._healed_in = self._plan.final
        self._throttles: dict[tuple[Process, PeerId], Throttle] = {}
        super().__init__(scenario, seed, watch, machine, committed)
        real, nominal = self._work[self._processes[0].disk].replica.plan, self._processes[0].rounds.plan
        self._update_bytes = PREFIX_BYTES + nominal.update_bytes[TRAINING]
        self._nominal: dict[int, int] = {
            PREFIX_BYTES + real.update_bytes[TRAINING]: self._update_bytes,
            PREFIX_BYTES + real.state_bytes: PREFIX_BYTES + nominal.state_bytes,
        }
        if real.collusion:
            self._nominal[real.piece_bytes] = nominal.piece_bytes
        self.costs = CostChecker(scenario, nominal)
        self.speeds = TIMELY if scenario.train else random.choice(SPEEDS)
        self.fault_stretch = random.choice((1, 4, 4 * min(scenario.steps, 64)))
        if scenario.schedule == TIMELY_SCHEDULE:
            self.speeds = draw_timely(random, self._members, self._update_bytes)
            self._delays = SteadyDelays(self._stream("links"), random.choice((0.0, 0.5)))

    def _check_end(self) -> None:
        super()._check_end()
        self.round_checks.ended()
        timely, since = self._timely()
        self.round_checks.included(timely, since)
        if timely:
            self.costs.ended(self.speeds, since, fetches_state=self._fetches_state)

    def _timely(self) -> tuple[set[PeerId], Slot]:
        """The members that must count, and from which round on: after faults, once all have counted again.

        From that round on, rounds must also end in time. With no members, nothing is required.
        """
        timely = set(self._honest) - ({self._victim} if self._joins or self._errs_in else set())
        if not self.speeds.timely or self._plan.patience_s < 1:
            return set(), self._plan.final
        if self.scenario.schedule in FAULTLESS_SCHEDULES:
            return timely, self._plan.first
        whole = [slot for slot, choice in self.round_checks.choices.items() if timely <= set(choice.origins)]
        healed_in = self._plan.final if self.scenario.schedule == "half-open" else self._healed_in
        return timely, min((slot for slot in whole if slot > healed_in), default=self._plan.final)

    def _heal(self) -> None:
        self._healed_in = self._plan.after(max(self.round_checks.choices, default=self._plan.first))
        super()._heal()

    # Processes.

    def _process(self, member: PeerId, learner: Learner, reserved_steps: int) -> Process:
        disk = RoundDisk(self._signs[member])
        self._learners[disk] = learner
        if member in self._honest:
            self.round_checks.logs[member] = disk.log
        scheme = scheme_of(self.scenario.recipe, self.scenario.committee, learner.length, self.scenario.train)
        if scheme is not None and self.mask_checks is None:
            checker = NoiseChecker if self.scenario.recipe.shares_noise else MaskChecker
            self.mask_checks = checker(scheme, self._network, self.round_checks, self._stream("masks"))
        process = Process(member, disk, learner, self._core(member, disk, learner.length))
        if member == self.scenario.restored:
            self.backups[disk] = Backups(disk, self._stream("backups"))
        self._start_drivers(process)
        return process

    def _start_drivers(self, process: Process) -> None:
        assert isinstance(process.disk, RoundDisk)
        post, stream = partial(self._post, process), partial(self._serve, process)
        self.runtimes[process] = runtime = SimulatedRuntime(
            process, self._work[process.disk], self._mesh(process), lambda: self.now, self._at_time, post, stream
        )
        # The checks and the attackers may still read what the node itself has dropped.
        process.disk.log.has_dropped = lambda slot: (
            isinstance(runtime.action, SendUpdate | MaskJob) and self._has_dropped(process, slot)
        )

    def _mesh(self, process: Process) -> SimulatedMesh:
        return SimulatedMesh(partial(self._broadcast, process))

    def _stop(self, process: Process) -> None:
        self.runtimes[process].loop.close()
        super()._stop(process)

    def _revive(self, process: Process) -> None:
        super()._revive(process)
        self._start_drivers(process)

    def _restore(self, process: Process) -> None:
        process.disk.cut_power()
        if isinstance(self.mask_checks, NoiseChecker):
            self.mask_checks.restarted(process.member)

    def _handle(self, process: Process, epoch: int) -> None:
        super()._handle(process, epoch)
        if process.disk in self.backups and (backup := self.backups[process.disk].due()) is not None:
            seconds = self._crashes.expovariate(0.5) * self.speeds.message_s  # so its last messages may arrive
            self._at_time(self.now + seconds, self._put_back, process, backup)

    def _put_back(self, process: Process, backup: RoundDisk) -> None:
        """Stop a node, replace its disk by a backup, and start it again. It may then meet the other twin."""
        assert isinstance(process.disk, RoundDisk)
        if not process.left:
            self._stop(process)
            process.disk.go_back_to(backup)
            for liar in self.scenario.twins:
                self._endpoints[liar, process.member] = [self._crashes.choice(self._of[liar])]
            self._revive(process)

    def _core(self, member: PeerId, disk: Disk, length: int) -> NodeCore:
        assert isinstance(disk, RoundDisk)
        scenario, recipe, committee = self.scenario, self.scenario.recipe, self.scenario.committee
        replica = self._replica(member, disk)
        plan = self._nominal_plan(member, replica.plan)
        masked = replica.masked if isinstance(replica, HashReplica) else None
        if isinstance(replica, LearningReplica):
            replica.plan = replace(replica.plan, log_bytes=None)  # `_has_dropped` stands in for the limit of a real log
            masked = replica.config.features.masked
        party = Context(member, committee, self._network, recipe.dtype, length, disk, self._verify)
        partials: PartialTransfers[Any] = PartialTransfers()
        kept = replace(recover(disk.log), unsigned=disk.unsigned)
        if masked is not None:
            work: RoundWork = MaskedWork(replica, disk.log, masked, kept)
        else:
            work = RoundWork(replica, disk.log, self._network)
        self._work[disk], work.fallback = work, SimulatedFallback(disk)
        sign_batch = disk.sign_batch if batch_signatures.enabled_for(committee.n) else None
        rounds = Rounds(party, plan, replica.position, kept, partials.offset, sign_batch)
        scores = PeerScores(committee.n, bans_max(committee, recipe), self._ban_s, SCORE_HALF_LIFE_S)
        attacks = scenario.attacks_of(member)
        handler = None
        if attacks:
            liars, shown = scenario.byzantine_members, None if self.mask_checks is None else self.mask_checks.shown
            handler = round_attacker(rounds, work, recipe, disk.sign_anything, attacks, liars, self.seed, shown)
        proofs = None if attacks else EvidencePool(party, disk.evidence)
        engine = RoundEngine(rounds, partials, proofs, self._succession, handler)
        return NodeCore(party, engine, partials, scores, self.grace_s, self._changes(engine, disk))

    def _changes(self, engine: RoundEngine, disk: RoundDisk) -> Reconfiguration | None:
        """A node's part in changing the network. Here nobody proposes a change."""
        return None

    def _succession(self, change: Change) -> Succession:
        return Succession(frozenset(self._members), self.scenario.f)

    def _nominal_plan(self, member: PeerId, plan: Plan) -> Plan:
        parameters, consensus = self.scenario.parameters, self.scenario.recipe.consensus
        if consensus is None or parameters <= LENGTH:
            return plan
        scheme = scheme_of(self.scenario.recipe, self.scenario.committee, parameters)
        lengths = {**plan.update_bytes, TRAINING: (scheme or UpdateFormat(consensus.codec, parameters)).nbytes}
        model, optimizer = PARAMETER_BYTES * parameters, self._stream(f"disk {member}").choice(self._optimizer_models)
        room = log_room(model, STATE_MODELS * model, optimizer * model)
        plan = replace(plan, update_bytes=lengths, state_bytes=STATE_MODELS * model, log_bytes=room)
        return plan if scheme is None else with_room_for_masks(replace(plan, piece_bytes=scheme.piece_bytes), scheme.n)

    def _hash_replica(self, member: PeerId, disk: Disk, first: Slot, errs_in: Slot | None) -> HashReplica:
        plan, masked = self._plan, None if self.mask_checks is None else MaskedUpdates(self.mask_checks.members[member])
        if masked is not None:
            plan = masked.planned(replace(plan, update_bytes={**plan.update_bytes, TRAINING: masked.nbytes}))
        return HashReplica(plan, self._format, disk, first, self._draws, errs_in, masked)

    def _replica(self, member: PeerId, disk: Disk) -> Replica:
        scenario, learner, is_victim = self.scenario, self._learners[disk], member == self._victim
        if scenario.train is None:
            first = Slot(0, OPENING) if is_victim and self._joins else self._plan.first
            return self._hash_replica(member, disk, first, self._errs_in if is_victim else None)

        def store(checkpoint: Checkpoint) -> None:
            disk.checkpoint = checkpoint.step, _copied(checkpoint)

        assert isinstance(learner, SimulatedTrainer)
        masked = None if self.mask_checks is None else masked_updates(self.mask_checks.members[member], scenario.train)
        assert self.computers.training is not None
        # The built-in SGD states none. An attacker that drops the task's optimizer must still send the section.
        states = scenario.states_sizes and self.computers.training.cohort.task.optimiser is not None
        exchanged = learner.trainer.exchanged
        features = Features(
            scores=scoreboard(scenario, member, learner.trainer),
            masked=masked,
            weighting=Weighting(exchanged, member, scenario.f, scenario.steps) if states and masked is None else None,
            tensor_sizes=TensorSizes(exchanged) if states and masked is not None else None,
        )
        terms = RoundTerms(
            scenario.recipe, scenario.train, scenario.f, self._network, names=tuple(map(str, self._members))
        )
        site = SiteOptions(member, store=store, secret=seeded_secret(self.seed, member))
        replica = LearningReplica(learner.trainer, ReplicaConfig(terms, site, features))
        if disk.checkpoint is None:
            replica.save()  # the trainer outlives a crash, so a restart must find the first model
        else:
            replica.restore(_copied(disk.checkpoint[1]))
        return replica

    # Actions.

    def _run_batch(self, process: Process, actions: Sequence[Action]) -> None:
        assert isinstance(process.disk, RoundDisk)
        for action in actions:
            if isinstance(action, Keep):
                self._check_kept(process.member, action)
        process.disk.is_failing = process.crash_after == 0 and self._draws.random() < 0.5
        self.runtimes[process].run_batch(actions, partial(self._perform_all, process, actions))

    def _check_kept(self, me: PeerId, kept: Keep) -> None:
        if me not in self._honest:
            return
        if isinstance(kept.record, ModelCertificate):
            self.round_checks.certified(me, kept.record)
            self.costs.certified(self.now)
        elif kept.record.decision is not None:
            self.round_checks.decided(me, kept.slot, kept.record.decision.change)
            self.costs.decided(kept.slot, self.now)

    def _perform(self, process: Process, action: Action | LinkAction) -> None:
        me, runtime = process.member, self.runtimes[process]
        match action:
            case SendRound() | SetTimer(RoundTimer()) | SendUpdate() | Hurry():
                runtime.perform(action)
            case Keep():
                if me in self._honest:
                    self.round_checks.kept(me, action)
                runtime.perform(action)
            case Forget() if isinstance(disk := process.disk, RoundDisk):
                runtime.perform(action)
                disk.check_floor()
            case Outvoted() | Tied() if me in self._honest:
                self._differs(process, action)
            case Throttle(to):
                self._throttles[process, to] = action
            case HangUp(peer):
                self.sever(me, peer)
                self._at_time(self.now + HANDSHAKE_MESSAGES * self.speeds.message_s, self.connect, me, peer)
            case _ if isinstance(action, MaskJob):
                seconds = self._rushed(self._draws.expovariate(1 / COMPUTE_S) * self.speeds.message_s, me)
                done = self._masks_busy[process] = max(self.now, self._masks_busy.get(process, 0.0)) + seconds
                runtime.perform(action, done)
            case _ if isinstance(action, RoundJob):
                seconds = self._draws.expovariate(1 / COMPUTE_S) * self.speeds.message_s
                seconds += self.speeds.gradient_s.get(me, 0.0) if isinstance(action, MakeUpdate) else 0.0
                runtime.perform(action, self._occupy(process, seconds))
            case _:
                super()._perform(process, action)

    def _differs(self, process: Process, action: Outvoted | Tied) -> None:
        """Checks that the faulty members can neither stop an honest node, nor make it report a miscalculation."""
        has_error = self._errs_in is not None and action.slot == self._plan.after(self._errs_in)
        is_victim = process.member == self._victim
        if isinstance(action, Tied) and has_error and self.scenario.byzantine >= self.scenario.f:
            # The node that errs is one fault too many, so a long absence of others can leave the states disputed.
            self._at_time(self.now + STAY_S, self._end_tied, process, process.epoch, action.slot)
        elif not (self.scenario.beyond_the_bound or (isinstance(action, Outvoted) and has_error and is_victim)):
            raise Violation("one model", f"{process.member} distrusts its right state in {action.slot}")

    def _end_tied(self, process: Process, epoch: int, slot: Slot) -> None:
        """Stops a tied node in good order, unless it has crashed meanwhile."""
        if process.epoch == epoch:
            self.runtimes[process].drivers.save_last_state(finished=False)
            self._stop(process)
            self._after_tie(process, slot)

    def _after_tie(self, process: Process, slot: Slot) -> None:
        self._revive(process)

    # What the drivers do.

    def _broadcast(self, process: Process, message: Any, to: Collection[PeerId] | None) -> None:  # noqa: ANN401
        me = process.member
        peers = self.others(me) if to is None else tuple(to)
        if me in self._honest and isinstance(process.disk, RoundDisk) and process.disk.dirty:
            raise Violation("durability", f"{me} sends before its signatures are on its disk")
        if not isinstance(message, RoundMessage):
            self._send(process, peers, message, ChangeReceived(me, message))
            return
        if me in self._honest:
            self._check_said(process, message, peers)
        self._send(process, peers, message, RoundReceived(me, message))

    def _post(self, process: Process, event: Event) -> None:
        if isinstance(event, StateReady) and process.member in self._honest:
            job = self.runtimes[process].action
            assert isinstance(job, RoundJob)
            self._check_state(process, job, event)
        self._enqueue(process, event)

    def _check_said(self, process: Process, message: RoundMessage, to: tuple[PeerId, ...]) -> None:
        self.round_checks.said(process.member, message)
        if isinstance(echo := message.body, Echo):
            self.checks.echoed(process.member, echo, self._statement_of(process, echo))
        if isinstance(message.body, Listing) and (current := process.rounds.round) is not None:
            self.round_checks.lists(current.slot, current.certificates.values())
        if self.mask_checks is not None:
            self.mask_checks.said(process.member, message, to)
            if isinstance(echo := message.body, Echo) and echo.slot.exchange == TRAINING:
                self.mask_checks.echoed(process.member, echo.slot, echo.origin, self._echoed(process.member, echo))

    def _echoed(self, me: PeerId, echo: Echo) -> Digest:
        """Returns the update on a member's disk that its echo signs. An equivocator may have sent it several."""
        for slot, digest in self.round_checks.logs[me].durable:
            if slot == echo.slot:
                header = Header(self._network, echo.origin, slot, BYTES, self._update_bytes, digest)
                if self._verify(me, header.echo().statement, echo.signature):
                    return digest
        raise Violation("availability", f"{me} echoes an update that is not on its disk in {echo.slot}")

    def _check_state(self, process: Process, job: RoundJob, ready: StateReady) -> None:
        me, checks, work = process.member, self.round_checks, self._work[process.disk]
        if isinstance(job, AdoptState):
            checks.adopts(me, job.slot, ready.digest)
        if isinstance(job, ApplyChoice):
            checks.applies(me, job.slot, job.choice, work)
            if self.mask_checks is not None and isinstance(work, MaskedWork) and job.slot.exchange == TRAINING:
                self.mask_checks.opened(me, job.slot, work.masked.opened)
            self.checks.completed(job.slot.step)
            if job.slot.exchange == TRAINING:
                self.computers.arrivals.count(job.choice.origins)
            if self._committed and isinstance(work.replica, LearningReplica) and job.slot.exchange == TRAINING:
                self._committed(me, ready.slot.step, work.replica.model.vector.copy())
        checks.holds(me, ready, erred=self._has_erred(process, job, ready))
        checks.bounded(me, process.rounds)

    def _has_erred(self, process: Process, job: RoundJob, ready: StateReady) -> bool:
        """Returns whether the state that an honest node reports may be one that it has miscalculated."""
        errs_in = self._errs_in
        return process.member == self._victim and errs_in is not None and ready.slot == self._plan.after(errs_in)

    # Vectors.

    def _has_dropped(self, process: Process, slot: Slot) -> bool:
        """Whether a real log would have deleted this round for room. It keeps those since the last checkpoint."""
        plan, work = process.rounds.plan, self._work[process.disk]
        if plan.log_bytes is None or slot.step >= work.replica.saved.step:
            return False
        assert isinstance(process.disk, RoundDisk)
        since = (data for (of, _), data in process.disk.log.durable.items() if of.step >= slot.step)
        return sum(map(self._nbytes, since)) > plan.log_bytes + plan.state_bytes

    def _serve(self, process: Process, sent: VectorSend) -> None:
        answer = self.runtimes[process].action
        assert isinstance(answer, SendUpdate | SendState)
        if process.member in self._honest:
            self.costs.served(process.member, process.epoch, sent.to, self._nbytes(sent.vector), self.now)
            if self.mask_checks is not None and isinstance(answer, SendUpdate):
                self.mask_checks.served(process.member, sent.to, sent.slot, sent.vector.view(np.uint8))
        self._transfer(process, replace(sent, offset=answer.offset), self._throttles.pop((process, sent.to), None))

    def _receiving(self, process: Process, source: PeerId, digest: Digest, filled: int) -> None:
        self.runtimes[process].drivers.receiving(source, digest, filled)

    def _store_vector(self, process: Process, source: PeerId, sent: VectorSend, vector: WireVector) -> None:
        self.runtimes[process].drivers.take_vector(source, sent.digest, vector)


def _copied(checkpoint: Checkpoint) -> Checkpoint:
    return replace(checkpoint, tensors={name: array.copy() for name, array in checkpoint.tensors.items()})
