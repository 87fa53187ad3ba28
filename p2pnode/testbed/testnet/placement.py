"""Deals the nodes of a testnet among the devices of this machine. The module loads torch only to ask for the GPUs.

A plain node reads its device from its `node.toml`. A script chooses its own, usually as `"cuda"`, so the testnet can
only decide which GPUs the script sees, and in which order.
"""

import os
from collections.abc import Sequence

from p2pnode.errors import ConfigError

CPU, AUTO = "cpu", "auto"

_LEAVE_OUT = "leave the option out, and choose the device in the script"


def present_gpus() -> tuple[str, ...]:
    """Returns the names of this machine's GPUs, such as `cuda:0`. A later fork of this process may not use them."""
    from p2pnode.training.devices import gpus

    return tuple(map(str, gpus()))


def kind_of(device: str) -> str:
    return device.partition(":")[0]


def devices_named(option: str) -> tuple[str, ...]:
    """Returns the devices that a value of `--device` names, in order. Node i gets device i, and the list repeats.

    `auto` and a kind such as `cuda` stand for all GPUs. Without a GPU, `auto` is the CPU.

    Raises:
        ConfigError: if the machine lacks one of the devices.
    """
    names = [name.strip() for name in option.split(",")]
    present = () if set(names) == {CPU} else present_gpus()
    known = {CPU: (CPU,), AUTO: present or (CPU,)}
    for gpu in present:
        known |= {kind_of(gpu): present, gpu: (gpu,)}
    for name in names:
        if name not in known:
            hint = "" if present else "; `p2pnode doctor --device` says why torch finds no GPU"
            raise ConfigError(
                f"--device {option}: {name!r} is not available here",
                remedy=f"choose among {', '.join(sorted(known))}{hint}",
                code="device.unavailable",
            )
    return tuple(device for name in names for device in known[name])


def devices_of_tasks(option: str | None) -> tuple[str, ...]:
    """Returns the devices that the user has chosen for plain nodes, or none if the testnet is to choose."""
    return () if option is None or option == AUTO else devices_named(option)


def devices_of_scripts(option: str | None) -> tuple[str, ...]:
    """Returns the devices among which copies of a script are dealt. It is empty if they see the machine as it is.

    Only CUDA, which in torch includes AMD's GPUs, has a variable that hides and reorders GPUs by torch's own indices.
    So the copies cannot be dealt among several GPUs of another kind.

    Raises:
        ConfigError: if the machine lacks one of the named devices, or a script cannot be kept to them.
    """
    devices = present_gpus() if option is None or option == AUTO else devices_named(option)
    kinds = set(map(kind_of, devices))
    if kinds <= {CPU, "cuda"} or (CPU not in kinds and len(present_gpus()) == 1):
        return devices
    if option is None or option == AUTO:
        return ()
    raise _beyond_reach(option, f"a testnet cannot hide {min(kinds - {CPU})} devices from a script")


def script_variables(devices: Sequence[str], index: int) -> dict[str, str]:
    """Returns the environment variables that make the device of node `index` the first GPU that its script sees.

    The other GPUs among `devices` follow it, so a script that uses several of them still runs. On the CPU, a script
    sees none.
    """
    if not devices or not set(map(kind_of, devices)) <= {CPU, "cuda"}:
        return {}
    turn = index % len(devices)
    shown = () if devices[turn] == CPU else dict.fromkeys((*devices[turn:], *devices[:turn]))
    indices = [gpu.partition(":")[2] for gpu in shown if gpu != CPU]
    # AMD's driver reads both variables, and prefers its own.
    variable = "HIP_VISIBLE_DEVICES" if os.environ.get("HIP_VISIBLE_DEVICES") else "CUDA_VISIBLE_DEVICES"
    if entries := os.environ.get(variable):  # torch's indices count among the GPUs that the user has chosen
        indices = [entries.split(",")[int(number)].strip() for number in indices]
    return {variable: ",".join(indices)}


def probed_node(devices: Sequence[str]) -> int:
    """Returns the index of the node as which a script is probed. It is the first one with a GPU, if there is one."""
    return next((index for index, device in enumerate(devices) if device != CPU), 0)


def followed(option: str | None, devices: tuple[str, ...], found: Sequence[str]) -> tuple[str, ...]:
    """Returns `devices` if the probed script has put its model on the device that it was dealt, and otherwise none.

    Args:
        found: the devices of the probed script's model, as that script numbers them.

    Raises:
        ConfigError: if the script has not, although the user has named the devices.
    """
    if not devices:
        return ()
    own = devices[probed_node(devices)]
    if set(found) == {CPU} if own == CPU else f"{kind_of(own)}:0" in found:
        return devices
    if option is None or option == AUTO:
        return ()
    remedy = _LEAVE_OUT if own == CPU else f"{_follow(own)}. Or {_LEAVE_OUT}"
    raise _beyond_reach(option, f"the script puts its model on {', '.join(found)}", remedy)


def unused_gpus(devices: Sequence[str], found: Sequence[str]) -> str | None:
    """Returns a note if the testnet would deal its nodes among GPUs, but the script does not follow; see `followed`."""
    if set(devices) <= {CPU} or followed(None, tuple(devices), found):
        return None
    return (
        f"the script puts its model on {', '.join(found)}, so the testnet does not deal its nodes among the GPUs. "
        f"Remedy: {_follow(devices[probed_node(devices)])}"
    )


def _follow(gpu: str) -> str:
    return f'move the model to "{kind_of(gpu)}" before it joins the network; the script sees its own GPU first'


def _beyond_reach(option: str, cause: str, remedy: str = _LEAVE_OUT) -> ConfigError:
    return ConfigError(f"--device {option}: {cause}", remedy=remedy, code="option.device-chosen-by-script")
