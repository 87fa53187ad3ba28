"""Takes the built-in trainer's first steps of the next round in a thread of their own; see `overlap`."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager
from threading import Event, get_ident

from torch import Tensor

from p2pnode.errors import Interrupted, NonFinite
from p2pnode.extensions.user_code import describe_error
from p2pnode.training.devices import stay_on
from p2pnode.training.overlap import NO_OVERLAP, RUNNING, Overlap, Progress
from p2pnode.training.parameters.flat_model import FlatModel
from p2pnode.training.parameters.transfers import Scaling

_PARTS = 8
"""θ goes to the device in so many parts."""


def drop_drift(progress: Tensor, drift: Tensor) -> None:
    """Removes from `progress` its component along a site's `drift` w − θ, if that is positive, and at most that drift.

    On unlike data, steps from w go on where the aggregate has just refused to go. The result is never longer than
    `progress`, and keeps its zeros, which are the frozen weights. `drift` is overwritten.
    """
    drift.masked_fill_(progress == 0, 0)
    share = (progress.dot(drift) / drift.dot(drift)).nan_to_num_(0).clamp_(0, 1)
    progress.sub_(drift.mul_(share))


class RunAhead(Progress):
    """The node's worker makes all calls. It must leave the model alone from `hand_over` until `halt`.

    A step that fails is taken again in the worker's thread, which reports the failure if it recurs.

    Args:
        advance: takes a step, given its round, its place in that round, and the exchanged parameters at its start.
        steps_of: returns the context that surrounds the steps of a round. At its end they are known to be finite.
        warn: receives the reason if steps cannot run ahead.
    """

    def __init__(
        self,
        overlap: Overlap,
        model: FlatModel,
        advance: Callable[[int, int, Tensor], None],
        steps_of: Callable[[int], AbstractContextManager[None]],
        warn: Callable[[str], None],
    ) -> None:
        super().__init__()
        self.overlap, self._model, self._advance, self._warn = overlap, model, advance, warn
        self._steps_of = steps_of
        self._live = [model.exchanged, model.personal]
        self._thread = ThreadPoolExecutor(1, "training", initializer=stay_on, initargs=(model.vector.device,))
        self._running: Future[None] | None = None
        self._thread_id: int | None = None
        self._halted = Event()
        self._pruned: list[tuple[Tensor, Tensor]] = []
        """Masks of the live weights that the steps have set to zero. θ plus their progress would not be zero."""
        self.taken = 0
        """Steps since `hand_over`. After the first, the optimizer's saved state stands still."""

    @property
    def is_caller(self) -> bool:
        """Whether one of the steps asks, as it does for a schedule that evaluates."""
        return get_ident() == self._thread_id

    def hand_over(self, t: int, base: Tensor, into: Tensor, scaling: Scaling | None = None) -> None:
        """End round t at the live weights, which are finite. Add its update to a vector while the next steps run."""
        self.mark(self._live, t)
        self.taken = 0
        self._halted.clear()
        self._running = self._thread.submit(self._train, t + 1)
        self.add_update(base, into, t, scaling, parts=1)

    def halt(self) -> None:
        """End the steps after the present one, and set them aside. The caller must then overwrite the live weights."""
        self._halted.set()
        error, self._running = None if self._running is None else self._running.exception(), None
        if error is not None and not isinstance(error, Interrupted):
            self.round = None
            if not isinstance(error, NonFinite):
                self.overlap = NO_OVERLAP
                self._warn(
                    "overlap: a local step failed in a thread of its own, so this site waits during each exchange: "
                    f"{describe_error(error)}. Remedy: let any thread read the data, as sqlite3 does with "
                    "check_same_thread=False"
                )
        if self.phase in RUNNING:
            marked = ((now, (now == 0) & (before != 0)) for now, before in zip(self._live, self.kept, strict=True))
            self._pruned = [(weights, zeros) for weights, zeros in marked if zeros.any()]
        outcome = self.outcome
        self.set_aside(self._live)
        if outcome is not None:
            drift = self._live[0].detach().sub_(self.kept[0])  # Another vector might not fit on the device.
            for part, common in zip(drift.chunk(_PARTS), outcome.chunk(_PARTS), strict=True):
                part.sub_(common.to(part.device))
            drop_drift(self.kept[0], drift)

    def resume(self, t: int) -> int:
        """Begin round t at the live weights. Returns how many of its steps were taken ahead, and are now added."""
        self._model.reattach()
        pruned, self._pruned = self._pruned, []
        if not self.put_back(self._live, t):
            return 0
        for weights, zeros in pruned:
            weights.masked_fill_(zeros, 0)
        self._model.refresh()
        return self.taken

    def _train(self, t: int) -> None:
        self._thread_id = get_ident()
        with self._steps_of(t):
            while self.taken < self.overlap.steps and not self._halted.is_set():
                self._advance(t, self.taken, self.kept[0])
                self.taken += 1
