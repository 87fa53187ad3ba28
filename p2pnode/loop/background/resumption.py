"""Tells a script's owner what the script has not resumed after a restart, or after rounds that the site has missed.

The node moves no scheduler and no loader. It sees whether an optimizer has a state, whether the script has read
`network.global_step`, and how the learning rate compares with the peers'.
"""

import math
from collections.abc import Callable, Sequence

from p2pnode.findings import Finding
from p2pnode.loop.entry_points import EntryPoint
from p2pnode.node.peer_rates import PeerRates
from p2pnode.training.optimizers.schedules import VANISHED

APART, ROUNDS_APART = 1.25, 2
"""A site gets a note if its rate and its peers' differ by this factor, in so many rounds in a row."""


def not_resumed(step: int, entry: EntryPoint, *, optimizer: bool, position: bool) -> Finding:
    """Returns the note for a script that starts after so many rounds, without its `optimizer`'s state or `position`."""
    texts, remedies = [], []
    if position:
        texts.append("its schedule and the order of its batches begin again, unless the script has advanced them")
        remedies.append(entry.resume)
    if optimizer:
        texts.append("the optimizer's state starts afresh")
        remedies.append("to keep the optimizer's moments, load the 'state' of its checkpoint, but not its rates")
    text = f"the model continues after round {step}, but {', and '.join(texts)}"
    return Finding("attach.optimizer-not-resumed", "note", text, "; ".join(remedies))


class RateWatch:
    """States a script's learning rate in each round, and compares it with the peers' once the site has missed one.

    A restart counts as a missed round. The watch warns once for each absence, and sites that were never absent may have
    any schedules.

    Attributes:
        peers: the statements in the present network; None if its members state no rates.
    """

    def __init__(self, entry: EntryPoint, warn: Callable[[Finding], None]) -> None:
        self._entry, self._warn = entry, warn
        self.peers: PeerRates | None = None
        self._ended: tuple[int, float, float] | None = None
        """The last round that the site has ended, with its rate and its initial rate."""
        self._expected = self._rounds_apart = 0
        self._was_absent = False

    def end_round(self, step: int, rates: Sequence[tuple[float, float]]) -> None:
        """Takes each group's rate in the last step of a round, with its initial one. The highest rate counts."""
        rate, initial = max(rates, default=(0.0, 0.0))
        if (peers := self.peers) is not None and 0 <= rate < math.inf and 0 < initial < math.inf:
            self._ended = step, rate, initial
            peers.state(step, rate / initial)

    def begin_round(self, step: int, *, follows_step: bool = False) -> None:
        """Notes that the site has the model of so many rounds. The peers' statements on the last one have arrived.

        A script that `follows_step` has resumed once its rate agrees. Any other may show its lag only at a later decay.
        """
        self._was_absent |= step > self._expected
        self._expected, ended, self._ended = step + 1, self._ended, None
        if ended is None or (peers := self.peers) is None or not self._was_absent:
            return
        last, rate, initial = ended
        if (usual := peers.usual(last, rate / initial)) is None:
            return
        lower, higher = sorted((rate, usual * initial))
        is_apart = higher > APART * lower and higher > VANISHED * initial
        self._rounds_apart = self._rounds_apart + 1 if is_apart else 0
        self._was_absent = is_apart or not follows_step
        if self._rounds_apart == ROUNDS_APART:
            self._was_absent, self._rounds_apart = False, 0
            self._warn(_rate_differs(last + 1, rate, usual * initial, self._entry))


def _rate_differs(step: int, rate: float, usual: float, entry: EntryPoint) -> Finding:
    times = f", {float(f'{rate / usual:.2g}'):,g} times as much" if usual else ""
    return Finding(
        "attach.rate-differs",
        "note",
        f"this site has restarted or missed rounds, and its schedule is not where its peers' are. In round {step}, "
        f"theirs would give it a learning rate of {usual:.3g}, and it has {rate:.3g}{times}",
        f"{entry.resume}. If it does so, check that no checkpoint restores an old rate. None if the sites' schedules "
        "differ on purpose",
    )
