"""The memory of the rule: it lowers the weights of members that keep doing harm.

A member's *pull* is its update minus the round's aggregate, clipped to the radius of the Huber mean, in units of that
radius. The Huber mean must leave room for honest noise, which points somewhere new in each round. An attacker aims all
of that room. So each member has four accounts:

- Its *sway* is the running mean of the size of its pull along the aggregate. An attacker that cancels or steers the
  aggregate has much.
- Its *setback* is that of its pull against the outer momentum. An attacker that undoes earlier progress has much.
- Its *winning* is that of its pull along that momentum, in the norm of the gradient sizes. An honest pull fades when
  the model follows it, but that of an attacker which raises a loss does not.
- Its *work* is its share of the way that the model has come. Each node keeps that account by itself; see `work`.

All compare a pull with the way that the model really takes. They do not ask how long a member's pulls add up to be,
or whether its peers undo them. By those measures, a site that alone has a class looks worse than most attackers. So an
attacker that only holds the model in a worse place, as such a site holds it in a better one, keeps its weight.

All numbers here follow from the inner products that the clipping needs anyway, and from the nodes' opinions, in a fixed
order of operations. They have the same bits at every node, and need no memory that grows with the model.
"""

import math
from collections.abc import Callable, Sequence
from typing import Literal, NamedTuple, TypeAlias, get_args

import numpy as np
from blake3 import blake3

from p2pnode.aggregation.reproducible import Array, clipping, distances_from, total
from p2pnode.defence.stages.winning import winning
from p2pnode.defence.updates import Updates
from p2pnode.protocols.committee import honest_majority_quorum
from p2pnode.protocols.rounds.plan import ROUND_MEMBERS_MAX

Cause: TypeAlias = Literal["sway", "setback", "winning", "work"]

Weigh: TypeAlias = Callable[[Array, Array], Array]
"""Returns the weights of a robust mean, from the weights in a plain mean and the factors that lower them."""

SWAY_DECAY, SETBACK_DECAY, WINNING_DECAY = 0.8, 0.95, 0.8
"""The share of each account that a round keeps.

A site with classes of its own opposes the momentum for some rounds, while its peers unlearn these classes. The setback
changes slowly enough to outlast that.
"""

OWN_SWAY = 0.7
"""A member's sway may exceed the usual ones by this share of the aggregate's length.

A slow site sends a short update, whose pull is nearly the whole aggregate, turned round.
"""

OWN_WINNING = 0.15
"""A member's winning may exceed the usual ones by so much. A site with most samples of a class wins for a while."""

CHANCE = 2.0
"""Among d parameters, a pull has about 1/√d of its length along any direction. Each account has room for so many times
that, so the members of a model with a few parameters are never suspect."""

SHARED_SWAY, SHARED_SETBACK, SHARED_WINNING = 0.03, 0.07, 0.07
"""All members that are beyond their own limits share this further room, so colluders cannot each use it."""

RECOVERY = 1.05
"""The factor by which a member's standing may grow in a round. It falls faster, so bursts gain nothing."""

WORK_FALL = 0.8
"""The least share of its standing that a member keeps in a round, whatever its work is.

In a tug of war, a slightly lower weight already turns the model round. A deep fall would hand the model to the other
side, which may be the attacker.
"""

STANDING_MIN = 0.002
"""The lowest standing. A member that stays within its limits recovers from it in 128 rounds."""

HEAVIEST_MAX = 0.4
"""The most that any f members may weigh together after weights were lowered, unless f of 2f+1 equal ones weigh more.

The lowered members may be honest, and the Huber mean follows the others as they near a half of the weight.
"""

_ROWS = _SWAY, _SETBACK, _LENGTH, _DEBT, _CAUSE, _LOST, _ROUNDS, _LOST_IN_ALL, _OWNER, _WINNING = range(10)
"""The rows of the table. They hold two accounts, and the running mean of the aggregate's length; 1 minus the
standing, and the index of its cause; the share of the weight that the last round took, the number of rounds
that took any, and the sum of these shares; a number that stands for the member's name; and the winning."""

_DECAYS = np.array([[SWAY_DECAY], [SETBACK_DECAY], [SWAY_DECAY]])

RAISE = 1.05
"""The step by which the lowest factors are raised, or the largest weights cut, until they meet `HEAVIEST_MAX`."""

