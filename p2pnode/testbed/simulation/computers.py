"""Runs the compute jobs of simulated nodes, one after another for each node."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from random import Random

from torch import Tensor

from p2pnode.arrays.vectors import Vector, WireVector, digest_of, from_wire, to_wire
from p2pnode.node.events import Compute, Event, PrefetchGradient, ResultReady
from p2pnode.protocols.effects import Aggregate, Gathered
from p2pnode.protocols.header import Digest, PeerId, Slot
from p2pnode.protocols.steps.effects import (
    Aggregated,
    ApplyGradient,
    CommitModel,
    ComputeEvent,
    ComputeGradient,
    ComputeUpdate,
    Finish,
    GradientReady,
    ModelReady,
    UpdateReady,
)
from p2pnode.testbed.attacks.backdoor import success_rate
from p2pnode.testbed.attacks.registry import backdoor_among
from p2pnode.testbed.attacks.vector_attacks import Shapes
from p2pnode.testbed.simulation.invariants import InvariantChecker
from p2pnode.testbed.simulation.learners import (
    ComputeConfig,
    RandomLearner,
    SharedMixer,
    SharedTraining,
    SimulatedTrainer,
)
from p2pnode.testbed.simulation.outcome import Arrivals
from p2pnode.testbed.simulation.process import Learner, Process
from p2pnode.testbed.simulation.scenario import Scenario
from p2pnode.testbed.simulation.speeds import Speeds
from p2pnode.updates.chain import Chain

COMPUTE_S = 0.2
"""Mean virtual seconds of a compute job."""

TRAIN_S = 1.0
"""Extra virtual seconds for the gradient of a real model.

