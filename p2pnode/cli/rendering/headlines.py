"""Prints the headlines with which `status`, `top` and a testnet's summary begin."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions
from rich.text import Text

from p2pnode.monitoring.headlines import HeadlineJson

_STYLES = {
    "failed": "bold red",
    "stopped": "bold yellow",
    "diverged": "bold red",
    "rolled back": "bold yellow",
    "removed": "bold",
    "stalled": "bold yellow",
    "proven": "bold magenta",
    "stands out": "bold yellow",
    "finished": "bold green",
}

_WORD = re.compile(r"""(?:'[^']*'|"[^"]*"|\S)+""")
"""A word of a shell's command, with its quotation marks."""


@dataclass(frozen=True)
class Headlines:
    """Renders headlines with their proofs. Print it with `soft_wrap`, so that each command stays on one line.

    Args:
        every_proof: whether each of several proofs gets its command. Otherwise only the first does.
    """

    found: Sequence[HeadlineJson]
    every_proof: bool = True

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[Text]:
        for headline in self.found:
            yield Text(_labelled(headline["kind"], headline["text"]), _STYLES[headline["kind"]])
            if "remedy" in headline:
                yield Text(_labelled("remedy", headline["remedy"]))
            if not (proofs := headline["proofs"]):
                continue
            more = f", and {len(proofs) - 1} more" if len(proofs) > 1 else ""
            yield Text(_labelled("proof", proofs[0]["file"] + more))
            for proof in proofs if self.every_proof else proofs[:1]:
                line = _labelled("verify", proof["check"])
                yield Text(line if options.no_wrap else _continued(line, options.max_width))


def _labelled(label: str, text: str) -> str:
    return f"{label:<13} {text}"


def _continued(line: str, width: int) -> str:
    """Breaks a command between its words with backslashes, so that a shell still takes it as one."""
    if cell_len(line) <= width:
        return line
    label, *words = _WORD.findall(line)
    lines = [_labelled(label, words[0])]
    for word in words[1:]:
        if cell_len(f"{lines[-1]} {word} \\") <= width:
            lines[-1] += f" {word}"
        else:
            lines.append(f"  {word}")
    return " \\\n".join(lines)
