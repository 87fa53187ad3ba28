"""The account of work, which limits how far one member moves the model over any stretch of a run.

Clipping limits the pull of each round, but not the sum of these pulls. Where the loss is flat, nobody pulls back, so a
steady attacker would move the model without end. An honest site pulls steadily too, but its loss has a floor. So the
model does not keep moving its way, and it does only a limited amount of *work*: force times distance.

For windows from a few rounds to the whole run, a node keeps the mean of each member's pulls, and the mean of the
aggregates, which is the *way* that the model has come. Work is the product of these two means. A mean of each round's
product would need no vectors, but would miss an attacker that always pulls at a right angle to the way.

In `consensus`, each node's `Judge` has its own secret `Sketch`, so their numbers differ a little. They state them as
*opinions*, and only the `verdict` on these is common to all nodes. `Accounts` lowers the standings by it. `leaving_out`
has the judge of `trimmed`.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.aggregation.gradient_sizes import Codes, next_to_largest
from p2pnode.aggregation.reproducible import Array
from p2pnode.arrays.vectors import Vector
from p2pnode.defence.stages.running_means import add_to_means
from p2pnode.defence.stages.sketch import Sketch, width_of
from p2pnode.defence.updates import Pulls
from p2pnode.protocols.header import PeerId
from p2pnode.updates.kernels import padded

WINDOWS, WINDOW_MIN = 4, 5
"""The windows grow with the run, in equal ratios from so many rounds to all rounds so far."""

LEAD, SIZED_LEAD, LEAD_MAX = 0.3, 0.4, 0.6
"""Beyond the usual work, f members together may cause this share of the way.

Under SGD, an honest pull fades as the site's loss falls. Under Adam it keeps its length, so a round with gradient sizes
allows the second share. A member that weighs more than its peers gets more in proportion, up to the third.
"""

SPREAD_ROOM = 0.5
"""For each of the f members beyond the first, the limit grows by this share of the range of the usual accounts.

Among many unlike sites, the f largest honest accounts would else add up to more than the lead.
"""

MARGIN = 0.4
"""In each window, a member may also pull along the way for so many rounds, as hard as is usual.

That covers the jitter of short windows. It must not grow with the window: a fixed share of each round's pull lets an
attacker creep without end.
"""

REST, FLAT_LENGTH_MIN = 0.06, 1000
"""A model is *at rest* while its shortest way is below this share of a usual pull.

One of fewer parameters has hardly any flat directions, and always counts as that.
"""

REST_MARGIN = 4.0
"""Unlike sites keep pulling at a model that is at rest. By chance, such a pull has a part along the last of the way.

So among d numbers, a member may then pull that way by this number divided by √d, as a share of a usual pull.
"""

WORK_MAX = 128.0
"""No clipped pull is so many radii long. Among equal updates the radius is 0, so a rounding error could be."""

OPINION_STEP = 1 / 32
"""An opinion is one byte b. It says that a member's account is 1 + b times this of its limit, or less if b is 0."""

_SAVED = "judge."

_SMALLEST = np.finfo(np.float32).tiny


def verdict(opinions: Mapping[PeerId, Codes], f: int) -> Array:
    """Returns how many times each member has used up its limit, by the (f+1)-th harshest of these opinions.

    Among 2f+1 opinions, that one lies between two honest ones. A new judge states zeros, and so accuses nobody.
    """
    return 1 + OPINION_STEP * next_to_largest(np.stack([*opinions.values()]), f).astype(np.float64)


def judge_bytes(length: int, members: int) -> int:
    """Returns the memory of a node's sketches, for a model of `length` parameters."""
    return 4 * WINDOWS * (members + 1) * width_of(length)


