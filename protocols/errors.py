"""Defines the error that the protocols raise for a mistake of the calling code.

A peer's misbehaviour never raises an exception. The protocols report it as a value, a `Fault`.
"""


class UsageError(Exception):
    """The error raised when the calling code breaks a protocol's contract, for example by starting it twice."""
