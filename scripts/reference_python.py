"""Writes the page of the Python API: its names and signatures from `public_api.txt`, and its text from docstrings."""

import inspect
import re
import textwrap
from collections.abc import Iterator
from dataclasses import is_dataclass

import p2pnode
from scripts.public_api import Entry, name_in, resolve, sections

_HEAD = """\
# Python API

This page lists the whole public API. **A name that it does not list is internal**, and may change in any release; see
[what the version promises](../upgrade.md#what-the-version-promises). The package `p2pnode` itself has the main names,
and [further ones](#further-names) follow at the end. An unusable value raises `ConfigError`, or `ValueError` in
`goodhart`; a wrong type may raise `TypeError`.

`scripts/docs reference` writes this page from the code. Other pages show [`attach` and the callbacks for Trainer and
Lightning](../train/own-script.md), and [`fit` and `task`](../train/own-task.md)."""

_WITH_ERRORS = (p2pnode.attach, p2pnode.fit)
"""A caller handles the exceptions of these. The others raise only for a wrong argument, which the message names."""

_AS_FOR_FIT = {"task": ("loss", "metric", "shared", "optimizer", "optimiser", "personal")}
"""The arguments that mean the same as those of `fit`, although their docstring has other words."""

_SECTION = re.compile(r"^(Args|Attributes|Raises|Returns):\n", re.MULTILINE)
_ITEM = re.compile(r"^    ([\w, ]+): (.*(?:\n {8}.*)*)", re.MULTILINE)
_COLUMNS = 100


def page() -> str:
    """Return the whole page as it must be committed."""
    return "\n\n".join(_blocks()) + "\n"


def _blocks() -> Iterator[str]:
    yield _HEAD
    (_, exports), *further = sections().items()
    described: dict[str, str] = {}
    for entry in exports:
        yield from _export(entry, described)
    yield "## Further names"
    yield (
        "A dataclass has its arguments as attributes, and other public members are indented below their class. "
        "You need not construct a class that has no parentheses here."
    )
    for text, entries in further:
        yield text
        yield _code([line for entry in entries for line in _outline(entry)])


def _export(entry: Entry, described: dict[str, str]) -> Iterator[str]:
    name, thing = entry.path.removeprefix("p2pnode."), resolve(entry.path)
    yield f"## {name}"
    if "(" in entry.line and not is_dataclass(thing):  # users get the others, and never make them
        yield _code([_wrapped(_call(entry.line), "", "    ")])
    yield from _docstring(name, described)
    in_docstring = {key for keys, _ in _ITEM.findall(inspect.getdoc(thing) or "") for key in keys.split(", ")}
    if members := [line for line in (*entry.attributes, *entry.methods) if line not in in_docstring]:
        yield "Members:"
        yield "\n".join(_member(thing, line) for line in members)


def _member(owner: object, line: str) -> str:
    member = getattr(owner, name_in(line), None)  # an attribute that the constructor sets has no docstring
    text = _SECTION.split(inspect.getdoc(member) or "")[0] if member else ""
    return f"- `{_call(line)}`: {' '.join(text.split())}".removesuffix(": ")


def _outline(entry: Entry) -> Iterator[str]:
    yield _wrapped(_call(entry.line), "", "        ")
    if attributes := _further_attributes(entry):
        yield _wrapped(" ".join(f".{name}" for name in attributes), "    ", "    ")
    yield from (f"    .{_call(line)}" for line in entry.methods)


def _further_attributes(entry: Entry) -> list[str]:
    """Returns the attributes of a class, except for the fields that its signature names."""
    is_spelt_out = "(" in entry.line and is_dataclass(resolve(entry.path))
    in_signature = re.findall(r"(?:\(|, )(\w+)", entry.line) if is_spelt_out else ()
    return [name for name in entry.attributes if name not in in_signature]


def _call(line: str) -> str:
    """Returns a line of the list as users write the call."""
    return re.sub(r"\(self\b(, )?", "(", line).replace("async ", "await ")


def _wrapped(text: str, first: str, further: str) -> str:
    return textwrap.fill(text, _COLUMNS, initial_indent=first, subsequent_indent=further)


def _code(lines: list[str]) -> str:
    return "\n".join(["```text", *lines, "```"])


def _docstring(name: str, described: dict[str, str]) -> Iterator[str]:
    """`described` has the export under which each argument's line stands first. Later ones refer to it."""
    thing = getattr(p2pnode, name)
    text, *sections = _SECTION.split(inspect.getdoc(thing) or "")
    yield text.strip()
    for title, body in zip(sections[::2], sections[1::2], strict=True):
        if title == "Raises" and thing not in _WITH_ERRORS:
            continue
        if title != "Args":
            yield f"{title}:"
        lines: list[str] = []
        known: dict[str, list[str]] = {}
        for key, meaning in _ITEM.findall(body):
            line = f"- `{key}`: {' '.join(meaning.split())}"
            first = "fit" if key in _AS_FOR_FIT.get(name, ()) else described.setdefault(line, name)
            if first == name:
                lines.append(line)
            else:
                known.setdefault(first, []).append(f"`{key}`")
        lines += [f"- {', '.join(keys)}: as for [`{first}`](#{first.lower()})." for first, keys in known.items()]
        yield "\n".join(lines) or " ".join(body.split())
