"""Runs the `with` block of `attach` from its beginning to its end.

It gives the model the network's weights, counts the optimizer's steps, exchanges the model after each round, and
finally gives the model the last round's weights.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from copy import copy
from functools import partial
from typing import NamedTuple, SupportsFloat

from torch import Tensor
from torch.optim import Optimizer

from p2pnode.config.site.home import Home
from p2pnode.errors import EXIT_GOOD, ConfigError, P2PNodeError
from p2pnode.extensions.user_code import script_line
from p2pnode.findings import Finding
from p2pnode.loop import balancing, hooks
from p2pnode.loop.background.resumption import not_resumed
from p2pnode.loop.checks import CHECKS, repeats
from p2pnode.loop.distributed.ranks import RankEnded, Ranks
from p2pnode.loop.evaluation import Evaluate, Evaluator, downloaded, steps_in_evaluate
from p2pnode.loop.guesses import copies
from p2pnode.loop.guesses.unfreezing import Unfreeze, thawed
from p2pnode.loop.guesses.validation import ValidationDetector
from p2pnode.loop.healing import Healer
from p2pnode.loop.left_out import end_script_if_repeated
from p2pnode.loop.shared_settings import require_same_at_all_ranks
from p2pnode.loop.signals import Termination
from p2pnode.loop.site import TRAIN_LOSS, Backend, Position, State
from p2pnode.loop.steps import Attached, Steps, checked, held
from p2pnode.loop.weights.changes import ChangeDetector
from p2pnode.loop.weights.live_model import LiveModel, checksum
from p2pnode.loop.weights.swapping import WeightSwapper
from p2pnode.sitedata.statistics import Scaler
from p2pnode.system import streams
from p2pnode.training.gradient_weighting.observer import Observer
from p2pnode.training.optimizers.memories import Memories

UNDONE_S = 10.0
"""A loop may go on stepping for this many seconds after the last round before it gets a warning.

