"""Resident memory of this process, as Linux reports it."""

import ctypes
from pathlib import Path


def forget_peak() -> int | None:
    """Reset the process's peak memory to its present memory, and return that in bytes; None without Linux."""
    try:
        ctypes.CDLL(None).malloc_trim(0)  # else the next allocations reuse freed pages, and seem to need none
        Path("/proc/self/clear_refs").write_text("5", encoding="ascii")
        return _field("self/status", "VmRSS")
    except OSError, AttributeError:
        return None


def peak() -> int:
    """Peak memory in bytes since `forget_peak`. Needs Linux."""
    return _field("self/status", "VmHWM")


def peak_of(pid: int) -> int:
    """Peak memory in bytes of another process. Needs Linux."""
    return _field(f"{pid}/status", "VmHWM")


def proportional(pid: int) -> int:
    """Returns the summed PSS of a process and its descendants in bytes, in which a shared page counts once.

    It needs Linux. A process that has ended counts as 0.
    """
    try:
        own = _field(f"{pid}/smaps_rollup", "Pss")
        children = [path.read_text(encoding="ascii") for path in Path(f"/proc/{pid}/task").glob("*/children")]
    except OSError, StopIteration:
        return 0
    return own + sum(proportional(int(child)) for text in children for child in text.split())


def libraries() -> int:
    """Bytes of library code and tables, which the kernel shares between processes. Needs Linux."""
    return _field("self/status", "RssFile")


def available() -> int | None:
    """Bytes of memory that Linux can allocate; None on other systems."""
    try:
        return _field("meminfo", "MemAvailable")
    except OSError:
        return None


def _field(file: str, name: str) -> int:
    lines = Path("/proc", file).read_text(encoding="utf-8").splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))
