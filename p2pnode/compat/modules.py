"""Serves the import paths of earlier releases, without a file for each."""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType

from p2pnode.compat import EXPORTS, former_exports
from p2pnode.compat.moved import MOVED

_TOOLS = {"p2pnode.bench": "bench.py", "p2pnode.soak": "soak.py"}
"""Files of `tools/`, for `python -m`."""


class _FormerModules:
    """Finds and loads a module by its former path.

    The former path gives the present module itself, so that a program which sets one of its attributes still has an
    effect. A package gets a copy instead, since Python would otherwise load its modules a second time under the former
    path. A module with former names in `EXPORTS` also gets a copy, which keeps these names out of the present module.
    """

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name in _TOOLS:
            return spec_from_file_location(name, Path(__file__).with_name("tools") / _TOOLS[name])
        return ModuleSpec(name, self, is_package=True) if name in MOVED else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        present = import_module(MOVED[name])
        if name not in EXPORTS and not hasattr(present, "__path__"):
            sys.modules[name] = present  # the import returns what it finds here afterwards
            return
        vars(module).update({key: value for key, value in vars(present).items() if not key.startswith("_")})
        vars(module).update({key: former_exports(name)(key) for key in EXPORTS.get(name, ())})


def serve_former_modules() -> None:
    """Python asks the finder last, so only for modules that it found nowhere else."""
    sys.meta_path.append(_FormerModules())
