"""The tests of this folder run in a process that has two imitated GPUs; `strict_device.py` describes them.

A process can have only one kind of GPU, which `--kind` chooses. A test runs on `cuda`, unless it names its kinds as in
`@pytest.mark.kinds("cuda", "mps")`. Every test fails if two streams raced while it ran.
"""

import gc
from pathlib import Path

import pytest

KINDS = ("cuda", "xpu", "mps")


def pytest_addoption(parser):
    parser.addoption("--kind", choices=KINDS, default=KINDS[0], help="the kind of the imitated GPUs")


def pytest_configure(config):
    from tests.devices import strict_device  # torch loads after `tests/conftest.py` has limited its threads

    config.addinivalue_line("markers", "kinds(*names): the kinds of GPU on which the test runs; by default only cuda")
    strict_device.install(config.getoption("kind"))


def pytest_collection_modifyitems(config, items):
    if others := [item.nodeid for item in items if Path(__file__).parent not in item.path.parents]:
        raise pytest.UsageError(f"{others[0]} would see the imitated GPUs. Run tests/devices by itself.")
    kind = config.getoption("kind")
    config.hook.pytest_deselected(items=[item for item in items if kind not in kinds_of(item)])
    items[:] = [item for item in items if kind in kinds_of(item)]


def kinds_of(item):
    marker = item.get_closest_marker("kinds")
    return marker.args if marker else KINDS[:1]


@pytest.fixture
def gpu(request):
    """The first imitated GPU, such as `cuda:0`."""
    import torch

    return torch.device(request.config.getoption("kind"), 0)


@pytest.fixture
def second_gpu(gpu):
    return type(gpu)(gpu.type, 1)


@pytest.fixture(autouse=True)
def counters(gpu):
    """The counters of the GPUs, which start anew for each test. A test that provokes a race sets `races` back to 0."""
    import torch

    from tests.devices import strict_device

    gc.collect()
    strict_device.reset()
    yield strict_device.counters
    torch.set_default_device(None)
    torch.accelerator.set_device_index(0)
    assert not strict_device.counters.races, f"streams raced at {dict(strict_device.places['race'])}"


@pytest.fixture
def children_have_gpus(gpu, monkeypatch):
    """The Python processes of this test have imitated GPUs of their own. It works together with `warm`."""
    from tests.startup import sitecustomize

    monkeypatch.setenv(sitecustomize.DEVICE, gpu.type)