class WorkAccounts:
    """One node's accounts of the work of all members. A member that misses a round has no pull in it.

    Args:
        length: the number of the model's parameters.
        width: the numbers that stand for one vector.
        names: the members' names, in the order of their indices.
    """

    def __init__(self, length: int, width: int, names: Sequence[str]) -> None:
        self._names = names
        self._is_small = length < FLAT_LENGTH_MIN
        self._chance = REST_MARGIN / math.sqrt(max(1, min(length, width)))
        self._rounds = np.zeros(1)
        self._radii = np.zeros(WINDOWS)
        self._means = np.zeros((1 + len(names), WINDOWS, padded(width)), np.float32)
        """The way of each window, and then each member's mean pulls."""
        self._accounts = np.zeros((len(names), WINDOWS))
        self._excesses = np.zeros((len(names), WINDOWS))

    @property
    def excesses(self) -> Array:
        """Each account as a multiple of its limit, of shape (members, windows)."""
        return self._excesses

    @property
    def ways(self) -> NDArray[np.float32]:
        """The numbers that stand for each window's way."""
        ways: Vector = self._means[0]
        return ways

    def state(self) -> dict[str, NDArray[np.uint8]]:
        """Returns views of the whole state as bytes, by their names in a checkpoint.

        A member's accounts are listed under its name, so that they follow it through a change of the members.
        """
        return {_SAVED + name: array.reshape(-1).view(np.uint8) for name, array in self._arrays().items()}

    def restore(self, saved: Mapping[str, NDArray[Any]]) -> None:
        """Continues from a checkpoint's arrays. A new member has none, and a rule of another kind has other sizes."""
        own = self.state()
        known = own.keys() & saved.keys()
        if all(saved[name].shape == own[name].shape for name in known):
            for name in known:
                own[name][:] = saved[name]

    def _arrays(self) -> dict[str, NDArray[Any]]:
        arrays: dict[str, NDArray[Any]] = {"rounds": self._rounds, "radii": self._radii, "ways": self._means[0]}
        for member, name in enumerate(self._names):
            arrays[f"pulls.{name}"] = self._means[1 + member]
            arrays[f"accounts.{name}"] = self._accounts[member]
            arrays[f"excesses.{name}"] = self._excesses[member]
        return arrays

    def _accused(self) -> Array:
        """Returns each member's largest excess, or zeros until the shortest window is full."""
        accused: Array = self._excesses.max(axis=1) * (self._rounds >= WINDOW_MIN)
        return accused

    def _enter(self, members: Sequence[PeerId], f: int, pulls: Vector, way: Vector, leads: Array) -> None:
        """Enters the pulls of these members, and the model's move. A pull that alone moves the model is that long.

        `leads` has one for each window, or a row for each of the members.
        """
        self._rounds += 1
        windows = self._windows()
        self._radii += (np.sort(_lengths(pulls))[-1 - f] - self._radii) / windows
        new = np.zeros_like(self._means[:, 0])
        new[0, : len(way)], new[np.add(members, 1), : len(way)] = way, pulls
        self._judge([*members], f, leads, windows, *add_to_means(self._means, new, windows))

    def _windows(self) -> Array:
        longest = float(self._rounds[0])
        shortest = min(WINDOW_MIN, longest)
        return shortest * (longest / shortest) ** (np.arange(WINDOWS) / (WINDOWS - 1))

    def _judge(
        self, members: list[PeerId], f: int, leads: Array, windows: Array, products: Array, lengths: Array
    ) -> None:
        """Changes the accounts, and compares those of the round's members with their limits. The unit is the radius.

        `products` and `lengths` are those of the way, and then of each member's mean pull; see `add_to_means`.
        """
        ways, radii = lengths[0], np.maximum(self._radii, _SMALLEST)
        work = products[1:] / np.maximum(ways, _SMALLEST)
        # The model jitters between unlike sites, so their work changes its sign often. This second mean evens that out.
        self._accounts += ((work / radii).clip(-WORK_MAX, WORK_MAX) - self._accounts) / (1 + windows / 2)

        accounts, ordered = self._accounts[members], np.sort(self._accounts[members], axis=0)
        usual = np.maximum(ordered[-1 - f], 0)
        is_at_rest = self._is_small or ways[0] < REST * radii[0]
        margin = np.maximum(MARGIN / windows, self._chance * is_at_rest) * np.sort(lengths[1:][members], axis=0)[-1 - f]
        spread = SPREAD_ROOM * (f - 1) * (ordered[-1 - f] - ordered[f])
        limits = usual + spread + (leads * ways + margin) / radii

        # Colluders share one lead. The largest of them is charged with the lead of all, and the others in proportion.
        beyond = np.maximum(accounts - usual, 0)
        shared = beyond * (beyond.sum(axis=0) / np.maximum(beyond.max(axis=0), _SMALLEST))
        self._excesses[members] = (np.minimum(accounts, usual) + shared) / np.maximum(limits, _SMALLEST)


class Judge(WorkAccounts):
    """Keeps the accounts in `consensus`.

    Args:
        secret: the key of the `Sketch`. Without one, the judge keeps whole vectors, as an attacker can afford to.
    """

    def __init__(self, length: int, names: Sequence[str], secret: bytes | None) -> None:
        self._sketch = Sketch(length, secret)
        super().__init__(length, self._sketch.width, names)

    def opinions(self) -> Codes:
        """Returns one byte for each member, by the window in which it is farthest beyond its limit."""
        steps = np.rint((self._accused() - 1) / OPINION_STEP)
        codes: Codes = np.clip(steps, 0, np.iinfo(np.uint8).max).astype(np.uint8)
        return codes

    def enter(self, pulls: Pulls) -> None:
        """Enters a round, and changes the opinions."""
        updates = pulls.updates
        q, f, rows = len(updates.members), updates.f, self._sketch.of(updates)
        aggregate = np.einsum("m,mb->b", pulls.weights.astype(np.float32), rows)
        # A pull counts by the member's weight against that of the others.
        odds = updates.prior / (1 - updates.prior) * (q - 1)
        rows -= aggregate
        rows *= (pulls.kept * odds / (q - f)).astype(np.float32)[:, None]
        lead = LEAD if updates.sizes is None else SIZED_LEAD
        self._enter(updates.members, f, rows, aggregate, np.minimum(lead * np.maximum(odds, 1), LEAD_MAX)[:, None])


def without_judge(saved: Mapping[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
    """Returns a checkpoint's other arrays. A network with f = 0 has no judge, but may continue one that had."""
    return {name: array for name, array in saved.items() if not name.startswith(_SAVED)}


def _lengths(rows: Vector) -> Array:
    lengths: Array = np.sqrt(np.einsum("...b,...b->...", rows, rows, dtype=np.float64))
    return lengths
