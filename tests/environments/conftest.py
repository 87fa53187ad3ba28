"""The fixture of the tests that run the images."""

import subprocess
import sys

import pytest

from p2pnode.testbed.testnet.containers import IMAGE, ContainerProvider
from tests.environments.images import RELAY, ROOT, run_in

SOURCE = """
import hashlib, pathlib, p2pnode.protocols
files = {f for p in (p2pnode, p2pnode.protocols) for f in pathlib.Path(p.__file__).parent.rglob("*.py")}
print(hashlib.sha256(b"".join(sorted(f.read_bytes() for f in files))).hexdigest())
"""


@pytest.fixture(scope="session")
def engine():
    """The container engine's command. Both images must be of this very source."""
    tool = ContainerProvider()._tool
    source = subprocess.check_output([sys.executable, "-c", SOURCE], cwd=ROOT, text=True)
    for image in (IMAGE, RELAY["image"]):
        done = run_in(tool, image, "-c", SOURCE, options=["--entrypoint=python"])
        assert done.returncode == 0, done.stderr
        assert done.stdout == source, f"the image {image} has another source: build it again"
    return tool
