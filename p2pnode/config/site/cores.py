"""Counts the cores that this process may use. Standard library only."""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

_GROUPS = Path("/proc/self/cgroup")
_HIERARCHIES = Path("/sys/fs/cgroup")


def allowed_cores() -> int:
    """Under SLURM, taskset or a container's cpuset, these are fewer than the machine has."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def usable_cores() -> int:
    """The allowed cores, or fewer under a quota: `docker --cpus`, a limit of Kubernetes, or systemd's `CPUQuota`."""
    return min([allowed_cores(), *_quotas()])


def _quotas() -> Iterator[int]:
    """The quota of each control group of this process, and of the groups above it, rounded up to whole cores.

    A container may see its own group as the top of the hierarchy, under whatever name. So the top is always read.
    """
    with suppress(OSError):
        for line in os.fsdecode(_GROUPS.read_bytes()).splitlines():
            controllers, _, name = line.partition(":")[2].partition(":")
            if not controllers:  # version 2
                top, files = _HIERARCHIES, ["cpu.max"]
            elif "cpu" in controllers.split(","):
                top, files = _HIERARCHIES / "cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
            else:
                continue
            group = PurePosixPath(name.lstrip("/"))
            for folder in (group, *group.parents):
                with suppress(OSError, ValueError):  # a group without a quota has no such file, or "max", or -1
                    quota, period = map(int, b" ".join((top / folder / file).read_bytes() for file in files).split())
                    if quota > 0 and period > 0:
                        yield math.ceil(quota / period)
