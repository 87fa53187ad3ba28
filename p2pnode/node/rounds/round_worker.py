"""The worker of a real node in `consensus`: its replica, with checkpoints, evaluations, records and warnings."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import torch

from p2pnode.arrays.vectors import Vector
from p2pnode.config.consensus import collusion_risk
from p2pnode.config.genesis import Genesis
from p2pnode.config.secure_aggregation import collusion_note
from p2pnode.config.site.home import Home, member_index
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import Interrupted
from p2pnode.monitoring.history import History
from p2pnode.monitoring.log import Log, code_of
from p2pnode.monitoring.phase_timer import PhaseTimer
from p2pnode.node.rounds.certified.final_model import FinalModel
from p2pnode.node.rounds.learning import LearningReplica
from p2pnode.node.rounds.own_weight import OwnWeight
from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.examiner import Examiner, TrainerExaminer
from p2pnode.node.rounds.scores.scoreboard import FLATTERING, Scoreboard, Terms
from p2pnode.node.runtime.spans import in_words
from p2pnode.node.runtime.worker import OnStep, Worker
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.rounds.plan import OPENING, TRAINING
from p2pnode.sitedata.cohort import ClaimRecorder
from p2pnode.storage.checkpoint import Checkpoint
from p2pnode.storage.cold_vectors import cold_vector
from p2pnode.storage.homes.run_files import about
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.extra_round import ExtraRound
from p2pnode.training.learner import Learner
from p2pnode.training.overlap import Overlap
from p2pnode.training.parameters.weights import tensor_digest

if TYPE_CHECKING:
    from p2pnode.node.rounds.masked.updates import MaskedUpdates
    from p2pnode.training.gradient_weighting.weighting import Weighting

_HURRIED_ROUNDS = 5
"""Rounds in a row with fewer local steps after which the node warns. Single ones happen on any busy machine."""


def _weighting(genesis: Genesis, learner: Learner, me: PeerId) -> "Weighting | None":
    """The member's part in weighing updates by gradient sizes, if the network does that."""
    if not genesis.recipe.gradient_weighting:
        return None
    from p2pnode.training.gradient_weighting.weighting import Weighting

    return Weighting(learner.exchanged, me, genesis.f, genesis.training.steps)


