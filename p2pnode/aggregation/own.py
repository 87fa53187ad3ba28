"""Aggregation rules in the user's own files, written `FILE.py:NAME`.

A genesis never names code. It names such a rule `name@digest`, where the digest is that of the file, whatever its line
ends. Each member finds the file through its own `node.toml`, and refuses the genesis if its file is another.
"""

import inspect
from annotationlib import Format
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path

from p2pnode.aggregation.rule import ARGUMENTS, BROADCAST_KINDS, Inputs, Rule
from p2pnode.errors import ConfigError
from p2pnode.extensions.user_code import absolute_reference, import_object
from p2pnode.system.user_files import with_line_feeds

NEEDS = Inputs(2, 1)
"""More honest than Byzantine vectors. Nothing is proven of these rules."""

_loaded: dict[str, Rule] = {}
"""Rules of this process, by their names in a genesis. A name stands for one content, so entries never change."""


def load_own(reference: str) -> Rule:
    """Run the file, and return the rule that its function defines. `loaded_own` then finds it, too.

    Raises:
        ConfigError: if the file fails, or defines no such function.
    """
    place, _, name = reference.rpartition(":")
    if not place.endswith(".py"):
        raise ConfigError(
            f"rule = {reference!r}: not in a file",
            remedy="write FILE.py:NAME, or install a plug-in",
            code="rule.not-in-a-file",
        )
    function = import_object(reference, "rule")
    given = None
    if inspect.isfunction(function):
        given = list(inspect.signature(function, annotation_format=Format.FORWARDREF).parameters.values())[1:]
    if given is None or any(one.name not in ARGUMENTS and one.default is one.empty for one in given):
        raise ConfigError(
            f"rule = {reference!r}: no function that p2pnode can call",
            remedy=f"take (n, d) vectors, and of these arguments what you need: {', '.join(ARGUMENTS)}",
            code="rule.not-callable",
        )
    text = with_line_feeds(stored := Path(place).read_bytes())
    # A genesis of an earlier release has the digest of the founder's bytes, with whichever line ends these had.
    canonical, *earlier = (
        f"{name.lower().replace('_', '-')}@{blake2b(form, digest_size=8).hexdigest()}"
        for form in (text, text.replace(b"\n", b"\r\n"), stored)
    )
    rule = Rule(
        name=canonical,
        kernel=absolute_reference(reference),
        arguments=tuple(one.name for one in given if one.name in ARGUMENTS),
        inputs_min=NEEDS,
        bounds=dict.fromkeys(BROADCAST_KINDS, NEEDS.bound("your own rule")),
        source=reference,
        summary="your own rule",
    )
    for other in earlier:
        _loaded.setdefault(other, replace(rule, name=other))
    return _loaded.setdefault(rule.name, rule)


def loaded_own(name: str) -> Rule:
    """The rule that a genesis names `name@digest`.

    Raises:
        ConfigError: if this process has not loaded it.
    """
    if name in _loaded:
        return _loaded[name]
    function = name.partition("@")[0]
    others = [rule.kernel for other, rule in _loaded.items() if other.partition("@")[0] == function]
    why = f"{others[-1]} is another version of it" if others else "this node does not know its code"
    raise ConfigError(
        f"rule = {name!r}: a rule of somebody's own, and {why}",
        remedy='copy the file from the creator of the genesis, and name it in node.toml, as rule = "FILE.py:NAME"',
        code="rule.code-missing",
    )
