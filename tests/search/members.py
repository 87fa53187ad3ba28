"""Turns the real protocol objects of one member into numbered states, and makes each call on a state only once.

`frozen` and `copied` walk all fields of an object, so a field that a later change adds is covered without a list.
Both treat the objects in `shared` as constants: they neither copy them nor look inside. Functions and classes are
always constants, so a closure must not hold state.

`frozen` does not tell two dictionaries apart by their order. A search therefore runs the code on the first order that
it meets, and misses a fault that needs another one.
"""

import operator
from collections import deque
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cache
from types import BuiltinFunctionType, FunctionType, MethodType, NoneType

_CONSTANTS = (NoneType, int, float, str, bytes, range, frozenset, Enum, type, FunctionType, BuiltinFunctionType)
_PLAIN = frozenset(_CONSTANTS)
"""Most fields have exactly one of these types, and need no further call."""
_SEQUENCES = (list, tuple, deque, bytearray)


def frozen(value, shared=()):
    """Returns a hashable value that is equal for two objects if all their fields are equal, at any depth."""
    return _Walker(shared).freeze(value, ())


def copied(value, shared=()):
    """Returns a deep copy. Two fields that name one object still do so, and immutable parts are not duplicated."""
    return _Walker(shared).copy(value, {})


class _Walker:
    """Freezes and copies objects. It remembers the immutable ones that it has frozen, and walks them only once."""

    def __init__(self, shared):
        self._known = {id(one): (one, ("shared", id(one))) for one in shared}
        """Each constant by its id, with its frozen form. The entry keeps the object alive, and so its id unique."""

    def freeze(self, one, enclosing):
        """`enclosing` has the ids of the objects that contain this one, so that a cycle ends."""
        kind = type(one)
        if _is_constant(kind):
            return one
        if id(one) in self._known:
            return self._known[id(one)][1]
        if isinstance(one, set):
            return kind, frozenset(one)
        if id(one) in enclosing:
            return "enclosing", enclosing.index(id(one))
        enclosing += (id(one),)
        if isinstance(one, dict):
            pairs = [(key, item if type(item) in _PLAIN else self.freeze(item, enclosing)) for key, item in one.items()]
            return kind, frozenset(pairs)
        if isinstance(one, _SEQUENCES):
            names, items = (), one
        elif kind is MethodType:
            names, items = (), (one.__func__, one.__self__)
        else:
            names, items = (attributes := _fields(one)), attributes.values()
        result = kind, *names, *[item if type(item) in _PLAIN else self.freeze(item, enclosing) for item in items]
        if _is_unchangeable(kind) and all(_is_constant(type(item)) or id(item) in self._known for item in items):
            result = frozenset([result])  # unlike a tuple, it remembers its hash
            self._known[id(one)] = one, result
        return result

    def copy(self, one, copies):
        """`copies` has the copy of each object that was met before, by the id of the original."""
        if _is_constant(type(one)) or id(one) in self._known:
            return one
        if id(one) not in copies:
            copies[id(one)] = self._rebuild(one, copies)
        return copies[id(one)]

    def _rebuild(self, one, copies):
        kind = type(one)
        if isinstance(one, set | bytearray):
            return one.copy()
        if kind is MethodType:
            return MethodType(one.__func__, self.copy(one.__self__, copies))
        if isinstance(one, tuple):
            items = [self.copy(item, copies) for item in one]
            return one if all(map(operator.is_, items, one)) else tuple.__new__(kind, items)
        if isinstance(one, dict | list | deque):
            twin = copies[id(one)] = one.copy()
            for key, item in one.items() if isinstance(one, dict) else enumerate(one):
                if type(item) not in _PLAIN:
                    twin[key] = self.copy(item, copies)
            return twin
        twin = copies[id(one)] = object.__new__(kind)
        before = _fields(one)
        after = {name: item if type(item) in _PLAIN else self.copy(item, copies) for name, item in before.items()}
        if _is_unchangeable(kind) and all(map(operator.is_, after.values(), before.values())):
            return one
        if _slots(kind):
            for name, item in after.items():
                object.__setattr__(twin, name, item)
        else:
            vars(twin).update(after)
        return twin


def _fields(one):
    """Returns the attributes of an object. A frozen dataclass gives only its fields, and not its cached properties."""
    if _is_frozen_dataclass(type(one)):
        return {field.name: getattr(one, field.name) for field in fields(one)}
    if slots := _slots(type(one)):
        return {name: getattr(one, name) for name in slots if hasattr(one, name)} | getattr(one, "__dict__", {})
    if not hasattr(one, "__dict__"):
        raise TypeError(f"the fields of {one!r} are hidden; pass it as shared")
    return vars(one)


@cache
def _is_constant(kind):
    return issubclass(kind, _CONSTANTS)


@cache
def _is_unchangeable(kind):
    """Returns whether an object of this type always names the same parts. The parts themselves may change."""
    return issubclass(kind, tuple) or _is_frozen_dataclass(kind)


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


class Bits(Numbering):
    """Gives each hashable value one bit, so that a set of values is an integer."""

    def bit(self, value):
        return 1 << self.number(value)

    def set_of(self, values):
        return sum({self.bit(value) for value in values})

    def values(self, bits):
        """Returns the values of a set, in the order of their numbers."""
        found = []
        while bits:
            lowest = bits & -bits
            found.append(self._values[lowest.bit_length() - 1])
            bits ^= lowest
        return found


class LocalStates:
    """Numbers the states of one member. `states[number]` returns the object, which the caller must not change.

    A state is any object that holds all that the member's future depends on, such as a protocol with its signer.

    Args:
        shared: objects that all states name, and that no call changes.
    """

    def __init__(self, shared=()):
        self._walker = _Walker(shared)
        self._keys, self._objects, self._calls = Numbering(), [], {}

    def number(self, state):
        """Returns the number of this state. The caller must not change the object afterwards."""
        number = self._keys.number(self.frozen(state))
        if number == len(self._objects):
            self._objects.append(state)
        return number

    def frozen(self, value):
        """Returns the same as the function `frozen`, with the shared objects of these states."""
        return self._walker.freeze(value, ())

    def copy(self, number):
        """Returns a copy of the state, which the caller may change."""
        return self._walker.copy(self._objects[number], {})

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
