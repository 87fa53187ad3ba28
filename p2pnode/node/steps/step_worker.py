"""Computes what the steps ask for: gradients, aggregates, evaluations and checkpoints, one job after another.

A worker thread calls `ComputeWorker.perform`, so that the event loop serves the links meanwhile. `LocalStep` has the
arithmetic. This module adds what only a real node needs: saved proposals, checkpoints, timings and the log.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from p2pnode.arrays.vectors import Codes, Vector, WireVector, from_wire
from p2pnode.config.scoring import interval_of_script
from p2pnode.config.site.home import Home
from p2pnode.defence.stages.accounts import Lowered
from p2pnode.defence.stages.judge_state import without_judge
from p2pnode.errors import ConfigError, Interrupted
from p2pnode.node.events import Compute, PrefetchGradient
from p2pnode.node.final_weights.keeping import as_score, own_statistics
from p2pnode.node.rounds.certified.closing import SAVED_PARTS, ClosingReplica
from p2pnode.node.rounds.certified.final_model import FinalModel, Signed
from p2pnode.node.rounds.scores.best import put_model
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.examiner import Examiner
from p2pnode.node.rounds.scores.record import Record
from p2pnode.node.rounds.scores.scoreboard import Terms
from p2pnode.node.rounds.scores.verdicts import wants_back, went_back
from p2pnode.node.runtime.divergence.growth import size_of
from p2pnode.node.runtime.worker import OnStep, Step, Worker, WorkerContext
from p2pnode.node.steps.own_proposals import ProposalStore
from p2pnode.node.steps.own_scores import OwnScores, own_verdicts, score_of, scores_of_script
from p2pnode.protocols.effects import Aggregate, Gathered
from p2pnode.protocols.header import Digest, Slot
from p2pnode.protocols.steps.effects import (
    Aggregated,
    ApplyGradient,
    CommitModel,
    ComputeEvent,
    ComputeGradient,
    ComputeUpdate,
    GradientReady,
    ModelReady,
    UpdateReady,
)
from p2pnode.storage.checkpoint import Checkpoint
from p2pnode.storage.homes.kept_models import model_file
from p2pnode.storage.homes.model_record import Ending, KeptScore
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.learner import Learner
from p2pnode.training.local_step import LocalStep, aggregate_received
from p2pnode.training.overlap import Overlap
from p2pnode.training.parameters.own_parameters import dropped_changes
from p2pnode.training.stepped_learner import SteppedLearner
from p2pnode.training.trainer import Trainer
from p2pnode.training.weighting import weighting_harm

__all__ = ["ComputeWorker", "Computed", "OnStep", "Step"]

_CHECKED_STEP = 20
"""The step in which the node checks whether the rule drops its changes of parameters that no other site trains.

