"""Finds the devices that a node trains on, and keeps it off the others.

Each thread has a current GPU, at first GPU 0. Streams, autocast, optimizers and the user's `"cuda"` act on that one,
and CUDA then takes hundreds of MiB there. So a thread that trains calls `stay_on` first. Code that runs in any thread
calls CUDA only inside `torch.cuda.device`, which returns to the thread's former GPU without occupying it.
"""

import torch

from p2pnode.errors import ConfigError


def stay_on(device: torch.device) -> None:
    """Make this the calling thread's current device from now on."""
    torch.get_device_module(device).set_device(device)


def resolve_devices(names: str) -> list[torch.device]:
    """The devices of a comma-separated list, in order, all of one kind. A CUDA device carries its index.

    Args:
        names: each `auto` (the first GPU, else the CPU), `cpu`, `cuda` or `cuda:INDEX`. `cpu` may repeat, for tests
            without GPUs.

    Raises:
        ConfigError: if there is no such device, a GPU repeats, or one is combined with the CPU.
    """
    gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
    known = {"cpu": "cpu", "auto": "cuda:0" if gpus else "cpu"}
    if gpus:
        known |= {"cuda": "cuda:0"} | {f"cuda:{index}": f"cuda:{index}" for index in range(gpus)}
    devices = []
    for name in map(str.strip, names.split(",")):
        if name not in known:
            raise ConfigError(
                f"device: {name!r} is not available here; choose one of {', '.join(sorted(known))}",
                code="device.unavailable",
            )
        devices.append(torch.device(known[name]))
    kinds = {device.type for device in devices}
    if len(kinds) > 1 or (kinds == {"cuda"} and len(set(devices)) < len(devices)):
        raise ConfigError(
            f"device: {names!r} repeats a GPU, or combines one with the CPU",
            remedy="name each GPU once, as in cuda:0,cuda:1",
            code="device.invalid-combination",
        )
    return devices