_OWNER_BYTES = 6
"""A float64 holds so many bytes of a name's hash exactly."""


class Lowered(NamedTuple):
    """How the accounts have lowered a member's weight in this run.

    Args:
        factor: the factor on its weight in the last round that it took part in.
        rounds: the number of rounds in which the factor was below 1.
        mean: the mean factor of these rounds.
        cause: the account that last lowered the member's standing.
    """

    factor: float
    rounds: int
    mean: float
    cause: Cause


class Accounts:
    """The accounts of all members, and their standings. A member's own change only in rounds that aggregate its update.

    A standing is 1 until an account exceeds its limit. The f lowest standings of a round become factors on the weights.

    Args:
        length: the number of the model's parameters.
        names: the members' names, in the order of their indices. An account follows its name through a change of the
            members. A network that never changes needs no names.
    """

    def __init__(self, length: int, names: Sequence[str] = ()) -> None:
        self._table = np.zeros((len(_ROWS), ROUND_MEMBERS_MAX))
        self._chance = CHANCE / math.sqrt(max(1, length))
        self._owners = np.zeros(ROUND_MEMBERS_MAX)
        self._owners[: len(names)] = [int.from_bytes(blake3(name.encode()).digest(_OWNER_BYTES)) for name in names]

    @property
    def table(self) -> Array:
        """The whole state, with a column for each index that a member can have. It is zero in a new network.

        It keeps its size and its bytes when the members change; the next round sorts its columns anew.
        """
        return self._table

    def lowered(self) -> dict[int, Lowered]:
        """Returns the members whose weights were lowered in any round, by their indices."""
        rows = self._in_order()[[_LOST, _ROUNDS, _LOST_IN_ALL, _CAUSE]]
        return {
            member: Lowered(1 - lost, int(rounds), 1 - lost_in_all / rounds, get_args(Cause)[int(cause)])
            for member, (lost, rounds, lost_in_all, cause) in enumerate(rows.T.tolist())
            if rounds
        }

    @property
    def standings(self) -> Array:
        """Each member's standing, by its index."""
        standings: Array = 1 - self._in_order()[_DEBT]
        return standings

    def enter(self, updates: Updates, weigh: Weigh) -> Array:
        """Enters a round's updates into the accounts, and returns the factor on each one's weight.

        A round of only 2f+1 updates needs each of them, and may have been filled up with abstaining members. So it
        lowers no weight, and changes no account. Neither does a round with f = 0.
        """
        members, f = updates.members, updates.f
        self._table[:] = self._in_order()
        own = self._table[:, members]
        factors = np.ones(len(members))
        if f and len(members) > honest_majority_quorum(f):
            # Here all members weigh alike. One that states many samples could else cancel the aggregate, choose the
            # direction of the rest, and so make an honest member sway.
            alike = factors / len(members)
            lowered = _factors(1 - own[_DEBT], f, alike)
            weights = weigh(alike, lowered)
            own[:_DEBT] = _DECAYS * own[:_DEBT] + (1 - _DECAYS) * _entries(*updates.euclidean, weights, f)
            self._judge(own, updates, self._enter_winning(own, updates, weights, alike * lowered))
            factors = _factors(1 - own[_DEBT], f, np.ones(len(members)))
        own[_LOST] = 1 - factors
        own[_ROUNDS] += factors < 1
        own[_LOST_IN_ALL] += own[_LOST]
        self._table[:, members] = own
        return factors

    def _enter_winning(self, own: Array, updates: Updates, weights: Array, prior: Array) -> Array:
        """Changes this account, and returns its excess. It is never negative, so nobody can save up by losing first."""
        entry = 0 if updates.sized is None else winning(*updates.sized, weights, prior)
        own[_WINNING] = np.maximum(WINNING_DECAY * own[_WINNING] + (1 - WINNING_DECAY) * entry, 0)
        return excess_of(own[_WINNING], updates.f, self._chance + OWN_WINNING, SHARED_WINNING)

    def _judge(self, own: Array, updates: Updates, winning_excess: Array) -> None:
        """Changes the standings in these columns of the table, by their accounts."""
        excesses = [
            excess_of(own[_SWAY], updates.f, self._chance + OWN_SWAY * own[_LENGTH].max(), SHARED_SWAY),
            excess_of(own[_SETBACK], updates.f, self._chance, SHARED_SETBACK),
            winning_excess,
            np.minimum(updates.accused, 1 / np.sqrt(np.sqrt(WORK_FALL * (1 - own[_DEBT])))),
        ]
        # The fourth power makes it useless to exceed a limit. Squares have the same bits everywhere, but `pow` has not.
        allowed, recovered = 1 / np.square(np.square(np.max(excesses, axis=0))), RECOVERY * (1 - own[_DEBT])
        own[_DEBT] = 1 - np.maximum(np.minimum(allowed, recovered), STANDING_MIN)
        own[_CAUSE] = np.where(allowed < np.minimum(recovered, 1), np.argmax(excesses, axis=0), own[_CAUSE])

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


