"""Turns the real protocol objects of one member into numbered states, and makes each call on a state only once.

`frozen` and `copied` walk all fields of an object, so a field that a later change adds is covered without a list.
Both treat the objects in `shared` as constants: they neither copy them nor look inside. Functions and classes are
always constants, so a closure must not hold state.

`frozen` does not tell two dictionaries apart by their order. A search therefore runs the code on the first order that
it meets, and misses a fault that needs another one.
"""

import copy
from collections import deque
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cache
from types import BuiltinFunctionType, FunctionType, MethodType, NoneType

_CONSTANTS = (NoneType, int, float, str, bytes, range, frozenset, Enum, type, FunctionType, BuiltinFunctionType)


def frozen(value, shared=()):
    """Returns a hashable value that is equal for two objects if all their fields are equal, at any depth."""
    enclosing = []

    def freeze(one):
        if isinstance(one, _CONSTANTS):
            return one
        if any(one is constant for constant in shared):
            return "shared", id(one)
        if id(one) in enclosing:
            return "enclosing", enclosing.index(id(one))
        enclosing.append(id(one))
        if isinstance(one, dict):
            content = frozenset((key, freeze(item)) for key, item in one.items())
        elif isinstance(one, set):
            content = frozenset(one)
        elif isinstance(one, list | tuple | deque | bytearray):
            content = tuple(map(freeze, one))
        elif isinstance(one, MethodType):
            content = one.__func__, freeze(one.__self__)
        else:
            content = frozenset((name, freeze(item)) for name, item in _fields(one).items())
        enclosing.pop()
        return type(one), content

    return freeze(value)


def copied(value, shared=()):
    """Returns a deep copy. Two fields that name one object still do so, and immutable parts are not duplicated."""
    copies = {id(constant): constant for constant in shared}

    def duplicate(one):
        if isinstance(one, _CONSTANTS):
            return one
        if id(one) not in copies:
            copies[id(one)] = rebuild(one)
        return copies[id(one)]

    def rebuild(one):
        if isinstance(one, MethodType):
            return MethodType(one.__func__, duplicate(one.__self__))
        if isinstance(one, tuple):
            items = [duplicate(item) for item in one]
            same = all(new is old for new, old in zip(items, one, strict=True))
            return one if same else tuple.__new__(type(one), items)
        if isinstance(one, dict | list | deque):
            twin = copies[id(one)] = copy.copy(one)
            for key, item in one.items() if isinstance(one, dict) else enumerate(one):
                twin[key] = duplicate(item)
            return twin
        if isinstance(one, set | bytearray):
            return one.copy()
        twin, before = copies.setdefault(id(one), object.__new__(type(one))), _fields(one)
        after = {name: duplicate(item) for name, item in before.items()}
        if _is_frozen_dataclass(type(one)) and all(after[name] is before[name] for name in before):
            return one
        for name, item in after.items():
            object.__setattr__(twin, name, item)
        return twin

    return duplicate(value)


def _fields(one):
    """Returns the attributes of an object. A frozen dataclass gives only its fields, and not its cached properties."""
    if _is_frozen_dataclass(type(one)):
        return {field.name: getattr(one, field.name) for field in fields(one)}
    slots = _slots(type(one))
    if not slots and not hasattr(one, "__dict__"):
        raise TypeError(f"the fields of {one!r} are hidden; pass it as shared")
    return {name: getattr(one, name) for name in slots if hasattr(one, name)} | getattr(one, "__dict__", {})


@cache
def _is_frozen_dataclass(kind):
    return is_dataclass(kind) and kind.__dataclass_params__.frozen


@cache
def _slots(kind):
    return [name for base in kind.__mro__ for name in vars(base).get("__slots__", ()) if not name.startswith("__")]


class Numbering:
    """Numbers hashable values from 0, in the order in which they appear. `numbering[number]` returns the value."""

    def __init__(self):
        self._numbers, self._values = {}, []

    def number(self, value):
        number = self._numbers.setdefault(value, len(self._values))
        if number == len(self._values):
            self._values.append(value)
        return number

    def __getitem__(self, number):
        return self._values[number]

    def __len__(self):
        return len(self._values)


class LocalStates:
    """Numbers the states of one member. `states[number]` returns the object, which the caller must not change.

    A state is any object that holds all that the member's future depends on, such as a protocol with its signer.

    Args:
        shared: objects that all states name, and that no call changes.
    """

    def __init__(self, shared=()):
        self._shared = tuple(shared)
        self._keys, self._objects, self._calls = Numbering(), [], {}

    def number(self, state):
        """Returns the number of this state. The caller must not change the object afterwards."""
        number = self._keys.number(frozen(state, self._shared))
        if number == len(self._objects):
            self._objects.append(state)
        return number

    def copy(self, number):
        """Returns a copy of the state, which the caller may change."""
        return copied(self._objects[number], self._shared)

    def call(self, number, function, *arguments):
        """Runs `function(state, *arguments)` on a copy, once. Returns the number of the next state, and the result.

        The function and the arguments are the key of the memo, so a new lambda for each call defeats it.
        """
        key = number, function, arguments
        if key not in self._calls:
            state = self.copy(number)
            result = function(state, *arguments)
            self._calls[key] = self.number(state), result
        return self._calls[key]

    def __getitem__(self, number):
        return self._objects[number]

    def __len__(self):
        return len(self._objects)
