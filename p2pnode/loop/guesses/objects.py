"""Finds objects that a script has created, through the garbage collector and without harm to the script's other
threads.

No list of all objects may exist while another thread runs, for two reasons. Python cannot finish building a tuple that
such a list refers to. And torch before 2.10 frees a tensor that only C++ owned, even if a search has found it since.
"""

import gc
import inspect
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, compress, starmap, tee
from typing import Any

import torch
from torch import Tensor


def instances[T](kind: type[T]) -> list[T]:
    """Returns all live objects of this process that are instances of a class or of its subclasses.

    The class must be written in Python. To find tensors, use `tensors`.
    """
    # `list` searches and filters in C, so no thread runs in between. An unfinished tuple may refer to the class too.
    return list(_only(kind, chain.from_iterable(starmap(gc.get_referrers, [_family(kind)]))))


def tensors() -> list[Tensor]:
    """Returns all live tensors of this process.

    Before torch 2.10, it returns only those that a Python object or a variable of a calling function holds.
    """
    if torch.__version__ >= "2.10":
        return instances(Tensor)
    # This is one call into C, so no thread runs in between. For a moment, it holds a pointer for each reference of the
    # process.
    held = next(starmap(gc.get_referents, starmap(gc.get_objects, [()])))
    return list({id(each): each for each in _only(Tensor, chain(held, _variables()))}.values())


def _only[T](kind: type[T], objects: Iterable[Any]) -> Iterator[T]:
    """Returns a lazy iterator over those objects that are instances of `kind`.

    It runs no Python code while it filters, so no other thread can run in between.
    """
    found, same = tee(objects)
    return compress(found, map(partial(type.__subclasscheck__, kind), map(type, same)))


def _family(kind: type) -> set[type]:
    """Returns the class together with all its direct and indirect subclasses."""
    return {kind}.union(*map(_family, type.__subclasses__(kind)))


def _variables() -> Iterator[object]:
    """Yields the values of the local variables of all functions on this thread's call stack.

    The garbage collector does not show what a running function holds.
    """
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        if frame.f_code.co_flags & inspect.CO_OPTIMIZED:
            variables = frame.f_locals
            yield from list(variables.values())
            # Before Python 3.13, the frame keeps this copy and all its values. `locals()` returns the same one, and a
            # debugger writes it back. The three references are the frame, the name and the argument.
            if type(variables) is dict and sys.getrefcount(variables) == 3 and sys.gettrace() is None:
                variables.clear()