This is as long as a message takes, so nearly all nodes request their gradients before the first is needed. One
batched computation then serves them all.
"""

type CommittedModel = Callable[[PeerId, int, Vector], None]


class NodeComputers:
    """Runs the compute jobs of all nodes of a run.

    Args:
        save_every: steps between two checkpoints.
        random: draws the duration of each job.
        committed: called with each model that an honest node commits, and the number of steps it has taken.

    Attributes:
        arrivals: whose vectors the honest nodes have aggregated.
    """

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        save_every: int,
        checks: InvariantChecker,
        random: Random,
        machine: ComputeConfig,
        committed: CommittedModel | None,
    ) -> None:
        self._scenario = scenario
        self._seed = seed
        self._save_every = save_every
        self._checks = checks
        self._random = random
        self._committed = committed
        self._honest = frozenset(scenario.honest)
        self._aggregator = SharedMixer()
        self.arrivals = Arrivals()
        self.shapes: Shapes = ()
        self.training: SharedTraining | None = None
        if scenario.train is not None:
            self.training = SharedTraining(scenario, seed, scenario.exchanging.f, self._aggregator, machine)
        self._trainers: dict[PeerId, SimulatedTrainer] = {}

    def learner(self, member: PeerId, index: int) -> Learner:
        """The learner of a process. The attacks of a Byzantine node may poison its data."""
        scenario = self._scenario
        if self.training is None:
            recipe, committee = scenario.recipe, scenario.exchanging
            learner: Learner = RandomLearner(
                self._seed,
                index,
                recipe,
                committee,
                scenario.steps,
                self._aggregator,
                is_attacked=scenario.byzantine > 0,
            )
        else:
            trainer = self.training.learner(index % scenario.nodes, scenario.attacks_of(member))
            learner = self._trainers[member] = trainer
        self._checks.basis, self.shapes = learner.basis, learner.shapes
        return learner

    def models(self) -> dict[PeerId, Tensor]:
        """The model of each honest node, (d,) float32. Empty if no models are trained."""
        return {me: learner.trainer.vector for me, learner in self._trainers.items() if me in self._honest}

    def accuracies(self) -> list[float]:
        """The accuracy of each honest node's model. Empty if no models are trained."""
        if self.training is None:
            return []
        return [evaluation.accuracy for evaluation in self.training.cohort.evaluate(list(self.models().values()))]

    def backdoor_rates(self, attacks: Iterable[str]) -> list[float]:
        """The success rate of the backdoor among the attacks on each honest model. Empty without either."""
        if (backdoor := backdoor_among(attacks)) is None:
            return []
        return [success_rate(one.trainer, backdoor) for me, one in self._trainers.items() if me in self._honest]

    def begin(self, process: Process, action: Compute, speeds: Speeds) -> float:
        """Begin a job, and return the virtual seconds that it takes."""
        seconds = self._random.expovariate(1 / COMPUTE_S) * speeds.message_s
        if isinstance(action.job, ComputeUpdate | ComputeGradient):
            seconds += speeds.gradient_s.get(process.member, 0.0)
        match action.job:
            case ComputeUpdate(step) if isinstance(process.learner, SimulatedTrainer):
                process.learner.ask(step)
                seconds += TRAIN_S * speeds.message_s
            case Aggregate(gathered) as job if process.member in self._honest:
                self.arrivals.count(origin for origin, _ in gathered.values)
                if not job.resynchronises:
                    self._checks.mixes(process.member, gathered)
            case CommitModel(step, digest):
                self._commit(process, step, digest, action.vectors[0])
        return seconds

    def perform(self, process: Process, action: Compute) -> Event | None:
        """Compute a job, and return the event for the node, if any."""
        learner, vectors = process.learner, action.vectors
        match action.job:
            case ComputeUpdate(step) if process.core.engine.position.step == step:  # else it skipped ahead
                return self._keep(process, Slot(step), learner.train(step), partial(UpdateReady, step))
            case PrefetchGradient(step):
                learner.prefetch_gradient(step, vectors[0])
            case Aggregate(gathered, into) as job if job.resynchronises:
                vector = learner.resynchronise(gathered.slot.step, gathered.slot.exchange, vectors)
                return self._keep(process, into, vector, partial(Aggregated, gathered.slot))
            case Aggregate(gathered, into):
                vector = self._aggregate(process, gathered, vectors)
                return self._keep(process, into, vector, partial(Aggregated, gathered.slot), exact=action.exact)
            case ApplyGradient(slot, _, into):
                return self._keep(process, into, learner.descend(slot.step, vectors[0]), partial(ModelReady, slot))
            case ComputeGradient(slot, _, into):
                vector = learner.differentiate(slot.step, vectors[0])
                return self._keep(process, into, vector, partial(GradientReady, slot))
            case CommitModel(step) if self._saves(step + 1):
                process.disk.checkpoint = (step + 1, process.saved_state)
            case Finish():
                return ResultReady()
        return None

    def _aggregate(self, process: Process, gathered: Gathered, rows: Sequence[WireVector]) -> Vector:
        me, slot = process.member, gathered.slot
        own = [index for index, (peer, _) in enumerate(gathered.values) if peer == me]
        members = [peer for peer, _ in gathered.values]
        vector, _ = process.learner.mix(slot.step, slot.exchange, rows, own[0] if own else None, members)
        if me in self._honest:
            self._checks.mixed(me, gathered, [from_wire(row) for row in rows], vector)
        return vector

    def _commit(self, process: Process, step: int, digest: Digest, model: Vector) -> None:
        """Commit at the start of the job, because the trainers of all nodes compute together."""
        honest = process.member in self._honest
        if honest and self._scenario.alone:
            self._checks.delivered(process.member, digest)
        if honest:
            self._checks.completed(step)
        model = process.learner.adopt(step, model)
        if (chain := self._chain(process)) is not None:
            chain.note_adopted(step + 1, model)
        if self._saves(step + 1):
            process.saved_state = process.learner.state()
        if honest and self.training is None:
            self._checks.committed(process.member, step, model)
        if honest and self._committed is not None:
            self._committed(process.member, step + 1, model)

    def _saves(self, steps: int) -> bool:
        return self._scenario.recipe.needs_checkpoint(steps, self._scenario.steps, self._save_every)

    def _keep(
        self,
        process: Process,
        into: Slot | None,
        vector: Vector,
        event: Callable[[Digest], ComputeEvent],
        *,
        exact: bool = False,
    ) -> Event:
        """Store a computed vector. A vector to propose is first rounded as by a real node, and made durable."""
        digest, kept, codes = digest_of(vector), vector, None
        if into is not None:
            announced, chain = to_wire(vector, self._scenario.recipe.dtype, into), self._chain(process)
            if chain is not None and not exact and into not in process.disk.outbox:
                announced, codes = chain.round(into, vector)
            digest, kept = process.disk.propose(into, digest_of(announced), announced)
            if chain is not None:
                chain.note_proposed(into, digest, kept)
            self._checks.has(process.member, digest)
        process.steps.vectors.keep_computed(into, digest, kept, codes)
        return event(digest)

    def _chain(self, process: Process) -> Chain | None:
        """Returns the chain of a process's proposals, which begins anew after a crash."""
        if process.chain is None and (codec := self._scenario.recipe.codec) is not None:
            process.chain = Chain(codec, process.learner.length, process.learner.basis.segments)
        return process.chain
