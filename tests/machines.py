"""Says which tests need Linux, namespaces, mounts or a kind of processor."""

import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from p2pnode.errors import ConfigError
from p2pnode.testbed.testnet import netns, provider


def require_linux():
    """Skips the test, or the module that is being imported, on other systems."""
    if sys.platform != "linux":
        pytest.skip("needs Linux", allow_module_level=True)


def cpu_flags():
    """Returns the features of this machine's x86-64 processor, or none on other machines and systems."""
    with suppress(OSError), Path("/proc/cpuinfo").open(encoding="utf-8") as lines:
        return next((line.split() for line in lines if line.startswith("flags")), [])
    return []


def can_mount():
    if os.geteuid() != 0 or not all(map(shutil.which, ("unshare", "mount"))):
        return False
    return subprocess.run(["unshare", "-m", "true"], capture_output=True, check=False).returncode == 0


def can_make_hosts():
    try:
        with netns.NetnsProvider(1):
            return True
    except ConfigError, provider.TestnetFailed:  # not root, or root in a container without that privilege
        return False


needs_hosts = pytest.mark.skipif(not can_make_hosts(), reason="needs Linux, iproute2 and root")
needs_avx2 = pytest.mark.skipif("avx2" not in cpu_flags(), reason="needs Linux and an x86-64 processor with AVX2")
needs_mounts = pytest.mark.skipif(not can_mount(), reason="needs Linux and root")
