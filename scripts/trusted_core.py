"""Fences the trusted core, which `.importlinter` lists. `python -m scripts.trusted_core` prints its files and lines.

The contract allows a module of the core to import only the core, the listed libraries and the standard library. Since
this holds for every module of the core, nothing else can be reached indirectly either.
"""

import sys
from configparser import ConfigParser
from pathlib import Path

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, fields, output

ROOT = Path(__file__).parents[1]

CAN_RUN_OTHER_CODE = {
    *("builtins", "code", "imp", "importlib", "pkgutil", "pydoc", "runpy", "zipimport"),
    *("_pickle", "marshal", "pickle", "shelve"),
    *("multiprocessing", "subprocess"),
}
"""These parts of the standard library would let the core run code that no import statement names."""


class ClosedCore(Contract):
    """A set of modules that imports nothing but itself and the allowed libraries.

    A package in `modules` stands for all modules below it.
    """

    modules = fields.ListField(subfield=fields.StringField())
    libraries = fields.ListField(subfield=fields.StringField())

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:
        core = {module for name in self.modules for module in (name, *graph.find_descendants(name))}
        allowed = core | set(self.libraries) | (sys.stdlib_module_names - CAN_RUN_OTHER_CODE)
        forbidden = [
            f"{importer} -> {imported} (l.{place['line_number']})"
            for importer in sorted(core)
            for imported in sorted(graph.find_modules_directly_imported_by(importer) - allowed)
            for place in graph.get_import_details(importer=importer, imported=imported)
        ]
        return ContractCheck(kept=not forbidden, metadata={"forbidden": forbidden})

    def render_broken_contract(self, check: ContractCheck) -> None:
        for line in check.metadata["forbidden"]:
            output.print_error(line)
        output.print_error(
            "Remedy: do this work outside the core, and pass it plain values. Add a module of p2pnode to the core, and "
            "to SECURITY.md, only if safety or secrecy rests on it."
        )


def listed(option: str) -> list[str]:
    """Returns the `modules` or the `libraries` of the core, as `.importlinter` lists them."""
    settings = ConfigParser()
    settings.read(ROOT / ".importlinter", encoding="utf-8")
    return settings["importlinter:contract:trusted"][option].split()


def files() -> dict[str, Path]:
    """Returns the file of each module of the core, by the module's name."""
    found = {}
    for name in listed("modules"):
        path = ROOT / name.replace(".", "/")
        for file in sorted(path.rglob("*.py")) if path.is_dir() else [path.with_suffix(".py")]:
            found[".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")] = file
    return found


def main() -> None:
    lines = {file: len(file.read_bytes().splitlines()) for file in files().values()}
    for file, count in lines.items():
        print(f"{count:6} {file.resolve().relative_to(ROOT.resolve())}")
    print(f"{sum(lines.values()):6} lines in {len(lines)} files")


if __name__ == "__main__":
    main()
