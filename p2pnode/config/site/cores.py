"""This module counts the CPU cores that this process may use. It imports only the standard library."""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

_GROUPS = Path("/proc/self/cgroup")
_HIERARCHIES = Path("/sys/fs/cgroup")


def usable_cores() -> int:
    """Return the number of CPU cores that this process can keep busy: those it may run on, or fewer under a quota.

    A CPU quota comes from `docker --cpus`, a limit of Kubernetes, or systemd's `CPUQuota`.
    """
    return min([os.process_cpu_count() or 1, *_quotas()])


def _quotas() -> Iterator[int]:
    """Yield the CPU quota of each control group of this process, and of the groups above it, rounded up to whole cores.

    A container may see its own group as the top of the hierarchy, under whatever name. So the top is always read.
    """
    with suppress(OSError):
        for line in os.fsdecode(_GROUPS.read_bytes()).splitlines():
            controllers, _, name = line.partition(":")[2].partition(":")
            # Version 2 of control groups names no controllers.
            if not controllers:
                top, files = _HIERARCHIES, ["cpu.max"]
            elif "cpu" in controllers.split(","):
                top, files = _HIERARCHIES / "cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
            else:
                continue
            group = PurePosixPath(name.lstrip("/"))
            for folder in (group, *group.parents):
                # A group without a quota has no such file, or has "max" or -1 in it.
                with suppress(OSError, ValueError):
                    quota, period = map(int, b" ".join((top / folder / file).read_bytes() for file in files).split())
                    if quota > 0 and period > 0:
                        yield math.ceil(quota / period)
