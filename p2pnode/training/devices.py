"""Finds the devices that a node trains on, and keeps it off the others.

A GPU here is any accelerator that `torch.accelerator` knows, such as `cuda`, `xpu` or `mps`. A build of torch has at
most one kind.

Each thread has a current GPU, at first GPU 0. Streams, autocast, optimizers and the user's `"cuda"` act on that one,
and CUDA then takes hundreds of MiB there. So a thread that trains calls `stay_on` first. Code that runs in any thread
uses streams and pinned memory only inside `visiting`, which returns to the thread's former GPU without occupying it.
"""

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import cache

import torch

from p2pnode.errors import ConfigError

CPU = torch.device("cpu")


def gpus() -> list[torch.device]:
    """Returns the GPUs that torch can use on this machine, each with its index.

    A process that is forked after this call may be unable to use them.
    """
    kind = torch.accelerator.current_accelerator(check_available=True)
    return [] if kind is None else [torch.device(kind.type, index) for index in range(torch.accelerator.device_count())]


def started_gpus() -> list[torch.device]:
    """Returns all GPUs if this process has begun to use one. Otherwise it returns none, and leaves them to forks."""
    if (kind := torch.accelerator.current_accelerator()) is None:
        return []
    # Apple's GPU does not say whether it is in use.
    return gpus() if getattr(torch.get_device_module(kind), "is_initialized", lambda: True)() else []


def occupied_gpus() -> list[torch.device]:
    """Returns the GPUs on which this process has tensors, as far as they tell. Asking does not occupy the others."""
    return [
        gpu for gpu in started_gpus() if getattr(torch.get_device_module(gpu), "memory_allocated", lambda _: 0)(gpu)
    ]


def is_gpu(device: torch.device) -> bool:
    """Returns whether the device is one of `torch.accelerator`'s, which queue their work on streams."""
    return device.type != "cpu" and device.type == getattr(torch.accelerator.current_accelerator(), "type", None)


def pins_memory(device: torch.device) -> bool:
    """Returns whether copies to and from the device can pass through pinned memory, so that the host need not wait.

    Torch's pinned memory does not work with Apple's GPUs, for which its own `DataLoader` turns it off too.
    """
    return is_gpu(device) and device.type != "mps"


def is_thread_safe(device: torch.device) -> bool:
    """Returns whether two threads may use the device at once. On Apple's GPUs, that can end the process."""
    return device.type != "mps"


def stay_on(device: torch.device) -> None:
    """Makes this device the calling thread's current one from now on."""
    if is_gpu(device):
        torch.accelerator.set_device_index(device.index)
    else:
        torch.cpu.set_device(device)


def has_default_gpu() -> bool:
    """Returns whether the calling thread makes its tensors on a GPU, as after `torch.set_default_device("cuda")`."""
    # In torch 2.8, `torch.get_default_device` fails once the default has been reset to None.
    return is_gpu(torch.empty(0, device=None).device)


def without_default_gpu() -> AbstractContextManager[object]:
    """Returns a context in which the calling thread makes its tensors on the CPU, whatever its default is."""
    return CPU if has_default_gpu() else nullcontext()


def visiting(device: torch.device) -> AbstractContextManager[None]:
    """Returns a context in which this device is the calling thread's current one. For the CPU it does nothing."""
    return torch.accelerator.device_index(device.index) if is_gpu(device) else nullcontext()


def wait_for(devices: Iterable[torch.device]) -> None:
    """Blocks until the GPUs among these devices have finished all their queued work, on every stream."""
    for device in filter(is_gpu, set(devices)):
        with visiting(device):
            torch.accelerator.synchronize(device)


@cache
def widest_float(device: torch.device) -> torch.dtype:
    """Returns float64 if the device can compute with it, and otherwise float32, as on Apple's and some Intel GPUs."""
    try:
        torch.ones(1, dtype=torch.float64, device=device).add(1)
    except TypeError, RuntimeError:
        return torch.float32
    return torch.float64


def resolve_devices(names: str) -> list[torch.device]:
    """Returns the devices of a comma-separated list, in order. They are all of one kind, and a GPU has its index.

    Args:
        names: each is `auto` (the first GPU, or else the CPU), `cpu`, a kind of GPU such as `cuda` or `mps`, or a kind
            with an index such as `cuda:1`. `cpu` may repeat, for tests without GPUs.

    Raises:
        ConfigError: if there is no such device, a GPU repeats, or one is combined with the CPU.
    """
    wanted = [name.strip() for name in names.split(",")]
    present = [] if set(wanted) == {"cpu"} else gpus()
    known = {"cpu": CPU, "auto": present[0] if present else CPU}
    if present:
        known |= {present[0].type: present[0]} | {str(gpu): gpu for gpu in present}
    for name in wanted:
        if name not in known:
            raise ConfigError(
                f"device: {name!r} is not available here",
                remedy=f"choose one of {', '.join(sorted(known))}. A node takes its device from its node.toml",
                code="device.unavailable",
            )
    devices = [known[name] for name in wanted]
    if set(devices) != {CPU} and (CPU in devices or len(set(devices)) < len(devices)):
        raise ConfigError(
            f"device: {names!r} repeats a GPU, or combines one with the CPU",
            remedy=f"name each GPU once, as in {present[0].type}:0,{present[0].type}:1",
            code="device.invalid-combination",
        )
    return devices
