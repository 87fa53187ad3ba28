"""Decides when time calls for a checkpoint, whatever the number of steps."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from p2pnode.config.site.node_config import NodeConfig

_SLOW_STEP_S = 5.0
"""A supervisor may kill a node before a step of this length ends: Docker waits for 10 s."""

_TIME_SHARE_MAX = 0.1


class CheckpointTimer:
    """Calls for a checkpoint every `checkpoint_every_s`, and after each slow step if that costs little time.

    Args:
        replayed: whether a restart restores all of the later steps from the disk. Slow ones then need no checkpoint.
    """

    def __init__(
        self, config: NodeConfig, clock: Callable[[], float] = time.monotonic, *, replayed: bool = False
    ) -> None:
        self._replayed = replayed
        wanted = config.checkpoint_every or "checkpoint_every_s" in config.model_fields_set
        self._every_s = config.checkpoint_every_s if wanted else 0.0
        self._clock = clock
        self._saved_at = self._stepped_at = clock()
        self._cost_s = 0.0

    def step_ended(self) -> bool:
        """Note the end of a step, and return whether to save it."""
        now = self._clock()
        slow, self._stepped_at = now - self._stepped_at >= _SLOW_STEP_S, now
        unsaved_s = now - self._saved_at
        cheap = self._cost_s <= _TIME_SHARE_MAX * unsaved_s
        return self._every_s > 0 and (unsaved_s >= self._every_s or (slow and cheap and not self._replayed))

    @contextmanager
    def saving(self) -> Iterator[None]:
        began = self._clock()
        yield
        self._saved_at = self._stepped_at = self._clock()
        self._cost_s = self._saved_at - began
