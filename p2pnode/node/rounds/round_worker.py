"""The worker of a real node in `consensus`. It surrounds a replica with checkpoints, records and warnings."""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Vector
from p2pnode.config.genesis import Genesis
from p2pnode.config.secure_aggregation import collusion_note
from p2pnode.defence.stages.accounts import Lowered
from p2pnode.errors import Interrupted, P2PNodeError
from p2pnode.legacy.upgrades import without_rule_state
from p2pnode.node.membership.decisions import ended_networks
from p2pnode.node.repetition import has_only_masks
from p2pnode.node.rounds.certified.final_model import FinalModel, Signed
from p2pnode.node.rounds.learning import ROUND, LearningReplica
from p2pnode.node.rounds.own_weight import OwnWeight
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.replica_config import Features, ReplicaConfig, RoundTerms, SiteOptions
from p2pnode.node.rounds.scores.claims import METRICS_MAX, Score, shared_names
from p2pnode.node.rounds.scores.examiner import TrainerExaminer
from p2pnode.node.rounds.scores.scoreboard import FLATTERING, ROLLED_BACK, Scoreboard, Terms
from p2pnode.node.rounds.sections.section import AgreedRound
from p2pnode.node.rounds.upgrade_gate import new_run_from
from p2pnode.node.runtime.divergence.growth import size_of
from p2pnode.node.runtime.spans import in_words
from p2pnode.node.runtime.startup.member import AdmittedMember
from p2pnode.node.runtime.startup.preparation import Prepared
from p2pnode.node.runtime.startup.unsaved_work import unsaved_updates
from p2pnode.node.runtime.worker import Worker, WorkerContext
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.plan import OPENING, TRAINING, Plan
from p2pnode.sitedata.cohort import ClaimRecorder
from p2pnode.storage.checkpoint import Checkpoint
from p2pnode.storage.cold_vectors import Allocate, cold_vector
from p2pnode.storage.homes.run_files import about
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.learner import Learner
from p2pnode.training.overlap import Overlap
from p2pnode.training.parameters.weights import tensor_digest

if TYPE_CHECKING:
    from p2pnode.node.rounds.masked.updates import MaskedUpdates
    from p2pnode.node.rounds.newton.run import NewtonRun
    from p2pnode.training.gradient_weighting.tensor_sizes import TensorSizes
    from p2pnode.training.gradient_weighting.weighting import Weighting


_HURRIED_ROUNDS = 5
"""Rounds in a row with fewer local steps after which the node warns. Single ones happen on any busy machine."""


def _weighting(genesis: Genesis, learner: Learner, me: PeerId) -> Weighting | None:
    """The member's part in weighing updates by gradient sizes, if the network does that."""
    if not genesis.recipe.gradient_weighting or genesis.training.newton:
        return None
    from p2pnode.training.gradient_weighting.weighting import Weighting

    return Weighting(learner.exchanged, me, genesis.f, genesis.training.steps)


def _tensor_sizes(genesis: Genesis, learner: Learner) -> TensorSizes | None:
    """The member's part in choosing the norm of the masks' bound, if the network does that."""
    if not genesis.recipe.tensor_sizes or genesis.training.newton:
        return None
    from p2pnode.training.gradient_weighting.tensor_sizes import TensorSizes

    return TensorSizes(learner.exchanged)


def _newton(member: AdmittedMember, learner: Learner) -> NewtonRun | None:
    """The member's part in Newton's method, if the network fits its model by that."""
    if not member.genesis.training.newton:
        return None
    from p2pnode.node.rounds.newton.run import NewtonRun

    return NewtonRun(member.genesis, learner)


