"""Acts on differences between the members' states: it reports miscalculations, and ends a node's run at a tie.

At a round's first tie, the node restarts from its last confirmed checkpoint, and so computes the round again. If the
members tie there once more, it fails. The tally remembers the tie, so a node whose second result is another than its
first knows that it has miscalculated.

The log can replay only the common state. So a tied node stores what it has trained for itself, such as personal layers,
running statistics and the optimizer's moments, and the next node takes that in place of the older checkpoint's.
"""

import asyncio
from collections.abc import Callable, Sequence

import torch

from p2pnode.config.site.home import Home
from p2pnode.errors import P2PNodeError, disk_errors
from p2pnode.node.events import Action, Event
from p2pnode.node.runtime.driver import Driver, DriverContext
from p2pnode.node.runtime.tally import Tie
from p2pnode.protocols.header import Slot
from p2pnode.protocols.rounds.effects import ApplyChoice, Outvoted, StateReady, Tied
from p2pnode.protocols.rounds.plan import TRAINING
from p2pnode.storage.checkpoint import Checkpoint, load_checkpoint, save_checkpoint
from p2pnode.system.files import exists

STAY_S = 3.0
"""A tied node keeps its links for so many seconds, so that all its peers learn its state and notice the tie too."""

_CHECK = "test this machine's memory and processor, and check that it runs the same release as its peers"


class DisputeDriver(Driver):
    """Performs `Outvoted` and `Tied`. It must be the first driver, because it also watches the others' jobs.

    Args:
        stop: ends the node's run in good order.

    Attributes:
        restarts: whether the run has ended so that a new node of the same home computes a round again.
    """

    def __init__(self, home: Home, context: DriverContext, stop: Callable[[], None]) -> None:
        self.restarts = False
        self._context, self._stop = context, stop
        self._tally = context.worker.tally
        self._network = context.core.party.network.hex()
        self._is_computing = self._is_tied = False
        self._own_file = home.rounds / f"own-{self._network}"
        self._own_step = self._restore_own_state()

    async def prepare(self, events: Sequence[Event]) -> None:
        for event in events if self._is_computing else ():
            if isinstance(event, StateReady):
                self._is_computing = False
                if self._has_tied_in(event.slot) and self._tally.tie != (tie := self._tie(event.slot, event.digest)):
                    self._tally.tie = tie
                    reason = self._count(f"computed {_named(event.slot)} twice, with different results")
                    self._context.log.warning("miscalculated", code="run.miscalculated", reason=reason)

    def perform(self, action: Action) -> bool:
        match action:
            case ApplyChoice():
                self._is_computing = self._tally.tie is not None
                return False
            case Outvoted(slot):
                reason = self._count(f"had another state than most of its peers after {_named(slot)}, and takes theirs")
                self._context.log.warning("state fetched", code="run.miscalculated", reason=reason)
            case Tied():
                self._is_tied = True
                self._context.threads.spawn(self._end(action))
            case _:
                return False
        return True

    def save_last_state(self, *, finished: bool) -> None:
        worker = self._context.worker
        if self._is_tied and worker.model_step and exists(self._own_file.parent):
            own = {name: tensor.numpy() for name, tensor in worker.trainer.local_state().items()}
            save_checkpoint(self._own_file, self._context.core.party.network, Checkpoint(worker.model_step, own))
        elif self._own_step is not None and worker.model_step >= self._own_step:
            with disk_errors(self._own_file):
                self._own_file.unlink(missing_ok=True)

    def _restore_own_state(self) -> int | None:
        """Gives the learner its own state of the last tie, if the checkpoint is older. Returns that state's step."""
        worker, own = self._context.worker, load_checkpoint(self._own_file, self._context.core.party.network)
        if own is not None and own.tensors and own.step > worker.model_step:
            arrays = own.tensors | {"model": worker.exchanged_model}
            worker.trainer.restore({name: torch.from_numpy(array) for name, array in arrays.items()})
        return None if own is None else own.step

    def _count(self, what: str) -> str:
        """Counts a miscalculation, and returns the reason for its warning."""
        self._context.status.record_miscalculation()
        return f"the node {what}. Remedy: {_CHECK}"

    async def _end(self, tied: Tied) -> None:
        error, is_first = self._error(tied), not self._has_tied_in(tied.slot)
        self._tally.tie = self._tie(tied.slot, tied.state)
        # A script cannot be restarted from here, and a restart does not change the initial weights.
        restarts = is_first and not tied.is_initial and not self._context.worker.trainer.scripted
        reason = f"{error.text}. The node computes it again" if restarts else str(error)
        self._context.log.warning("states differ", code=error.code, reason=reason)
        await asyncio.sleep(STAY_S)
        if not restarts:
            raise error
        self._stop()
        self.restarts = True

    def _error(self, tied: Tied) -> P2PNodeError:
        peers = ", ".join(self._context.names[peer] for peer in tied.others)
        if tied.is_initial:
            text = f"this node starts with other weights than {peers}, and too few members start alike"
            remedy = "create the network again with --start and a file of the initial weights"
        else:
            still = "still " * self._has_tied_in(tied.slot)
            text = (
                f"the states of this node and of {peers} {still}differ after {_named(tied.slot)}. "
                "No state has a majority, so it is unknown which is right"
            )
            remedy = (
                "start all sites again, so that they compute that round anew. If their states keep differing, compare "
                "their releases, and test their memory and processors. Then delete the faulty site's checkpoint, and "
                "start that site on a sound machine"
            )
        return P2PNodeError(text, code="run.states-differ", remedy=remedy)

    def _tie(self, slot: Slot, state: bytes) -> Tie:
        return Tie(self._network, slot.step, slot.exchange, state.hex())

    def _has_tied_in(self, slot: Slot) -> bool:
        return (tie := self._tally.tie) is not None and tie._replace(state="") == self._tie(slot, b"")


def _named(slot: Slot) -> str:
    """Returns words for the round whose result is the state of `slot`. Rounds count from 1."""
    if slot.exchange > TRAINING:
        return "the last round"
    return f"round {slot.step}" if slot.step else "the opening round"
