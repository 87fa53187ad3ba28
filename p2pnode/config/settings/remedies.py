"""Fits the remedy of a conflict to the place where the user meets it."""

import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from p2pnode.findings import Finding, Refusal

_OR = ", or "

_ELSEWHERE = "use a network that was made without this option"


@contextmanager
def remedies_for(flags: Collection[str], drops: Mapping[str, str] | None = None) -> Iterator[None]:
    """Keep only those remedies of conflicts that a command with these flags can follow.

    Args:
        drops: flag → the words that drop its setting, where leaving the flag out would keep it.
    """
    try:
        yield
    except Refusal as refusal:
        raise Refusal(*(_fitted(one, flags, drops or {}) for one in refusal.findings)) from None


def with_keys(refusal: Refusal, file: Path) -> Refusal:
    """The conflicts for a file that has keys in place of flags."""

    def key(flag: re.Match[str]) -> str:
        return flag[0] if flag[1] is None else flag[1].replace("-", "_")

    def keys(text: str) -> str:
        return re.sub(r"`[^`]*`|--([a-z-]+)", key, text)

    found = (replace(one, text=f"{file}: {keys(one.text)}", remedy=keys(one.remedy)) for one in refusal.findings)
    return Refusal(*found)


def _fitted(finding: Finding, flags: Collection[str], drops: Mapping[str, str]) -> Finding:
    if not finding.code.startswith("conflict."):
        return finding
    ways = []
    for way in finding.remedy.split(_OR):
        named = re.findall(r"--[a-z-]+", re.sub(r"`[^`]*`", "", way))
        leaves_out = way.startswith("leave --")
        if all(flag in flags for flag in named):
            ways.append(f"add {drops[named[0]]}" if leaves_out and named[0] in drops else way)
        elif leaves_out:
            ways.append(_ELSEWHERE)
    return replace(finding, remedy=_OR.join(dict.fromkeys(ways)) or _ELSEWHERE)