In earlier steps, the peers may have left a parameter unchanged merely because none of their batches has used it yet.
"""

_UNTRAINED_MIN, _UNTRAINED_SHARE = 2, 0.1
"""A node may skip its training in so many steps, or in this share of all, before it warns."""


@dataclass(frozen=True, slots=True)
class Computed:
    """The vector that a job has computed.

    Args:
        event: The event that reports the result to the node's core.
        into: The slot in which the node will propose the vector, or None if no peer will get it.
        digest: The name by which the event refers to the vector.
        vector: The vector of shape (d,), rounded as it will be sent.
        codes: Its difference from an earlier proposal, in a network with a codec.
    """

    event: ComputeEvent
    into: Slot | None
    digest: Digest
    vector: WireVector | Vector
    codes: Codes | None = None


class ComputeWorker(Worker):
    """Runs the jobs of an asynchronous recipe on the node's trainer.

    Args:
        trainer: Holds the node's model, optimizer and data.
        proposals: Rounds, hashes and saves each vector that the node will propose.
        checkpoint: The state from which the trainer resumes, or None at the start of a run.
        examiner: Scores the model of a script. A task has none.
    """

    replica: ClosingReplica | None = None

    def __init__(
        self,
        context: WorkerContext,
        trainer: Learner,
        proposals: ProposalStore,
        checkpoint: Checkpoint | None,
        examiner: Examiner | None,
    ) -> None:
        super().__init__(context, trainer)
        member = context.member
        genesis, me, log = member.genesis, member.me, member.log
        self._me = me
        recipe = self._recipe
        f = recipe.exchanging(genesis.committee).f
        average = genesis.training.average_samples
        # With overlap, the live weights run ahead of the model that `LocalStep` reads.
        self.stepper = (
            trainer if isinstance(trainer, Trainer) and not recipe.overlap else SteppedLearner(trainer, average)
        )
        if recipe.overlap:
            trainer.computing = self._phases.during("gradient")
        self._overlaps = False
        self._local = LocalStep(self.stepper, recipe, f, self._steps, self._report_discarded, aggregate_received)
        self._local.add_judge(self._names, me, self._secret)
        self._judge = self._local.judge
        self._circle = partial(recipe.circle_of, me, genesis.committee, genesis.network)
        self.proposals = proposals
        self._examiner, self._terms = examiner, Terms.of(genesis, member.config)
        self._own_scores: OwnScores | None = None
        every = self._evaluate_every
        can_score = isinstance(trainer, Trainer) or (examiner is not None and examiner.measures)
        if (every or self._keeper.record.scores) and can_score and not self._lacks_test_data:
            self._own_scores = OwnScores(self._measure, checkpoint)
        self._script_every = interval_of_script(self._steps, recipe.local_steps, every) if trainer.scripted else 0
        self._untrained_steps = 0
        self._check_due = f > 0 and genesis.training.has_coded_model and trainer.private is None
        if harm := weighting_harm(trainer.samples, average, f):
            log.warning("weights slow learning", reason=harm)
        if checkpoint is not None:
            saved = without_judge(checkpoint.tensors)
            self.stepper.restore({name: torch.from_numpy(array) for name, array in saved.items()})
            if self._judge is not None:
                self._judge.restore(checkpoint.tensors)
            self.model_step = self.saved_step = checkpoint.step
        self._watch_from(member, checkpoint)
        self._choice = self._earlier_choice(member.home)
        model = self.exchanged_model  # From a GPU, this is a copy.
        self._size = self._own_size = size_of(model)
        """These are the sizes of the last adopted model, and of the node's own model in the present step."""
        self._note_sample(model)
        if genesis.certify:
            self.final = FinalModel(member.home, genesis, trainer, log)
            self.replica = ClosingReplica(self, self.final, genesis)
            if checkpoint is not None:
                self.replica.restore(checkpoint)

    def _earlier_choice(self, home: Home) -> Ending | None:
        """Returns how an earlier start has ended this run, unless with a divergence. That choice of a model stays.

        Raises:
            ConfigError: The site has gone back to a kept model, which is lost.
        """
        ending, record = self._ending, self._keeper.record
        if ending is None or ending.is_ruined:
            return None
        if ending.went_back and ending.round not in record.scores:  # The keeper has set a damaged file aside.
            if record.ending != ending:
                return None
            raise ConfigError(
                f"{model_file(home, ending.round)}: the run has ended with this model, which is missing or damaged",
                remedy=f"restore it from a backup, or delete {home.model_record} to let the node choose another one",
                code="home.model-damaged",
            )
        return ending

    def perform(self, action: Compute) -> Computed | None:
        """Runs one job, and returns its result, or None if the node's core awaits none."""
        match action.job:
            case ComputeUpdate(step):
                self._begin(step)
                ran_ahead = self._overlaps
                self.overlap(wanted=self._recipe.overlap)
                if step == 0 and self._own_scores is not None and not self.trainer.scripted:
                    self._own_scores.add_initial()
                with self._phases.during("gradient"):
                    vector = self._local.train(step)
                if self._recipe.exchanges[0].what == "model":
                    self._own_size = size_of(vector)
                if self.final is not None:
                    self.final.trained = True
                return self._propose(Slot(step), vector, lambda digest: UpdateReady(step, digest, ran_ahead))
            case PrefetchGradient(step):
                with self._phases.during("gradient"):
                    self._local.prefetch_gradient(step, action.vectors[0])
            case Aggregate(gathered, into) as job if job.resynchronises:
                vector = self._resynchronise(gathered.slot, list(action.vectors))
                self.tally.count(gathered.slot, dict(gathered.values), ())
                return self._propose(into, vector, lambda digest: Aggregated(gathered.slot, digest))
            case Aggregate(gathered, into):
                vector = self._aggregate(gathered, list(action.vectors))
                return self._propose(into, vector, lambda digest: Aggregated(gathered.slot, digest), exact=action.exact)
            case ApplyGradient(slot, _, into):
                with self._phases.during("gradient"):
                    vector = self._local.descend(slot.step, action.vectors[0])
                return self._propose(into, vector, lambda digest: ModelReady(slot, digest))
            case ComputeGradient(slot, _, into):
                with self._phases.during("gradient"):
                    vector = self._local.differentiate(slot.step, action.vectors[0])
                return self._propose(into, vector, lambda digest: GradientReady(slot, digest))
            case CommitModel(step):
                self._commit(step + 1, action.vectors[0])
        return None

    def overlap(self, *, wanted: bool) -> None:
        """Lets the trainer take half of the next local steps during each exchange, or ends and drops such steps."""
        if wanted == self._overlaps:
            return
        self._overlaps = wanted
        self.trainer.overlap(Overlap(self._recipe.steps_ahead(), self._steps) if wanted else None)

    def finish(self, signed: Signed = lambda: None) -> None:
        self.overlap(wanted=False)
        super().finish(signed)

    def _scores_so_far(self) -> Record:
        return Record() if self._own_scores is None else self._own_scores.record

    def _lowered(self) -> dict[int, Lowered]:
        return {} if self._judge is None else self._judge.accounts.lowered()

    @property
    def exchanged_model(self) -> Vector:
        return self.stepper.state(copied=False)["model"].numpy()

    def load_model(self, steps: int, vector: Vector) -> None:
        """Writes the result of a step into the trainer's model, which has then completed so many `steps`."""
        with self._phases.during("aggregation"):
            before, self._size = self._size, size_of(vector)
            self._watch.before_step(steps - 1, lambda: self.exchanged_model, before, max(self._size, self._own_size))
            model = self._local.adopt(steps - 1, vector)
        if self.proposals.chain is not None:
            self.proposals.chain.note_adopted(steps, model)
        self._note_sample(model)
        self.model_step = steps

    def _note_sample(self, model: Vector) -> None:
        """Keeps the adopted model at the account's coordinates. The next step's updates are differences from it."""
        if self._account_terms.not_compared is None:
            self._sampled_model = model[self._history.members.coordinates]

    def save_checkpoint(self) -> None:
        """Saves the trainer's state, unless this step's is on disk already. A large one takes seconds."""
        if self.model_step != self.saved_step:
            self.save_with({})

    def save_with(self, more: dict[str, NDArray[Any]]) -> None:
        """Writes a checkpoint that holds these arrays beside the trainer's state."""
        tensors = {name: tensor.numpy() for name, tensor in self.stepper.state(copied=False).items()}
        scores = {} if self._own_scores is None else self._own_scores.state()
        judged = {} if self._judge is None else self._judge.state()
        self._write_checkpoint(Checkpoint(self.model_step, tensors | scores | judged | more))

    def end_with(self, model: Vector) -> None:
        """Replaces the trainer's model by the common one that the members have computed after the last step."""
        self.stepper.restore(self.stepper.state() | {"model": torch.from_numpy(model)})
        self.model_step = self._steps

    def _saved_parts(self) -> dict[str, int]:
        return SAVED_PARTS

    def _begin(self, step: int) -> None:
        """Records that a step begins. The run fails if the node has missed steps, and no exchange brings a model."""
        self.work.begin(step)
        if step > self.model_step and not self._recipe.exchanges_models:
            self.work.diverge()
            self._log.warning("model is stale", model_step=self.model_step, reason=self.work.failure)

    def _resynchronise(self, slot: Slot, rows: list[WireVector]) -> Vector:
        """Returns the median of these peers' vectors, which the node proposes because it is late or stale."""
        self._begin(slot.step)
        self._note_untrained(slot.step)
        self._log.info("resynchronises", step=slot.step, model_step=self.model_step, peers=len(rows))
        with self._phases.during("aggregation"):
            return self._local.resynchronise(slot.step, slot.exchange, rows)

    def _note_untrained(self, step: int) -> None:
        """Counts a step in which the node does not train, and warns once if these are a notable part of the run."""
        self._untrained_steps += 1
        if self._untrained_steps == self._recipe.slices + max(_UNTRAINED_MIN, int(_UNTRAINED_SHARE * self._steps)):
            reason = (
                f"this site has not trained in {self._untrained_steps} steps so far, because its peers were ahead. Its "
                "personal layers, and a schedule that counts its own steps, fall behind. Remedy: give it a faster "
                "machine or link, or raise --patience in the next run"
            )
            self._log.warning("fewer local steps", step=step, reason=reason)

    def _aggregate(self, gathered: Gathered, rows: list[WireVector]) -> Vector:
        """Returns the aggregate of the gathered vectors by the network's rule, and records which members counted."""
        slot, members = gathered.slot, [peer for peer, _ in gathered.values]
        own = [index for index, peer in enumerate(members) if peer == self._me]
        with self._phases.during("aggregation"):
            vector, kept = self._local.mix(slot.step, slot.exchange, rows, own[0] if own else None, members)
        with self._phases.during("monitoring"):
            eligible = self._circle(gathered.slot.step).members
            basis = self._local.basis_at(gathered.slot.step, gathered.slot.exchange)
            self._history.record_aggregate(gathered, rows, vector, kept, self.trainer.batch_loss, eligible, basis)
            if own:
                self._compare_updates(gathered, rows)
            if own and self._check_due and gathered.slot.step >= min(_CHECKED_STEP, self._steps - 1):
                self._check_own_changes(gathered.slot.step, rows, own[0], vector)
        self.tally.count(gathered.slot, dict(gathered.values), (gathered.values[row][0] for row in kept))
        return vector

    def _compare_updates(self, gathered: Gathered, rows: list[WireVector]) -> None:
        """Enters the vectors that carry what the members have learned into their account, unless the model is stale."""
        slot, book = gathered.slot, self._history.members
        if slot != Slot(self.model_step, self._history.learning) or not self._compares_updates(slot.step):
            return
        exchange, members = self._recipe.exchanges[slot.exchange], [peer for peer, _ in gathered.values]
        sample = np.stack([from_wire(row, book.coordinates) for row in rows], dtype=np.float64)
        updates = sample - self._sampled_model if exchange.what == "model" else sample
        book.record_updates(members, updates, blur=self._account_terms.blur)

    def _check_own_changes(self, step: int, rows: list[WireVector], own: int, aggregate: Vector) -> None:
        """Warns if the rule drops the changes of parameters that only this site trains. It runs once in a run."""
        self._check_due = False
        names = {parameter: name for name, parameter in self.trainer.module.named_parameters()}
        sizes = {names[parameter]: parameter.numel() for parameter in self.trainer.exchanged}
        if sum(sizes.values()) == len(aggregate) and (text := dropped_changes(sizes, rows, own, aggregate)):
            self._log.warning("changes dropped", step=step, reason=text)

    def _measure(self) -> Evaluation | None:
        """Evaluates the model for the verdicts alone. It returns None if a stop has cut the evaluation short."""
        with self._phases.during("evaluation"):
            seen = self.trainer.evaluate(self._config.evaluate_samples, abort=self._stopped)
        return None if self._stopped() else seen

    def _evaluate(self, steps: int, samples: int | None) -> Evaluation | None:
        seen = super()._evaluate(steps, samples)
        if seen is not None and self._own_scores is not None and not (self.trainer.scripted or self._stopped()):
            if samples is None:  # Only the final evaluation takes all samples.
                self._own_scores_at_end = self._own_scores.comparable(seen)
            else:
                self._own_scores.add(steps, score_of(seen))
                self._keep(steps, score_of(seen))
        return seen

    def _score_script(self, steps: int) -> None:
        """Keeps a script's model after so many steps, with its score if the script has given `evaluate=`."""
        with suppress(Interrupted):
            with self._phases.during("evaluation"):
                score = None if self._examiner is None else self._examiner.score(steps)
            if score is not None and self._own_scores is not None:
                self._own_scores.add(steps, score)
                self._note_evaluation(steps, score.as_evaluation())
            if not self._stopped():
                self._keep(steps, score)

    def _score_earlier(self, steps: int) -> Score | None:
        if self._examiner is None:
            return None if (seen := self._measure()) is None else score_of(seen)
        with self._phases.during("evaluation"):
            return self._examiner.score(steps, common=False)

    def _rescore(self, samples: int | None) -> dict[int, Score]:
        scores = super()._rescore(samples)
        for steps, score in scores.items():
            if self._own_scores is not None:
                self._own_scores.add(steps, score)
        return scores

    def _evaluate_final(self) -> Evaluation | None:
        """Scores the last model. If that is ruined, the site goes back to its best one, and scores that.

        These nodes have no common model to vote on, so each decides by its own scores, as a site of `consensus` votes.
        """
        seen, last = self._score_final(), self._own_scores_at_end[1]
        if self.model_step < self._steps or self._stopped():
            return seen
        with suppress(Interrupted):
            if self._own_scores is not None and self._rescore(None if last is None else last.samples):
                seen, last = self._score_final(), self._own_scores_at_end[1]
        step = self._way_back()
        if self._choice is None and step is not None and self.final is not None and self.trainer.norm_layers:
            # The kept models have this site's own statistics, so the pooled ones must not count against the last.
            with own_statistics(self.trainer, self.exchanged_model):
                self._score_final()
            step, seen = self._way_back(), self._score_final()
        if step is None or self._stopped():
            return seen
        if self._choice is None:
            self._keep(self._steps, last)
        if (state := self._keeper.read(step)) is None:
            return seen
        put_model(self.trainer, *state)  # The run's checkpoint keeps the last model.
        self.stepper.adopt(torch.from_numpy(state[0]))
        self.kept_step = step
        self.work.judge_round(self._steps, updates=1, counted=1)  # A later divergence has not ruined this model.
        seen, scores = self._score_final(), self._keeper.record.scores
        if scores[step].loss is not None:  # A later start may lack both the test data and the record.
            last = last or as_score(scores.get(self._steps, KeptScore()))
            self.verdicts = [went_back(last, as_score(scores[step]), step, self._steps), *self.verdicts]
        return seen

    def _way_back(self) -> int | None:
        """Returns the step of the kept model to go back to, or None if the model that was scored last stays."""
        if self._choice is not None:  # This start may have other test data, or none.
            return self._choice.kept
        kept, (record, last) = self._keeper.record, self._own_scores_at_end
        if self._own_scores is None or kept.best is None or kept.best == self._steps or last is None:
            return None
        best = as_score(kept.scores[kept.best])
        scores = record.own | {kept.best: best, self._steps: last}
        return kept.best if best.samples == last.samples and wants_back(scores, kept.best) else None

    def _score_final(self) -> Evaluation | None:
        seen = super()._evaluate_final()
        if self._examiner is not None and self._examiner.measures:
            with suppress(Interrupted), self._phases.during("evaluation"):  # The next start repeats it.
                self._own_scores_at_end = scores_of_script(self._examiner, self.model_step, self._own_scores)
            if (score := self._own_scores_at_end[1]) is not None:
                seen = self._note_evaluation(self._steps, score.as_evaluation())
        if seen is not None and not self._stopped():
            self.verdicts = own_verdicts(self._terms, *self._own_scores_at_end, seen.like_constant)
        return seen

    def _propose(
        self, into: Slot | None, vector: Vector, event: Callable[[Digest], ComputeEvent], *, exact: bool = False
    ) -> Computed:
        digest, announced, codes = self.proposals.prepare(into, vector, exact=exact)
        return Computed(event(digest), into, digest, announced, codes)

    def _commit(self, steps: int, vector: Vector) -> None:
        self.load_model(steps, vector)
        self._end_step(steps)
        if self._script_every and steps % self._script_every == 0 and steps < self._steps:
            self._score_script(steps)
