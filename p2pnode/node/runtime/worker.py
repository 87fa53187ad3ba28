"""What the worker of every recipe does after a step: checkpoints, evaluations and the user's callback."""

import math
import shlex
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from weakref import WeakKeyDictionary

import numpy as np

from p2pnode.arrays.vectors import Vector, digest_of_parts
from p2pnode.config.scoring import own_interval
from p2pnode.defence.stages.accounts import Lowered
from p2pnode.errors import Interrupted
from p2pnode.monitoring.history import History
from p2pnode.monitoring.log import code_of
from p2pnode.monitoring.members.account import AccountTerms, account_of
from p2pnode.monitoring.members.words import standing_out
from p2pnode.monitoring.phase_timer import PhaseTimer
from p2pnode.monitoring.usage import SMALLER_BATCHES
from p2pnode.node.endings.final_state import FinalRounds, FinalState
from p2pnode.node.final_weights.keeping import Keeper
from p2pnode.node.rounds.certified.final_model import FinalModel, Signed
from p2pnode.node.rounds.payloads import sent_state
from p2pnode.node.rounds.replica import Replica
from p2pnode.node.rounds.scores.claims import Score
from p2pnode.node.rounds.scores.harm import harm_of
from p2pnode.node.rounds.scores.record import Record
from p2pnode.node.rounds.scores.scoreboard import Scoreboard
from p2pnode.node.rounds.scores.verdicts import ModelVerdict
from p2pnode.node.runtime.divergence.watch import DivergenceWatch
from p2pnode.node.runtime.lost_steps import WorkRecord
from p2pnode.node.runtime.model_checks import (
    DIVERGED_BEFORE,
    NO_TEST_DATA,
    UNTRAINED,
    InitialModel,
    has_exploded,
    invalid_loss,
    loss_failure,
    weights_failure,
)
from p2pnode.node.runtime.startup.judge_secret import judge_secret
from p2pnode.node.runtime.startup.member import AdmittedMember
from p2pnode.node.runtime.tally import RunCounts
from p2pnode.outputs.account import AccountJson, HarmJson
from p2pnode.outputs.result import LoweredJson, PrivacyJson
from p2pnode.storage.checkpoint import Checkpoint, save_checkpoint
from p2pnode.storage.checkpoint_timer import CheckpointTimer
from p2pnode.storage.homes.model_record import Ending, KeptScore, ending_of
from p2pnode.system.json_text import finite
from p2pnode.training.evaluation.scoring import Evaluation
from p2pnode.training.learner import Learner
from p2pnode.training.rehearsal import require_no_memory
from p2pnode.training.trainer import Trainer


@dataclass(frozen=True, slots=True)
class Step:
    """A completed step.

    Args:
        step: how many were taken, this one included.
        of: how many there are.
        loss: of the batch of this node's last gradient; None before its first, and with privacy.
        accuracy, test_loss: of the last evaluation; None before the first. There is one whenever the node or the
            network scores the model, and after the last step.
        metrics: all results of that evaluation by name, such as `perplexity`.
        higher_is_better: whether that holds for the first of these; None if that metric does not state it.
        evaluated: whether that was after this step.
        stop: ends this node's run early, but not the network's. The node takes part until its peers stop as well, for
            `shutdown_grace_s` at most, and then leaves as after Ctrl-C.
    """

    step: int
    of: int
    loss: float | None
    accuracy: float | None
    test_loss: float | None
    evaluated: bool = False
    stop: Callable[[], None] = lambda: None
    metrics: Mapping[str, float] = field(default_factory=dict, hash=False)
    higher_is_better: bool | None = True


type OnStep = Callable[[Step], object]
"""Called after every step, in the worker's thread. An exception that it raises ends the run."""

_INITIAL_MODELS: WeakKeyDictionary[Learner, InitialModel] = WeakKeyDictionary()
"""A new learner has the initial weights. That of a loop outlives a change of the network, and has trained ones then."""


def _without_error(seen: Evaluation) -> Evaluation:
    """All readers take a higher `accuracy` for better. So an error is shown only under its own name, as a metric."""
    return replace(seen, accuracy=math.nan) if seen.higher_is_better is False else seen