A loop that checks `network.finished` only between epochs needs time to complete its epoch. The time is limited because
an epoch over a stream never ends.
"""


class Options(NamedTuple):
    """Holds the arguments of `attach` that control evaluation, and the guesses about the script.

    The field `copied` is the argument `copies`. The others have the names of their arguments.
    """

    evaluate: Evaluate | None
    unfreeze: Unfreeze
    copied: copies.Copies
    show_common: bool


class AttachSession:
    """Connects a script's model and optimizer to the network for the time of one `with` block of `attach`.

    Every process (rank) of the script has one and makes the same calls. Only rank 0 has a real backend, such as a node.
    The other ranks copy its position and its weights. `make_backend` builds it from the `restored_steps` of `enter`.

    Attributes:
        backend: The node or the probe at rank 0. It does nothing at other ranks, and before `enter`.
        position: The network's progress, which is the same at all ranks.
        swapper: Gives the model the common weights for a validation, and takes them back.
        changes: Detects what the script has done to the weights since the last round.
        inside: Whether the block is running.
        will_ask: Whether the script has read `network.finished`, and was last told to go on. It will probably ask
            again, so it may complete its epoch without a warning.
    """

    def __init__(
        self, model: LiveModel, attached: Attached, home: Home, make_backend: Callable[[int], Backend], options: Options
    ) -> None:
        self.model, self.attached, self._home, self._options = model, attached, home, options
        self.backend, self._make_backend, self._termination = Backend(), make_backend, Termination()
        self.position, self.swapper = (
            Position(State.STOPPED),
            WeightSwapper(model, lambda: self.backend, keeps=options.show_common),
        )
        self.scaler: Scaler | None = None
        self.inside = self.will_ask = self.scaler_used = self._stepped = self._resumed = False
        self._first_step, self._advanced_at = True, 0.0
        self._refusal: ConfigError | None = None
        self._observer: Observer | None = None
        self._unread: Mapping[str, SupportsFloat] | None = None

    def enter(self, restored_steps: int = 0) -> None:
        """Starts the node, gives the model the network's weights, and installs the hooks that count the steps.

        Args:
            restored_steps: The number of optimizer steps that a trainer has restored from its checkpoint.
        """
        model, options, home = self.model, self._options, self._home
        with ExitStack() as cleanup:
            cleanup.enter_context(streams.decoupled(keeps_results=True))  # Any rank can hold up all the others.
            self._ranks = ranks = cleanup.enter_context(closing(Ranks(model.entry)))
            require_same_at_all_ranks(ranks)
            model.shards.connect(ranks)
            cleanup.callback(self._termination.close)
            cleanup.callback(self._stop_unless_finished)
            with model.settled(), thawed(model, options.unfreeze, home, ranks):
                self._advance(partial(self._open_backend, restored_steps))
                backend, brought = self.backend, checksum(model.exchanged)
                self.evaluator = Evaluator(options.evaluate, model, self.attached, ranks, backend.warn)
                with copies.following(model.module, options.copied, home, backend, ranks, model.entry):
                    self._advance(partial(backend.start, self.evaluator.lead if options.evaluate else None), whole=True)
            self._first_round = self.position.round
            self._resumed = self._first_round > 0 and not restored_steps
            end_script_if_repeated(has_trained=self.position.state != State.FINISHED)
            self.changes, self._validation = (
                ChangeDetector(model),
                ValidationDetector(model, self.swapper, backend, guesses=options.show_common),
            )
            scene = (model, self.attached, self.changes, ranks, backend.warn)
            self._checks = [check(*scene, cleanup.enter_context(ExitStack())) for check in CHECKS]
            self._take_outcome()
            if self.position.state == State.FINISHED:
                self._refusal = repeats.refusal(
                    home, brought, self.changes.outcome, backend, ranks, self.evaluator.latest
                )
            if shared := ranks.floats(() if (own := backend.scaler()) is None else (*own.centre, *own.scale)):
                self.scaler = Scaler(shared[: len(shared) // 2], shared[len(shared) // 2 :])
            if self.position.weighs:
                self._observer = Observer(model.exchanged, own_box=model.shards.own_box)
            listeners = self.swapper.hide, self.step, self._other, self._validation.averaging, self._observer
            self._memories = Memories(replaced=brought != self.changes.outcome)
            self._healer = Healer(model, self.changes, ranks, backend.warn)
            self._steps = steps = Steps(
                model.module, self.attached, *listeners, self._memories, self._healer, self._is_evaluating
            )
            for following in (balancing.attached(), self._validation.following(), hooks.on_optimizers(steps)):
                cleanup.enter_context(following)
            self._cleanup, self.inside, self.evaluator.entered = cleanup.pop_all(), True, True

    def _is_evaluating(self) -> bool:
        return self.evaluator.running is not None

    def step(self, optimizers: Sequence[Optimizer]) -> None:
        """Counts one optimizer step, and exchanges the model with the peers if that step ends a round.

        After the network has finished, it undoes the step instead.
        """
        if self._is_evaluating():
            raise steps_in_evaluate()
        if self.position.state != State.TRAINS:
            return self._undo_step()
        self.swapper.hide()
        self.model.shards.reshard()
        self._validation.note_step()
        self.model.require_even_ranks()
        if self._first_step:
            self._refusing(partial(self._take_first_step, optimizers))
        backend = self.backend
        due, ends_round, taken = self._ranks.numbers(backend.count_step(), backend.ends_round, backend.global_step)
        self._stepped, self.position = True, self.position._replace(global_step=taken)
        if due:
            # The optimizers are checked again, since the script may have added parameter groups.
            every = (*optimizers, *self._memories.optimizers)
            with self.model.settled():
                self._refusing(partial(self._check_round, every))
                if self._resumed and self.position.round == self._first_round:
                    self._say_what_was_not_resumed()
                self._prepare_exchange()
                if ends_round:
                    backend.take_rates(self._steps.rates())
                with self._observed(ends_round=bool(ends_round)), self._memories.moving():
                    self._advance(partial(self.backend.exchange, trains=True))
            if self.position.stepped:
                self._validation.note_step(0)
            else:
                self._take_outcome()
        return None

    def _check_round(self, optimizers: Sequence[Optimizer]) -> None:
        plain = list(dict.fromkeys(map(self.checked, optimizers)))
        for check in self._checks:
            check.before_round(plain)

    def _prepare_exchange(self) -> None:
        """Refuses a script that trains more than the members exchange, and heals the state that it keeps itself."""
        for check in self._checks:
            self._refusing(check.require_whole_model)
        self._healer.heal(self.position.round)
        self.backend.flaw = self._healer.failure(self.position.round + 1 - self._first_round, self.position.round + 1)

    def _say_what_was_not_resumed(self) -> None:
        """Warns at the end of a restarted script's first round, by which a `GradScaler` has let its optimizer step."""
        afresh, unread = self._memories.began_afresh, not self.backend.global_step_read
        if afresh or unread:
            self.backend.warn(not_resumed(self._first_round, self.model.entry, optimizer=afresh, position=unread))

    @contextmanager
    def _observed(self, *, ends_round: bool) -> Iterator[None]:
        """Surrounds the node's writes to the model. If a round ends, it first gives the node the gradient sizes."""
        if self._observer is None:
            yield
            return
        if ends_round:
            # The optimizer's state of a resized or replaced parameter would not fit the sizes.
            self._refusing(self.model.require_same_parameters)
            self.backend.take_reading(self._observer.read(self._ranks.add_up))
        else:
            self._observer.compare()
        yield
        self._observer.accept()

    def checked(self, optimizer: object) -> Optimizer:
        """Returns the torch optimizer inside any wrappers, after checking that it trains only the attached model.

        Raises:
            ConfigError: The object is no optimizer, or it trains parameters outside the model.
        """
        return checked(optimizer, self.model.module, self.model.entry)

    def leave(self, *, failed: bool) -> None:
        """Ends the block: waits for the last round, and gives the model the final weights.

        If the script has `failed` with an exception, this only stops the node, and waits for no round.
        """
        self.inside = False
        # After a failure, a GPU may only repeat its error.
        with self._cleanup, nullcontext() if failed else self.model.settled():
            self.swapper.hide(trains=False)
            if not failed and not self._stepped and self.changes.changed:
                entry = self.model.entry
                text = "the script changed the weights after its last counted step, and the final model replaces them"
                remedy = f"load or constrain weights after {entry.end}; {entry.count_steps}"
                self.backend.warn(Finding("attach.late-changes-replaced", "note", text, remedy))
            if self.position.state == State.FINISHED:
                self.changes.undo(last=True)
            elif not failed:
                # A loop that SIGTERM has ended will resume, so the node must not finish the run with empty rounds.
                self._termination.exit_if_received()
                self.require_running()
                self._prepare_exchange()
                with self._memories.moving():
                    self._advance(partial(self.backend.exchange, trains=False))
                self._take_outcome(last=True)

    @contextmanager
    def common_model(self) -> Iterator[None]:
        """Gives the model the last round's common weights inside this context, and its own weights back afterwards."""
        if self.position.state != State.FINISHED:
            self.swapper.keep()
        with self._validation.following(explicit=True), self.swapper.holding(script_line()):
            yield

    def report(self, metrics: Mapping[str, SupportsFloat], *, now: bool = False) -> None:
        """Passes the script's metrics to the backend.

        During a round, those on a GPU are not read until the round ends, unless `now` is set. The node shows them only
        after that, and so a loop may report each step's loss without waiting for the GPU.
        """
        if self._unread is not None and metrics.keys() == {TRAIN_LOSS}:  # It does not replace an evaluation.
            metrics = {**self._unread, **metrics}
        self._unread = None
        on_gpu = any(isinstance(each, Tensor) and not each.is_cpu for each in metrics.values())
        if on_gpu and not now and self.position.state == State.TRAINS and self.evaluator.running is None:
            self._unread = {
                name: each.detach().reshape(()).clone() if isinstance(each, Tensor) else float(each)
                for name, each in metrics.items()
            }
        else:
            self.backend.report({name: float(each) for name, each in downloaded(metrics).items()})

    def require_running(self) -> None:
        """Raises `P2PNodeError` unless the node is running, so that training still counts for the network."""
        if self.position.state != State.TRAINS:
            raise P2PNodeError(
                "the node does not run, so this model is not the network's",
                remedy=self.model.entry.stay_inside,
                code="attach.node-not-running",
            )

    def _advance(self, work: Callable[[], Position], *, whole: bool = False) -> None:
        """Calls the backend at rank 0, and then gives all ranks the returned position and the new weights.

        While they wait, the other ranks evaluate the model or serve their shards whenever rank 0 asks.

        Args:
            work: This function calls the backend. At other ranks than 0, the backend does nothing.
            whole: If this is True, the ranks copy all weights, and otherwise only those that training changes.

        Raises:
            P2PNodeError: The node has failed at rank 0.
            SystemExit: The script was only run to describe itself, and has done so.
        """
        ranks, position = self._ranks, Position(State.STOPPED)
        if self._unread is not None:
            self.report(self._unread, now=True)
        with self.swapper.holding(None):
            try:
                with self._termination.waiting(), self.model.shards.opened():
                    position = work()
            except BaseException as error:
                self._stop_unless_finished()
                # The other ranks must hear of an error. A signal ends them by itself.
                if isinstance(error, Exception):
                    with suppress(RankEnded):
                        ranks.numbers(*position)
                raise
            while (shared := Position(*ranks.numbers(*position))).state in (State.SCORES, State.SHARDS):
                self.evaluator.follow(shared) if shared.state == State.SCORES else self.model.shards.serve()
        self.position = shared
        if shared.state == State.STOPPED:
            raise P2PNodeError(
                "the node of this site failed", remedy="see the error of rank 0", code="attach.failed-at-first-rank"
            )
        if shared.state == State.PROBED:
            raise SystemExit(EXIT_GOOD)
        balancing.share(ranks)
        if shared.written:
            ranks.tensors(self.model.everything if whole else self.model.changing)

    def _take_outcome(self, *, last: bool = False) -> None:
        """Records that the model has just received a round's common weights, and runs the checks that follow a round.

        Args:
            last: This is True if the block is ending, so that no copy of the final weights is needed to undo later
                steps.
        """
        self.swapper.note_outcome(final=self.position.state == State.FINISHED)
        self._validation.local_steps = self.position.local_steps
        self._stepped, self._advanced_at = False, time.monotonic()
        self.changes.note_outcome(final=self.position.state == State.FINISHED and not last)
        if self.position.state == State.FINISHED and not self._first_step:
            repeats.finals[self._home.path] = self.changes.outcome
        for check in self._checks:
            check.after_round()

    def _open_backend(self, restored_steps: int) -> Position:
        """Creates the real backend at rank 0, and returns a position that lets all ranks go on."""
        self.backend = self._make_backend(restored_steps) if self._ranks.leads else self.backend
        return Position(State.TRAINS, written=False)

    def _other(self, optimizer: Optimizer) -> None:
        """Runs the checks for an optimizer that is about to step, and is not the one whose steps are counted."""
        shards = self.model.shards
        # A check would reshard the model, and so free weights that the backward pass needs.
        if shards and hooks.in_backward():
            return
        # All ranks must reshard alike, and an optimizer without sharded weights may step at one rank alone.
        if shards and any(each in shards for each in held(optimizer)):
            shards.reshard()
        for check in self._checks if self.position.state == State.TRAINS else ():
            self._refusing(partial(check.other_step, optimizer))

    def _take_first_step(self, optimizers: Sequence[Optimizer]) -> None:
        """Runs the checks of the script's first optimizer step, so that a mistake is refused before a whole round has
        passed.

        It also repeats an evaluation that failed before the block had begun.
        """
        self._first_step = False
        if self.scaler is not None and not self.scaler_used:
            raise ConfigError(
                "the loop has not read the common statistics, by which an export scales the model's inputs",
                remedy=f"read {self.model.entry.network}.scaler in this process before the first step, and train on "
                "scaler(features); or create the network without --standardize",
                code="attach.scaler-unused",
            )
        for optimizer in optimizers:
            self.checked(optimizer)
        self.model.require_same_parameters()
        self.changes.moving_unsaved()  # With this look, the first round's end already shows a second change.
        with self.swapper.holding(None):
            if late := self.evaluator.catch_up():
                self.backend.hand_in(*late)

    def _refusing(self, work: Callable[[], None]) -> None:
        """Runs a check, and stops the node if the check raises `ConfigError`. The error is passed on.

        The node must stop because some loops catch errors and skip the failed batch. Such a loop would otherwise go on.
        """
        try:
            work()
        except ConfigError:
            self._stop_unless_finished()
            raise

    def _undo_step(self) -> None:
        """Returns the model to its final weights after an optimizer step that came when the network had finished.

        Raises:
            P2PNodeError: The node has stopped without finishing.
            ConfigError: The script trains another fold of a cross-validation in the finished network.
        """
        if self.position.state != State.FINISHED:
            self.require_running()
        with self._memories.moving():
            self.changes.undo()
        if (refusal := self._refusal) is not None:
            raise copy(refusal)  # One instance would collect the tracebacks of all steps that a loop retries.
        if self.inside and (not self.will_ask or time.monotonic() - self._advanced_at >= UNDONE_S):
            text = f"the network has finished its {self.position.rounds} rounds, so further optimizer steps are undone"
            remedy = f"{self.model.entry.stop_in_time}, or give the network more --steps"
            if self._resumed and not self.backend.global_step_read:
                text += ". Some or all of these rounds had ended before this start of the script"
                remedy = "after a restart, resume the script from its own checkpoint"
            self.backend.warn(Finding("attach.steps-undone", "note", text, remedy))

    def _stop_unless_finished(self) -> None:
        """Stops the node and marks the position as stopped, unless the network has already finished."""
        if self.position.state != State.FINISHED:
            self.position = self.position._replace(state=State.STOPPED)
            self.backend.stop()
