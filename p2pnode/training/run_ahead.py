"""Takes the built-in trainer's first steps of the next round in a thread of their own; see `overlap`."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from threading import Event, get_ident

from torch import Tensor

from p2pnode.errors import Interrupted, NonFinite
from p2pnode.training.devices import stay_on
from p2pnode.training.flat_model import FlatModel
from p2pnode.training.overlap import Overlap, Progress
from p2pnode.user_code import describe_error


class RunAhead:
    """The node's worker makes all calls. It must leave the model alone from `hand_over` until `halt`.

    A step that fails is taken again in the worker's thread, which reports the failure if it recurs.

    Args:
        advance: takes a step, given its round, its place in that round, and the exchanged parameters at its start.
        warn: receives the reason if steps cannot run ahead.

    Attributes:
        began: whether the optimizer's live state belongs to the next round.
        awaits_model: true from `hand_over` until the trainer has the outcome of that round.
        outcome: that θ, while the steps still run. They end only when the node needs the model, so they go on while it
            hashes and saves the common state.
    """

    def __init__(
        self,
        overlap: Overlap,
        model: FlatModel,
        advance: Callable[[int, int, Tensor], None],
        warn: Callable[[str], None],
    ) -> None:
        self.began = self.awaits_model = False
        self.outcome: Tensor | None = None
        self._overlap, self._model, self._advance, self._warn = overlap, model, advance, warn
        self._live = [model.exchanged, model.personal]
        self._progress = Progress()
        self._thread = ThreadPoolExecutor(1, "training", initializer=stay_on, initargs=(model.vector.device,))
        self._running: Future[None] | None = None
        self._thread_id: int | None = None
        self._halted = Event()
        self._taken = 0
        self._failed = False

    @property
    def has_stepped(self) -> bool:
        """Whether steps may be running, of which the first is done. The optimizer's saved state then stands still."""
        return self._running is not None and self._taken > 0

    @property
    def is_caller(self) -> bool:
        """Whether one of the steps asks, as it does for a schedule that evaluates."""
        return get_ident() == self._thread_id

    def follows(self, t: int) -> bool:
        """Whether round t ends with `hand_over`."""
        return self._overlap.follows(t) and not self._failed

    def hand_over(self, t: int, base: Tensor, into: Tensor) -> None:
        """End round t at the live weights, which are finite. Add its update to a vector while the next steps run."""
        self._progress.mark(self._live, t)
        self.began, self.awaits_model, self._taken = True, True, 0
        self._halted.clear()
        self._running = self._thread.submit(self._train, t + 1)
        self._progress.add_update(base, into, t, parts=1)

    def halt(self) -> bool:
        """End the steps after the present one, and set them aside. Returns whether any were running."""
        if self._running is None:
            return False
        self._halted.set()
        error, self._running = self._running.exception(), None
        if error is not None and not isinstance(error, Interrupted):
            self._progress.drop()
            if not isinstance(error, NonFinite):
                self._failed = True
                self._warn(
                    "overlap: a local step failed in a thread of its own, so this site waits during each exchange: "
                    f"{describe_error(error)}. Remedy: let any thread read the data, as sqlite3 does with "
                    "check_same_thread=False"
                )
        self._progress.set_aside(self._live)
        return True

    def resume(self, t: int) -> int:
        """Begin round t at the live weights. Returns how many of its steps were taken ahead, and are now added."""
        self.began = False
        self._model.reattach()
        if not self._progress.put_back(self._live, t):
            return 0
        self._model.refresh()
        return self._taken

    def drop(self) -> None:
        """Forget the steps that were taken ahead."""
        self.halt()
        self._progress.drop()
        self.began, self.outcome = False, None

    def _train(self, t: int) -> None:
        self._thread_id = get_ident()
        while self._taken < self._overlap.steps and not self._halted.is_set():
            self._advance(t, self._taken, self._progress.kept[0])
            self._taken += 1
