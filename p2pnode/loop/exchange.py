"""The story of a `with` block: take the network's weights, count steps, exchange after each round, take the last."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from copy import copy
from functools import partial
from typing import NamedTuple

from torch.optim import Optimizer

from p2pnode.config.site.home import Home
from p2pnode.errors import EXIT_GOOD, ConfigError, P2PNodeError
from p2pnode.extensions.user_code import script_line
from p2pnode.findings import Finding
from p2pnode.loop import balancing, hooks
from p2pnode.loop.checks import CHECKS, repeats
from p2pnode.loop.distributed.ranks import RankEnded, Ranks
from p2pnode.loop.evaluation import Evaluate, Evaluator
from p2pnode.loop.guesses import copies
from p2pnode.loop.guesses.unfreezing import Unfreeze, thawed
from p2pnode.loop.guesses.validation import ValidationDetector
from p2pnode.loop.signals import Termination
from p2pnode.loop.site import Backend, Position, State
from p2pnode.loop.steps import Attached, Steps, checked, held
from p2pnode.loop.weights.changes import ChangeDetector
from p2pnode.loop.weights.live_model import LiveModel, checksum
from p2pnode.loop.weights.swapping import WeightSwapper
from p2pnode.sitedata.statistics import Scaler

UNDONE_S = 10.0
"""Time in which a loop may complete its epoch after the last round without a warning. A stream never ends."""


class Options(NamedTuple):
    """The arguments of `attach` that shape the block."""

    evaluate: Evaluate | None
    unfreeze: Unfreeze
    copied: copies.Copies
    show_common: bool


class Exchange:
    """All ranks run it alike. Only rank 0 has the site; the others take its position and its weights.

    Attributes:
        will_ask: whether the loop was last told to go on. It may then complete its epoch without a warning.
    """

    def __init__(
        self, model: LiveModel, attached: Attached, home: Home, make_backend: Callable[[], Backend], options: Options
    ) -> None:
        self.model, self.attached, self._home, self._options = model, attached, home, options
        self.backend, self._make_backend, self._termination = Backend(), make_backend, Termination()
        self.position, self.swapper = (
            Position(State.STOPPED),
            WeightSwapper(model, lambda: self.backend, keeps=options.show_common),
        )
        self.scaler: Scaler | None = None
        self.inside = self.will_ask = self.scaler_used = self._stepped = False
        self._first_step, self._advanced_at = True, 0.0
        self._refusal: ConfigError | None = None

    def enter(self) -> None:
        """Start the node, give the model the network's weights, and follow the script's steps."""
        model, options, home = self.model, self._options, self._home
        with ExitStack() as cleanup:
            self._ranks = ranks = cleanup.enter_context(closing(Ranks(model.entry)))
            model.shards.connect(ranks)
            cleanup.callback(self._termination.close)
            cleanup.callback(self._stop_unless_finished)
            with thawed(model, options.unfreeze, home, ranks):
                self._advance(self._open_backend)
                backend, brought = self.backend, checksum(model.exchanged)
                self.evaluator = Evaluator(options.evaluate, model, ranks, backend.warn)
                with copies.following(model.module, options.copied, home, backend, ranks, model.entry):
                    self._advance(partial(backend.start, self.evaluator.lead if options.evaluate else None), whole=True)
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
            steps = Steps(
                model.module, self.attached, self.swapper.hide, self.step, self._other, self._validation.averaging
            )
            for following in (balancing.attached(), self._validation.following(), hooks.on_optimizers(steps)):
                cleanup.enter_context(following)
            self._cleanup, self.inside, self.evaluator.entered = cleanup.pop_all(), True, True

    def step(self, optimizers: Sequence[Optimizer]) -> None:
        """Count an optimizer step, and exchange the model if it ends a round."""
        if self.position.state != State.TRAINS:
            return self._undo_step()
        self.swapper.hide()
        self.model.shards.reshard()
        self._validation.note_step()
        self.model.require_even_ranks()
        if self._first_step:
            self._refusing(partial(self._take_first_step, optimizers))
        [due] = self._ranks.numbers(self.backend.count_step())
        self._stepped = True
        if due:
            plain = [self.checked(each) for each in optimizers]  # they may have new groups
            for check in self._checks:
                check.before_round(plain)
            self._advance(partial(self.backend.exchange, trains=True))
            if self.position.stepped:
                self._validation.note_step(0)
            else:
                self._take_outcome()
        return None

    def checked(self, optimizer: object) -> Optimizer:
        """As `steps.checked`, for this model."""
        return checked(optimizer, self.model.module, self.model.entry)

    def leave(self, *, failed: bool) -> None:
        """Wait for the last round, and give the model the final weights. After an error, only stop the node."""
        self.inside = False
        with self._cleanup:
            self.swapper.hide(trains=False)
            if not failed and not self._stepped and self.changes.changed:
                entry = self.model.entry
                text = "the script changed the weights after its last counted step, and the final model replaces them"
                remedy = f"load or constrain weights after {entry.end}; {entry.count_steps}"
                self.backend.warn(Finding("attach.late-changes-replaced", "note", text, remedy))
            if self.position.state == State.FINISHED:
                self.changes.undo(last=True)
            elif not failed:
                self.require_running()
                self._advance(partial(self.backend.exchange, trains=False))
                self._take_outcome(last=True)

    @contextmanager
    def common_model(self) -> Iterator[None]:
        if self.position.state != State.FINISHED:
            self.swapper.keep()
        with self._validation.following(explicit=True), self.swapper.holding(script_line()):
            yield

    def require_running(self) -> None:
        if self.position.state != State.TRAINS:
            raise P2PNodeError(
                "the node does not run, so this model is not the network's",
                remedy=self.model.entry.stay_inside,
                code="attach.node-not-running",
            )

    def _advance(self, work: Callable[[], Position], *, whole: bool = False) -> None:
        """Let rank 0 do this work. All ranks take its position and its model, the `whole` or what rounds change."""
        ranks, position = self._ranks, Position(State.STOPPED)
        with self.swapper.holding(None):
            try:
                with self._termination.waiting(), self.model.shards.opened():
                    position = work()
            except BaseException as error:
                self._stop_unless_finished()
                if isinstance(error, Exception):  # a signal ends the other ranks, too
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
        self.swapper.note_outcome(final=self.position.state == State.FINISHED)
        self._validation.local_steps = self.position.local_steps
        self._stepped, self._advanced_at = False, time.monotonic()
        self.changes.note_outcome(final=self.position.state == State.FINISHED and not last)
        if self.position.state == State.FINISHED and not self._first_step:
            repeats.finals[self._home.path] = self.changes.outcome
        for check in self._checks:
            check.after_round()

    def _open_backend(self) -> Position:
        self.backend = self._make_backend() if self._ranks.leads else self.backend
        return Position(State.TRAINS, written=False)

    def _other(self, optimizer: Optimizer) -> None:
        shards = self.model.shards
        if shards and hooks.in_backward():  # a look at the model would free what that pass needs
            return
        if shards and any(each in shards for each in held(optimizer)):  # any other may step at one rank alone
            shards.reshard()
        for check in self._checks if self.position.state == State.TRAINS else ():
            self._refusing(partial(check.other_step, optimizer))

    def _take_first_step(self, optimizers: Sequence[Optimizer]) -> None:
        """Refuse now what the end of the round would refuse."""
        self._first_step = False
        if self.scaler is not None and not self.scaler_used:
            remedy = f"train on {self.model.entry.network}.scaler(features)"
            self.backend.warn(Finding("attach.scaler-unused", "note", "the loop ignores the common statistics", remedy))
        for optimizer in optimizers:
            self.checked(optimizer)
        self.model.require_same_parameters()
        with self.swapper.holding(None):
            if late := self.evaluator.catch_up():
                self.backend.hand_in(*late)

    def _refusing(self, work: Callable[[], None]) -> None:
        """A refusal stops the node, so that a loop that skips failed batches ends, too."""
        try:
            work()
        except ConfigError:
            self._stop_unless_finished()
            raise

    def _undo_step(self) -> None:
        if self.position.state != State.FINISHED:
            self.require_running()
        self.changes.undo()
        if (refusal := self._refusal) is not None:
            raise copy(refusal)  # One instance would collect the tracebacks of all steps that a loop retries.
        if self.inside and (not self.will_ask or time.monotonic() - self._advanced_at >= UNDONE_S):
            text = f"the network has finished its {self.position.rounds} rounds, so further optimizer steps are undone"
            remedy = f"{self.model.entry.stop_in_time}, or give the network more --steps"
            self.backend.warn(Finding("attach.steps-undone", "note", text, remedy))

    def _stop_unless_finished(self) -> None:
        if self.position.state != State.FINISHED:
            self.position = self.position._replace(state=State.STOPPED)
            self.backend.stop()
