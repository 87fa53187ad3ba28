"""Everything that a node computes: gradients, aggregates, evaluations and checkpoints, one job after another.

A worker thread calls `ComputeWorker.perform`, so that the links are served meanwhile.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

import numpy as np

from p2pnode.config.genesis import Genesis
from p2pnode.config.home import Home
from p2pnode.config.node_config import NodeConfig
from p2pnode.monitoring.history import History
from p2pnode.monitoring.log import Log
from p2pnode.monitoring.phase_timer import PhaseTimer
from p2pnode.node.events import (
    Aggregated,
    ApplyGradient,
    CommitModel,
    Compute,
    ComputeEvent,
    ComputeGradient,
    ComputeUpdate,
    Finish,
    GradientReady,
    ModelReady,
    PrefetchGradient,
    UpdateReady,
)
from p2pnode.node.own_proposals import ProposalStore
from p2pnode.protocols.effects import Aggregate, Gathered
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.storage.checkpoint import Checkpoint, save_checkpoint
from p2pnode.storage.checkpoint_timer import CheckpointTimer
from p2pnode.training.local_step import LocalStep, aggregate_received
from p2pnode.training.rehearsal import require_no_memory
from p2pnode.training.scoring import Evaluation
from p2pnode.training.trainer import Trainer
from p2pnode.vectors import Vector, WireVector


@dataclass(frozen=True, slots=True)
class Step:
    """A completed step.

    Args:
        step: how many were taken, this one included.
        of: how many there are.
        loss: of the batch of this node's last gradient; None before its first, and with privacy.
        accuracy, test_loss: of the last evaluation on the way; None before the first.
        evaluated: whether that was after this step.
        stop: ends this node's run early, but not the network's. The node takes part until its peers stop as well, for
            `shutdown_grace_s` at most, and then leaves as after Ctrl-C.
    """

    step: int
    of: int
    loss: float | None
    accuracy: float | None
    test_loss: float | None
    evaluated: bool
    stop: Callable[[], None]


OnStep: TypeAlias = Callable[[Step], object]
"""Called after every step, in the worker's thread. An exception that it raises ends the run."""


@dataclass(frozen=True, slots=True)
class Computed:
    """The result of a job.

    Args:
        event: the event for the core.
        into: the slot in which the vector will be proposed; None if it is proposed nowhere.
        vector: (d,), as it will be proposed.
    """

    event: ComputeEvent
    into: Slot | None
    digest: Digest
    vector: WireVector | Vector


