"""Trains a node's model on its own data: from the model that it last adopted to its next proposal.

Recipes that exchange models, such as `trimmed`, call `step` and then `adopt`. Recipes that first agree on a direction
call the two halves of `step`, which are `direction` and `descend`. Collaborative learning (arXiv 2008.00742) does so:
it agrees on gradients (β = 0), steps along the result, and agrees on models.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from p2pnode.config.genesis import Training
from p2pnode.config.recipe import Recipe, require_own_steps
from p2pnode.errors import ConfigError, NonFinite
from p2pnode.training import notices
from p2pnode.training.datasets.batches import Batch, call, moved, rows, samples_in
from p2pnode.training.datasets.partition import Stream
from p2pnode.training.datasets.randomness import Seeder, held_generators
from p2pnode.training.devices import CPU, is_gpu, resolve_devices, stay_on, visiting
from p2pnode.training.differential_privacy.isolation import withheld_errors
from p2pnode.training.divergence import DivergenceWatch
from p2pnode.training.evaluation.scoring import Evaluation, Scorer, vocabulary
from p2pnode.training.host_copies import to_host
from p2pnode.training.minibatches import MiniBatches
from p2pnode.training.optimizers.descent import LocalOptimiser, PolyakMomentum
from p2pnode.training.optimizers.soundness import is_damaged
from p2pnode.training.overlap import RUNNING, Overlap, Phase
from p2pnode.training.parameters.flat_model import (
    FlatModel,
    copied,
    exchanged_parameters,
    is_finite,
    require_finite,
    require_like,
    require_scalar,
)
from p2pnode.training.parameters.methods import invoke, set_mode
from p2pnode.training.parameters.normalisation import (
    kept_statistics,
    load_statistics,
    norm_layers,
    recomputed_norm_stats,
    running_statistics,
)
from p2pnode.training.parameters.personal_constants import PersonalConstants
from p2pnode.training.parameters.tensors import small_buffers
from p2pnode.training.parameters.transfers import CHUNK, Scaling, Transfers
from p2pnode.training.tasks.task import Task

if TYPE_CHECKING:
    from p2pnode.training.differential_privacy.private_gradients import PrivateSums
    from p2pnode.training.differential_privacy.sample_gradients import SampleGradients
    from p2pnode.training.gradient_weighting.observer import Observer
    from p2pnode.training.gradient_weighting.weighting import SizeReader
    from p2pnode.training.optimizers.common_epoch import CommonEpoch
    from p2pnode.training.optimizers.own_optimiser import OwnOptimiser
    from p2pnode.training.run_ahead import RunAhead

# Larger batches leave the caches: 1,000 samples at a time took 1.5 times as long.
EVALUATION_BATCH = 200

_LOGITS_PER_POSITION = 200_000
"""Bounds the test batches of a language model: 3 samples at 50,257 tokens, which are 590 MiB at 1,024 positions."""

CALIBRATION_BATCHES = 20
"""Batches for running statistics: their mean has a fifth of the noise of one batch."""

WEIGHT_MAX = 2.0
"""The largest weight of a node's step.

A rule errs by a multiple of the distance between honest vectors (see `aggregation.resilience`). Weights up to c make
their steps up to c times as long, and with them this distance."""

FAILURES_MAX = 2
"""After so many steps in a row whose result was not finite, the optimizer's state starts afresh.

A failed step is rolled back. That does not help if an earlier, huge gradient has left a finite state that is the cause.
"""

LOCAL_SGD = Recipe("local-sgd", ())
"""One gradient a step, with the node's own momentum."""