@dataclass(frozen=True, slots=True)
class WorkerContext:
    """The node for which a worker computes, and the objects to which the worker reports.

    Args:
        phases, history: record the worker's phases and aggregates.
        on_step: called after every step.
        stopped: returns whether the run is to end; an evaluation then stops in the middle.
    """

    member: AdmittedMember
    phases: PhaseTimer
    history: History
    on_step: OnStep | None
    stopped: Callable[[], bool]


class Worker(ABC):
    """Runs a node's computations on its learner, in the worker's thread."""

    replica: Replica | None = None
    """The node's copy of the common state, if its network has rounds."""

    final: FinalModel | None = None
    """Its part in certifying the last model, if its network has rounds."""

    scores: Scoreboard | None = None
    """The sites' scores of the common model, if there is one."""

    verdicts: Sequence[ModelVerdict] = ()
    """What `finish` found wrong with the final model by these scores, or by the site's own."""

    kept_step: int | None = None
    """The step of the kept model with which the site ends, if it has found the last one ruined by itself."""

    _watch: DivergenceWatch
    """Follows the size of the model. The subclass calls `_watch_from` once the initial model is noted."""

    _own_scores_at_end: tuple[Record, Score | None] = Record(), None
    """The site's scores on the way, and that of the final model on the same data. `_evaluate_final` sets them."""

    _ending: Ending | None = None
    """How an earlier start has ended the run, if this one begins after the last step. `_watch_from` sets it."""

    _last_harm: tuple[dict[int, Score] | None, HarmJson | None] = None, None
    """The scores that `harm_of` has last judged, and its answer. Hundreds of scores take too long for each status."""

    def __init__(self, context: WorkerContext, trainer: Learner) -> None:
        member, history = context.member, context.history
        home, genesis, config, log = member.home, member.genesis, member.config, member.log
        self.trainer = trainer
        self.evaluation: Evaluation | None = None
        self.evaluated_step: int | None = None
        """Completed steps of the model of that evaluation."""
        self._callbacks_evaluation: Evaluation | None = None
        self.enough = False
        """Whether the user's callback asked to stop. It is not called again."""
        self.tally = RunCounts(home, genesis, history, log)
        self.model_step = 0
        """Completed steps of the trainer's model."""
        self.saved_step = -1
        """Completed steps of the last checkpoint."""
        self.work = WorkRecord(home.work, genesis.first_network, genesis.first_step)
        self._smaller_batches = "use smaller batches in the script" if trainer.scripted else SMALLER_BATCHES
        history.usage.smaller_batches, history.usage.absence = self._smaller_batches, self.work.absence
        self._checkpoint, self._home = home.checkpoint, home.path
        self._keeper = Keeper(home, genesis, trainer, log, on_the_way=bool(config.evaluate_every or genesis.keep_best))
        self._check_kept_models()
        self._network, self._first_network = genesis.network, genesis.first_network
        self._steps = genesis.training.steps
        self._config = config
        self._awaited = [one.name for one in genesis.members if genesis.previous and one.name != config.name]
        """The peers in a network that has changed. A new one may start after the last step."""
        self._recipe = genesis.resolved_recipe
        self._evaluate_every = config.evaluate_every
        if self._recipe.consensus is None:
            self._evaluate_every = own_interval(config.evaluate_every, self._recipe.local_steps)
        history.usage.has_rounds = self._recipe.consensus is not None
        if isinstance(trainer, Trainer):
            self._note_start(trainer.state(copied=False)["model"].numpy())
        elif self._recipe.consensus is None and trainer not in _INITIAL_MODELS:
            self._note_start(trainer.vector.numpy())
        own_state = not trainer.scripted or bool(trainer.local_state())
        self._timer = CheckpointTimer(config, replayed=self._recipe.consensus is not None and not own_state)
        self._phases = context.phases
        self._history = history
        self._names = [one.name for one in genesis.members]
        self._secret = judge_secret(genesis, config.name, context.member.key)
        self._account_terms = AccountTerms.of(genesis, config)
        self._log = log
        self._on_step = context.on_step
        self._stopped = context.stopped
        self._has_told_invalid_loss = False
        self._lacks_test_data = isinstance(trainer, Trainer) and trainer.task.has_empty_test
        if self._lacks_test_data:
            log.warning("no test data", reason=NO_TEST_DATA[0], remedy=NO_TEST_DATA[1])

    def _note_start(self, vector: Vector) -> None:
        """Take the learner's θ before any checkpoint. In `consensus`, the replica's θ spares a loop a second copy."""
        if self.trainer not in _INITIAL_MODELS:
            _INITIAL_MODELS[self.trainer] = InitialModel(vector, self._recipe)

    def _watch_from(self, member: AdmittedMember, checkpoint: Checkpoint | None) -> None:
        initial = _INITIAL_MODELS[self.trainer].size
        self._watch = DivergenceWatch(member.home, member.genesis, self.trainer, initial, checkpoint)
        if checkpoint is not None and checkpoint.step >= self._steps:
            self._ending = ending_of(member.home)

    @property
    @abstractmethod
    def exchanged_model(self) -> Vector:
        """θ after `model_step` steps. It is no copy."""

    @abstractmethod
    def save_checkpoint(self) -> None:
        """Keep the state on disk, unless it is there already."""

    @property
    def early_stop(self) -> tuple[int, str] | None:
        """The step at which the common state wants the network to end, and why; None if it does not. Thread-safe."""
        return None

    @property
    def lowered(self) -> list[LoweredJson]:
        """The members whose weights the rule's memory has lowered. Thread-safe."""
        return [
            LoweredJson(member=self._names[i], factor=one.factor, rounds=one.rounds, mean=one.mean, cause=one.cause)
            for i, one in self._lowered().items()
        ]

    def _lowered(self) -> dict[int, Lowered]:
        return {}

    @property
    def account(self) -> AccountJson:
        """How each member's updates compare with the others'. Thread-safe."""
        return account_of(self._history.members.state(), self.lowered, self._account_terms, self._harm())

    def _harm(self) -> HarmJson | None:
        """Goes by the site's scores, unless these miss a ruin that the run has found otherwise."""
        record, final = self._own_scores_at_end
        rounds = (self._scores_so_far().comparable() if final is None else record).rounds
        scores = {step: one.own for step, one in rounds.items() if one.own}
        if final is not None and self._ends_with_last:
            scores[self.model_step] = final
        judged, harm = self._last_harm
        if scores != judged:
            harm = harm_of(self._config.name, scores, is_final=self._steps in scores, unit=self._account_terms.unit)
            self._last_harm = scores, harm
        is_ruined = any(one.kind in ("rolled back", "weights exploded") for one in self.verdicts)
        if (harm is None and self.work.has_diverged) or (is_ruined and (harm is None or harm["level"] == "none")):
            return {"level": "lasting", "figures": None, "best_step": harm["best_step"] if harm else None}
        return {**harm, "level": "lasting"} if harm and is_ruined else harm

    def _scores_so_far(self) -> Record:
        return Record() if self.scores is None else self.scores.record

    def _compares_updates(self, step: int) -> bool:
        """Draws whether the account gets the updates of this step."""
        return self._account_terms.not_compared is None and self._history.members.is_due(step)

    @property
    def privacy(self) -> PrivacyJson | None:
        """ε and δ of all that the node has sent, and the ε that it may reach; None without privacy."""
        private = self.trainer.private
        if private is None or not private.adds_noise:
            return None
        budget = private.budget
        shared = any(each.failure for each in (budget.each, *budget.before))
        spent: PrivacyJson = {"epsilon": private.spent, "delta": budget.delta, "budget": budget.epsilon}
        return {**spent, "rests_on_shared_noise": True} if shared else spent

    def _write_checkpoint(self, checkpoint: Checkpoint) -> None:
        if (privacy := self.privacy) is not None:
            checkpoint.tensors["epsilon"] = np.array([privacy["epsilon"]], np.float32)
        watched = self._watch.state()
        assert watched.keys().isdisjoint(checkpoint.tensors), "two parts of a checkpoint have one name"
        checkpoint.tensors.update(watched)
        with self._phases.during("journal"), self._timer.saving():
            self.tally.save()
            save_checkpoint(self._checkpoint, self._first_network, checkpoint)
        self.saved_step = checkpoint.step

    def _keep(self, steps: int, score: Score | None, networks_best: int | None = None) -> None:
        """Keeps the learner's present model in the home; see `Keeper.keep`."""
        if score is not None and steps < self._steps:
            self._rescore(score.samples)
        with self._phases.during("journal"):
            self._keeper.keep(steps, score, networks_best)

    def _check_kept_models(self) -> None:
        self._keeper.check_files()

    def _rescore(self, samples: int | None) -> dict[int, Score]:
        """Makes the scores of the kept models comparable with one on so many samples; see `Keeper.rescore`."""
        return self._keeper.rescore(samples, self._score_earlier)

    @abstractmethod
    def _score_earlier(self, steps: int) -> Score | None:
        """Scores the learner's model as on the way, while that is the earlier model after so many steps."""

    def _end_step(self, steps: int) -> None:
        if self._recipe.consensus is None:
            self.work.judge_step(steps - 1, lambda: has_exploded(self.exchanged_model))
        self.work.complete(steps - 1)
        self.tally.end_step()
        if self._timer.step_ended() or self._recipe.needs_checkpoint(steps, self._steps, self._config.checkpoint_every):
            self.save_checkpoint()  # before the evaluation, which may be long
        every = 1 if self.trainer.scripted else self._evaluate_every  # a loop only reports
        due = bool(every) and steps % every == 0 and steps < self._steps
        seen = self._evaluate(steps, self._config.evaluate_samples) if due else None
        if seen is not None:
            named = {"metrics": dict(seen.metrics)} if seen.metrics.keys() - {"accuracy"} else {}
            self._log.info("evaluated", step=steps, accuracy=seen.accuracy, loss=seen.loss, **named)
        if isinstance(self.trainer, Trainer) and not self.trainer.built_in and str(steps).strip("0") == "1":
            # After 1, 10, 100, … steps, on the batches that a loader's workers have ready.
            self.trainer.take_outcome()
            require_no_memory(self.trainer, steps * self._recipe.local_steps)
        if self._on_step is not None and not self.enough:
            if isinstance(self.trainer, Trainer):
                self.trainer.take_outcome()  # the callback may read the user's module
            self._call_back(self._on_step, steps, seen or self._evaluate_for_callback(steps))

    def _evaluate_for_callback(self, steps: int) -> Evaluation | None:
        """The network scores this model only in the next round, and the node scores the last one after the callback."""
        is_scored = steps == self._steps or (self.scores is not None and self.scores.is_due(steps))
        if not (is_scored and self._evaluate_every) or self._lacks_test_data:
            return None
        with self._phases.during("evaluation"):
            seen = self.trainer.evaluate(self._config.evaluate_samples, abort=self._stopped)
        return None if seen is None or self._stopped() else _without_error(seen)

    def _call_back(self, on_step: OnStep, steps: int, seen: Evaluation | None) -> None:
        """Calls the user's callback. `p2pnode.extensions.whereabouts` knows this method by its name."""
        step = Step(steps, self._steps, self.trainer.batch_loss, None, None, seen is not None, self._leave_early)
        self._callbacks_evaluation = last = seen or self._callbacks_evaluation
        if last is not None:
            step = replace(step, accuracy=last.accuracy, test_loss=last.loss)
            step = replace(step, metrics=last.metrics, higher_is_better=last.higher_is_better)
        on_step(step)

    def _leave_early(self) -> None:
        if self.model_step < self._steps:
            self.enough = True
            self._log.info("stops early", step=self.model_step)

    def finish(self, signed: Signed = lambda: None) -> None:
        """Keep the final model, evaluate it on the whole test set, which runs the user's code, and check it."""
        self.save_checkpoint()
        if self.final is not None:
            self.final.keep(signed)
            if self.final.certified and self.trainer.personal is None:  # nobody else trains personal layers
                self.work.vouch()
        evaluation = self._evaluate_final()
        self.work.reject(weights_failure(self.trainer))
        if evaluation is not None and not evaluation.metric_only:
            initial = self._own_scores_at_end[0].initial
            self.work.reject(loss_failure(evaluation.loss, 0.0 if initial is None else initial.loss))
        if self.model_step and _INITIAL_MODELS[self.trainer].matches(self.exchanged_model):
            entry = self.trainer.entry
            self.work.reject(UNTRAINED if entry is None else f"{UNTRAINED}; {entry.count_steps}")
        self._point_to_members()
        self._judge_growth()
        self._keep_final()
        self._conclude(evaluation, self._point_to_kept_model())
        for verdict in self.verdicts:
            self._log.warning("verdict", code=code_of("verdict", verdict.kind), reason=verdict.text)

    def _point_to_members(self) -> None:
        """Puts members that stand out first in each remedy for a bad model, since no setting removes their fault."""
        if names := ", ".join(one["name"] for one in standing_out(self.account)):
            self.work.first_remedy = first = f"first find out why the updates of {names} stand out. If they are sound: "
            self.verdicts = [verdict.after(first) for verdict in self.verdicts]

    @property
    def earlier_step(self) -> int | None:
        """The step of the model with which the run ends in place of its last one, once that is chosen. Thread-safe."""
        if self.scores is not None and self.scores.exported_round < self._steps:
            return self.scores.exported_round
        return self.kept_step

    @property
    def _ends_with_last(self) -> bool:
        return self.earlier_step is None

    def _keep_final(self) -> None:
        """Lets the final model compete with the kept ones. After a choice of an earlier one, it is there."""
        scores, final = self.scores, self._own_scores_at_end[1]
        if final is not None and not self._stopped():
            with suppress(Interrupted):
                self._rescore(final.samples)
        if self.model_step == self._steps and self._ends_with_last and final is not None and self._keeper.record.scores:
            self._keep(self._steps, final, None if scores is None else scores.best_round)

    def _conclude(self, seen: Evaluation | None, better: int | None) -> None:
        """Records the model with which the run ends, which has this score. A kept model may be `better`."""
        if self._stopped():  # The next start judges the model again.
            return
        best = None if self.scores is None else self.scores.summary["best"]
        chosen = self.kept_step if best is None else best["round"]
        score = KeptScore()
        if seen is not None:
            score = KeptScore(loss=finite(seen.loss), accuracy=finite(seen.accuracy), samples=seen.samples)
        is_ruined = self.kept_step is None and self.work.has_diverged
        ending = Ending(
            round=self.model_step if chosen is None else chosen,
            score=score,
            is_chosen=chosen is not None,
            is_ruined=is_ruined,
            kept=better if is_ruined else self.kept_step,
        )
        self._keeper.conclude(self._ending if self._ending is not None and self._stays_ruined else ending)

    def _point_to_kept_model(self) -> int | None:
        """Names the best kept model in a failure or a verdict, and returns its step, if it beats the first and last."""
        index, work = self._keeper.record, self.work
        best, (record, final) = index.best, self._own_scores_at_end
        if best is None or any(one and one.loss <= (index.scores[best].loss or 0) for one in (record.initial, final)):
            return None
        home, unit = shlex.quote(str(self._home)), "step" if self._recipe.consensus is None else "round"
        text = (
            f"The home has kept the model of {unit} {best} ({index.scores[best]}): `p2pnode export {home} FILE --kept "
            f"best` writes it, and `p2pnode next propose {home} --kept best` trains on from it"
        )
        work.salvaged = ". ".join(filter(None, (work.salvaged, text)))
        self.verdicts = [verdict.with_way_back(text) for verdict in self.verdicts]
        return best

    @property
    def _stays_ruined(self) -> bool:
        """Only a finite loss clears an earlier start's divergence. A script's must be its first, as in its result."""
        if self._ending is None or not self._ending.is_ruined or self.kept_step is not None:
            return False
        has_loss = self.evaluation is not None and math.isfinite(self.evaluation.loss)
        return not has_loss or (self.trainer.scripted and self._ending.score.loss is not None)

    def _judge_growth(self) -> None:
        """Fails the run or adds a verdict if the weights have exploded, and then keeps the last sound model."""
        found, work = None, self.work
        if self._ends_with_last:  # An earlier best model is not ruined.
            found = self._watch.judge(self.exchanged_model, *self._own_scores_at_end)
        work.reject(found.text if found and found.fails else None)
        work.reject(DIVERGED_BEFORE if self._stays_ruined else None)
        work.salvaged = self._watch.conclude(self.exchanged_model, in_doubt=bool(found or work.failure))
        if found and work.failure is None:
            text = ". ".join(filter(None, (found.text, work.salvaged)))
            self.verdicts = [*self.verdicts, ModelVerdict("weights exploded", text)]

    def final_state(self, signed: Signed) -> FinalState | None:
        """After `finish`, describes what late peers need of this node. It is None if the node has nothing for them."""
        if self.model_step < self._steps or (self.final is not None and not self.final.certified):
            return None
        rounds = None
        if self.replica is not None and (certificate := signed()) is not None:
            state = digest_of_parts(sent_state(self.replica, self._network)).hex()
            rounds = FinalRounds(
                plan=self.replica.plan, parts=self._saved_parts(), state=state, model=certificate.model.hex()
            )
        return FinalState(network=self._network.hex(), parameters=self.trainer.length, rounds=rounds)

    def _saved_parts(self) -> dict[str, int]:
        """Returns where a checkpoint has the replica's state; see `FinalRounds`."""
        return {}

    @property
    def never_counted(self) -> list[str]:
        """Returns the peers of a changed network of which no step of this node has had an update."""
        # An update may have counted in a missed step.
        is_known = self.work.missed == () and self.tally.counts.aggregated
        return [name for name in self._awaited if is_known and name not in self.tally.counts.aggregated]

    def _evaluate_final(self) -> Evaluation | None:
        return self._evaluate(self._steps, None)

    def _evaluate(self, steps: int, samples: int | None) -> Evaluation | None:
        if self._lacks_test_data:
            return None
        with self._phases.during("evaluation"):
            seen = self.trainer.evaluate(samples, abort=self._stopped)
        if seen is None and samples is not None:  # the status keeps a loop's last report
            return None
        if samples is not None:
            self._tell_invalid_loss(steps, seen)
        return self._note_evaluation(steps, seen)

    def _tell_invalid_loss(self, steps: int, seen: Evaluation | None) -> None:
        """Warns of a task's first test loss on the way that is not finite. A script's `Evaluator` does that itself."""
        if seen is None or seen.metric_only or math.isfinite(seen.loss) or self.trainer.scripted:
            return
        if not self._has_told_invalid_loss:
            self._has_told_invalid_loss = True
            reason, remedy = invalid_loss(seen.loss, steps)
            self._log.warning("loss not finite", step=steps, reason=reason, remedy=remedy)

    def _note_evaluation(self, steps: int, seen: Evaluation | None) -> Evaluation | None:
        if self._stopped() and seen is not None and not self.trainer.scripted:
            return seen  # It may cover only a part of the data, and must not replace the last whole score.
        # A final evaluation is of the model that the run ends with. An earlier model is no new point of the curve.
        earlier = self.earlier_step if steps == self._steps else None
        if steps == self._steps:
            steps = self.model_step if earlier is None else earlier
        self.evaluation, self.evaluated_step = seen and _without_error(seen), steps
        if self.evaluation is None:
            return None
        if earlier is None and not self._stopped():  # a stopped evaluation covers only part of the data
            self._history.record_evaluation(steps, self.evaluation.loss, self.evaluation.accuracy)
        if self.evaluation.failure:
            self._log.warning("not measured", step=steps, reason=self.evaluation.failure)
        return self.evaluation

    def _report_discarded(self, what: str, step: int, why: str) -> None:
        if what in ("update", "aggregate"):
            self.work.discard(step)
        self._log.warning(f"{what} discarded", step=step, reason=why)
