"""Describes torch's build, the GPU and its driver, or else says why torch finds no GPU."""

import os
import platform
import subprocess
import sys
from contextlib import suppress

import torch

from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.system.user_text import quoted
from p2pnode.training.devices import CPU, gpus, resolve_devices, widest_float

_HIDING = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "ZE_AFFINITY_MASK")
"""These environment variables can hide GPUs from torch."""

_ASK_S = 20.0
"""NVIDIA's tool gets this many seconds to report the driver's version."""


def find_gpus(names: str) -> tuple[list[torch.device], list[Finding]]:
    """Returns the GPUs that `names` stands for, and findings that describe them. Without a GPU, one finding is bad."""
    stack = Finding("versions", "good", _stack(), about="of torch")
    if not (present := gpus()):
        return [], [stack, _no_gpu()]
    remedy = f"name one of {', '.join(map(str, present))}, as in `p2pnode doctor --device {quoted(present[0])}`"
    try:
        devices = resolve_devices(names)
    except ConfigError as error:
        return [], [stack, Finding("device", "bad", error.text.partition(";")[0].removeprefix("device: "), remedy)]
    if CPU in devices:
        return [], [stack, Finding("device", "bad", f"{names} is no GPU, so there is nothing to compare", remedy)]
    return devices, [
        stack,
        *(Finding("device", "good", _described(one, len(present)), about=str(one)) for one in devices),
    ]


def _stack() -> str:
    """Returns the versions of torch, of the GPU libraries for which it was built, and of NVIDIA's driver."""
    built = {"CUDA": "cuda", "ROCm": "hip", "oneAPI": "xpu"}
    versions = {"torch": torch.__version__} | {name: getattr(torch.version, key, None) for name, key in built.items()}
    if torch.version.cuda:
        with suppress(RuntimeError):  # It finds another cuDNN than its own, which the first convolution reports.
            versions["cuDNN"] = torch.backends.cudnn.version()  # type: ignore[no-untyped-call]
        with suppress(OSError, subprocess.SubprocessError):
            command = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
            answer = subprocess.run(command, capture_output=True, encoding="utf-8", timeout=_ASK_S, check=True)
            versions["driver"] = answer.stdout.partition("\n")[0].strip()
    return ", ".join(f"{name} {version}" for name, version in versions.items() if version)


def _no_gpu() -> Finding:
    kind = torch.accelerator.current_accelerator()
    if kind is None:
        remedy = "install the build for your GPU, as https://pytorch.org/get-started/locally/ describes"
        if sys.platform == "darwin" and platform.machine() != "arm64":
            remedy = "use a Python for Apple silicon, and not one for Intel's processors"
        return Finding("device", "bad", "no GPU, as this build of torch is for the CPU only", remedy)
    text = f"no GPU, although torch is built for {kind.type}"
    if hiding := [name for name in _HIDING if name in os.environ]:
        return Finding("device", "bad", f"{text}, and {hiding[0]} is set", "unset it, or let it name a GPU that exists")
    remedy = "install a driver that is recent enough for this build; a container also needs access to the GPU"
    return Finding("device", "bad", text, remedy)


def _described(device: torch.device, count: int) -> str:
    """Returns the GPU's name, memory and abilities, as far as its kind reports them."""
    module = torch.get_device_module(device)
    properties = module.get_device_properties(device) if hasattr(module, "get_device_properties") else None
    name, memory = getattr(properties, "name", device.type), getattr(properties, "total_memory", None)
    if device.type == "mps":
        with suppress(RuntimeError):  # The checks matter more than the name.
            memory = module.recommended_max_memory()
            name = torch.backends.mps.get_name()
    parts = [name, *([f"{memory / 2**30:.1f} GiB"] if memory else [])]
    if major := getattr(properties, "major", None):
        parts.append(f"capability {major}.{getattr(properties, 'minor', 0)}")
    if driver := getattr(properties, "driver_version", None):
        parts.append(f"driver {driver}")
    if widest_float(device) != torch.float64:
        parts.append("no float64")
    return f"{', '.join(parts)}; torch finds {count} GPU{'s' * (count > 1)}"
