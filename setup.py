"""Lists the packages; all else is in pyproject.toml.

`protocols/` is installed as `p2pnode.protocols`. The link of that name serves a clone, but does not survive a zip file.
"""

from pathlib import Path

from setuptools import find_packages, setup

# The first release's `import protocols`. The Dockerfile first installs empty packages, which lack it.
ALIAS = {"protocols": folder} if Path(folder := "p2pnode/compat/toplevel").is_dir() else {}

# The first release installed `python -m p2pnode.bench`, which finds its code here. An image has none.
BENCH = {f"p2pnode.compat.tools.{name}": name.replace(".", "/") for name in find_packages(include=["benchmarks*"])}

setup(
    packages=[
        *find_packages(include=["p2pnode*"], exclude=["p2pnode.protocols*"]),
        *(f"p2pnode.{name}" for name in find_packages(include=["protocols*"])),
        *ALIAS,
        *BENCH,
    ],
    package_dir={"p2pnode": "p2pnode", "p2pnode.protocols": "protocols", **ALIAS, **BENCH},
)
