import gc
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW, Optimizer

from p2pnode.loop.guesses import objects

SEARCHES = {"tensors": lambda: objects.instances(torch.Tensor), "optimizers": lambda: objects.instances(Optimizer)}


@contextmanager
def half_a_tuple():
    """Another thread is building a tuple. Yields a function that lets it finish."""
    begun, go = threading.Event(), threading.Event()

    def items():
        yield from (torch.Tensor, Optimizer)
        begun.set()
        go.wait()

    with ThreadPoolExecutor(1) as pool:
        built = pool.submit(tuple, items())
        begun.wait()
        try:
            yield lambda: go.set() or built.result()
        finally:
            go.set()


@pytest.mark.parametrize("search", SEARCHES.values(), ids=SEARCHES)
def test_other_threads_may_run_right_after_the_collector_was_asked(search, capfd):
    views, results = [torch.randn(4, 4).view(-1) for _ in range(3)], []  # only C++ holds their bases

    def profile(frame, event, function):
        asked = event == "c_return" and (function is next or function.__module__ == gc.__name__)
        if not results and (asked or (event == "return" and frame.f_code is objects.instances.__code__)):
            views.clear()
            results.append(finish())

    with half_a_tuple() as finish:
        sys.setprofile(profile)
        try:
            found = search()
        finally:
            sys.setprofile(None)
    assert results == [(torch.Tensor, Optimizer)]
    assert all(each.dtype for each in found if type(each) is torch.Tensor)
    assert "Deallocating" not in capfd.readouterr().err


def test_tensors_are_found_once_wherever_the_script_keeps_them():
    class Slots:
        __slots__ = ("tensor",)

    variable, slots, model = torch.ones(1), Slots(), nn.Linear(1, 1)
    slots.tensor, model.weight.average = torch.ones(1), torch.ones(1)
    holders = [(torch.ones(1),), {torch.ones(1)}, SimpleNamespace(tensor=torch.ones(1))]
    closure = (lambda tensor: lambda: tensor)(torch.ones(1))
    graph = model(torch.ones(1, requires_grad=True))  # C++ holds the weight as well
    found = [id(each) for each in objects.instances(torch.Tensor)]
    kept = [variable, slots.tensor, model.weight, model.weight.average, *holders[0], *holders[1], holders[2].tensor]
    assert [found.count(id(each)) for each in (*kept, closure(), graph)] == [1] * 9


def test_callers_variables_are_freed_when_it_drops_them():
    teacher = nn.Linear(1, 1)
    alive = weakref.ref(teacher)
    objects.instances(torch.Tensor)
    del teacher
    assert alive() is None


def test_instances_of_subclasses_are_found_and_what_only_names_the_class_is_not():
    class Own(AdamW):
        pass

    held = [kind(nn.Linear(1, 1).parameters()) for kind in (SGD, AdamW, Own)]
    found = objects.instances(Optimizer)
    assert set(map(id, held)) <= set(map(id, found))
    assert all(isinstance(each, Optimizer) for each in found)