def _for_todays_rule(member: AdmittedMember, checkpoint: Checkpoint) -> Checkpoint:
    """Drops the rule's memory from a checkpoint of an outdated network. Changes may have followed the upgrade."""
    genesis, saved_in = member.genesis, checkpoint.tensors[ROUND][1:].tobytes()
    if saved_in == genesis.network:
        return checkpoint
    if genesis.is_upgrade or any(one.network == saved_in and one.is_outdated for one in ended_networks(member.home)):
        return Checkpoint(checkpoint.step, without_rule_state(dict(checkpoint.tensors)))
    return checkpoint


class RoundWorker(Worker):
    """The `Replica` of a real node. It lets its `LearningReplica` compute each round, and records the outcome.

    Args:
        checkpoint: the state to resume from, of this network or of one that it continues; None begins anew.
        masked: masks the node's updates; None sends them in the clear.

    Attributes:
        first_step: the step with which the node begins.
    """

    replica: LearningReplica
    final: FinalModel
    scores: Scoreboard

    def __init__(
        self,
        context: WorkerContext,
        prepared: Prepared,
        checkpoint: Checkpoint | None,
        masked: MaskedUpdates | None = None,
    ) -> None:
        super().__init__(context, learner := prepared.learner)
        member = context.member
        home, genesis, config, log = member.home, member.genesis, member.config, member.log
        self._me, self._result, self._stop_after = member.me, home.result, genesis.stop_after
        self._claims, self._is_of_set = ClaimRecorder(home, genesis), genesis.leave_one_out
        self._own_weight = OwnWeight(genesis) if genesis.training.average_samples is not None else None
        self._left_out, self._has_only_masks = genesis.left_out_index, has_only_masks(genesis)
        self._hurried = 0
        self._warned: set[str] = set()
        self._examiner = prepared.examiner or TrainerExaminer(learner, config.evaluate_samples, context.stopped)
        allocate = partial(cold_vector, folder=home.path, refused=lambda why: log.warning("disk refuses", reason=why))
        self.final = FinalModel(home, genesis, learner, log)
        self.scores = Scoreboard(
            Terms.of(genesis, config),
            learner,
            self._examiner,
            pools=self.final.needs_round,
            measured=self._measured,
            timed=lambda: self._phases.during("evaluation"),
            allocate=allocate,
            keep=self._keep,
        )
        features = Features(
            opening=prepared.opening,
            closing=self.final if self.final.needs_round else None,
            scores=self.scores,
            masked=masked,
            weighting=_weighting(genesis, learner, member.me),
            newton=_newton(member, learner),
            tensor_sizes=_tensor_sizes(genesis, learner),
        )
        site = self._site_options(member, allocate)
        self.replica = LearningReplica(learner, ReplicaConfig(RoundTerms.of(genesis), site, features))
        self._note_start(self.exchanged_model)
        self._watch_from(member, checkpoint)
        self.replica.model.before_move = self._before_move
        learner.computing = self._phases.during("gradient")
        ahead = self._recipe.steps_ahead(config.local_steps)
        learner.overlap(Overlap(ahead, self._steps) if self._recipe.overlap else None)
        if note := collusion_note(genesis.f, self._recipe.collusion):
            self._warn_once("weak secrecy", note)
        if checkpoint is not None:
            self.replica.restore(_for_todays_rule(member, checkpoint))
            self.model_step = self.saved_step = checkpoint.step
        # Without privacy the members train those rounds again, from a checkpoint that more of them have in common.
        if (takeover := self.replica.takeover) and self.replica.awaits_takeover and genesis.training.privacy:
            self.replica.replay(unsaved_updates(home, genesis, takeover.position.step))
            self.model_step = takeover.position.step
        self.first_step = max(genesis.first_step, self.model_step)

    def _site_options(self, member: AdmittedMember, allocate: Allocate) -> SiteOptions:
        config, learner = member.config, self.trainer
        return SiteOptions(
            me=member.me,
            local_steps=config.local_steps,
            log_bytes=config.rounds_bytes_max,
            start_wait_s=config.start_wait(learner.length, script=learner.scripted),
            first_wait_s=config.first_wait,
            store=self._write_checkpoint,
            discarded=lambda step, why: self._report_discarded("update", step, why),
            allocate=allocate,
            timed=lambda: self._phases.during("aggregation"),  # the learner tells when it trains; the rest is encoding
            secret=self._secret,
        )

    # The worker adds nothing to these parts of `Replica`.

    @property
    def plan(self) -> Plan:
        return self.replica.plan

    @property
    def position(self) -> Slot:
        return self.replica.position

    @property
    def saved(self) -> Slot:
        return self.replica.saved

    @property
    def is_all_common(self) -> bool:
        return self.replica.is_all_common

    def is_valid(self, slot: Slot, update: Payload) -> bool:
        return self.replica.is_valid(slot, update)

    def state(self) -> Sequence[NDArray[Any]]:
        return self.replica.state()

    def save(self) -> None:
        self.replica.save()

    # A round.

    @property
    def exchanged_model(self) -> Vector:
        return self.replica.model.vector

    @property
    def steps_taken(self) -> int:
        """Returns the number of local steps in the node's last update."""
        return self.replica.training.steps_taken

    @property
    def early_stop(self) -> tuple[int, str] | None:
        newton = self.replica.config.features.newton
        if newton is not None and newton.stop_at is not None:
            return newton.stop_at, "the fit has converged"
        stop_at = self.scores.stop_at
        return None if stop_at is None else (stop_at, f"{self._stop_after} scores in a row were no better")

    def _lowered(self) -> dict[int, Lowered]:
        accounts = self.replica.model.accounts
        return {} if accounts is None else accounts.lowered()

    def save_checkpoint(self) -> None:
        self.save()

    def propose(self, slot: Slot, hurry: Callable[[], bool], out: Payload | None = None) -> Payload:
        update = self.replica.propose(slot, lambda: hurry() or self._stopped(), out)
        taken, planned = self.steps_taken, self.replica.training.local_steps
        if slot.exchange == TRAINING:
            self.final.trained |= taken > 0
            self._hurried = self._hurried + 1 if 0 < taken < planned else 0
        if self._hurried == _HURRIED_ROUNDS:
            self._warn_once(
                "fewer local steps",
                f"this site is slower than its peers, and took {taken} of {planned} local steps. "
                f"It still counts, but less. Remedy: {self._smaller_batches}, or use a faster device",
            )
        return update

    def apply(self, slot: Slot, updates: Mapping[PeerId, Payload], trains_next: bool = False) -> None:
        agreed = self.replica.agreed(slot, updates)
        if self.replica.awaits_takeover:
            self._take_over(agreed)
            if self.position != slot:  # Otherwise the run has not begun, and this is also its opening round.
                return
        self._record_claims(agreed)
        with self._phases.during("aggregation"):
            self.replica.advance(agreed, lambda: trains_next and not self._needs_live_model())
        if slot.exchange == self.scores.pooling:
            self.final.compare_inputs(agreed.effective)
        if slot.exchange != TRAINING:
            return
        self.model_step = self.position.step
        if agreed.idle:
            self.work.complete(slot.step)
            return
        self._record_contributions(agreed)
        with self._phases.during("monitoring"):
            self._compare_updates(agreed)
        self._end_step(self.model_step)
        if self._on_step is not None and (self.model_step == self._steps or self.replica.training.shares_noise):
            self._undo_changes()

    def _needs_live_model(self) -> bool:
        """Returns whether the node will use the learner's model at the new θ, before it asks for the next update."""
        step, scores, examiner = self.position.step, self.scores, self._examiner
        if self._on_step is not None or not examiner.has_begun:
            return True
        return scores.is_due(step) and (examiner.measures or self._keeper.wants(step, None, scores.best_round))

    def _take_over(self, agreed: AgreedRound) -> None:
        """Goes on with the state on which the members of an upgraded network have agreed."""
        takeover, terms = self.replica.takeover, self.replica.config.terms
        assert takeover is not None
        self.adopt(*takeover.outcome(agreed.parts(takeover), terms.f, terms.first_step))
        self.save()
        self._log.info("upgraded run goes on", round=self.position.step + 1)

    def _before_move(self, step: int, usual_length: float) -> None:
        """The median length of the updates lies between two honest ones, so Byzantine members cannot choose it."""
        model = self.exchanged_model
        # The watch knows the untouched initial model by the exact result of `size_of`, which rounds in its own way.
        before = math.sqrt(self.replica.model.squared_length / len(model)) if usual_length else size_of(model)
        self._watch.before_step(step, lambda: model, before, before + usual_length / math.sqrt(len(model)))

    def _record_claims(self, agreed: AgreedRound) -> None:
        """Keep what the members state about their data, before a checkpoint can pass this round."""
        if agreed.slot.exchange == OPENING:
            part = partial(agreed.layout.part, "opening", agreed.slot)
            self._claims.opened({member: part(payload).tobytes() for member, payload in agreed.payloads.items()})
        elif agreed.slot.exchange == TRAINING and (rows := self.replica.update.stated_samples(agreed)) is not None:
            self._claims.stated_rows(rows)

    def _record_contributions(self, agreed: AgreedRound) -> None:
        """Count whose updates a training round has used, and warn if it has used none."""
        slot, update = agreed.slot, self.replica.update
        weights = {member: used.share for member, used in update.contributions.items() if used.share != 0}
        self.tally.count(slot, agreed.payloads, weights.keys(), weights, self.scores.best_round)
        if self._own_weight is not None and self._me in update.contributions:
            if (kept := update.kept_of_size(self._me, agreed)) is not None:
                self._own_weight.record(kept)
            self._warn_of_own_weight(is_last=False)
        self.work.judge_round(slot.step, len(agreed.payloads), len(update.contributions))
        if update.contributions:
            with self._phases.during("monitoring"):
                self._history.record_round(slot.step, update.contributions, self.trainer.batch_loss)
        elif self.steps_taken:  # else the node's loop has ended, or its update was discarded already
            self.work.discard(slot.step)
            hiding = "" if update.least_summed is None else f", and a masked sum needs {update.least_summed}"
            self._warn_once(
                "model unchanged",
                f"too few members had an update{hiding}: the others' training has ended or diverged. "
                "Remedy: let every site train for all steps of the network, and see by `p2pnode status` whether a "
                "member stands out",
            )

    def _compare_updates(self, agreed: AgreedRound) -> None:
        """Enters a training round into the account of the members."""
        book, update, form = self._history.members, self.replica.update, self.replica.model.format
        if self._compares_updates(agreed.slot.step):
            payloads = {member: part for member, part in agreed.parts(update).items() if member != self._left_out}
            # A member that states more steps than the recipe has must not excuse a long update by them.
            steps = [min(form.claim(payload).steps, self._recipe.local_steps) for payload in payloads.values()]
            book.record_updates([*payloads], form.sample([*payloads.values()], book.coordinates).astype(float), steps)

    def _warn_of_own_weight(self, *, is_last: bool) -> None:
        if self._own_weight is not None and (reason := self._own_weight.warning(is_last=is_last)):
            self._warn_once("weight capped", reason)

    def _undo_changes(self) -> None:
        """Members that signed different models would wait for each other. Earlier changes were part of an update.

        With shared noise none is, as the gradient must be at the common model.
        """
        before = [tensor_digest(parameter) for parameter in self.trainer.exchanged]
        self.trainer.adopt(torch.from_numpy(self.exchanged_model))
        if before != [tensor_digest(parameter) for parameter in self.trainer.exchanged]:
            when = "" if self.replica.training.shares_noise else " after the last round"
            self._warn_once(
                "changes undone",
                f"on_step changed the weights{when}, and the members' {'final ' * bool(when)}model replaces them. "
                "Remedy: repeat the change after fit",
            )

    def adopt(self, slot: Slot, state: Payload) -> None:
        if self.replica.awaits_takeover and self._has_only_masks and slot.step < self.model_step:
            raise P2PNodeError(
                f"the peers go on from round {slot.step + 1}, which this site has completed. If it took part again, "
                "the difference of the two masked sums would reveal its update",
                remedy=f"this site {new_run_from(self._result.parent)}",
                code="run.no-common-model",
            )
        with self._phases.during("aggregation"):
            self.replica.adopt(slot, state)
        self.model_step, skipped = slot.step, self.work.skipped
        self.work.begin(slot.step)
        if missed := self.work.skipped - skipped:
            rounds = in_words(((slot.step - missed + 1, slot.step),))
            cause, remedy = self.work.exclusion() or (
                "it started late or was away",
                "start all sites within the time of start_wait_s, and keep them running. If this site ran but was "
                "slow, raise --patience in the next run",
            )
            self._warn_once(
                "rounds missed",
                f"the peers trained {missed} of {self._steps} rounds without this site's data, as {cause}: {rounds}. "
                f"It takes their model. Remedy: {remedy}",
            )

    # The end of the run.

    def finish(self, signed: Signed = lambda: None) -> None:
        self.trainer.overlap(None)
        self._warn_of_own_weight(is_last=True)
        super().finish(signed)

    def model_digest(self) -> Digest:
        return self.final.digest()

    def _saved_parts(self) -> dict[str, int]:
        return dict.fromkeys(self.replica.state_names, 0)

    def _measured(self, step: int, score: Score) -> None:
        """The trainer has a curve of its own, by `evaluate_every`."""
        shared = shared_names(score.metrics)
        if self.scores.shares and (others := [name for name in score.metrics if name not in shared]):
            self._warn_once(
                "metrics not shared",
                f"the members share {METRICS_MAX} metrics beside the loss, so these stay at this site: "
                f"{', '.join(others)}. Remedy: give those first that the members should see",
            )
        if isinstance(self._examiner, TrainerExaminer):
            self._tell_invalid_loss(step, self._examiner.latest)
        else:
            self._note_evaluation(step, score.as_evaluation())
            self._keeper.note(step, score)

    def _score_earlier(self, steps: int) -> Score | None:
        with self._phases.during("evaluation"):
            return self._examiner.score(steps, common=False)

    def _evaluate_final(self) -> Evaluation | None:
        scores = self.scores
        try:
            comparable = scores.conclude(self.position, about(self._result).get("loss"))
        except Interrupted:  # the next run repeats it
            return None
        self.verdicts = scores.verdicts(comparable)
        self._own_scores_at_end = scores.record.comparable(), comparable
        if self._is_of_set:
            from p2pnode.node.rounds.scores.each_sample import keep_sample_scores

            with self._phases.during("evaluation"):
                keep_sample_scores(self.trainer, self._log, self._stopped)
        if scores.exported_round < self._steps:
            note = FLATTERING if scores.keeps_best else ROLLED_BACK
            self._log.info("best round kept", round=scores.exported_round, note=note)
            self.work.judge_round(self._steps, updates=1, counted=1)  # a later divergence has not ruined this model
            last = scores.record.rounds.get(self._steps)
            if isinstance(self._examiner, TrainerExaminer) and last is not None and last.own is not None:
                self._history.record_evaluation(self._steps, last.own.loss, last.own.as_evaluation().accuracy)
        if isinstance(self._examiner, TrainerExaminer):
            return self._note_evaluation(self._steps, self._examiner.whole)
        return self._note_evaluation(self._steps, None if scores.exported is None else scores.exported.as_evaluation())

    def _warn_once(self, event: str, reason: str) -> None:
        if event not in self._warned:
            self._warned.add(event)
            self._log.warning(event, step=self.position.step, reason=reason)
