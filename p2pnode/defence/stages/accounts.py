"""Turns the judges' opinions into factors on the members' weights, and records who was lowered.

An opinion is one byte for each member. Its six high bits count the steps by which the member's weight is to be lowered,
and its two low bits name the cause. All that follows from these bytes has the same bits at every node.
"""

from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import Literal, NamedTuple, get_args

import numpy as np
from blake3 import blake3

from p2pnode.aggregation.gradient_sizes import CODE_OF_ONE, CODES_PER_OCTAVE, SIZES, Codes, next_to_largest
from p2pnode.aggregation.reproducible import Array, total
from p2pnode.aggregation.weight_cap import weight_cap
from p2pnode.protocols.committee import honest_majority_quorum
from p2pnode.protocols.header import PeerId
from p2pnode.protocols.rounds.plan import ROUND_MEMBERS_MAX

Cause = Literal["length", "work", "sway", "drift"]

_CAUSE_BITS = 2

FACTOR_MIN = float(SIZES[CODE_OF_ONE - (255 >> _CAUSE_BITS)])
"""The factor of the harshest opinion."""

_UNIT = 2**40
"""`weight_cap` takes whole numbers, so it gets the weights in this many parts."""

_REPORTED_BELOW = 0.5
"""Honest sites often lose a little weight. The record has only the rounds whose verdict is below this."""

_ROWS = _CAUSE, _LOST, _ROUNDS, _LOST_IN_ALL, _OWNER = range(5)
"""The rows of the table. They hold the index of the last cause; the share of the weight that the last round took, the
number of rounds that took any, and the sum of these shares; and a number that stands for the member's name."""

_OWNER_BYTES = 6
"""A float64 holds so many bytes of a name's hash exactly."""


def opinions_of(factors: Array) -> Codes:
    """Returns each member's byte, from its factor for each cause, of shape (causes, members)."""
    steps = -CODES_PER_OCTAVE * np.log2(factors.min(axis=0).clip(FACTOR_MIN, 1))
    levels = np.rint(steps).astype(np.uint8) << _CAUSE_BITS
    opinions: Codes = np.where(levels, levels + factors.argmin(axis=0), 0).astype(np.uint8)
    return opinions


def factors_of(opinions: Codes) -> Array:
    """Returns the factors that these bytes stand for, on the scale of the gradient sizes."""
    factors: Array = SIZES.take(CODE_OF_ONE - (opinions >> _CAUSE_BITS)).astype(np.float64)
    return factors


def verdict(opinions: Mapping[PeerId, Codes]) -> Codes:
    """Returns the median opinion of each member. Among more than 2f opinions, it lies between two honest ones."""
    return next_to_largest(np.stack([*opinions.values()]), (len(opinions) - 1) // 2)


def lowered_prior(prior: Array, verdicts: Codes, f: int) -> Array:
    """Returns the weights in a plain mean after these verdicts. They add up to 1.

    The lowered members may be honest, and the Huber mean follows the others as they near a half of the weight. So the
    largest weights are cut until no f members weigh more than f among 2f+1 equal ones.
    """
    if not f or (factors := factors_of(verdicts)).min() == 1:
        return prior
    weights = np.ceil(prior * factors * _UNIT)
    cap = weight_cap([*map(int, weights)], f, Fraction(f, honest_majority_quorum(f)))
    weights = np.minimum(weights, cap)
    return weights / total(weights)


class Lowered(NamedTuple):
    """How the rule has lowered a member's weight in this run.

    Args:
        factor: the factor on its weight in the last round that it took part in, or 1 if that round is not recorded.
        rounds: the number of recorded rounds.
        mean: the mean factor of these rounds.
        cause: the measure that last lowered the member.
    """

    factor: float
    rounds: int
    mean: float
    cause: Cause


class Accounts:
    """The record of the rounds in which the verdicts have lowered each member much. The rule itself never reads it.

    Args:
        names: the members' names, in the order of their indices. A record follows its name through a change of the
            members. A network that never changes needs no names.

    Attributes:
        factors: each member's factor in its last round. They are no part of the state.
    """

    def __init__(self, names: Sequence[str] = ()) -> None:
        columns = max(ROUND_MEMBERS_MAX, len(names))  # Only `trimmed` can have more members.
        self._table = np.zeros((len(_ROWS), columns))
        self._owners, self.factors = np.zeros(columns), np.ones(columns)
        self._owners[: len(names)] = [int.from_bytes(blake3(name.encode()).digest(_OWNER_BYTES)) for name in names]

    @property
    def table(self) -> Array:
        """The whole state, with a column for each index that a member can have. It is zero in a new network.

        It keeps its size and its bytes when the members change; the next round sorts its columns anew.
        """
        return self._table

    def lowered(self) -> dict[int, Lowered]:
        """Returns the members that have any recorded round, by their indices."""
        rows = self._in_order()[[_LOST, _ROUNDS, _LOST_IN_ALL, _CAUSE]]
        return {
            member: Lowered(1 - lost, int(rounds), 1 - lost_in_all / rounds, get_args(Cause)[int(cause)])
            for member, (lost, rounds, lost_in_all, cause) in enumerate(rows.T.tolist())
            if rounds
        }

    def enter(self, members: Sequence[PeerId], factors: Array, verdicts: Codes) -> None:
        """Enters the factor that a round had on each of its members, and the verdict that has led to it."""
        self._table[:] = self._in_order()
        own, is_reported = self._table[:, members], (factors_of(verdicts) < _REPORTED_BELOW) & (factors < 1)
        own[_CAUSE] = np.where(is_reported, verdicts % 2**_CAUSE_BITS, own[_CAUSE])
        own[_LOST] = is_reported * (1 - factors)
        own[_ROUNDS] += is_reported
        own[_LOST_IN_ALL] += own[_LOST]
        self._table[:, members], self.factors[members] = own, factors

    def _in_order(self) -> Array:
        """Returns the table with the columns of the present members, in their order. A new member gets zeros."""
        if np.array_equal(self._table[_OWNER], self._owners):
            return self._table
        table, places = np.zeros_like(self._table), {owner: place for place, owner in enumerate(self._table[_OWNER])}
        for member, owner in enumerate(self._owners):
            if owner and owner in places:
                table[:, member] = self._table[:, places[owner]]
        table[_OWNER] = self._owners
        return table