class ComputeWorker:
    """Runs the node's computations on its trainer.

    Args:
        home, genesis, config: the node's files and settings.
        me: the node's member index.
        trainer: trains the model.
        proposals: rounds what is proposed, and makes it durable.
        phases, history, log: record the worker's phases, aggregates and discarded updates.
        on_step: called after every step.
        stopped: whether the run is to end; an evaluation then stops in the middle.
    """

    def __init__(
        self,
        home: Home,
        genesis: Genesis,
        config: NodeConfig,
        me: PeerId,
        trainer: Trainer,
        proposals: ProposalStore,
        phases: PhaseTimer,
        history: History,
        log: Log,
        on_step: OnStep | None,
        stopped: Callable[[], bool],
    ) -> None:
        self.trainer = trainer
        self.evaluation: Evaluation | None = None
        self.enough = False
        """Whether the user's callback asked to stop. It is not called again."""
        self.kept: Counter[PeerId] = Counter()
        """How often the rule used each member's vector."""
        self.model_step = 0
        """Completed steps of the trainer's model."""
        self.saved_step = -1
        """Completed steps of the last checkpoint."""
        self._checkpoint = home.checkpoint
        self._network = genesis.first_network
        self._steps = genesis.training.steps
        self._config = config
        self._me = me
        self._timer = CheckpointTimer(config)
        recipe = self._recipe = genesis.resolved_recipe
        f = recipe.exchanging(genesis.committee).f
        self._local = LocalStep(trainer, recipe, f, self._steps, self._report_discarded, aggregate_received)
        self._circle = partial(recipe.circle_of, me, genesis.committee, genesis.network)
        self.proposals = proposals
        self._phases = phases
        self._history = history
        self._log = log
        self._on_step = on_step
        self._stopped = stopped

    def perform(self, action: Compute) -> Computed | None:
        """Do one job; None if it has no result for the core."""
        match action.job:
            case ComputeUpdate(step):
                with self._phases.during("gradient"):
                    vector = self._local.train(step)
                return self._propose(Slot(step), vector, lambda digest: UpdateReady(step, digest))
            case PrefetchGradient(step):
                with self._phases.during("gradient"):
                    self._local.prefetch_gradient(step, action.vectors[0])
            case Aggregate(gathered, into):
                vector = self._aggregate(gathered, list(action.vectors))
                return self._propose(into, vector, lambda digest: Aggregated(gathered.slot, digest))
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
            case Finish():
                self._finish()
        return None

    @property
    def privacy(self) -> dict[str, float] | None:
        """ε and δ of all that the node has sent, and the ε that it may reach; None without privacy."""
        private = self.trainer.private
        if private is None:
            return None
        return {"epsilon": private.spent, "delta": private.budget.delta, "budget": private.budget.epsilon}

    def load_model(self, steps: int, vector: Vector) -> None:
        """Make the outcome of the last of so many steps the trainer's model, or its slice of it."""
        with self._phases.during("aggregation"):
            self._local.adopt(steps - 1, vector)
        self.model_step = steps

    def save_checkpoint(self) -> None:
        """Keep the trainer's state on disk, unless this step's is there already: a large one takes seconds."""
        if self.model_step == self.saved_step:
            return
        tensors = {name: tensor.numpy() for name, tensor in self.trainer.state(copied=False).items()}
        if (private := self.trainer.private) is not None:
            tensors["epsilon"] = np.array([private.spent], np.float32)
        with self._phases.during("journal"), self._timer.saving():
            save_checkpoint(self._checkpoint, self._network, Checkpoint(self.model_step, tensors))
        self.saved_step = self.model_step

    def _aggregate(self, gathered: Gathered, rows: list[WireVector]) -> Vector:
        own = [index for index, (peer, _) in enumerate(gathered.values) if peer == self._me]
        with self._phases.during("aggregation"):
            vector, kept = self._local.mix(gathered.slot.step, gathered.slot.exchange, rows, own[0] if own else None)
        with self._phases.during("monitoring"):
            eligible = self._circle(gathered.slot.step).members
            self._history.record_aggregate(gathered, rows, vector, kept, self.trainer.batch_loss, eligible)
        self.kept.update(gathered.values[row][0] for row in kept)
        return vector

    def _propose(self, into: Slot | None, vector: Vector, event: Callable[[Digest], ComputeEvent]) -> Computed:
        digest, announced = self.proposals.prepare(into, vector)
        return Computed(event(digest), into, digest, announced)

    def _commit(self, steps: int, vector: Vector) -> None:
        self.load_model(steps, vector)
        if self._timer.step_ended() or self._recipe.needs_checkpoint(steps, self._steps, self._config.checkpoint_every):
            self.save_checkpoint()  # before the evaluation, which may be long
        every = self._config.evaluate_every
        evaluated = bool(every) and steps % every == 0 and steps < self._steps
        if evaluated:
            seen = self._evaluate(steps, self._config.evaluate_samples)
            self._log.info("evaluated", step=steps, accuracy=seen.accuracy, loss=seen.loss)
        if not self.trainer.built_in and str(steps).strip("0") == "1":  # after 1, 10, 100, … steps
            require_no_memory(self.trainer, steps)
        if self._on_step is not None and not self.enough:
            last = self.evaluation
            accuracy, loss = (None, None) if last is None else (last.accuracy, last.loss)
            batch_loss = self.trainer.batch_loss
            self._on_step(Step(steps, self._steps, batch_loss, accuracy, loss, evaluated, self._leave_early))

    def _leave_early(self) -> None:
        self.enough = True
        self._log.info("stops early", step=self.model_step)

    def _finish(self) -> None:
        """Keep the final model, and then evaluate it on the whole test set, which runs the user's code."""
        self.save_checkpoint()
        self._evaluate(self._steps, None)

    def _evaluate(self, steps: int, samples: int | None) -> Evaluation:
        with self._phases.during("evaluation"):
            self.evaluation = self.trainer.evaluate(samples, abort=self._stopped)
        if not self._stopped():  # a stopped evaluation covers only part of the data
            self._history.record_evaluation(steps, self.evaluation.loss, self.evaluation.accuracy)
        if self.evaluation.failure:
            self._log.warning("not measured", step=steps, reason=self.evaluation.failure)
        return self.evaluation

    def _report_discarded(self, what: str, step: int, why: str) -> None:
        self._log.warning(f"{what} discarded", step=step, reason=why)
