"""Import paths that the manual, examples or Dockerfile of an earlier release named, without a file for each."""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType

from p2pnode.compat import EXPORTS, former_exports

MOVED = {
    "p2pnode.byzantine": "p2pnode.testbed.attacks",
    "p2pnode.byzantine.behaviour": "p2pnode.testbed.attacks.byzantine_node",
    "p2pnode.byzantine.vectors": "p2pnode.testbed.attacks.vector_attacks",
    "p2pnode.codec": "p2pnode.network.codec",
    "p2pnode.learning": "p2pnode.training",
    "p2pnode.learning.weights": "p2pnode.training.weights",
    "p2pnode.net": "p2pnode.network",
    "p2pnode.net.budget": "p2pnode.network.rate_limits",
    "p2pnode.net.conduct": "p2pnode.network.peer_scores",
    "p2pnode.node.process": "p2pnode.node.runtime.process",
    "p2pnode.process": "p2pnode.node.runtime.process",
}

_TOOLS = {"p2pnode.bench": "bench.py", "p2pnode.soak": "soak.py"}
"""Files of `tools/`, for `python -m`."""


class _FormerModules:
    """Finds and loads a former module. It has the present module's public names, and its own in `EXPORTS`."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name in _TOOLS:
            return spec_from_file_location(name, Path(__file__).with_name("tools") / _TOOLS[name])
        return ModuleSpec(name, self, is_package=True) if name in MOVED else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        present = vars(import_module(MOVED[name]))
        vars(module).update({key: value for key, value in present.items() if not key.startswith("_")})
        vars(module).update({key: former_exports(name)(key) for key in EXPORTS.get(name, ())})


def serve_former_modules() -> None:
    """Python asks the finder last, so only for modules that it found nowhere else."""
    sys.meta_path.append(_FormerModules())
