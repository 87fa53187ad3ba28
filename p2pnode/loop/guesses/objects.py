"""Finds objects that a script has created, through the garbage collector and without harm to the script's other
threads.

No list of all objects may exist while another thread runs: Python cannot finish building a tuple that such a list
refers to.
"""

import gc
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, compress, starmap, tee
from typing import Any


def instances[T](kind: type[T]) -> list[T]:
    """Returns all live objects of this process that are instances of a class or of its subclasses.

    The class must be written in Python.
    """
    # `list` searches and filters in C, so no thread runs in between. An unfinished tuple may refer to the class too.
    return list(_only(kind, chain.from_iterable(starmap(gc.get_referrers, [_family(kind)]))))


def _only[T](kind: type[T], objects: Iterable[Any]) -> Iterator[T]:
    """Returns a lazy iterator over those objects that are instances of `kind`.

    It runs no Python code while it filters, so no other thread can run in between.
    """
    found, same = tee(objects)
    return compress(found, map(partial(type.__subclasscheck__, kind), map(type, same)))


def _family(kind: type) -> set[type]:
    """Returns the class together with all its direct and indirect subclasses."""
    return {kind}.union(*map(_family, type.__subclasses__(kind)))