def _factors(standings: Array, f: int, prior: Array) -> Array:
    """Returns the factor on each weight: for the f lowest standings their ratio to the next one, and 1 for all others.

    The lowest factors are raised until no f members weigh more than `HEAVIEST_MAX` allows.
    """
    factors: Array = np.minimum(standings / np.sort(standings)[f], 1)
    while (lowest := factors.min()) < 1 and _is_too_heavy(prior * factors, f):
        factors = np.clip(factors, RAISE * lowest, 1)
    return factors


def evened(prior: Array, factors: Array, f: int) -> Array:
    """Returns the prior, whose largest weights are cut until the `factors` leave no f members too heavy.

    The factors must do so with equal weights. Raising them instead would give a convicted attacker its weight back.
    """
    while factors.min() < 1 and prior.max() > prior.min() and _is_too_heavy(prior * factors, f):
        prior = np.minimum(prior, max(prior.max() / RAISE, prior.min()))
    return prior


def _is_too_heavy(weights: Array, f: int) -> bool:
    return bool(total(np.sort(weights)[-f:]) > max(HEAVIEST_MAX, f / honest_majority_quorum(f)) * total(weights))


def _entries(products: Array, momentum: Array, weights: Array, f: int) -> Array:
    """Returns the sway and the setback of each pull from the aggregate of these weights, and the aggregate's length.

    The result has the shape (3, q), and is in units of the radius. A part that has no direction in this round is zero.
    """
    entries = np.zeros((3, len(weights)))
    distances = distances_from(products, weights)
    radius = np.sort(distances)[-1 - f]
    with_aggregate = total(products * weights[:, None])
    squared = total(weights * with_aggregate)
    if not (radius > 0 and squared > 0):
        return entries
    length, scales = np.sqrt(squared), clipping(distances, radius) / radius
    along = (with_aggregate - squared) / length
    entries[_SWAY] = scales * np.abs(along)

    # A pull must oppose the momentum, and also the part of it that is at a right angle to the aggregate. A slow site's
    # pull does only the first, and that of a site which leads the others only the second.
    aggregate_with_momentum = total(weights * momentum[:-1])
    against, forward = aggregate_with_momentum - momentum[:-1], aggregate_with_momentum / length
    if (rest := momentum[-1] - forward * forward) > 0:
        aside = (against + forward * along) / np.sqrt(rest)
        entries[_SETBACK] = scales * np.minimum(against / np.sqrt(momentum[-1]), aside)

    # A pull is no longer than the radius, unless rounding has decided its direction. So an aggregate of two radii
    # leaves room for any sway, and a longer one must not excuse later rounds.
    entries = np.clip(entries, -1, 1)
    entries[_LENGTH] = min(length / radius, 2)
    return entries


def excess_of(accounts: Array, f: int, own_room: float, shared_room: float) -> Array:
    """Returns for each account how many times it has used up its room, but at least 1.

    The room begins at the (f+1)-th largest account. It is as wide as the accounts from there down to the f-th smallest
    are apart, plus `own_room`. So it is wide where sites differ much. Both ends lie within the honest accounts,
    unless all f Byzantine ones are smaller. The accounts that are beyond their limits share `shared_room`.
    """
    ordered = np.sort(accounts)
    room = ordered[-1 - f] - ordered[f - 1] + own_room
    beyond = np.maximum(accounts - ordered[-1 - f] - room, 0)
    if (together := total(beyond) - shared_room) <= 0:
        return np.ones(len(accounts))
    excess: Array = 1 + beyond / beyond.max() * together / (room + shared_room)
    return excess
