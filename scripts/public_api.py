"""Reads the list of the public API, and describes the code in the form of that list.

The list is `public_api.txt`. The reference is written from it, and `tests/releases/test_public_api.py` compares it with
the code.
"""

import dis
import inspect
import re
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path

LIST = Path(__file__).with_suffix(".txt")


@dataclass(frozen=True)
class Entry:
    """A public name, as the list states it.

    Args:
        line: its dotted path, followed by its signature if users call it.
        attributes: the public fields, attributes and properties of a class.
        methods: the public methods of a class, each with its signature.
    """

    line: str
    attributes: list[str] = field(default_factory=list)
    methods: list[str] = field(default_factory=list)

    @property
    def path(self) -> str:
        return name_in(self.line)


def name_in(line: str) -> str:
    """Returns the name that a line of the list states, without its signature."""
    return line.removeprefix("async ").partition("(")[0]


def sections() -> dict[str, list[Entry]]:
    """Returns the entries of the list, under the Markdown text that introduces each of its sections."""
    found: dict[str, list[Entry]] = {}
    for paragraph in LIST.read_text(encoding="utf-8").split("\n\n")[1:]:  # the first one explains the format
        lines = paragraph.splitlines()
        section = found.setdefault("\n".join(line[2:] for line in lines if line.startswith("#")), [])
        for line in lines:
            if line.startswith(" ") and "(" in line:
                section[-1].methods.append(line.strip())
            elif line.startswith(" "):
                section[-1].attributes.extend(line.split())
            elif not line.startswith("#"):
                section.append(Entry(line))
    return found


def entries() -> list[Entry]:
    return [entry for section in sections().values() for entry in section]


def resolve(path: str) -> object:
    """Returns what `from module import name` gives for this dotted path."""
    module, _, name = path.rpartition(".")
    return getattr(import_module(module), name)


def line_of(name: str, thing: object) -> str:
    """Returns the line that describes this object as it is now. A signature has no types."""
    if not callable(thing):
        return name
    parameters = [one.replace(annotation=one.empty) for one in inspect.signature(thing).parameters.values()]
    signature = re.sub(r"<function .*? at 0x\w+>", "<function>", str(inspect.Signature(parameters)))
    return "async " * inspect.iscoroutinefunction(thing) + name + signature


def fields_of(owner: type) -> list[str]:
    """Returns the fields that a class declares, in their order, unless their names begin with an underscore."""
    declared = dict.fromkeys(name for base in _own_bases(owner) for name in inspect.get_annotations(base))
    return [name for name in declared if not name.startswith("_")]


def members_of(owner: type) -> list[str]:
    """Returns a line for each public field, attribute and method of a class, and for its `__call__`."""
    data = [*fields_of(owner), *(name for base in _own_bases(owner) for name in _assigned(base))]
    names = dict.fromkeys([*data, *(name for base in _own_bases(owner) for name in vars(base))])
    public = (name for name in names if name == "__call__" or not name.startswith("_"))
    return [name if name in data else line_of(name, getattr(owner, name)) for name in public]


def _own_bases(owner: type) -> list[type]:
    """Returns the class and its bases, the most general one first, without those of other libraries."""
    return [base for base in reversed(owner.__mro__) if base.__module__.startswith("p2pnode.")]


def _assigned(owner: type) -> list[str]:
    """Returns the attributes that the class's own constructor assigns."""
    instructions = dis.get_instructions(owner.__init__) if "__init__" in vars(owner) else ()
    return [one.argval for one in instructions if one.opname == "STORE_ATTR"]