class RoundWorker(Worker, LearningReplica):
    """The arguments are those of `Worker` and `LearningReplica`. A loop brings an `examiner`."""

    def __init__(
        self,
        home: Home,
        genesis: Genesis,
        config: NodeConfig,
        learner: Learner,
        phases: PhaseTimer,
        history: History,
        log: Log,
        on_step: OnStep | None,
        stopped: Callable[[], bool],
        *,
        opening: ExtraRound | None = None,
        examiner: Examiner | None = None,
        masked: "MaskedUpdates | None" = None,
    ) -> None:
        Worker.__init__(self, home, genesis, config, learner, phases, history, log, on_step, stopped)
        self.final: FinalModel = FinalModel(home, genesis, learner, log)
        self._examiner = examiner or TrainerExaminer(learner, config.evaluate_samples, stopped)
        allocate = partial(cold_vector, folder=home.path, refused=lambda why: log.warning("disk refuses", reason=why))
        self.scores: Scoreboard = Scoreboard(
            Terms.of(genesis, config),
            learner,
            self._examiner,
            pools=self.final.needs_round,
            measured=self._measured,
            timed=lambda: phases.during("evaluation"),
            allocate=allocate,
        )
        self._me = member_index(home, genesis, config.name)
        LearningReplica.__init__(
            self,
            learner,
            self._recipe,
            genesis.training,
            genesis.f,
            genesis.network,
            genesis.first_step,
            opening=opening,
            masked=masked,
            weighting=_weighting(genesis, learner, self._me),
            left_out=genesis.left_out_index,
            abstains=genesis.left_out_index == self._me,
            closing=self.final if self.final.needs_round else None,
            scores=self.scores,
            local_steps=config.local_steps,
            log_bytes=config.rounds_bytes_max,
            store=self._write_checkpoint,
            discarded=lambda step, why: self._report_discarded("update", step, why),
            allocate=allocate,
        )
        self._note_start(self.model.vector)
        self.replica = self
        start_wait_s = config.start_wait(learner.length, script=learner.scripted)
        self.plan = replace(self.plan, start_wait_s=start_wait_s, first_wait_s=config.first_wait)
        learner.computing = phases.during("gradient")
        learner.overlap(Overlap(self._fixed_steps - 1, self._steps) if genesis.recipe.overlap else None)
        self._result = home.result
        self._claims = ClaimRecorder(home, genesis)
        self._own_weight = OwnWeight(genesis)
        self._hurried = 0
        self._warned: set[str] = set()
        if risk := collusion_risk(self._recipe.exchanges[0].rule, genesis.f):
            self._warn_once("weak rule", risk)
        if note := collusion_note(genesis.f, self._recipe.collusion):
            self._warn_once("weak secrecy", note)

    @property
    def exchanged_model(self) -> Vector:
        return self.model.vector

    def save_checkpoint(self) -> None:
        self.save()

    def propose(self, slot: Slot, hurry: Callable[[], bool], out: Payload | None = None) -> Payload:
        update = super().propose(slot, lambda: hurry() or self._stopped(), out)
        if slot.exchange == TRAINING:
            self.final.trained |= self.steps_taken > 0
            self._hurried = self._hurried + 1 if 0 < self.steps_taken < self._local_steps else 0
        if self._hurried == _HURRIED_ROUNDS:
            self._warn_once(
                "fewer local steps",
                f"this site is slower than its peers, and took {self.steps_taken} of {self._local_steps} local steps. "
                f"It still counts, but less. Remedy: {self._smaller_batches}, or use a faster device",
            )
        return update

    def _make_body(self, slot: Slot, hurry: Callable[[], bool], body: Payload) -> None:
        with self._phases.during("aggregation"):  # the learner tells when it trains; the rest is encoding
            super()._make_body(slot, hurry, body)

    def apply(self, slot: Slot, updates: Mapping[PeerId, Payload]) -> None:
        idle = self._idles
        self._record_claims(slot, updates)
        with self._phases.during("aggregation"):
            super().apply(slot, updates)
        if slot.exchange != TRAINING:
            return
        self.model_step = self.position.step
        if idle:
            self.work.complete(slot.step)
            return
        weights = {member: used.share for member, used in self.contributions.items() if used.share != 0}
        best_round = None if self.scores.best is None else self.scores.best.round
        self.tally.count(slot, updates, weights.keys(), weights, best_round)
        if self._weighted and self._me in self.contributions:
            self._check_own_weight(slot, updates)
        self.work.judge_round(slot.step, len(updates), len(self.contributions))
        if self.contributions:
            with self._phases.during("monitoring"):
                self._history.record_round(slot.step, self.contributions, self.learner.batch_loss)
        elif self.steps_taken:  # else the node's loop has ended, or its update was discarded already
            self.work.discard(slot.step)
            hiding = f", and a masked sum needs {self.masked.member.scheme.least_summed}" if self.masked else ""
            self._warn_once(
                "model unchanged",
                f"too few members had an update{hiding}: the others' training has ended or diverged. "
                "Remedy: let every site train for all steps of the network, or lower the learning rate",
            )
        self._end_step(self.model_step)
        if self._on_step is not None and (self.model_step == self._steps or self._shares_noise):
            self._undo_changes()

    def _record_claims(self, slot: Slot, updates: Mapping[PeerId, Payload]) -> None:
        """Keep what the members state about their data, before a checkpoint can pass this round."""
        if slot.exchange == OPENING:
            self._claims.opened({member: update.tobytes() for member, update in updates.items()})
        elif slot.exchange == TRAINING and self.masked is None:
            self._claims.stated_rows({member: self.model.format.claim(one).samples for member, one in updates.items()})

    def _check_own_weight(self, slot: Slot, updates: Mapping[PeerId, Payload]) -> None:
        """Record how far this round's weight followed the site's size."""
        if self.masked is None:
            bodies = {member: self._body(slot, update) for member, update in self.effective(slot, updates).items()}
            self._own_weight.record(self.model.kept_of_size(self._me, bodies))
        elif self.masked.kept is not None:
            self._own_weight.record(self.masked.kept)
        self._warn_of_own_weight(is_last=False)

    def _warn_of_own_weight(self, *, is_last: bool) -> None:
        if reason := self._own_weight.warning(is_last=is_last):
            self._warn_once("weight capped", reason)

    def _undo_changes(self) -> None:
        """Members that signed different models would wait for each other. Earlier changes were part of an update.

        With shared noise none is, as the gradient must be at the common model.
        """
        before = [tensor_digest(parameter) for parameter in self.learner.exchanged]
        self.learner.adopt(torch.from_numpy(self.model.vector))
        if before != [tensor_digest(parameter) for parameter in self.learner.exchanged]:
            when = "" if self._shares_noise else " after the last round"
            self._warn_once(
                "changes undone",
                f"on_step changed the weights{when}, and the members' {'final ' * bool(when)}model replaces them. "
                "Remedy: repeat the change after fit",
            )

    def adopt(self, slot: Slot, state: Payload) -> None:
        with self._phases.during("aggregation"):
            super().adopt(slot, state)
        self.model_step, skipped = slot.step, self.work.skipped
        self.work.begin(slot.step)
        if missed := self.work.skipped - skipped:
            self._warn_once(
                "rounds missed",
                f"the peers trained {missed} of {self._steps} rounds without this site's data, as it started late or "
                f"was away: {in_words(((slot.step - missed + 1, slot.step),))}. It takes their model. Remedy: start "
                "all sites within the time of start_wait_s, and keep them running. If this site ran but was slow, "
                "raise --patience in the next run",
            )

    def restore(self, checkpoint: Checkpoint) -> None:
        super().restore(checkpoint)
        self.model_step = self.saved_step = checkpoint.step

    def finish(self) -> None:
        self.learner.overlap(None)
        self._warn_of_own_weight(is_last=True)
        super().finish()

    def model_digest(self) -> Digest:
        return self.final.digest()

    def _measured(self, step: int, score: Score) -> None:
        """The trainer has a curve of its own, by `evaluate_every`."""
        if not isinstance(self._examiner, TrainerExaminer):
            self._note_evaluation(step, score.as_evaluation())

    def _evaluate_final(self) -> Evaluation | None:
        scores = self.scores
        try:
            comparable = scores.conclude(self.position, about(self._result).get("loss"))
        except Interrupted:  # the next run repeats it
            return None
        self.verdicts = scores.verdicts(comparable)
        for verdict in self.verdicts:
            self._log.warning("verdict", code=code_of("verdict", verdict.kind), reason=verdict.text)
        if scores.exported_round < self._steps:
            self._log.info("best round kept", round=scores.exported_round, note=FLATTERING)
            self.work.judge_round(self._steps, updates=1, counted=1)  # a later divergence has not ruined this model
        if isinstance(self._examiner, TrainerExaminer):
            return self._note_evaluation(self._steps, self._examiner.whole)
        return self._note_evaluation(self._steps, None if scores.exported is None else scores.exported.as_evaluation())

    def _warn_once(self, event: str, reason: str) -> None:
        if event not in self._warned:
            self._warned.add(event)
            self._log.warning(event, step=self.position.step, reason=reason)
