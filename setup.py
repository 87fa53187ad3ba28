"""Lists the packages; all else is in pyproject.toml.

`protocols/` is installed as `p2pnode.protocols`. The link of that name serves a clone, but does not survive a zip file.
"""

from setuptools import find_packages, setup

setup(
    packages=[
        *find_packages(include=["p2pnode*"], exclude=["p2pnode.protocols*"]),
        *(f"p2pnode.{name}" for name in find_packages(include=["protocols*"])),
    ],
    package_dir={"p2pnode": "p2pnode", "p2pnode.protocols": "protocols"},
)
