"""The only section of an opening or closing round, in which the members agree on a result such as common scales."""

from collections.abc import Callable

import numpy as np

from p2pnode.node.rounds.replica import Payload
from p2pnode.node.rounds.replica_config import SiteOptions
from p2pnode.node.rounds.sections.section import AgreedRound, Arrays, Section
from p2pnode.protocols.header import Slot
from p2pnode.training.extra_round import ExtraRound


class ExtraRoundSection(Section):
    """Runs an `ExtraRound`, and keeps its result in the common state. The result is zeros until the round is over.

    Args:
        name: also the result's name in a checkpoint.
        kind: the kind of its round, as in `Plan.update_bytes`.
    """

    def __init__(self, name: str, kind: int, extra: ExtraRound, f: int, site: SiteOptions) -> None:
        self.name, self.lengths = name, {kind: extra.length}
        self._kind, self._extra, self._f, self._timed = kind, extra, f, site.timed
        self._result = np.zeros(extra.result_length, np.uint8)

    def write(self, slot: Slot, hurry: Callable[[], bool], out: Payload) -> None:
        with self._timed():
            out.data[:] = self._extra.propose()

    def receive(self, agreed: AgreedRound) -> None:
        parts = agreed.parts(self)
        result = self._extra.combine([parts[member].tobytes() for member in sorted(parts)], self._f)
        self._result[:] = np.frombuffer(result, np.uint8)

    def settle(self, slot: Slot) -> None:
        self._extra.apply(self._result.tobytes())

    def common_state(self) -> Arrays:
        return {self.name: self._result}

    def restore(self, saved: Arrays, position: Slot, *, same_network: bool) -> None:
        if self.name in saved and not self._is_over(position):
            saved[self.name] = np.zeros_like(self._result)  # Not every member has a previous network's result.

    def resume(self, position: Slot) -> None:
        if self._is_over(position):
            self._extra.apply(self._result.tobytes())

    def _is_over(self, position: Slot) -> bool:
        return position.exchange > self._kind
