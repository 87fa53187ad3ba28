"""Lets a site train on while its round is exchanged. The built-in trainer and the user's loop both use this.

A site hands over its update at weights w, and takes the next round's steps from there. When the round's model θ
arrives, the site sets its progress p = now − w aside, and the model is at θ. The next round goes on from θ + p. Its
update is still a difference from θ, so the peers see nothing new, and each step is in exactly one update.

Returning to the old common model instead would make every update a round late, which the outer momentum amplifies.

Steps from w cost accuracy, even in long runs, if the sites are unlike or the learning rate is high. The built-in
trainer lessens the first cost by `drop_drift`. No site can see the second, so it overlaps only if the genesis asks.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final

import torch
from torch import Tensor

from p2pnode.errors import NonFinite
from p2pnode.training.devices import is_thread_safe
from p2pnode.training.host_copies import on_host
from p2pnode.training.parameters.transfers import Scaling, Transfers


class Phase(Enum):
    """Where a site's steps for the next round are."""

    LEVEL = "there are none; without overlap, this is the only phase"
    AHEAD = "they run, and θ is not here yet"
    OVERTAKEN = "they run on while the node hashes and saves θ, until it needs the model"
    HALTED = "they are set aside, and θ is not here yet"
    ASIDE = "they are set aside, and the model is at θ"


class Event(Enum):
    """What changes the phase."""

    HAND_OVER = "a round's steps end, and the next round's begin"
    ADOPT = "θ arrives"
    HALT = "the node needs the model"
    RESUME = "the next round takes the steps"
    DROP = "the steps do not count for it"


PHASES: Final[Mapping[Phase, Mapping[Event, Phase]]] = {
    Phase.LEVEL: {Event.HAND_OVER: Phase.AHEAD, Event.ADOPT: Phase.LEVEL, Event.DROP: Phase.LEVEL},
    Phase.AHEAD: {Event.ADOPT: Phase.OVERTAKEN, Event.HALT: Phase.HALTED, Event.DROP: Phase.LEVEL},
    Phase.OVERTAKEN: {Event.ADOPT: Phase.OVERTAKEN, Event.HALT: Phase.ASIDE},
    Phase.HALTED: {Event.ADOPT: Phase.ASIDE, Event.RESUME: Phase.LEVEL, Event.DROP: Phase.LEVEL},
    Phase.ASIDE: {Event.ADOPT: Phase.ASIDE, Event.RESUME: Phase.LEVEL, Event.DROP: Phase.LEVEL},
}

RUNNING: Final = tuple(phase for phase, events in PHASES.items() if Event.HALT in events)
"""The phases in which the live weights belong to the next round."""


@dataclass(frozen=True, slots=True)
class Overlap:
    """How far a site may run ahead.

    Args:
        steps: the most local steps before the model of the last round is there. They are fewer than those of a round.
        rounds: of the whole run.
    """

    steps: int
    rounds: int

    def follows(self, t: int) -> bool:
        """Whether there are steps to take during the exchange of round t."""
        return self.steps > 0 and t + 1 < self.rounds


NO_OVERLAP: Final = Overlap(steps=0, rounds=0)


class Progress:
    """A site's phase, and the one copy of the parameters that overlap needs. The copy holds first w, and then p.

    Methods with `live` parameters run between two steps, in one pass over them. Only one thread at a time makes events.

    Attributes:
        kept: the copy, on the parameters' devices.
        round: the round for which the steps are taken; None if they have failed.
        outcome: θ while the site is `OVERTAKEN`, else None.
    """

    def __init__(self) -> None:
        self.phase = Phase.LEVEL
        self.kept: list[Tensor] = []
        self.outcome: Tensor | None = None
        self.round: int | None = None
        self._transfers = Transfers()
        self._marked: list[Tensor] = []
        """These tensors hold w for `add_update`. They are `kept`, unless no second thread may read its device."""

    def _move(self, event: Event, outcome: Tensor | None = None) -> None:
        assert event in PHASES[self.phase], f"overlap: {event.name} in phase {self.phase.name}"
        self.phase = PHASES[self.phase][event]
        self.outcome = outcome if self.phase is Phase.OVERTAKEN else None

    def mark(self, live: Sequence[Tensor], t: int) -> None:
        """Round t ends at these weights, and the next one begins."""
        if [tensor.device for tensor in self.kept] != [tensor.device for tensor in live]:
            with torch.inference_mode(False):
                self.kept = [torch.empty_like(tensor) for tensor in live]
        for kept, tensor in zip(self.kept, live, strict=True):
            kept.copy_(tensor.detach())
        self._marked = self.kept if all(is_thread_safe(each.device) for each in self.kept) else on_host(self.kept)
        self._transfers.follow(self._marked)
        self.round = t + 1
        self._move(Event.HAND_OVER)

    def add_update(
        self, base: Tensor, into: Tensor, t: int, scaling: Scaling | None = None, parts: int | None = None
    ) -> None:
        """Add w − base to a vector, of the first `parts` tensors. Training may go on meanwhile, in another thread.

        Raises:
            NonFinite: if w has NaN or infinity. `into` is unchanged, and the steps from there fit no round.
        """
        try:
            self._transfers.add_difference(self._marked[:parts], base, into, t, scaling)
        except NonFinite:
            self.round = None
            raise
        finally:
            self._marked = []

    def adopt(self, outcome: Tensor) -> None:
        """θ has arrived. The caller writes it to the weights: now, or after `set_aside` if the steps still run."""
        self._move(Event.ADOPT, outcome)

    def set_aside(self, live: Sequence[Tensor]) -> None:
        """Keep p if the steps are `RUNNING`, before the caller overwrites the weights."""
        if self.phase in RUNNING:
            for kept, tensor in zip(self.kept, live, strict=True):
                torch.sub(tensor.detach().to(kept.device), kept, out=kept)
            self._move(Event.HALT)

    def fits(self, t: int) -> bool:
        """Whether p is set aside, and was made for round t."""
        return Event.RESUME in PHASES[self.phase] and t == self.round

    def put_back(self, live: Sequence[Tensor], t: int) -> bool:
        """Add p to the weights if it `fits`, and else drop it. Returns whether it fits."""
        if fits := self.fits(t):
            for kept, tensor in zip(self.kept, live, strict=True):
                tensor.detach().add_(kept.to(tensor.device))
            torch.clear_autocast_cache()
        self._move(Event.RESUME if fits else Event.DROP)
        return fits

    def drop(self) -> None:
        """Forget the steps since `mark`."""
        self._move(Event.DROP)
