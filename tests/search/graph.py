"""Visits every state that a small network can reach, and checks safety in each and progress from each.

A `Search` drives the real protocol code. It names the first state, the moves from a state, and what must hold. States
are hashable values, and equal states must have equal futures.
"""

import time
from abc import ABC, abstractmethod
from array import array
from collections.abc import Hashable, Iterable
from typing import NamedTuple

STATES_MAX = 5_000_000
"""A search that grows beyond this fails, so that a fault cannot fill the memory."""


class Broken(Exception):
    """A guarantee does not hold. `explore` adds the shortest sequence of moves that shows it."""

    def __init__(self, guarantee: str, detail: str = "") -> None:
        super().__init__(guarantee, detail)
        self.guarantee, self.detail = guarantee, detail
        self.trace: list[str] = []

    def __str__(self) -> str:
        return "\n  ".join([f"{self.guarantee}: {self.detail}", *self.trace])


class Move(NamedTuple):
    """One step to the state `following`.

    Args:
        label: describes the step in a trace, by `str`.
        fair: whether honest members and a working network make this step without the liar's help, and without a fault.
    """

    label: object
    following: Hashable
    fair: bool


class Search(ABC):
    """One protocol at one size. `str` gives that size for the table of results."""

    @abstractmethod
    def first(self) -> Hashable: ...

    @abstractmethod
    def moves(self, state) -> Iterable[Move]:
        """Yields all steps from this state. Raises `Broken` if the state, or one of the steps, breaks a guarantee."""

    @abstractmethod
    def is_finished(self, state) -> bool:
        """Returns whether the honest members have done all that the protocol promises in this state."""


class Result(NamedTuple):
    """The size of a search that found no fault. `seconds` are those of the CPU."""

    states: int
    moves: int
    finished: int
    seconds: float


def explore(search: Search) -> Result:
    """Searches breadth first. Raises `Broken`, also if fair moves cannot lead from some state to a finished one."""
    began = time.process_time()
    states = [search.first()]
    numbers, parents = {states[0]: 0}, array("i", [0])
    fair_sources, fair_targets, finished, moves = array("i"), array("i"), [], 0
    for number, state in enumerate(states):  # the list grows meanwhile
        try:
            for _, following, fair in search.moves(state):
                target = numbers.setdefault(following, len(states))
                if target == len(states):
                    states.append(following)
                    parents.append(number)
                if fair and target != number:
                    fair_sources.append(number)
                    fair_targets.append(target)
                moves += 1
            if search.is_finished(state):
                finished.append(number)
        except Broken as broken:
            broken.trace = _trace(search, states, parents, number)
            raise
        assert len(states) <= STATES_MAX, f"{search} has more than {STATES_MAX:,} states"
    if (stuck := _first_stuck(len(states), finished, fair_sources, fair_targets)) is not None:
        broken = Broken("progress", "after these moves, the honest members cannot finish without the liar")
        broken.trace = _trace(search, states, parents, stuck)
        raise broken
    return Result(len(states), moves, len(finished), time.process_time() - began)


def _first_stuck(count, finished, sources, targets):
    """Walks the fair moves backwards from the finished states. Returns the first state that it does not reach."""
    last_into, earlier_into = array("i", [-1]) * count, array("i")  # a linked list of the moves into each state
    for move, target in enumerate(targets):
        earlier_into.append(last_into[target])
        last_into[target] = move
    can_finish, waiting = bytearray(count), list(finished)
    for state in finished:
        can_finish[state] = True
    while waiting:
        move = last_into[waiting.pop()]
        while move >= 0:
            if not can_finish[source := sources[move]]:
                can_finish[source] = True
                waiting.append(source)
            move = earlier_into[move]
    return None if (stuck := can_finish.find(0)) < 0 else stuck


def _trace(search, states, parents, number):
    labels = []
    while number:
        state, number = states[number], parents[number]
        labels.append(next(str(move.label) for move in search.moves(states[number]) if move.following == state))
    return labels[::-1]