class Trainer:
    """One node's training: its model θ, its optimiser and its part of the data. It is the built-in `Learner`.

    On a CPU with a fixed number of threads, every vector is a function of the arguments and the steps taken, bit for
    bit. Calls must not overlap; any thread may make them. Returned vectors are (d,) float32 on the CPU, owned by the
    caller. They hold the exchanged parameters, without the task's `personal` part.
    """

    scripted, entry = False, None

    def __init__(
        self,
        task: Task,
        indices: Tensor,
        seed: int,
        node: int,
        schedule: Training,
        recipe: Recipe = LOCAL_SGD,
        device: str = "auto",
        *,
        autocast: bool = False,
        micro_batches: int = 1,
        private: PrivateSums | None = None,
        home: Path | None = None,
        common_epoch: CommonEpoch | None = None,
        twin: Trainer | None = None,
    ) -> None:
        """Start from the common initial model.

        Args:
            indices: (s,) int64, the node's part of the training set.
            device: see `resolve_devices`. Several devices share each batch; the first one keeps the state. The
                calling thread stays on that one, and so must any other thread that computes here; see `stay_on`.
            autocast: whether to compute gradients in mixed precision with bfloat16.
            micro_batches: sequential parts of a batch, ≥ 1, to save memory. The loss must be a mean over samples.
            private: draws samples and noise, if the schedule demands privacy. Without it this trainer only evaluates.
            home: the node's folder, whose disk takes the saved copy of a large optimiser state.
            common_epoch: collects the peers' epochs. Without it, a schedule by epochs counts this node's samples.
            twin: a trainer that adopts the same vectors at the same times, and whose calls never overlap with this
                one's. If the model is built in, both keep θ in the same memory.

        Raises:
            ConfigError: if a device is missing, the batch fits neither part nor devices, or the model cannot be copied.
            TrainingError: if the parameters cannot be one vector; see `FlatModel`.
        """
        assert micro_batches >= 1, f"micro_batches = {micro_batches}"
        self._task = task
        self._home = home
        self.notices = notices.Notices()
        """What the user set up, and this training does not follow."""
        self.resets = notices.Notices()
        """The state that this training has reset or left out, because it was not finite."""
        self._failures, self._failed_step = 0, -1
        average = schedule.average_samples
        self._weight = 1.0 if average is None else min(WEIGHT_MAX, len(indices) / average)
        self.samples = len(indices)
        self.seed = seed
        self._node = node
        self._schedule = schedule
        self._recipe = recipe
        self._autocast = autocast
        self._micro_batches = micro_batches
        self._device, *others = resolve_devices(device)
        stay_on(self._device)
        module = task.model(seed)
        smallest = len(torch.arange(schedule.local_batch, device=CPU).chunk(micro_batches)[-1])
        if others and norm_layers(module) and smallest < 2 * (1 + len(others)):
            raise ConfigError(
                f"device: with {1 + len(others)} devices, one gets a single sample of a batch, and BatchNorm needs two",
                remedy="name fewer devices, or choose fewer micro_batches or a larger local_batch",
                code="device.too-few-samples-each",
            )
        self._copies = [FlatModel(copied(module), other, task.personal) for other in others]
        shared = twin._model.vector if twin is not None and twin.built_in else None
        self._model: FlatModel = FlatModel(module, self._device, task.personal, shared)
        self.personal, self.exchanged = task.personal, list(exchanged_parameters(module, task.personal).values())
        if isinstance(task.loss, nn.Module):
            invoke(task.loss, "to", self._device)  # it may hold class weights
        self.built_in: bool = task.is_built_in
        """Whether the model is the project's own: it draws nothing, and remembers nothing between batches."""
        self._generators = [] if self.built_in else held_generators(task, module)
        self.before_gradient: Callable[[], None] = lambda: None
        """Called before each gradient. It may raise to give up the step, which leaves `state` unchanged."""
        self.computing: AbstractContextManager[None] = nullcontext()
        self._ahead: RunAhead | None = None
        self._weighting: SizeReader | None = None
        self._observer: Observer | None = None
        self._transfers = Transfers()
        self._watch = DivergenceWatch(self._model.vector)
        self._start = self._model.exchanged, self._model.personal
        """The model at which the last `add_update` began."""
        self._first_buffers = {name: each.to(CPU, copy=True) for name, each in small_buffers(module).items()}
        self._vocabulary, self._constants = vocabulary(module), PersonalConstants(module, task.personal)
        self.notices.add(*self._unused(module))
        self.private = private
        if private is not None:
            from p2pnode.training.differential_privacy.private_gradients import require_private

            require_private(task, self._model, recipe)
            private.adds_noise = task.adds_noise
            self.notices.add(*private.budget.shortfall(task.units(indices)))
        self._noise = noise = Seeder(seed if private is None else private.seed, node, self._device, self._generators)
        self._batches = MiniBatches(task, indices, seed, node, schedule, self._device, noise, grow=recipe.batch_grows)
        self._samples = self._make_sample_gradients()
        self.common_epoch = common_epoch
        self._own_optimiser = self._make_own_optimiser()
        self._optimiser: LocalOptimiser = self._own_optimiser or PolyakMomentum(schedule, recipe, self._model.gradient)
        if task.personal is not None:
            require_own_steps(recipe.name, "personal")
        self._next_personal = self._model.personal
        self._supplied: dict[int, Tensor] = {}
        self._batch_loss: Tensor | None = None
        self._loss_of_round: float | None = None
        self._common_statistics = False

    def _unused(self, module: nn.Module) -> Iterator[str]:
        task = self._task
        yield from notices.of_model(module, own_optimiser=task.optimiser is not None)
        yield from task.train.unused(training=True)
        if task.test is not task.train:
            yield from task.test.unused(training=False)
        if self._micro_batches > 1 and getattr(task.loss, "reduction", None) == "sum":
            yield 'loss: micro_batches averages its sums, which shrinks the gradient. Remedy: use reduction="mean"'

    def start_workers(self) -> None:
        """Let the workers of the user's loaders read ahead, until `close`."""
        self._batches.start_workers(self._home, self.notices.add)

    def close(self) -> None:
        """End the workers. The trainer then reads by itself."""
        self._batches.close()

    def _make_sample_gradients(self) -> SampleGradients | None:
        norm = self._schedule.clip_samples
        if norm is None:
            return None
        from p2pnode.training.differential_privacy.sample_gradients import SampleGradients

        if self._copies:
            raise ConfigError(
                "device: clip_samples computes gradients on one device",
                remedy="name a single one",
                code="device.clipping-needs-one",
            )
        parts, private = self._micro_batches, self.private
        if self._autocast and private is not None and private.budget.is_shared:
            raise ConfigError(
                "autocast: in bfloat16, one sample can change the others' gradients by more than shared noise hides",
                remedy="turn autocast off",
                code="privacy.autocast-with-shared-noise",
            )
        return SampleGradients(self._model, self._batches.loss, norm, parts, private, autocast=self._autocast)

    def require_mean_loss(self) -> None:
        """Check that the loss of a batch is the mean of its samples' own, where their gradients are clipped.

        Raises:
            ConfigError: if it is not.
        """
        if self._samples is not None:
            self._samples.require_mean_loss(self.minibatch(0), self._batches.apart(0), lambda: self._layer_noise(0))

    def _make_own_optimiser(self) -> OwnOptimiser | None:
        if self._task.optimiser is None:
            return None
        from p2pnode.training.optimizers.own_optimiser import OwnOptimiser

        require_own_steps(self._recipe.name, "optimiser")
        steps, epoch = self._schedule.steps * self._recipe.local_steps, -(-self.samples // self._schedule.local_batch)
        private, warn = self.private is not None, self.notices.add
        return OwnOptimiser(
            self._task.optimiser,
            self._model,
            steps,
            epoch,
            self.evaluate,
            self._home,
            private=private,
            warn=warn,
            common=self.common_epoch,
        )

    @property
    def own_epoch(self) -> int | None:
        """The local steps in which this node draws as many samples as it has; None if no schedule counts epochs."""
        return None if self._own_optimiser is None else self._own_optimiser.own_epoch

    @property
    def batch_sizes(self) -> tuple[int | None, int]:
        """That of the user's `DataLoader`, if there is one, and the node's own, which counts."""
        loader = self._task.train.loader
        return None if loader is None else getattr(loader.batch_sampler, "batch_size", None), self._schedule.local_batch

    @property
    def on_gpu(self) -> bool:
        return is_gpu(self._device)

    @property
    def changes_itself(self) -> bool:
        """Whether a trial or an evaluation has found that the model's passes write to its trainable parameters."""
        return self._model.changes_itself

    @property
    def module(self) -> nn.Module:
        """The live model, at θ."""
        self.take_outcome()
        return self._model.module

    @property
    def task(self) -> Task:
        return self._task

    @property
    def computes_alone(self) -> bool:
        """Whether no batch for several trainers has its gradients: they are those of single samples, or of samples that
        an attack makes for its model, or of a loss that is balanced for its node."""
        return self._samples is not None or self._task.tamper is not None or self._schedule.balance

    @property
    def norm_layers(self) -> list[nn.Module]:
        """The layers whose running statistics are recomputed; see `calibrate`."""
        return list(self._model.norm_layers)

    def parameters(self) -> Iterator[nn.Parameter]:
        """Those of the module, and of its copies on other devices."""
        return chain.from_iterable(nn.Module.parameters(model.module) for model in (self._model, *self._copies))

    @property
    def own_tensors(self) -> dict[str, list[Tensor]]:
        named: list[Tensor] = [*self._model.named.values()]
        return {"personal": named[len(self.exchanged) :]}

    @property
    def cuts(self) -> tuple[int, ...]:
        """Where the parts of a vector begin that are aggregated apart, after the first. Here a vector is one part."""
        return ()

    @property
    def batch_loss(self) -> float | None:
        """The loss of the last batch, without those that run ahead; None before the first, and of private data."""
        if self._ahead is not None and self._ahead.phase is not Phase.LEVEL:
            return self._loss_of_round
        return None if self._batch_loss is None else float(self._batch_loss)

    @property
    def length(self) -> int:
        """d, the number of exchanged parameters."""
        return len(self._model.exchanged)

    @property
    def vector(self) -> Tensor:
        """A copy of the exchanged part of θ."""
        self.take_outcome()
        return self._model.exchanged.to("cpu", copy=True)

    def step(self, t: int) -> Tensor:
        """Returns θ', the model after `local_steps` steps of the optimizer. The node's model θ does not move.

        With `average_samples`, it is θ + w·(θ' − θ), where w is the number of this node's samples relative to the
        average, at most `WEIGHT_MAX`. So the mean of all nodes' vectors is that of their θ', weighted by samples, as in
        FedAvg (arXiv 1602.05629). No node has to believe how many samples another one has.

        The step counts once `adopt` ends it. Until then `state` is unchanged and the step may be repeated. Batch and
        dropout depend only on (seed, node, t), so a restarted node repeats the same vector.

        Raises:
            NonFinite: if the vector has NaN or infinity; the optimiser's state is unchanged.
        """
        with self._new_step(t):
            stepped = self._stepped(t)
            length = len(self._model.exchanged)
            vector, self._next_personal = stepped[:length], stepped[length:].clone()
            if self._weight != 1:
                torch.lerp(self._model.exchanged, vector, self._weight, out=vector)
                require_finite(vector, t)
            return to_host(vector)

    def add_update(self, t: int, base: Tensor, into: Tensor, enough: Callable[[int], bool] = lambda _: False) -> int:
        """See `Learner.add_update`. Without overlap, θ does not move, and the round may be repeated until `adopt`."""
        self._halt()
        model, ahead = self._model, self._ahead
        goes_on = ahead is not None and ahead.overlap.follows(t)
        start = base if self._schedule.proximal is None else base.to(self._device)
        self._start = base, model.personal.clone()
        taken = 0 if ahead is None else self._resume(ahead, t)
        with self._new_step(t, resumed=taken > 0), ExitStack() as in_the_end:
            in_the_end.callback(self._load, *self._start)
            with self._steps_of(t):
                while taken < self._recipe.local_steps and not (taken and enough(taken)):
                    self._local_step(t, taken, start)
                    taken += 1
            self._require_sound_state(t)
            self._next_personal, scaling = model.personal.clone(), self._scaling(t)
            if ahead is not None and goes_on:
                self._optimiser.adopt()  # a checkpoint must hold no gradient that a restart would compute again
                in_the_end.pop_all()
                # The node reads these during the next steps, which must have the device to themselves.
                self._next_personal, self._loss_of_round = self._next_personal.cpu(), self.batch_loss
                ahead.hand_over(t, base, into, scaling)
            elif self.on_gpu or scaling is not None:  # `base` stays on the CPU, which saves a GPU a copy of the model
                self._transfers.follow([model.exchanged])
                self._transfers.add_difference([model.exchanged], base, into, t, scaling)
            else:
                into.add_(model.exchanged.sub_(base))
        return taken

    def _resume(self, ahead: RunAhead, t: int) -> int:
        """Add the steps that were taken ahead for round t to the model, and return their number."""
        if self._observer is not None:
            self._model.reattach()
            self._observer.compare()
        taken = ahead.resume(t)
        self._note_own_write()
        return taken

    def weigh_by(self, weighting: SizeReader) -> None:
        """See `Learner.weigh_by`. The built-in SGD has no second moment, so it states no sizes and is not weighed."""
        if self._own_optimiser is not None:
            self._weighting, self._observer = weighting, self._own_optimiser.observed(self.exchanged)

    def _scaling(self, t: int) -> Scaling | None:
        """The factors by which the update of round t is weighed, once its steps are taken; None if all are 1."""
        if self._weighting is None or self._observer is None:
            return None
        return self._weighting.factors(t, self._observer.read())

    def _note_own_write(self) -> None:
        if self._observer is not None:
            self._observer.accept()

    def descent(self, t: int, base: Tensor) -> Tensor:
        """For shared noise: minus the sum of the clipped gradients at `base`, in which a sample counts 1 at most.

        It has no noise yet, and leaves no state behind.

        Raises:
            NonFinite: if a penalty has NaN or infinity. A sample with them counts as zero.
        """
        assert self.private is not None
        assert self._schedule.clip_samples is not None
        with self._new_step(t), self._model_at(base), self.computing:
            # In float32, the squares of a tiny mean underflow, and one sample could decide whether `clip` applies.
            mean = self._penalised(self._clipped(to_host(self._computed(t)).double()))
            total = mean * (-self.private.budget.batch / self._schedule.clip_samples)
            require_finite(total := total.float(), t)
        return total

    def overlap(self, overlap: Overlap | None) -> None:
        """See `Learner.overlap`."""
        self._halt()
        if (ahead := self._ahead) is not None and ahead.phase is not Phase.LEVEL:
            self.abandon_step()
            if ahead.phase is Phase.HALTED and self.private is not None:
                self._optimiser.restore({})  # it knows the gradients of an update that may be lost, and made again
        self._ahead = None
        if overlap is not None:
            from p2pnode.training.run_ahead import RunAhead

            self._ahead = RunAhead(overlap, self._model, self._local_step, self._steps_of, self.notices.add)

    def release(self, t: int, base: Tensor) -> None:
        """Does nothing, since the worker's own thread takes the steps."""

    def recall(self) -> None:
        """Does nothing; see `release`."""

    @contextmanager
    def _steps_of(self, t: int) -> Iterator[None]:
        """Surrounds local steps of round t. The time in which a GPU finishes them counts as `computing` too."""
        with self.computing, self._watch.steps(t):
            yield

    def _local_step(self, t: int, taken: int, start: Tensor) -> None:
        self._advance(t * self._recipe.local_steps + taken, t, start)

    def take_outcome(self) -> None:
        """If steps have run on since `adopt`, end them, and give the module that θ."""
        if self._ahead is not None and self._ahead.phase is Phase.OVERTAKEN and not self._ahead.is_caller:
            self._halt()

    def _halt(self) -> None:
        """End the steps that run ahead, if there are any, and return to θ."""
        if (ahead := self._ahead) is not None and ahead.phase in RUNNING:
            outcome = ahead.outcome
            ahead.halt()
            self._load(*(self._start if outcome is None else (outcome, self._next_personal)))

    def _load(self, exchanged: Tensor, personal: Tensor) -> None:
        model = self._model
        model.reattach()
        if self.on_gpu or exchanged.numel() > CHUNK:
            self._transfers.write(exchanged, [model.exchanged])
        else:  # Preparing a transfer would take longer than this copy.
            model.exchanged.copy_(exchanged)
        model.personal.copy_(personal)
        model.refresh()
        self._note_own_write()

    def direction(self, t: int, at: Tensor | None = None, *, copied: bool = True) -> Tensor:
        """Returns the momentum m, advanced by the gradient of batch t.

        With β = 0 or the placement "update", it returns the gradient itself. θ does not move, and the call may be
        repeated until `adopt`.

        Args:
            at: (d,) float32, the model for the gradient. None: θ.
            copied: false if the caller only reads the result, and only until `adopt`.

        Raises:
            ShapeMismatch: if `at` has another shape or dtype.
            NonFinite: if the direction has NaN or infinity; the momentum is unchanged.
        """
        with self._new_step(t):
            with nullcontext() if at is None else self._model_at(at):
                direction = self._gradient(t)
            if self._recipe.momentum_placement == "worker":
                # A momentum in a row of a batch's gradients would keep all of them alive.
                direction = self._momentum.advance(direction, t, overwrite=direction._base is None)
            require_finite(direction, t)
        return direction.clone() if copied and not self.on_gpu else to_host(direction)

    def descend(self, t: int, direction: Tensor) -> Tensor:
        """Returns θ − γ_t·direction. With the placement "update", the direction advances m, which takes its place.

        Neither θ nor m moves until `adopt`. With one local step and no weighting by samples,
        `descend(t, direction(t))` equals `step(t)`, on a CPU bit for bit.

        Raises:
            ShapeMismatch: if the direction has another shape or dtype.
            NonFinite: if the vector has NaN or infinity.
        """
        require_like(direction, self._model.vector)
        direction = direction.to(self._device)
        if self._recipe.momentum_placement == "worker":
            vector = self._momentum.descend(self._model.vector, direction, t)
            require_finite(vector, t)
            return to_host(vector)
        with self._new_step(t):
            vector = self._momentum.descend(self._model.vector, self._momentum.advance(direction, t), t)
            require_finite(vector, t)
        return to_host(vector)

    def _stepped(self, t: int) -> Tensor:
        """Returns the whole model after the local steps of step t. They allocate no other vector."""
        model, steps = self._model, self._recipe.local_steps
        is_plain_sgd = self._task.optimiser is None and self._task.steer is None
        if self.built_in and steps == 1 and is_plain_sgd:  # then θ need not move at all
            vector = self._momentum.descend(model.vector, self._momentum.advance(self._gradient(t), t), t)
            require_finite(vector, t)
            return vector
        other = model.vector.clone()
        try:
            with self._watch.steps(t):
                for number in range(t * steps, (t + 1) * steps):
                    self._advance(number, t, other)
            self._require_sound_state(t)
        finally:
            model.swap(other)
        return other

    def _advance(self, number: int, t: int, start: Tensor) -> None:
        """Moves the live model by one gradient step, within a step t that began at the model `start`.

        With `proximal`, the gradient is that of the loss + μ/2·‖θ − start‖². Source: FedProx (arXiv 1812.06127).
        """
        gradient = self._gradient(number)
        if self._schedule.proximal is not None:
            length = len(self._model.exchanged)
            gradient[:length].add_(self._model.exchanged - start[:length], alpha=self._schedule.proximal)
        if any(each is not None for each in (self._schedule.proximal, self._task.penalty, self._samples)):
            self._model.without_gradient = set()  # the gradient is more than that of the last backward pass
        # An asynchronous recipe takes its first step while the links open. Their order must not decide its result.
        if self._own_optimiser is not None and (t or self._recipe.consensus is not None):
            self._own_optimiser.follow_common_epoch()
        if self._task.steer is None:
            self._optimiser.step(self._model.vector, gradient, number)
        else:
            self._task.steer(self._model.vector, gradient)
        try:
            self._watch.check(t)
        finally:
            self._model.refresh()

    @contextmanager
    def _new_step(self, t: int, *, resumed: bool = False) -> Iterator[None]:
        """Surrounds step t, and abandons it if its result is not finite.

        It first abandons any earlier step that was not adopted, unless that step is being `resumed`.
        """
        if not resumed:
            self.abandon_step()
        if not self.built_in:
            self._model.reattach()
            self.notices.add(*self._model.ignored_changes())
        self._follow_exchange()
        try:
            yield
        except NonFinite:
            self.abandon_step()
            self._reset_unsound_buffers()
            is_new, self._failed_step = t != self._failed_step, t
            self._failures += is_new
            if is_new and self._failures == FAILURES_MAX:
                self._optimiser.forget()
                self.resets.add(
                    f"{FAILURES_MAX} updates in a row were not finite, so the optimizer's state starts afresh, in "
                    "case it is the cause. The learning rate stays as it is"
                )
            raise
        self._failures = 0

    def _reset_unsound_buffers(self) -> None:
        """Gives each buffer that a failed step has left with NaN or infinity its first values, as a restart would."""
        statistics = {id(each) for layer in self._model.norm_layers for each in layer.buffers()}  # see `calibrate`
        for name, buffer in small_buffers(self._model.module).items():
            first = self._first_buffers.get(name)
            if first is None or first.shape != buffer.shape or id(buffer) in statistics:
                continue
            if is_damaged(buffer) and is_finite(first):
                buffer.detach().copy_(first)
                self.resets.add(f"{name} had NaN or infinity, and got its initial values")

    def _require_sound_state(self, t: int) -> None:
        if self._own_optimiser is not None:
            self._own_optimiser.require_sound_state(t)

    def _follow_exchange(self) -> None:
        if self._own_optimiser is not None:
            self._own_optimiser.follow_exchange()

    def abandon_step(self) -> None:
        """Rolls the optimizer and the personal parameters back to their state at the last `adopt`."""
        self._optimiser.reset()
        self._next_personal = self._model.personal

    @property
    def _momentum(self) -> PolyakMomentum:
        assert isinstance(self._optimiser, PolyakMomentum), "recipes that agree on gradients refuse any other"
        return self._optimiser

    def adopt(self, vector: Tensor) -> None:
        """Ends the step: makes the vector the exchanged part of θ, and keeps the optimizer's new state.

        With overlap, the steps that run ahead go on until `take_outcome`, and the vector must stay as it is until then.

        Raises:
            ShapeMismatch: if the vector has another shape or dtype; θ is unchanged.
        """
        require_like(vector, self._model.exchanged)
        self._common_statistics = False
        if (ahead := self._ahead) is not None:
            ahead.adopt(vector)
        if ahead is None or ahead.phase is Phase.LEVEL:
            self._load(vector, self._next_personal)
            self._follow_exchange()
            self._optimiser.adopt()
        elif ahead.phase is Phase.ASIDE:
            self._load(vector, self._next_personal)
        elif not ahead.taken:  # the first step may still change the optimizer's saved state
            self._halt()

    def statistics(self) -> Tensor:
        """The running statistics of the node's own data at θ; see `running_statistics`."""
        self._common_statistics = False
        self.calibrate()
        return running_statistics(self._model.norm_layers)

    def adopt_statistics(self, statistics: Tensor) -> None:
        """Take the members' common running statistics. `calibrate` keeps them until the next `adopt`."""
        self.take_outcome()
        load_statistics(self._model.norm_layers, statistics)
        self._common_statistics = True

    def evaluate(self, limit: int | None = None, abort: Callable[[], bool] = lambda: False) -> Evaluation:
        """Evaluate θ on the test set, with running statistics of the node's own data; see `measure`."""
        self.calibrate()
        return self.measure(limit, abort)

    def measure(
        self,
        limit: int | None = None,
        abort: Callable[[], bool] = lambda: False,
        *,
        train: bool = False,
        test: bool = True,
    ) -> Evaluation:
        """Evaluate θ on the test set with the module's present running statistics.

        Args:
            limit: use only so many samples, from all over the test set, ≥ 1. None: all.
            abort: called after every batch of samples; true ends the evaluation early.
            train, test: whether to take all of this node's training samples, and whether to take the test set.
        """
        assert limit is None or limit >= 1, f"limit={limit} leaves nothing to evaluate"
        self.take_outcome()
        scorer = Scorer(self._task.loss, self._task.metric, self._vocabulary, watched=limit is None)
        with self.evaluating() as most:
            parts = self._batches.trained(most) if train else (), self._batches.tests(most, limit) if test else ()
            for features, labels, samples in chain(*parts):
                with self._task.defaults_on(self._device):
                    scorer.add(self._model.module, features, labels, samples)
                if abort():
                    break
            evaluation = scorer.result()
        if evaluation.averaged:
            self.notices.add(
                "metric: the test outputs are too large or too different in shape to join, so it is a mean over "
                "parts. Remedy: for the exact value, give an object with update, compute and reset"
            )
        return evaluation

    @contextmanager
    def evaluating(self) -> Iterator[int]:
        """Seeds the test passes inside, and keeps θ as it is. Yields the number of samples that a batch may have."""
        set_mode(self._model.module, training=False)
        noise = self._noise(Stream.EVALUATION)
        with nullcontext() if self.built_in else noise, self._constant():  # simulations do so in several threads
            yield max(1, min(EVALUATION_BATCH, _LOGITS_PER_POSITION // max(1, self._vocabulary)))

    @contextmanager
    def _constant(self) -> Iterator[None]:
        """Passes inside keep nothing for a gradient, and θ is the same afterwards."""
        with nullcontext() if self.built_in else self._model.unchanged(), self._model.constant():
            yield

    def calibrate(self) -> None:
        """Recompute running statistics from the node's own data, so that peers cannot influence them."""
        self.take_outcome()
        if not self._model.norm_layers or self._common_statistics:
            return
        batches = range(CALIBRATION_BATCHES)
        if not self._calibrate_on(batches) and (sound := [t for t in batches if self._calibrate_on([t])]):
            self._calibrate_on(sound)
            self.resets.add("the running statistics of some batches are not finite, so the model's leave these out")

    def _calibrate_on(self, batches: Iterable[int]) -> bool:
        """Recomputes the running statistics from the batches of these steps, and returns whether they are finite."""
        self._model.train()
        noise = self._noise(Stream.LAYERS)
        with noise, self._constant(), recomputed_norm_stats(self._model.norm_layers):
            for t in batches:
                features, _ = self.minibatch(t)
                with self._task.defaults_on(self._device):
                    call(self._model.module, features)
        return is_finite(running_statistics(self._model.norm_layers))

    def state(self, *, copied: bool = True) -> dict[str, Tensor]:
        """All that steps change, on the CPU: `model` is the exchanged part of θ, `personal` the rest, if there is any.
        All else is the optimiser's, or of `PersonalConstants`. Without `copied`, valid until the next call."""
        self.take_outcome()
        live = {"model": self._model.exchanged, "personal": self._model.personal, **self._optimiser.state()}
        return {
            name: tensor.to("cpu", copy=copied) for name, tensor in live.items() if len(tensor)
        } | self._constants.state

    def local_state(self) -> dict[str, Tensor]:
        """`state` without the model. Valid until the next call."""
        runs_on = self._ahead is not None and self._ahead.phase is Phase.OVERTAKEN
        if not runs_on:
            self._halt()
        live = {"personal": self._next_personal if runs_on else self._model.personal, **self._optimiser.state()}
        return {name: tensor.cpu() for name, tensor in live.items() if len(tensor)} | self._constants.state

    def restore(self, state: dict[str, Tensor]) -> None:
        """Return to a `state()`. Later steps repeat bit for bit, unless the user changed the optimiser.

        Raises:
            ShapeMismatch: if it is another model's; nothing changes.
        """
        theta = torch.cat([state[name] for name in ("model", "personal") if name in state])
        require_like(theta, self._model.vector)
        self._halt()
        if self._ahead is not None:
            self._ahead.drop()
        self._optimiser.restore(state)
        self._constants.restore(state, *(model.module for model in (self._model, *self._copies)))
        self._model.load(theta)
        self._note_own_write()
        self._next_personal = self._model.personal
        self._supplied = {}

    def minibatch(self, t: int) -> tuple[Batch, Batch]:
        """Features and labels of step t's batch, on the device. With privacy, these are test samples."""
        return self._batches.batch(t)

    def supply(self, t: int, gradient: Tensor) -> None:
        """Use this gradient of step t's batch, (d,) float32 on the device and not copied, in the next `step` or
        `direction` of t, which may overwrite it."""
        require_like(gradient, self._model.vector)
        self._supplied = {t: gradient}

    def prefetch_gradient(self, t: int, at: Tensor | None) -> None:
        """Compute and `supply` the gradient of step t's batch at a model, or at θ, which stays. Not part of `state`.

        Raises:
            ShapeMismatch: if `at` has another shape or dtype.
        """
        with nullcontext() if at is None else self._model_at(self._whole(at)):
            self.supply(t, self._computed(t).clone())

    def _gradient(self, t: int) -> Tensor:
        """The gradient of step t's batch at θ: a supplied one, or the model's live vector."""
        return self._penalised(self._clipped(self._supplied.pop(t) if t in self._supplied else self._computed(t)))

    def _penalised(self, gradient: Tensor) -> Tensor:
        penalty = self._task.penalty
        return gradient if penalty is None else gradient + penalty(self._model.vector).to(gradient.device)

    def losses(self, t: int, features: Batch, labels: Batch) -> tuple[Tensor, Tensor]:
        """The losses at θ of these samples in evaluation and in training mode, with the layer noise of step t.

        Of several micro-batches, only the first counts.
        """
        set_mode(self._model.module, training=False)
        try:
            with self._layer_noise(t), self._model.unchanged():
                evaluated = self._task.loss(call(self._model.module, features), labels)
            require_scalar(evaluated)
            evaluated = evaluated.detach()
        except Exception as error:
            self._training_loss(t, features, labels)  # fails as well if the mode is not the reason
            error.add_note(
                "The loss works in training, but not on what the model returns in evaluation mode. Remedy: let it "
                "accept both, and return torch.tensor(torch.nan) where there is no loss"
            )
            raise
        return evaluated, self._training_loss(t, features, labels)

    def _training_loss(self, t: int, features: Batch, labels: Batch) -> Tensor:
        self._begin_training()
        with self._layer_noise(t), self._model.unchanged():
            loss = next(self._losses(features, labels))
        self.notices.add(*self._model.ignored_changes())
        require_scalar(loss)
        return loss

    def try_gradient(self) -> None:
        """Takes one backward pass, to see whether the device supports it. The model stays as it is."""
        features, labels = self.minibatch(0)
        self._begin_training()
        unchanged = self._model.unchanged() if self.changes_itself else nullcontext()
        with self._layer_noise(0), unchanged, kept_statistics(self._model.norm_layers):
            self._model.accumulate(self._losses(features, labels), self._copies)

    def _begin_training(self) -> None:
        """Put the model and its copies in training mode, at θ."""
        for model in (self._model, *self._copies):
            if not (self.built_in and model.module.training):
                model.train()
        for other in self._copies:
            other.load(self._model.vector)

    def _computed(self, t: int) -> Tensor:
        """Compute the gradient of step t's batch at θ into the model's live vector."""
        self.before_gradient()
        self._begin_training()
        self._optimiser.spare_gradient()
        if self._samples is not None and self.private is not None:
            with withheld_errors():
                samples, seeds = self._batches.private(t, self.private)
                self._samples.mean(t, [self._tampered(one, t) for one in samples], lambda: self._layer_noise(t), seeds)
            return self._model.gradient
        if self._samples is not None:
            assert self._schedule.privacy is None, "this trainer only evaluates"
            samples = [self._tampered(one, t) for one in self._batches.apart(t)]
            self._batch_loss = self._samples.mean(t, samples, lambda: self._layer_noise(t))
            return self._model.gradient
        features, labels = self._tampered(self.minibatch(t), t)
        if self.built_in and self._micro_batches == 1 and not self._copies:
            self._model.differentiate(loss := self._loss(features, labels))
            self._batch_loss = loss.detach()
            return self._model.gradient
        with nullcontext() if self.built_in else self._layer_noise(t):
            self._batch_loss = self._model.accumulate(self._losses(features, labels), self._copies)
        return self._model.gradient

    def _tampered(self, batch: tuple[Batch, Batch], t: int) -> tuple[Batch, Batch]:
        """What an attack on the node's data makes of a batch at θ. It draws the same in a restarted node."""
        if self._task.tamper is None:
            return batch
        with self._layer_noise(t):
            return self._task.tamper(self._model.module, *batch)

    @contextmanager
    def _layer_noise(self, t: int) -> Iterator[None]:
        """Seed the layers' randomness by (seed, node, t) and device, and give them the user's default device."""
        with self._task.defaults_on(self._device), ExitStack() as noises:
            for number, other in enumerate(self._copies, 1):
                noises.enter_context(replace(self._noise, device=other.vector.device)(Stream.LAYERS, t, number))
            noises.enter_context(self._noise(Stream.LAYERS, t))  # last, because each seeds the CPU's generator too
            yield

    def _losses(self, features: Batch, labels: Batch) -> Iterator[Tensor]:
        """Losses of the micro-batches, weighted to sum to the mean over the batch."""
        if self._micro_batches == 1:
            yield self._loss(features, labels)
            return
        samples = torch.arange(samples_in((features, labels)), device=CPU)
        for part in samples.chunk(self._micro_batches):
            yield self._loss(rows(features, part), rows(labels, part)) * (len(part) / len(samples))

    def _loss(self, features: Batch, labels: Batch) -> Tensor:
        with torch.autocast(self._device.type, torch.bfloat16, enabled=self._autocast), self._batches.balancing():
            return self._task.loss(self._outputs(features), labels)

    def _outputs(self, features: Batch) -> Any:  # noqa: ANN401  as the model returns them
        """The model's outputs on the first device; each device computes a part of the batch.

        The loss takes all outputs at once, so it may be any function. GPUs run in parallel although one thread calls
        them in turn. torch.nn.parallel would need CUDA even for tests.
        """
        if not self._copies:
            return call(self._model.module, features)
        models = (self._model, *self._copies)
        samples = torch.arange(samples_in(features), device=CPU)
        parts = samples.tensor_split(min(len(models), len(samples)))
        made = []
        for model, part in zip(models, parts, strict=False):
            # Triton kernels and tensors created on "cuda" use the current device.
            with visiting(model.vector.device):
                made.append(output := call(model.module, moved(rows(features, part), model.vector.device)))
            if not isinstance(output, Tensor) or output.shape[:1] != part.shape:
                raise ConfigError(
                    "device: several devices need a model that returns a tensor with one row per sample",
                    remedy="name one device, or return such a tensor",
                    code="device.outputs-not-joinable",
                )
        return torch.cat([output.to(self._device) for output in made])

    def _clipped(self, gradient: Tensor) -> Tensor:
        if self._schedule.clip is None:
            return gradient
        norm = torch.linalg.vector_norm(gradient)
        factor = (self._schedule.clip / norm).clamp(max=1.0)  # infinity for a zero gradient
        return gradient.mul_(factor) if gradient is self._model.gradient else gradient.mul(factor)

    def _whole(self, vector: Tensor) -> Tensor:
        """The model of an exchanged vector and the node's personal part after the last step."""
        personal = self._next_personal
        return torch.cat([vector.to(self._device), personal.to(self._device)]) if len(personal) else vector

    @contextmanager
    def _model_at(self, vector: Tensor) -> Iterator[Tensor]:
        """Load another model inside, and restore θ afterwards. Yields θ."""
        own = self._model.vector.clone()
        self._model.load(vector)
        try:
            yield own
        finally:
            self._model.load(own)
