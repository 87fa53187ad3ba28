"""Copies and numbers the protocol objects of the ballots.

These objects keep frozen values in plain containers. `members.copied` and `members.frozen` would also walk into those
values, which costs more than the calls of the protocol. Like them, this module covers a new field without a list, and
does not tell two dictionaries apart by their order.
"""

from typing import NamedTuple

from tests.search.members import Numbering

CONSTANTS = frozenset({"party", "slot", "_present_step", "_judge", "_judged", "_new_documents"})
"""The fields that no input changes, and a cache with its counter. All other fields belong to the member's state."""

_CONTAINERS = frozenset({dict, set, list})


class Memory(NamedTuple):
    """A protocol object that nobody may change, its running timers, and the number of each field's value."""

    protocol: object
    timers: frozenset
    fields: dict


class Memories:
    """Numbers the memories of one member from 0. `memories[number]` returns the `Memory`."""

    def __init__(self):
        self._memories, self._keys, self._values = [], Numbering(), Numbering()

    def __getitem__(self, number):
        return self._memories[number]

    def number(self, protocol, timers, earlier=None):
        """Returns the number of a memory. Fields that equal those of the `earlier` one need no hashing."""
        known = {} if earlier is None else vars(earlier.protocol)
        fields = {
            name: earlier.fields[name]
            if name in known and (value is known[name] or value == known[name])
            else self._values.number(_freeze(value))
            for name, value in vars(protocol).items()
            if name not in CONSTANTS
        }
        number = self._keys.number((timers, *fields.values()))
        if number == len(self._memories):
            self._memories.append(Memory(protocol, timers, fields))
        return number


def copy_of(protocol):
    twin = object.__new__(type(protocol))
    twin.__dict__ = {
        name: _copy_container(value) if type(value) in _CONTAINERS and name not in CONSTANTS else value
        for name, value in vars(protocol).items()
    }
    return twin


def _copy_container(container):
    twin = container.copy()
    if type(twin) is dict:
        for key, value in container.items():
            if type(value) in _CONTAINERS:
                twin[key] = value.copy()
    return twin


def _freeze(value):
    if type(value) is dict:
        return frozenset((key, _freeze(item)) for key, item in value.items())
    if type(value) is list:
        return tuple(value)
    return frozenset(value) if type(value) is set else value
