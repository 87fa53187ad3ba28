"""Writes the page of the Python API from the signatures and docstrings of what `p2pnode` exports."""

import inspect
import re
import textwrap
from collections.abc import Callable, Iterator
from dataclasses import is_dataclass

import p2pnode

_FIRST = ("attach", "Network", "shard", "fit", "fit_async", "Fitted", "Step", "EarlyStopping", "task")
"""The order of the page. Other exports follow."""

_HEAD = """\
# Python API

`scripts/docs reference` writes this page from the code. Other pages show [`attach` and the callbacks for Trainer and
Lightning](../tutorials/own-loop.md), and [`fit` and `task`](../how-to/own-model.md). `p2pnode.aggregation` applies
[rules](rules.md) to tensors. The exceptions are in `p2pnode.errors`. An unusable value raises
`ConfigError`, or `ValueError` in `goodhart`; a wrong type may raise `TypeError`."""

_WITH_ERRORS = (p2pnode.attach, p2pnode.fit)
"""A caller handles the exceptions of these. The others raise only for a wrong argument, which the message names."""

_SECTION = re.compile(r"^(Args|Attributes|Raises|Returns):\n", re.MULTILINE)
_ITEM = re.compile(r"^    ([\w, ]+): (.*(?:\n {8}.*)*)", re.MULTILINE)
_COLUMNS = 100


def page() -> str:
    """Return the whole page as it must be committed."""
    names = dict.fromkeys([*_FIRST, *(name for name in p2pnode.__all__ if not name.startswith("_"))])
    described: dict[str, str] = {}
    return "\n\n".join([_HEAD, *(block for name in names for block in _export(name, described))]) + "\n"


def _export(name: str, described: dict[str, str]) -> Iterator[str]:
    thing = getattr(p2pnode, name)
    yield f"## {name}"
    if not is_dataclass(thing) and thing is not p2pnode.Network:  # users get these, and never make them
        call = "await " * inspect.iscoroutinefunction(thing) + f"p2pnode.{name}{_signature(thing)}"
        yield f"```text\n{textwrap.fill(call, _COLUMNS, subsequent_indent='    ')}\n```"
    yield from _docstring(name, described)
    if inspect.isclass(thing) and (members := list(_members(thing))):
        yield "Members:"
        yield "\n".join(members)


def _members(owner: type) -> Iterator[str]:
    for name, member in vars(owner).items():
        if not name.startswith("_") and (isinstance(member, property) or inspect.isfunction(member)) and member.__doc__:
            call = "" if isinstance(member, property) else _signature(member)
            text = _SECTION.split(inspect.cleandoc(member.__doc__))[0]
            yield f"- `{name}{call}`: {' '.join(text.split())}"


def _signature(function: Callable[..., object]) -> str:
    """Without `self` and types."""
    parameters = inspect.signature(function).parameters.values()
    return str(inspect.Signature([one.replace(annotation=one.empty) for one in parameters if one.name != "self"]))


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
            if (first := described.setdefault(line, name)) == name:
                lines.append(line)
            else:
                known.setdefault(first, []).append(f"`{key}`")
        lines += [f"- {', '.join(keys)}: as for [`{first}`](#{first.lower()})." for first, keys in known.items()]
        yield "\n".join(lines) or " ".join(body.split())
